//! Publishing with a per-copy report of outcome and timing, for diagnosing delivery problems.

use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::tasks::TaskSet;
use macula_transport::{Transport, deadline_after, deadline_in};
use tokio::time::{Instant, timeout_at};

use crate::deliver::receipt::Outcome;
use crate::options::SendOptions;
use crate::pubsub::{Inner, PubSub};
use crate::send::acknowledged::read_outcome;
use crate::send::progress::{Pending, Progress};
use crate::{Group, MissReason, Payload, PublishError, PublishOptions};

/// Result of [`PubSub::publish_traced`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PublishTrace {
    /// Time taken to look up the subscribers.
    pub looked_up: Duration,
    /// One entry per node and queue group, in order of completion.
    pub copies: Vec<TracedCopy>,
    /// Upper bound on the number of remote subscribers that the directory did not list. They receive the
    /// message through a tree.
    pub unnamed: usize,
    /// Number of lookups that did not succeed in time. If nonzero, subscribers may have been missed.
    pub unresolved: usize,
}

/// Outcome and timing of one copy of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TracedCopy {
    /// The receiving node, or `None` if no member of the queue group processed the message.
    pub node: Option<NodeId>,
    /// The queue group that the copy was addressed to, if any.
    pub group: Option<Group>,
    /// Outcome of the delivery.
    pub outcome: CopyOutcome,
    /// Time from sending until the outcome was known.
    pub took: Duration,
}

/// Outcome of delivering one copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyOutcome {
    /// The application received the message and dropped it.
    Taken,
    /// The node's filters rejected the message.
    Filtered,
    /// No member of the queue group processed the message.
    Unserved,
    /// The node is not known to have processed the message.
    Missed(MissReason),
}

impl From<Result<Outcome, MissReason>> for CopyOutcome {
    fn from(outcome: Result<Outcome, MissReason>) -> Self {
        match outcome {
            Ok(Outcome::Unwanted) => Self::Filtered,
            Ok(_) => Self::Taken,
            Err(reason) => Self::Missed(reason),
        }
    }
}

/// The node, queue group and outcome of a copy.
type CopyResult = (Option<NodeId>, Option<Group>, CopyOutcome);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Like [`publish_acknowledged`](Self::publish_acknowledged), but reports the outcome and timing of each
    /// copy.
    ///
    /// # Errors
    /// See [`publish_acknowledged`](Self::publish_acknowledged).
    pub async fn publish_traced(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<PublishTrace, PublishError> {
        let inner = &self.inner;
        let route = inner.route_for(realm, topic, &payload)?;
        let begun = Instant::now();
        let timeout = within.min(inner.core.config.lookup_timeout);
        let terms = SendOptions { is_acknowledged: true, ..options.into() };
        let (progress, unresolved) =
            inner.look_up(route, payload, terms, &self.context, begun + timeout).await?;
        let unnamed = progress.published.unnamed;
        let sent = Instant::now();
        let copies = inner.trace_all(progress, options, sent, deadline_after(begun, within)).await;
        Ok(PublishTrace { looked_up: sent - begun, copies, unnamed, unresolved })
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn trace_all(
        self: &Arc<Self>,
        progress: Progress,
        options: PublishOptions,
        sent: Instant,
        deadline: Instant,
    ) -> Vec<TracedCopy> {
        let pending = progress.pending.unwrap_or_default();
        let Pending { unacked_copies, full, delivery, outcome: local_outcome, unserved, content, .. } =
            *pending;
        let mut results: TaskSet<CopyResult> = TaskSet::default();
        for unacked_copy in unacked_copies {
            let inner = self.clone();
            results.spawn(boxed(async move {
                let (node, outcome) = inner.trace_copy(unacked_copy, deadline).await;
                (Some(node), None, outcome.into())
            }));
        }
        for (pick, content) in unserved.into_iter().zip(content.iter().cycle()) {
            let inner = self.clone();
            let content = content.clone();
            let group = pick.group.clone();
            results.spawn(boxed(async move {
                let node = inner.serve_group(&content, pick, options.into(), deadline).await;
                let outcome = if node.is_some() { CopyOutcome::Taken } else { CopyOutcome::Unserved };
                (node, Some(group), outcome)
            }));
        }
        if let Some(outcome) = local_outcome {
            let me = self.core.me;
            results.spawn(boxed(async move {
                let outcome = timeout_at(deadline, outcome).await.ok().and_then(Result::ok);
                (Some(me), None, read_outcome(outcome).into())
            }));
        }
        let refused = |peer| (Some(peer), None, CopyOutcome::Missed(MissReason::Full));
        let copy =
            |(node, group, outcome): CopyResult| TracedCopy { node, group, outcome, took: sent.elapsed() };
        let mut copies: Vec<TracedCopy> = full.into_iter().map(refused).map(copy).collect();
        self.settle_delivery(delivery, deadline_in(options.wait).min(deadline)).await;
        while let Some(result) = results.join_next().await {
            match result {
                Ok(result) => copies.push(copy(result)),
                Err(error) => tracing::error!(%error, "could not trace a copy of a message"),
            }
        }
        copies
    }
}
