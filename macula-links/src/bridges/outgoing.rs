//! Collects the messages for the broker from a bridge's sources, and reports their outcomes back.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use macula::Name;
use macula::pubsub::durable::DropReason;
use macula_gateway_core::statistics::Statistics;
use macula_mqtt::topics::{self, is_portable};
use macula_proto::report;
use tokio::time::Instant;

use super::comparison::{Candidate, Comparison, Decision};
use super::config::Bridge;
use super::convert;
use super::history::History;
use super::mapping::Mapping;
use super::newest::{Newest, Postponed, Released};
use super::publication::{Publication, topic_key};
use super::sender::{Outcome, Sender};
use super::state::UP;
use super::topic_text::shown;
use super::unqueued::Unqueued;
use super::values::Values;
use super::watermark::Watermark;
use crate::context::LinkContext;
use crate::frame::LinkMessage;
use crate::outbox::Outbox;

/// The outgoing half of a bridge. It outlives connections.
pub(super) struct Outgoing {
    bridge: Arc<Bridge>,
    link: Arc<LinkContext>,
    pub(super) sender: Sender,
    pub(super) unqueued: Unqueued,
    pub(super) values: Values,
    pub(super) comparison: Comparison,
    /// Whether the bridge had been up with the same settings before it started, and whether it had a watermark too.
    was_up: bool,
    had_watermark: bool,
    newest: Newest,
    /// Highest number taken from the outbox.
    last_number: u64,
    /// The position at which the queue ended when the bridge started with these settings.
    earlier_end: u64,
    /// The time at which the local values were last requested on this connection.
    values_requested_at: Option<Instant>,
    /// The keys of the cleared topics that this connection has yet to look up.
    unchecked: Vec<u64>,
    /// The number of the latest message on `state_topic_there`.
    state_number: u64,
    /// The last value of each `$SYS` topic that was sent on this connection.
    statistics: HashMap<Name, String>,
    /// Number of messages that the broker has refused for good.
    refusals: u64,
}

impl Outgoing {
    pub(super) fn new(
        bridge: &Arc<Bridge>,
        link: &Arc<LinkContext>,
        outbox: &Outbox,
        watermark: &Watermark,
        history: History,
    ) -> Self {
        Self {
            bridge: bridge.clone(),
            link: link.clone(),
            sender: Sender::new(bridge.version, bridge.messages_per_second_max),
            unqueued: Unqueued::start(bridge, link, watermark.millis()),
            values: Values::new(
                bridge.mappings.subscriptions().next().is_some(),
                bridge.mappings.may_share(),
                history,
            ),
            comparison: Comparison::new(bridge.version, bridge.mappings.0.len()),
            was_up: watermark.was_up(),
            had_watermark: watermark.millis().is_some(),
            newest: Newest::default(),
            last_number: 0,
            earlier_end: outbox.backlog_end(),
            values_requested_at: None,
            unchecked: Vec::new(),
            state_number: 0,
            statistics: HashMap::new(),
            refusals: 0,
        }
    }

    /// Starts a connection, after the sender has.
    pub(super) fn begin(&mut self, backlog_end: u64, outbox: &mut Outbox) {
        self.unqueued.connect();
        self.statistics.clear();
        self.values_requested_at = None;
        self.unchecked = self.values.broker_view.history.cleared_keys();
        // The messages that are waiting already count towards `queue_messages_max` too.
        let is_limited =
            |number| outbox.unconfirmed(number).and_then(|it| limit_of(&self.bridge, it)).is_some();
        let mut limited = self.sender.withdraw(is_limited);
        limited.extend(self.newest.finish());
        self.newest.begin(backlog_end);
        let limited = limited.into_iter().filter_map(|number| outbox.unconfirmed(number).cloned()).collect();
        self.select(limited, outbox);
    }

    /// Returns whether all messages from before this connection have been written.
    pub(super) fn has_sent_backlog(&mut self, outbox: &mut Outbox) -> bool {
        if self.newest.backlog_end().is_some_and(|end| outbox.has_reached(end)) {
            let held = self.newest.finish();
            self.forward_renumbered(held, outbox);
        }
        self.newest.backlog_end().is_none() && !self.unqueued.has_backlog() && self.sender.is_idle()
    }

    /// Drops the messages that must not outlast an outage.
    pub(super) fn end(&mut self, outbox: &mut Outbox) {
        self.unqueued.disconnect();
        self.sender.drop_unqueued();
        self.settle(outbox);
    }

    /// Makes the outbox send the local values if they are due, and then looks up the topics that the bridge has cleared.
    pub(super) fn request_values(&mut self, outbox: &mut Outbox) {
        if self.values.take_request() {
            let is_first = self.values_requested_at.replace(Instant::now()).is_none();
            outbox.request_values(is_first);
        }
        while self.values.is_done()
            && self.comparison.lookups.has_room()
            && let Some(key) = self.unchecked.pop()
        {
            if let Some(clearing) = self.clearing(key)
                && !self.sender.refusals.suspects(&clearing)
                && let Some(mapping) = self.bridge.mappings.index_of(&topics::topic(&clearing.local_topic))
            {
                self.comparison.look_up(&clearing, mapping);
            }
        }
    }

    /// Handles a retained value from the broker, and clears it again if it has come back. Returns whether it must not be
    /// imported.
    pub(super) fn take_value(&mut self, topic: &str, digest: u64, outbox: &mut Outbox) -> bool {
        let is_answer = self.values.is_receiving() || self.comparison.lookups.is_open(topic);
        let is_taken = self.comparison.found(topic, digest, &self.values.broker_view);
        let key = topic_key(topic);
        let Some(clearing) = self.clearing(key).filter(|_| is_answer) else { return is_taken };
        if !self.values.broker_view.is_own(topic, digest) {
            self.values.broker_view.history.replaced(key);
            return is_taken;
        }
        if self.values.reported(topic) != Some(clearing.digest()) {
            self.push(Publication { number: outbox.reserve_number(), ..clearing }, outbox);
        }
        true
    }

    /// Returns the message with which the bridge has cleared a topic, if it can still send that.
    fn clearing(&self, key: u64) -> Option<Publication> {
        let topic = self.values.broker_view.history.cleared_topic(key)?.to_owned();
        let message = LinkMessage { topic, is_cleared: true, is_awaited: true, ..LinkMessage::default() };
        let (clearing, _) = convert::outgoing(&self.bridge, message)?;
        (topic_key(&clearing.topic) == key && self.sender.form_of(&clearing).retain).then_some(clearing)
    }

    /// Sends or removes the values whose comparison has ended.
    pub(super) fn apply_decisions(&mut self, outbox: &mut Outbox) {
        for decision in self.comparison.take_decisions(&self.values.broker_view) {
            match decision {
                Decision::Send(value) => {
                    let Some(LinkMessage { number, .. }) = outbox.renumber(value.number) else { continue };
                    self.last_number = number;
                    self.push(Publication { number, ..value }, outbox);
                }
                Decision::Equal(value) => {
                    self.values.agreed(&value);
                    self.unqueued.sent(&value.local_topic);
                    outbox.confirm(value.number, true);
                }
                Decision::Skip(value) => outbox.confirm(value.number, true),
            }
        }
        if self.comparison.take_repetition() {
            self.values.repeat();
        }
    }

    /// Returns whether the changes of a mapping's unqueued values from before the start are known.
    pub(super) fn knows_unqueued(&self, mapping: &Mapping) -> bool {
        self.had_watermark || self.bridge.queues(mapping, false)
    }

    /// Takes messages from the outbox.
    pub(super) fn enqueue(&mut self, mut messages: Vec<LinkMessage>, outbox: &mut Outbox) {
        // The outbox repeats unconfirmed messages on each connection, but they are still here.
        messages.retain(|message| message.number > self.last_number);
        self.last_number = messages.last().map_or(self.last_number, |last| last.number);
        if self.newest.backlog_end().is_some()
            && self.bridge.mappings.0.iter().any(|it| it.queue_messages_max.is_some())
        {
            self.select(messages, outbox);
        } else {
            messages.into_iter().for_each(|message| self.forward(message, outbox));
        }
    }

    /// Takes a message that is not in the outbox.
    pub(super) fn push_without_outbox(&mut self, message: LinkMessage, outbox: &mut Outbox) {
        let message = LinkMessage { number: outbox.reserve_number(), ..message };
        let Some((publication, _)) = convert::outgoing(&self.bridge, message) else { return };
        self.push(Publication { is_unqueued: !publication.is_clearing(), ..publication }, outbox);
    }

    /// Sends the gateway's statistics that have changed. They describe one gateway, so they are not in the mesh.
    pub(super) fn push_statistics(&mut self, outbox: &mut Outbox) {
        let hub = self.link.hub.clone();
        for (topic, value) in hub.service::<Statistics>().sample(&hub).iter() {
            if self.statistics.insert(topic.clone(), value.clone()).as_ref() != Some(value) {
                let topic = topic.to_string();
                let payload = Bytes::from(value.clone());
                let message = LinkMessage {
                    topic,
                    payload,
                    is_awaited: true,
                    is_retained: true,
                    ..LinkMessage::default()
                };
                self.push_without_outbox(message, outbox);
            }
        }
    }

    /// Sets `state_topic_there`, if there is one.
    pub(super) fn push_state(&mut self, outbox: &mut Outbox) {
        let Some(topic) = self.bridge.state_topic_there.clone() else { return };
        if !self.sender.holds(self.state_number) {
            self.state_number = outbox.reserve_number();
            let payload = Bytes::from_static(UP.as_bytes());
            let number = self.state_number;
            self.sender.push(Publication {
                number,
                topic,
                payload,
                retain: true,
                is_value: true,
                ..Publication::default()
            });
        }
    }

    /// Removes the messages that have an outcome from the outbox. Returns the accepted changes of shared values.
    pub(super) fn settle(&mut self, outbox: &mut Outbox) -> Vec<LinkMessage> {
        let mut changes = Vec::new();
        while let Some(outcome) = self.sender.next_outcome() {
            match outcome {
                Outcome::Done(publication) => {
                    outbox.confirm(publication.number, true);
                    self.delivered(&publication);
                    changes.extend(publication.shared_change);
                }
                Outcome::Skipped(value) => {
                    outbox.confirm(value.number, true);
                    self.unqueued.sent(&value.local_topic);
                }
                Outcome::Refused { publication, why } => self.discard(&publication, &why, outbox),
                Outcome::Dropped { publication, reason } => {
                    outbox.discard(publication.number, reason);
                    if publication.retain {
                        self.values.dropped(&publication);
                    }
                }
            }
        }
        changes
    }

    /// Drops a message that the broker cannot accept. Reports that less often as the count grows.
    pub(super) fn discard(&mut self, publication: &Publication, why: &str, outbox: &mut Outbox) {
        if publication.retain {
            self.unqueued.sent(&publication.local_topic);
        }
        if self.sender.refusals.is_counted(publication) {
            return outbox.confirm(publication.number, true);
        }
        outbox.discard(publication.number, Some(DropReason::Rejected));
        self.refusals += 1;
        if self.refusals.is_power_of_two() {
            report!(
                self.link.hub.events,
                Warn,
                "link_dropped",
                "dropped a message that a bridge's broker cannot accept",
                link = self.link.status.name(),
                topic = shown(&publication.topic),
                reason = why,
                messages = self.refusals
            );
        }
    }

    fn delivered(&mut self, publication: &Publication) {
        if publication.local_topic.is_empty() {
            return;
        }
        self.link.status.sent(1);
        if !publication.retain {
            return;
        }
        self.unqueued.sent(&publication.local_topic);
        self.values.broker_view.accepted(publication);
        if !publication.is_clearing()
            && self.sender.form_of(publication).retain
            && let Some(mapping) = self.bridge.mappings.index_of(&topics::topic(&publication.local_topic))
        {
            self.comparison.read_back(publication, mapping);
        }
    }

    /// Forwards messages of the backlog, except for those that their mapping's later messages displace.
    fn select(&mut self, messages: Vec<LinkMessage>, outbox: &mut Outbox) {
        let mut selected = Vec::new();
        for message in messages {
            let LinkMessage { number, is_cleared: is_clearing, .. } = message;
            let position = outbox.queued(number).and_then(|(position, _)| position);
            if message.is_value || position > self.newest.backlog_end() {
                selected.extend(self.newest.finish());
            }
            let released =
                match limit_of(&self.bridge, &message).filter(|_| self.newest.backlog_end().is_some()) {
                    Some((mapping, limit)) => self.newest.hold(
                        mapping,
                        limit,
                        Postponed { number, position, bytes: message.payload.len(), is_clearing },
                    ),
                    None => Some(Released::Sent(number)),
                };
            match released {
                Some(Released::Sent(number)) => selected.push(number),
                Some(Released::Displaced(number)) => {
                    let change = outbox.unconfirmed(number).filter(|message| message.is_retained).cloned();
                    if let Some((change, _)) = change.and_then(|it| convert::outgoing(&self.bridge, it)) {
                        self.values.dropped(&change);
                    }
                    outbox.discard(number, Some(DropReason::Full));
                }
                None => {}
            }
        }
        self.forward_renumbered(selected, outbox);
    }

    /// Forwards messages out of order. The sender needs ascending numbers.
    fn forward_renumbered(&mut self, numbers: Vec<u64>, outbox: &mut Outbox) {
        for number in numbers {
            let Some(message) = outbox.renumber(number) else { continue };
            self.last_number = message.number;
            self.forward(message, outbox);
        }
    }

    fn forward(&mut self, message: LinkMessage, outbox: &mut Outbox) {
        let number = message.number;
        if message.is_value {
            return self.forward_value(message, outbox);
        }
        match self.prepare(message, outbox) {
            Some(publication) => self.push(publication, outbox),
            None => outbox.confirm(number, true),
        }
    }

    /// Sends a copy of a retained value if it differs from the broker's, and asks for that unless it is known.
    fn forward_value(&mut self, message: LinkMessage, outbox: &mut Outbox) {
        let number = message.number;
        let Some(candidate) = self.candidate(message, outbox) else { return outbox.confirm(number, true) };
        let Candidate { value, is_imported, is_delivered, .. } = &candidate;
        self.values.broker_view.history.replaced(topic_key(&value.topic));
        if *is_delivered && !is_imported {
            self.values.broker_view.sent(value);
        }
        let is_needed = match self.values.reported(&value.topic) {
            Some(digest) => digest != value.digest() && !is_imported,
            None if !self.sender.form_of(value).retain => !is_delivered && !is_imported,
            None => {
                let may_look_up = is_portable(&value.topic) && !self.sender.refusals.suspects(value);
                return self.comparison.push(candidate, may_look_up, &self.values.broker_view);
            }
        };
        if is_needed {
            return self.push(candidate.value, outbox);
        }
        if self.values.reported(&value.topic) == Some(value.digest()) {
            self.values.agreed(value);
        }
        self.unqueued.sent(&value.local_topic);
        outbox.confirm(number, true);
    }

    /// Converts a copy of a retained value. Returns `None` if it must not be sent, whatever the broker has.
    fn candidate(&self, message: LinkMessage, outbox: &Outbox) -> Option<Candidate> {
        let is_imported = message.is_echo;
        let (value, mapping) = convert::outgoing(&self.bridge, message)?;
        let local = topics::topic(&value.local_topic);
        // A new queue sends the values by itself. Shared ones are requested again once the broker's have arrived.
        let is_due = if value.shared_change.is_some() { self.values.is_done() } else { !is_imported };
        // The state counts as imported, but has not come from the broker.
        let is_state = self.bridge.state_topic.as_deref() == Some(&local);
        let change = self.unqueued.change(&value.local_topic);
        let is_outdated = change
            .is_some_and(|change| change.passed_at.is_some() && change.passed_at >= self.values_requested_at);
        if !is_due || is_state || is_outdated {
            return None;
        }
        let is_tracked = self.was_up
            && !(mapping.is_queued && outbox.has_missed_changes())
            && self.knows_unqueued(mapping);
        let is_delivered = change.is_none_or(|change| change.is_sent)
            && self.values.broker_view.is_delivered(&value, is_tracked);
        let mapping = self.bridge.mappings.index_of(&local)?;
        Some(Candidate { value, mapping, is_imported, is_delivered })
    }

    /// Converts a new message from the outbox. Returns `None` if the broker does not need it.
    fn prepare(&mut self, message: LinkMessage, outbox: &Outbox) -> Option<Publication> {
        let is_awaited = message.is_awaited;
        let (mut publication, mapping) = convert::outgoing(&self.bridge, message)?;
        let change = publication.retain.then(|| self.unqueued.change(&publication.local_topic)).flatten();
        let (position, age) = outbox.queued(publication.number)?;
        if !self.bridge.queues(mapping, is_awaited) {
            // The message has also come unqueued, unless the earlier settings stored it.
            let local = topics::topic(&publication.local_topic);
            let is_stored_now =
                self.bridge.mappings.0.iter().any(|other| other.is_queued && other.sends(&local));
            if is_stored_now || position.is_none_or(|position| position > self.earlier_end) {
                return None;
            }
        }
        if change.is_some() {
            self.values.dropped(&publication);
            if publication.is_clearing() {
                return None;
            }
            publication.supersede();
        }
        publication.deadline = mapping.queue_expiry.map(|expiry| Instant::now() + expiry.saturating_sub(age));
        Some(publication)
    }

    fn push(&mut self, publication: Publication, outbox: &mut Outbox) {
        if !is_portable(&publication.topic) {
            self.sender.refusals.refused(&publication, Instant::now());
            return self.discard(&publication, "its topic contains a control character", outbox);
        }
        if publication.retain {
            self.values.changed(&publication);
            self.comparison.supersede(&publication.topic, publication.is_clearing());
        }
        self.sender.push(publication);
    }
}

/// Returns the index of a message's mapping and its `queue_messages_max`, if that applies.
fn limit_of(bridge: &Bridge, message: &LinkMessage) -> Option<(usize, u64)> {
    let local = topics::topic(&message.topic);
    let (index, mapping) = bridge.mappings.0.iter().enumerate().find(|(_, mapping)| mapping.sends(&local))?;
    let is_queued = !message.is_value && bridge.queues(mapping, message.is_awaited);
    Some((index, mapping.queue_messages_max.filter(|_| is_queued)?))
}
