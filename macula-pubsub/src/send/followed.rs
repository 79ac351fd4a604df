//! Publishing a message and seeing what becomes of each copy, and when: for those who wonder why one does not arrive.

use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::Transport;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::deliver::receipt::Outcome;
use crate::pubsub::{Inner, PubSub};
use crate::send::acknowledged::read_outcome;
use crate::send::dispatch::Terms;
use crate::send::progress::{Pending, Progress};
use crate::{Group, MissReason, Payload, PublishError, PublishOptions};

/// What became of a message that was [followed](PubSub::publish_followed).
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Followed {
    /// How long it took to learn who subscribes.
    pub looked_up: Duration,
    /// A copy for each node and queue group, in the order in which it was known what became of it.
    pub copies: Vec<FollowedCopy>,
    /// Remote nodes at most that the directory did not name, as there are too many: they get the message by a tree.
    pub unnamed: usize,
    /// Look-ups that did not succeed in time: others may have missed it.
    pub unresolved: usize,
}

/// What became of one copy of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FollowedCopy {
    /// The node that it was for; `None` if no member of its queue group took it.
    pub node: Option<NodeId>,
    /// The queue group that it was for.
    pub group: Option<Group>,
    /// How it ended.
    pub outcome: CopyOutcome,
    /// When that was known, since the message left.
    pub took: Duration,
}

/// How it ended for a copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyOutcome {
    /// The application received the message and dropped it.
    Taken,
    /// No filter there let it through.
    Filtered,
    /// No member of the queue group took it.
    Unserved,
    /// The node did not take it, as far as is known.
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

/// For whom a copy was, and what became of it.
type Fate = (Option<NodeId>, Option<Group>, CopyOutcome);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// As [`publish_acknowledged`](Self::publish_acknowledged), but says of each copy what became of it and when.
    ///
    /// # Errors
    /// The same.
    pub async fn publish_followed(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Followed, PublishError> {
        let inner = &self.inner;
        let route = inner.route_for(realm, topic, &payload)?;
        let begun = Instant::now();
        let patience = within.min(inner.config.lookup_timeout);
        let terms = Terms { is_acknowledged: true, ..options.into() };
        let (progress, unresolved) = inner.look_up(route, payload, terms, begun + patience).await?;
        let unnamed = progress.published.unnamed;
        let sent = Instant::now();
        let copies = inner.follow_all(progress, options, sent, begun + within).await;
        Ok(Followed { looked_up: sent - begun, copies, unnamed, unresolved })
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn follow_all(
        self: &Arc<Self>,
        progress: Progress,
        options: PublishOptions,
        sent: Instant,
        deadline: Instant,
    ) -> Vec<FollowedCopy> {
        let pending = progress.pending.unwrap_or_default();
        let Pending { errands, full, delivery, outcome: outcome_here, unserved, content, .. } = *pending;
        let mut fates: JoinSet<Fate> = JoinSet::new();
        for errand in errands {
            let inner = self.clone();
            fates.spawn(async move {
                let (node, outcome) = inner.follow(errand, deadline).await;
                (Some(node), None, outcome.into())
            });
        }
        for (pick, content) in unserved.into_iter().zip(content.iter().cycle()) {
            let inner = self.clone();
            let content = content.clone();
            let group = pick.group.clone();
            fates.spawn(async move {
                let node = inner.serve_group(&content, pick, options.into(), deadline).await;
                let outcome = if node.is_some() { CopyOutcome::Taken } else { CopyOutcome::Unserved };
                (node, Some(group), outcome)
            });
        }
        if let Some(outcome) = outcome_here {
            let me = self.me;
            fates.spawn(async move {
                let outcome = timeout_at(deadline, outcome).await.ok().and_then(Result::ok);
                (Some(me), None, read_outcome(outcome).into())
            });
        }
        let refused = |peer| (Some(peer), None, CopyOutcome::Missed(MissReason::Full));
        let copy = |(node, group, outcome): Fate| FollowedCopy { node, group, outcome, took: sent.elapsed() };
        let mut copies: Vec<FollowedCopy> = full.into_iter().map(refused).map(copy).collect();
        self.settle_delivery(delivery, (Instant::now() + options.wait).min(deadline)).await;
        while let Some(fate) = fates.join_next().await {
            match fate {
                Ok(fate) => copies.push(copy(fate)),
                Err(error) => tracing::error!(%error, "could not follow a copy of a message"),
            }
        }
        copies
    }
}
