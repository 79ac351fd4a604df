//! Delivery of a message to the matching subscriptions on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::mailbox::ToWake;
use crate::deliver::local::{LocalTable, Subscriber};
use crate::deliver::mailbox::{Mailbox, Offer, Parked, Room};
use crate::deliver::receipt::{Outcome, Tracker};
use crate::deliver::run::Run;
use crate::group::Scope;
use crate::message::{Content, Envelope, Headers};
use crate::{Group, Message, Payload};

/// The local subscribers of a topic, cached across consecutive messages along with their envelopes.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    /// One target per queue, sorted by the queue's owner so that queues are always locked in the same order.
    targets: Vec<Target>,
    /// Generation of the subscription table when `targets` was computed.
    generation: Option<u64>,
    /// Whether any target has a filter or belongs to a queue group.
    is_selective: bool,
    content_type: Arc<str>,
    headers: Headers,
}

#[derive(Debug)]
struct Target {
    subscriber: Arc<Subscriber>,
    /// Envelope shared by this target's messages, created on first delivery.
    envelope: OnceLock<Arc<Envelope>>,
}

/// A message and the parameters for delivering it locally.
pub(crate) struct Offering<'a> {
    pub(crate) content: &'a Content,
    /// The subscriptions that this copy is addressed to.
    pub(crate) scope: &'a Scope,
    pub(crate) may_wait: bool,
    /// Tracker that issues a receipt for each queued copy, if the outcome is needed.
    pub(crate) tracker: Option<Tracker>,
    /// Collects mailboxes to wake later. If `None`, subscribers are woken immediately.
    pub(crate) to_wake: Option<&'a ToWake>,
}

/// Result of offering a message to the local subscribers.
#[derive(Debug, Default)]
pub(crate) struct Delivery {
    /// Number of subscribers that queued the message.
    pub(crate) taken: usize,
    /// Number of copies lost to full queues, including older messages that this one evicted.
    pub(crate) lost: u64,
    /// Number of copies of this message that were dropped. Also included in `lost`.
    pub(crate) refused: usize,
    /// Number of queue groups in which a member was offered the message.
    pub(crate) groups: usize,
    /// Number of subscribers whose filter rejected the message.
    pub(crate) filtered: u64,
    /// Number of deliveries skipped because the message id had been seen before.
    pub(crate) repeated: usize,
    parked: Vec<Parked>,
}

impl Audience {
    /// Looks up the current local subscribers for `content`.
    pub(crate) fn of(local: &LocalTable, content: &Content) -> Self {
        let mut audience = Self::default();
        audience.renew(local, content);
        audience
    }

    /// Recomputes the targets if subscriptions have changed, and resets the envelopes if the message's
    /// headers or content type have changed.
    pub(crate) fn renew(&mut self, local: &LocalTable, content: &Content) {
        let Payload { content_type, headers, .. } = &content.payload;
        // Read the generation first, so that a concurrent change invalidates the result.
        let generation = Some(local.generation());
        if self.generation != generation {
            let found = local.matching(&content.realm, &content.topic);
            let is_selective =
                |found: &Arc<Subscriber>| found.want.filter.is_some() || found.want.group.is_some();
            self.is_selective = found.iter().any(is_selective);
            let target = |subscriber| Target { subscriber, envelope: OnceLock::new() };
            self.targets = found.into_iter().map(target).collect();
            self.targets.sort_unstable_by_key(|target| (target.subscriber.receiver, target.subscriber.id));
            self.targets.dedup_by_key(|target| target.subscriber.receiver);
            self.generation = generation;
        } else if self.content_type != *content_type || self.headers != *headers {
            self.targets.iter_mut().for_each(|target| target.envelope = OnceLock::new());
        } else {
            return;
        }
        if !self.is_empty() {
            self.content_type = content_type.clone();
            self.headers = headers.clone();
        }
    }

    /// Returns whether no subscription has changed since the last [renewal](Self::renew).
    #[inline]
    pub(crate) fn is_current(&self, local: &LocalTable) -> bool {
        self.generation == Some(local.generation())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    /// Returns the queue groups that have a member whose filter accepts `payload`.
    pub(crate) fn groups(&self, payload: &Payload) -> BTreeSet<&Group> {
        let subscribers = self.targets.iter().map(|target| &target.subscriber);
        let members = subscribers.filter(|subscriber| subscriber.want.group.is_some());
        let willing = members.filter(|subscriber| subscriber.accepts(payload));
        willing.filter_map(|subscriber| subscriber.want.group.as_ref()).collect()
    }

    /// Offers a message to every subscriber in scope whose filter accepts it, choosing one member per queue
    /// group. Never waits.
    pub(crate) fn offer(&self, offering: Offering<'_>) -> Delivery {
        let Offering { content, scope, .. } = offering;
        let mut delivery = Delivery::default();
        let mut groups: BTreeMap<&Group, Vec<&Target>> = BTreeMap::new();
        for target in &self.targets {
            let group = target.subscriber.want.group.as_ref();
            if !scope.includes(group) {
                continue;
            }
            if !target.subscriber.accepts(&content.payload) {
                delivery.filtered += 1;
                continue;
            }
            match group {
                None => delivery.deliver_to(target, &offering),
                Some(group) => groups.entry(group).or_default().push(target),
            }
        }
        for members in groups.into_values() {
            delivery.deliver_to_group(members, &offering);
        }
        delivery.conclude(offering.tracker);
        delivery
    }

    /// Returns the mailboxes that [need a pause](Mailbox::needs_pause) before `run` is offered.
    pub(crate) fn needing_pause(&self, run: &Run) -> Vec<Arc<Mailbox>> {
        let mailboxes = self.targets.iter().map(|target| &target.subscriber.mailbox);
        mailboxes.filter(|mailbox| mailbox.needs_pause(run)).cloned().collect()
    }

    /// Queues all messages of `run` at once, provided that every queue has room and `may_go` returns `true`.
    ///
    /// Returns `None` if the messages must be offered individually instead.
    pub(crate) fn offer_run(
        &self,
        content: &Content,
        run: &Run,
        to_wake: &ToWake,
        may_go: impl FnOnce() -> bool,
    ) -> Option<Delivery> {
        if self.is_selective || self.is_empty() {
            return None;
        }
        let rooms = self.targets.iter().map(|target| target.subscriber.mailbox.room_for(run));
        let rooms = rooms.collect::<Option<Vec<Room<'_>>>>()?;
        if !may_go() {
            return None;
        }
        let mut delivery = Delivery { taken: run.messages * rooms.len(), ..Delivery::default() };
        for (room, target) in rooms.into_iter().zip(&self.targets) {
            delivery.lost += room.put(run.clone(), target.envelope(content));
            target.subscriber.mailbox.wake_later(to_wake);
        }
        Some(delivery)
    }
}

impl Target {
    fn envelope(&self, content: &Content) -> Arc<Envelope> {
        let Subscriber { receiver, want, .. } = &*self.subscriber;
        if !content.outbox_position.is_empty() || content.time.is_some() {
            return Arc::new(content.envelope(*receiver, &want.pattern));
        }
        self.envelope.get_or_init(|| Arc::new(content.envelope(*receiver, &want.pattern))).clone()
    }
}

impl Delivery {
    fn deliver_to(&mut self, target: &Target, offering: &Offering<'_>) {
        let Content { payload, sequence, retained_as, .. } = offering.content;
        let message = Message {
            payload: payload.bytes.clone(),
            sequence: *sequence,
            is_retained: false,
            retained_as: *retained_as,
            envelope: target.envelope(offering.content),
            is_awaited: offering.tracker.as_ref().is_some_and(Tracker::is_awaited),
            receipt: offering.tracker.as_ref().map(Tracker::receipt),
        };
        let mailbox = &target.subscriber.mailbox;
        self.add(match offering.to_wake {
            Some(to_wake) => {
                let offer = mailbox.offer_quietly(message, offering.may_wait);
                mailbox.wake_later(to_wake);
                offer
            }
            None => mailbox.offer(message, offering.may_wait),
        });
    }

    /// Delivers to the group member with the shortest queue that has room, breaking ties round-robin.
    fn deliver_to_group(&mut self, mut members: Vec<&Target>, offering: &Offering<'_>) {
        let content = offering.content;
        let turn = (content.sequence % members.len() as u64) as usize;
        members.rotate_left(turn);
        members.sort_by_cached_key(|member| member.subscriber.mailbox.load(content.payload.bytes.len()));
        let before = (self.taken, self.refused, self.parked.len());
        for member in members {
            self.deliver_to(member, offering);
            // The counts stay the same only if this member has just unsubscribed.
            if (self.taken, self.refused, self.parked.len()) != before {
                self.groups += 1;
                return;
            }
        }
    }

    /// Returns whether no subscriber wanted the message. A subscriber counts as wanting it even if its copy
    /// was dropped or skipped as a duplicate.
    pub(crate) fn has_no_recipients(&self) -> bool {
        self.taken + self.refused + self.repeated + self.parked.len() == 0
    }

    /// Finishes the delivery. If no subscriber wanted the message, reports the reason to `tracker`.
    pub(crate) fn conclude(&self, tracker: Option<Tracker>) {
        if let Some(tracker) = tracker.filter(|_| self.has_no_recipients()) {
            tracker.none(if self.filtered == 0 { Outcome::NoSubscriber } else { Outcome::Unwanted });
        }
    }

    /// Adds the result of delivering the same message to other local subscribers.
    pub(crate) fn extend(&mut self, others: Self) {
        self.taken += others.taken;
        self.lost += others.lost;
        self.refused += others.refused;
        self.groups += others.groups;
        self.filtered += others.filtered;
        self.repeated += others.repeated;
        self.parked.extend(others.parked);
    }

    /// Returns the current counts, without the copies that are waiting for queue space.
    pub(crate) fn tally(&self) -> Self {
        Self { parked: Vec::new(), ..*self }
    }

    /// Waits until `deadline` for the copies that found a full queue, and counts each as queued or dropped.
    pub(crate) async fn settle(mut self, deadline: Instant) -> Self {
        for parked in std::mem::take(&mut self.parked) {
            if parked.settle(deadline).await {
                self.taken += 1;
            } else {
                self.refuse();
            }
        }
        self
    }

    /// Records the result of one offer.
    fn add(&mut self, offer: Offer) {
        match offer {
            Offer::Taken { evicted } => {
                self.taken += 1;
                self.lost += evicted;
            }
            Offer::Dropped => self.refuse(),
            Offer::Gone => {}
            Offer::Parked(parked) => self.parked.push(parked),
        }
    }

    /// Returns whether no copies are waiting for queue space.
    pub(crate) fn is_settled(&self) -> bool {
        self.parked.is_empty()
    }

    fn refuse(&mut self) {
        self.lost += 1;
        self.refused += 1;
    }
}
