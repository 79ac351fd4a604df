//! Tracking of copies that are waiting for a connection or for queue space, or that must fail over to another
//! node of a queue group.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use macula_dht::Directory;
use macula_proto::NodeId;
use macula_transport::runtime::anywhere;
use macula_transport::{Transport, deadline_after, deadline_in};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::link::Link;
use crate::deliver::audience::{Audience, Delivery};
use crate::deliver::receipt::Outcome;
use crate::group::Scope;
use crate::message::{AckNumber, Content};
use crate::pubsub::Inner;
use crate::send::group::{Member, Pick};
use crate::send::link::{Offered, Sent, WaitsFor};
use crate::{PublishError, PublishOptions, Published};

/// Delivery progress of a batch of messages.
pub(crate) struct Progress {
    pub(crate) published: Published,
    /// Number of messages in the batch.
    pub(crate) messages: usize,
    /// Outstanding work, which most messages do not have.
    pub(crate) pending: Option<Box<Pending>>,
}

/// Outstanding work for dispatched messages.
#[derive(Default)]
pub(crate) struct Pending {
    /// Copies that wait for a connection or for room.
    waiting: Vec<WaitingCopy>,
    /// The local delivery, if some of its copies are waiting for queue space.
    pub(crate) delivery: Delivery,
    /// Queue groups that have not been given the message yet. The message itself is kept in `content`.
    pub(crate) unserved: Vec<Pick>,
    pub(crate) content: Option<Content>,
    /// Copies awaiting acknowledgement.
    pub(crate) unacked_copies: Vec<UnackedCopy>,
    /// Nodes skipped because they have too much unacknowledged data.
    pub(crate) full: Vec<NodeId>,
    /// Reports the outcome of the local delivery.
    pub(crate) outcome: Option<oneshot::Receiver<Outcome>>,
}

/// A copy that could not be sent immediately.
struct WaitingCopy {
    waits_for: WaitsFor,
    sent: oneshot::Receiver<Sent>,
    /// The queue groups that this copy is addressed to.
    picks: Vec<Pick>,
}

impl Progress {
    /// Creates the initial progress for a batch of `messages`.
    #[inline]
    pub(crate) fn of(messages: usize) -> Self {
        Self { published: Published::default(), messages, pending: None }
    }

    /// Removes and returns the outstanding work that may have to wait for a peer that `is_selected`.
    pub(crate) fn split_off(&mut self, is_selected: impl Fn(&NodeId) -> bool) -> Option<Self> {
        let pending = self.pending.as_mut()?;
        let mut split = Pending {
            waiting: std::mem::take(&mut pending.waiting),
            unacked_copies: pending
                .unacked_copies
                .extract_if(.., |it| is_selected(&it.link.peer()))
                .collect(),
            unserved: pending.unserved.extract_if(.., |it| it.peers().iter().any(&is_selected)).collect(),
            ..Pending::default()
        };
        if split.waiting.is_empty() && split.unacked_copies.is_empty() && split.unserved.is_empty() {
            return None;
        }
        split.content.clone_from(&pending.content);
        Some(Self { pending: Some(split.into()), ..Self::of(self.messages) })
    }

    fn pending(&mut self) -> &mut Pending {
        self.pending.get_or_insert_default()
    }

    /// Records the result of offering a copy to a peer. `picks` lists the queue groups that the copy is
    /// addressed to.
    pub(crate) fn add(&mut self, offered: Offered, picks: Vec<Pick>) {
        match offered {
            Offered::Sent => {
                self.published.peers += 1;
                self.published.groups += picks.len();
            }
            Offered::Full => {
                self.published.dropped += self.messages;
                if !picks.is_empty() {
                    self.pending().unserved.extend(picks);
                }
            }
            Offered::Unsupported => {
                self.published.failed += self.messages;
                if !picks.is_empty() {
                    self.pending().unserved.extend(picks);
                }
            }
            Offered::Waits(waits_for, sent) => {
                self.pending().waiting.push(WaitingCopy { waits_for, sent, picks });
            }
        }
    }

    /// Records a copy that awaits acknowledgement, or a peer that was skipped because it has too much
    /// unacknowledged data.
    pub(crate) fn send_reliably(&mut self, result: Result<UnackedCopy, NodeId>) {
        match result {
            Ok(unacked_copy) => self.pending().unacked_copies.push(unacked_copy),
            Err(peer) => self.pending().full.push(peer),
        }
    }

    /// Records the initial result of the local delivery.
    pub(crate) fn add_local(&mut self, delivery: Delivery, outcome: Option<oneshot::Receiver<Outcome>>) {
        if let Some(outcome) = outcome.filter(|_| !delivery.has_no_recipients()) {
            self.pending().outcome = Some(outcome);
        }
        if delivery.is_settled() {
            self.published.add_local(&delivery);
        } else {
            self.pending().delivery = delivery;
        }
    }

    /// Defers delivery to the queue groups in `picks`, and keeps the message in case any group still needs
    /// it.
    pub(crate) fn serve_later(&mut self, picks: Vec<Pick>, content: &Content) {
        if !picks.is_empty() {
            self.pending().unserved.extend(picks);
        }
        if let Some(pending) = &mut self.pending {
            pending.content = Some(content.clone());
        }
    }
}

impl Published {
    /// Adds the counts of a local delivery.
    fn add_local(&mut self, delivery: &Delivery) {
        self.local += delivery.taken;
        self.dropped += delivery.refused;
        self.groups += delivery.groups;
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Wraps the progress of dispatched messages for the caller to await.
    #[inline]
    pub(crate) fn sending(&self, progress: Progress, options: PublishOptions) -> Sending<'_> {
        match progress.pending {
            None => Sending::Done(progress.published),
            Some(_) => Sending::Waits(Box::pin(async move { Ok(self.settle(progress, options).await) })),
        }
    }

    /// Waits for the outstanding copies and updates the metrics.
    pub(crate) async fn settle(&self, progress: Progress, options: PublishOptions) -> Published {
        let Progress { mut published, messages, pending } = progress;
        let Some(pending) = pending else { return published };
        let Pending { waiting, delivery, mut unserved, content, .. } = *pending;
        let before = published;
        let now = Instant::now();
        for WaitingCopy { waits_for, sent, picks } in waiting {
            let timeout = if waits_for == WaitsFor::Room { options.wait } else { options.connect };
            match timeout_at(deadline_after(now, timeout), sent).await {
                Ok(Ok(Sent::Yes)) => {
                    published.peers += 1;
                    published.groups += picks.len();
                    continue;
                }
                Err(_) if waits_for == WaitsFor::Room => published.dropped += messages,
                Ok(Ok(Sent::Failed) | Err(_)) | Err(_) => published.failed += messages,
            }
            unserved.extend(picks);
        }
        self.count_copies(&before, &published, messages);
        published.add_local(&self.settle_delivery(delivery, deadline_after(now, options.wait)).await);
        let deadline = deadline_in(options.connect.max(options.wait));
        for (pick, content) in unserved.into_iter().zip(content.iter().cycle()) {
            // Boxed to keep this future small when there are no queue groups.
            match Box::pin(self.hand_over(content, pick, options, deadline)).await {
                Some(local) => {
                    published.groups += 1;
                    published.local += local;
                }
                None => published.unserved += 1,
            }
        }
        self.core.metrics.group_unserved.inc_by(published.unserved as u64);
        published
    }

    /// Fails over to a group's remaining nodes until `deadline`. Returns the number of local subscriptions
    /// that got the message, or `None` if no node accepted it.
    async fn hand_over(
        &self,
        content: &Content,
        mut pick: Pick,
        options: PublishOptions,
        deadline: Instant,
    ) -> Option<usize> {
        let scope = Scope::handed_over(pick.group.clone());
        while let Some(member) = pick.next(|peer| self.is_silent(peer)) {
            self.core.metrics.group_handovers.inc();
            let Member::There(link) = member else {
                let audience = Audience::of(&self.core.local, content);
                let delivery = self.offer_locally(&audience, content, options.wait, &scope, None);
                let delivery = self.settle_delivery(delivery, deadline_in(options.wait)).await;
                if delivery.taken + delivery.repeated == 0 {
                    continue;
                }
                return Some(delivery.taken);
            };
            let sent = match self.offer(&link, content.to_frame(options.wait, &scope).ok()?, options) {
                Offered::Sent => return Some(0),
                Offered::Full | Offered::Unsupported => continue,
                Offered::Waits(_, sent) => timeout_at(deadline, sent).await,
            };
            if matches!(sent, Ok(Ok(Sent::Yes))) {
                return Some(0);
            }
        }
        None
    }

    /// Waits for the local copies that found a full queue, and updates the metrics.
    pub(crate) async fn settle_delivery(&self, delivery: Delivery, deadline: Instant) -> Delivery {
        let before = delivery.tally();
        let delivery = delivery.settle(deadline).await;
        self.core.count_delivery(&before, &delivery);
        delivery
    }
}

/// A publish operation that may still be in progress.
#[must_use = "dropping this cancels the copies that have not been sent yet"]
pub enum Sending<'a> {
    /// Every copy has been sent or dropped.
    Done(Published),
    /// Some copies are queued, or the subscribers are still being looked up.
    Waits(Pin<Box<dyn Future<Output = Result<Published, PublishError>> + Send + 'a>>),
}

impl fmt::Debug for Sending<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done(published) => f.debug_tuple("Done").field(published).finish(),
            Self::Waits(_) => f.write_str("Waits(..)"),
        }
    }
}

impl Sending<'_> {
    /// Waits for the operation to finish, and returns the delivery counts.
    ///
    /// # Errors
    /// See [`PubSub::publish_with`](crate::PubSub::publish_with).
    pub async fn end(self) -> Result<Published, PublishError> {
        match self {
            Self::Done(published) => Ok(published),
            Self::Waits(sending) => anywhere(sending).await,
        }
    }
}

/// A copy for one node, which is retransmitted until it is acknowledged or this handle is dropped.
pub(crate) struct UnackedCopy {
    pub(super) link: Arc<Link>,
    pub(super) number: AckNumber,
    pub(super) outcome: oneshot::Receiver<Outcome>,
}

impl Drop for UnackedCopy {
    fn drop(&mut self) {
        self.link.forget(self.number);
    }
}
