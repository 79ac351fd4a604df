//! The event loop of a bridge, which moves messages between its queues and its connection.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use macula_gateway_core::{clock, statistics};
use macula_mqtt::codec::client::{BrokerPacket, Connack, describe};
use macula_mqtt::codec::{Fault, Frame, Outbox, Publish, Version};
use macula_mqtt::{QoS, topics};
use macula_proto::erase::boxed;
use macula_proto::report;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep_until};

use super::config::Bridge;
use super::connection::{Connection, violation};
use super::features::Feature;
use super::filters::Filters;
use super::history::{History, HistoryFile};
use super::mapping::mesh_name;
use super::outgoing::Outgoing;
use super::overdue::Wait;
use super::publication::digest;
use super::receiver::Receiver;
use super::repeats::{CERTAIN, Repeats};
use super::sender::TEMPORARY;
use super::suspect::{Failure, QUIET_MIN, Suspect, Verdict};
use super::topic_text::shown;
use super::values::Progress;
use super::watermark::Watermark;
use super::{convert, refusals, state};
use crate::checkpoint::CheckpointFile;
use crate::context::LinkContext;
use crate::endpoint::LinkEndpoint;
use crate::frame::{Hello, LinkMessage};
use crate::route::Route;
use crate::source::BATCH;

/// Reason Codes of a DISCONNECT that do not blame a message: the server is shutting down, the keep-alive has
/// expired, the session was taken over, or the connection has reached its time limit.
const UNRELATED_TO_MESSAGES: [u8; 4] = [0x8B, 0x8D, 0x8E, 0xA0];

/// Time by which a broker's echo may follow its answer to a later ping.
const ECHO_GRACE: Duration = Duration::from_millis(200);

const NO_LOOKUPS: &str = "the broker does not tolerate subscriptions to the topics that the bridge sends, so retained \
                          values that it loses may not be restored";

/// The state of a bridge that outlives its connections.
pub(super) struct BridgeSession {
    bridge: Arc<Bridge>,
    link: Arc<LinkContext>,
    pub(super) end: LinkEndpoint,
    outgoing: Outgoing,
    receiver: Receiver,
    filters: Filters,
    /// The bridge's own messages, and further copies of those that match several subscriptions.
    echoes: Repeats,
    copies: Repeats,
    /// Random prefix of the ids of incoming messages.
    run: u64,
    watermark: Watermark,
    /// Whether the bridge had been up with the same broker and mappings when this connection began.
    is_known: bool,
    is_up: watch::Sender<bool>,
    suspect: Option<Suspect>,
    /// Whether the last connection made progress or showed that only one message is at fault, so that no backoff is needed.
    pub(super) is_broker_healthy: bool,
    /// The warnings about this connection's handshake.
    handshake_warnings: Vec<String>,
    /// The current warnings, which have been logged.
    warnings: BTreeSet<String>,
    /// The warning about refused topics. It is not logged, since `link_dropped` is.
    refused_topics: Option<String>,
}

impl BridgeSession {
    pub(super) fn new(bridge: Arc<Bridge>, end: LinkEndpoint) -> Self {
        let link = end.link.clone();
        let settings = format!("{} {:?} {:?}", bridge.url(), bridge.client_id, bridge.mappings);
        let watermark =
            Watermark::open(CheckpointFile::with_settings(&link, &settings), link.progress.clone());
        let broker = format!("{} {:?}", bridge.url(), bridge.client_id);
        let history = History::open(HistoryFile::of(&link, &broker));
        let (is_up, changes) = watch::channel(false);
        if let Some(topic) = bridge.state_topic.as_deref().and_then(|topic| mesh_name(topic).ok()) {
            tokio::spawn(boxed(state::publish_changes(link.clone(), topic, changes)));
        }
        Self {
            outgoing: Outgoing::new(&bridge, &link, &end.outbox, &watermark, history),
            receiver: Receiver::new(bridge.version),
            filters: Filters::new(bridge.version, bridge.mappings.subscriptions()),
            // No Local is part of MQTT 5, whereas the bridge protocol is only a convention.
            echoes: Repeats::new(i8::from(bridge.version != Version::V5), ECHO_GRACE),
            copies: Repeats::new(1, Duration::ZERO),
            run: rand::random(),
            is_known: false,
            watermark,
            is_up,
            suspect: None,
            is_broker_healthy: false,
            handshake_warnings: Vec::new(),
            warnings: BTreeSet::new(),
            refused_topics: None,
            bridge,
            link,
            end,
        }
    }

    /// Exchanges messages until the connection or a permission check fails. Returns the reason.
    pub(super) async fn exchange(
        &mut self,
        mut connection: Connection,
        warning: Option<&str>,
        route: &mut Route,
    ) -> String {
        self.handshake_warnings = warning.into_iter().map(String::from).collect();
        let Err(why) = self.serve(&mut connection, route).await;
        self.is_up.send_replace(false);
        let now = Instant::now();
        let failure = connection.failure;
        let Outgoing { sender, comparison, .. } = &mut self.outgoing;
        let is_subscribing = self.filters.is_pending() || comparison.lookups.is_pending();
        let is_refused = failure == Failure::Rejected || (failure == Failure::Closed && !is_subscribing);
        self.is_broker_healthy = sender.blame_topic(is_refused, now) || sender.has_progressed;
        sender.isolate();
        if failure == Failure::Closed {
            sender.slow_down(false, now);
            sender.refusals.closed(now);
            comparison.lookups.closed(now);
        }
        if (failure == Failure::Closed && self.filters.closed(now)) || (is_refused && sender.blame_early(now))
        {
            self.is_broker_healthy = true;
        } else {
            self.blame(failure, now);
        }
        // Reconnecting once to a broker that is there is no outage.
        if failure != Failure::Rejected || self.suspect.as_ref().is_some_and(Suspect::is_blocking) {
            self.disconnected();
        }
        self.update_warnings();
        let blocker =
            self.suspect.as_ref().and_then(|suspect| self.outgoing.sender.unaccepted(suspect.number));
        match blocker {
            Some(blocker) if self.suspect.as_ref().is_some_and(Suspect::is_blocking) => format!(
                "{why}; the queue is blocked by a message of {} bytes on `{}`: allow it on the broker, or change \
                 `topics`, `packet_bytes_max` or `outgoing_retain`",
                blocker.payload.len(),
                shown(&blocker.topic)
            ),
            _ => why,
        }
    }

    /// Records that the broker cannot be reached.
    pub(super) fn disconnected(&mut self) {
        self.outgoing.end(&mut self.end.outbox);
    }

    /// Holds a failed connection against the oldest unacknowledged message, and drops it if it is proved to be the cause.
    fn blame(&mut self, failure: Failure, now: Instant) {
        let sender = &mut self.outgoing.sender;
        let Some(mut suspect) = self.suspect.take().filter(|it| sender.unaccepted(it.number).is_some())
        else {
            self.suspect = sender.oldest().map(|oldest| Suspect::new(oldest.number, failure, sender, now));
            return;
        };
        let verdict = suspect.failed(failure, sender, now);
        self.is_broker_healthy |= verdict != Verdict::Unknown;
        if verdict != Verdict::Refused {
            self.suspect = Some(suspect);
        } else if let Some(refused) = sender.abandon(suspect.number, now) {
            let why = match failure {
                Failure::Closed => "the broker closes the connection on it, but accepts other messages",
                _ => "the broker never acknowledges it, but accepts other messages",
            };
            self.outgoing.discard(&refused, why, &mut self.end.outbox);
        }
    }

    async fn serve(&mut self, connection: &mut Connection, route: &mut Route) -> Result<Infallible, String> {
        let link = self.link.clone();
        self.outgoing.unqueued.recovered().await;
        self.end.outbox.begin(&Hello::default(), false).await;
        self.begin(connection);
        let mut pings = interval_at(Instant::now() + connection.keep_alive, connection.keep_alive);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut samples = interval(statistics::INTERVAL);
        samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let sends_statistics = self.bridge.mappings.sends_statistics();
        loop {
            link.permit.check()?;
            while self.receiver.has_room()
                && let Some(frame) = connection.frame()?
            {
                self.handle(&frame, connection)?;
            }
            let now = Instant::now();
            let paused_until = self.step(connection, now)?;
            let sender = &self.outgoing.sender;
            let deadlines = [
                paused_until,
                sender.wake_at(now),
                self.filters.wake_at(now),
                self.outgoing.comparison.lookups.wake_at(now),
                self.watermark.wake_at(now),
            ];
            let wake_at = deadlines.into_iter().flatten().min();
            // A trial chooses its probe among the later messages. The outbox limits how many it hands out.
            let wants_queued = sender.wants_more() || paused_until.is_some();
            let wants_unqueued = sender.wants_more() || sender.waiting().len() < 2 * BATCH;
            tokio::select! {
                turned = link.permit.guard(connection.turn(self.receiver.has_room())) => turned?,
                messages = self.end.outbox.next(), if wants_queued => self.outgoing.enqueue(messages?, &mut self.end.outbox),
                message = self.outgoing.unqueued.next(&link), if wants_unqueued => {
                    self.outgoing.push_without_outbox(message, &mut self.end.outbox);
                }
                _ = samples.tick(), if sends_statistics && wants_unqueued => self.outgoing.push_statistics(&mut self.end.outbox),
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
                (number, _) = self.end.inbox.next() => self.receiver.stored(number, &mut connection.out),
                () = link.hub.policy_changed.notified() => {}
                // Ping even while writing, since the broker does not answer messages with QoS 0.
                _ = pings.tick() => {
                    self.outgoing.sender.refusals.expire(Instant::now());
                    self.ping(connection);
                }
                // A NAT that has a new address makes the broker answer the ping with a reset.
                changed = route.changed() => changed.map(|()| self.ping(connection))?,
            }
        }
    }

    fn begin(&mut self, connection: &mut Connection) {
        let now = Instant::now();
        let broker = connection.connack;
        self.is_known = self.watermark.was_up();
        self.outgoing.sender.begin(broker, &mut connection.out, now);
        self.outgoing.comparison.begin(broker.has_session, now);
        self.outgoing.apply_decisions(&mut self.end.outbox);
        self.outgoing.begin(self.end.outbox.backlog_end(), &mut self.end.outbox);
        let has_backlog = !self.outgoing.has_sent_backlog(&mut self.end.outbox);
        self.outgoing.values.begin(self.is_known && broker.has_session, broker.has_session, has_backlog);
        // These are sent again, and must not be followed by their own value.
        for change in self.outgoing.sender.unreleased().filter(|publication| publication.retain) {
            self.outgoing.values.changed(change);
        }
        self.receiver.begin(broker.has_session);
        self.filters.begin(now);
        self.echoes.begin(broker.has_session, if connection.is_echoed { CERTAIN } else { i8::MIN }, now);
        self.copies.begin(broker.has_session, i8::MIN, now);
        match &mut self.suspect {
            Some(suspect) => suspect.begin(&mut self.outgoing.sender, now),
            None => self.outgoing.sender.overtake(now + QUIET_MIN, None),
        }
        if self.bridge.mappings.0.iter().any(|mapping| mapping.is_out && mapping.qos > broker.qos_max) {
            let qos = broker.qos_max.number();
            self.handshake_warnings
                .push(format!("the broker allows only QoS {qos}, so messages are sent with that"));
        }
        if !broker.can_retain && self.bridge.sends_retain_flag {
            self.handshake_warnings
                .push("the broker retains no messages, so they are sent without the flag".into());
        }
        self.handshake_warnings.extend(self.session_warnings(broker, connection.session_expiry_secs));
        self.update_warnings();
        if connection.is_echoed && self.bridge.tries_bridge_protocol {
            tracing::info!(
                link = self.link.status.name(),
                "the broker refuses the bridge protocol, so it clears the retain flag of the messages that it forwards"
            );
        }
    }

    /// Describes a session that is shorter than the bridge asked for, or has been lost.
    fn session_warnings(&self, broker: Connack, expiry_secs: Option<u32>) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.bridge.is_clean {
            return warnings;
        }
        let queues = self.bridge.mappings.subscriptions().any(|(_, qos)| qos > QoS::AtMostOnce);
        if let Some(secs) = expiry_secs.filter(|secs| *secs < u32::MAX) {
            let expiry = format!("the broker limits the session expiry to {secs} s");
            if queues {
                warnings.push(format!("{expiry}, so a longer outage loses the incoming messages"));
            } else {
                tracing::info!(link = self.link.status.name(), "{expiry}");
            }
        }
        // MQTT 3.1.1 cannot announce an expiry.
        if queues && self.is_known && !broker.has_session {
            warnings.push(
                "the broker did not keep the session, so the incoming messages of the outage are lost".into(),
            );
        }
        warnings
    }

    /// Writes all that is due. Returns the time at which to continue, if other messages have to wait while a
    /// [suspect](Suspect) one is sent alone.
    fn step(&mut self, connection: &mut Connection, now: Instant) -> Result<Option<Instant>, String> {
        self.suspect.take_if(|suspect| !self.outgoing.sender.holds(suspect.number));
        // Stay down while a blocked message is retried, so that the state does not change with each attempt.
        let is_blocked = self.suspect.as_ref().is_some_and(Suspect::is_blocking);
        // Each phase may be complete at once.
        for _ in 0..3 {
            // A refused SUBSCRIBE may close the connection too, so do not send one along with a blocked message.
            let has_sent_backlog = self.outgoing.has_sent_backlog(&mut self.end.outbox) && !is_blocked;
            if self.outgoing.values.take_repetition() {
                self.filters.repeat();
            }
            if self.outgoing.values.may_subscribe() {
                self.filters.request();
            }
            let has_received = !self.filters.is_pending() && self.end.inbox.len() == 0;
            self.outgoing.values.advance(Progress { has_sent_backlog, has_received });
        }
        self.filters.write(connection.connack.has_session, &mut connection.out, now);
        self.outgoing.comparison.lookups.check(self.receiver.has_room(), now);
        self.outgoing.apply_decisions(&mut self.end.outbox);
        self.outgoing.request_values(&mut self.end.outbox);
        if !self.filters.is_pending() && !is_blocked && !*self.is_up.borrow() {
            self.mark_up();
        }
        if self.outgoing.unqueued.is_used() {
            if self.outgoing.unqueued.is_settled() && self.outgoing.values.is_done() {
                self.watermark.advance(now);
            } else {
                self.watermark.hold(now);
            }
        }
        let paused_until =
            self.suspect.as_mut().and_then(|suspect| suspect.advance(&mut self.outgoing.sender, now));
        if (paused_until.is_none() || self.outgoing.sender.is_overtaking(now))
            && !self.filters.blocks_messages()
        {
            self.write(connection, now);
        }
        // A lookup must follow the changes of its topic, and must not be confused with a message that may be refused.
        let Outgoing { sender, comparison, .. } = &mut self.outgoing;
        if sender.is_idle()
            && !sender.is_trying_topic()
            && self.suspect.is_none()
            && !self.filters.is_pending()
        {
            comparison.lookups.unsubscribe(&mut connection.out);
            if comparison.lookups.is_due() && !connection.is_pinging {
                self.ping(connection);
                self.outgoing.comparison.lookups.subscribe(&self.filters, &mut connection.out, now);
            }
        }
        let is_reading = self.receiver.has_room();
        if !is_reading {
            self.filters.each_wait(|wait| *wait = wait.restarted(now));
        }
        self.outgoing
            .sender
            .check(is_reading, now)
            .inspect_err(|_| connection.failure = Failure::Rejected)?;
        let needs_ping = self.outgoing.sender.needs_ping(now)
            || self.filters.needs_ping(now)
            || self.outgoing.values.needs_ping()
            || self.outgoing.comparison.lookups.needs_ping(now)
            || self.echoes.needs_ping()
            || self.copies.needs_ping();
        if needs_ping && !connection.is_pinging {
            self.ping(connection);
        }
        self.outgoing.values.broker_view.history.save();
        self.update_warnings();
        Ok(paused_until)
    }

    /// Sends a ping, whose answer shows that the broker has read all earlier packets.
    fn ping(&mut self, connection: &mut Connection) {
        connection.out.request_pong();
        if !std::mem::replace(&mut connection.is_pinging, true) {
            self.outgoing.sender.pinged();
            self.outgoing.values.pinged();
            self.outgoing.comparison.lookups.pinged();
            self.filters.each_wait(Wait::pinged);
            self.echoes.pinged();
            self.copies.pinged();
        }
    }

    fn ponged(&mut self, now: Instant) {
        self.outgoing.sender.ponged(now);
        self.outgoing.values.ponged();
        self.outgoing.comparison.lookups.ponged(now);
        self.filters.each_wait(|wait| wait.ponged(now));
        self.echoes.ponged(now);
        self.copies.ponged(now);
    }

    fn mark_up(&mut self) {
        self.watermark.mark_up();
        self.outgoing.push_state(&mut self.end.outbox);
        self.is_up.send_replace(true);
        self.link.status.up();
        report!(self.link.hub.events, Info, "link_up", "a bridge is up", link = self.link.status.name());
    }

    /// Shows the ways in which the bridge has adapted to the broker, and logs the new ones.
    fn update_warnings(&mut self) {
        let Outgoing { sender, comparison, .. } = &mut self.outgoing;
        let features = sender.features.disabled().map(Feature::warning);
        let features =
            features.chain(comparison.lookups.is_given_up().then_some(NO_LOOKUPS)).map(String::from);
        let warnings: BTreeSet<String> =
            self.handshake_warnings.iter().cloned().chain(features).chain(self.filters.warnings()).collect();
        let rate = sender
            .found_rate
            .take()
            .map(|rate| format!("the broker limits the rate, so {rate:.1} messages are sent a second"));
        let LinkContext { hub, status, .. } = &*self.link;
        for reason in warnings.difference(&self.warnings).chain(&rate) {
            report!(
                hub.events,
                Warn,
                "link_adapted",
                "a bridge works around its broker",
                link = status.name(),
                reason = reason.as_str()
            );
        }
        let refused = sender.refusals.topics();
        if warnings != self.warnings || refused.is_some() {
            if let Some(refused) = refused {
                self.refused_topics = refusals::warning(&refused);
            }
            let all = warnings.iter().chain(&self.refused_topics).cloned();
            status.set_warning(all.reduce(|all, next| format!("{all}; {next}")));
            self.warnings = warnings;
        }
    }

    fn handle(&mut self, frame: &Frame, connection: &mut Connection) -> Result<(), String> {
        let now = Instant::now();
        let out = &mut connection.out;
        let sender = &mut self.outgoing.sender;
        match BrokerPacket::read(frame, self.bridge.version).map_err(violation)? {
            BrokerPacket::Publish(publish) => self.receive(&publish, out, now),
            BrokerPacket::Puback { packet_id, code } | BrokerPacket::Pubrec { packet_id, code } => {
                sender
                    .acknowledged(packet_id, code, out, now)
                    .inspect_err(|_| connection.failure = Failure::Rejected)?;
            }
            BrokerPacket::Pubrel { packet_id } => self.receiver.released(packet_id, out),
            BrokerPacket::Pubcomp { packet_id } => sender.completed(packet_id, now),
            BrokerPacket::Suback { packet_id, code } => {
                self.filters.answered(packet_id, code, now);
                self.outgoing.comparison.lookups.answered(packet_id, code, now);
            }
            BrokerPacket::Unsuback => {}
            BrokerPacket::Pong if std::mem::take(&mut connection.is_pinging) => self.ponged(now),
            BrokerPacket::Pong => {}
            BrokerPacket::Disconnect { code } => {
                if TEMPORARY.contains(&code) {
                    sender.slow_down(true, now);
                    connection.failure = Failure::Rejected;
                } else if !sender.adapt_to(code, now) && !UNRELATED_TO_MESSAGES.contains(&code) {
                    connection.failure = Failure::Closed;
                }
                return Err(format!("disconnected: {}", describe(code)));
            }
            BrokerPacket::Connack(_) => return Err(violation(Fault::protocol("second CONNACK"))),
        }
        self.settle(&mut connection.out);
        Ok(())
    }

    fn receive(&mut self, publish: &Publish<'_>, out: &mut Outbox, now: Instant) {
        let Some(number) = self.receiver.receive(publish, out) else { return };
        let digest = digest(publish.topic, &publish.payload);
        if publish.qos > QoS::AtMostOnce {
            self.outgoing.values.arrived();
        }
        if self.is_unwanted(publish, digest) {
            return self.receiver.stored(number, out);
        }
        // The values that answer a subscription come once for each, and include the bridge's own.
        let may_be_value =
            publish.retain && (self.outgoing.values.is_receiving() || self.filters.is_pending());
        if self.copies.take(digest, publish.qos, !may_be_value, now) {
            return self.receiver.stored(number, out);
        }
        let has_reliable_copy = self.expect_copies(publish, digest, now);
        if self.echoes.take(digest, publish.qos, !may_be_value, now) {
            return self.receiver.stored(number, out);
        }
        match convert::incoming(&self.bridge.mappings, publish, clock::unix().as_secs()) {
            Ok(mut message) => {
                message.is_awaited |= has_reliable_copy;
                if publish.retain && !self.reconcile(publish, &mut message, now) {
                    return self.receiver.stored(number, out);
                }
                if !publish.retain && self.bridge.mappings.shared(publish.topic).is_some() {
                    self.outgoing.values.broker_view.received(publish.topic, false);
                }
                let is_copy = message.is_retained && self.outgoing.values.take_copy(publish.topic);
                self.import(message, is_copy, number, out);
            }
            Err(why) => {
                self.link.status.refused_because(&format!("{why}, topic `{}`", shown(publish.topic)));
                self.receiver.stored(number, out);
            }
        }
    }

    /// Returns whether a message has only arrived because of a lookup or a rollback, or is on an excluded topic.
    fn is_unwanted(&mut self, publish: &Publish<'_>, digest: u64) -> bool {
        if publish.retain
            && !publish.payload.is_empty()
            && self.outgoing.take_value(publish.topic, digest, &mut self.end.outbox)
        {
            return true;
        }
        let comparison = &self.outgoing.comparison;
        let mappings = &self.bridge.mappings;
        (comparison.lookups.is_subscribed(publish.topic) || mappings.excludes(publish.topic))
            && mappings.incoming(publish.topic).is_none()
    }

    /// Decides how a retained message from the broker relates to the local value. Returns `false` if it is outdated.
    fn reconcile(&mut self, publish: &Publish<'_>, message: &mut LinkMessage, now: Instant) -> bool {
        let Outgoing { unqueued, values, .. } = &mut self.outgoing;
        let mapping = self.bridge.mappings.shared(publish.topic);
        let is_unsent =
            mapping.is_some() && unqueued.change(&message.topic).is_some_and(|change| !change.is_sent);
        if values.ignores(&publish.payload, is_unsent) {
            return false;
        }
        let Some(mapping) = mapping else { return true };
        // A tombstone does not show that it came from the broker, so the watermark has to pass it.
        if message.is_cleared && unqueued.is_used() {
            self.watermark.hold(now);
        }
        let knows_queued = !mapping.is_queued || self.is_known && self.end.outbox.is_durable();
        let knows_unqueued = self.outgoing.knows_unqueued(mapping);
        let Outgoing { values, comparison, .. } = &mut self.outgoing;
        message.is_value = values.received(publish.topic, &publish.payload, knows_queued && knows_unqueued);
        comparison.supersede(publish.topic, message.is_cleared);
        if values.is_receiving()
            && message.is_retained
            && let Some(mapping) = self.bridge.mappings.index_of(&topics::topic(&message.topic))
        {
            comparison.prove(mapping);
        }
        true
    }

    /// Expects a copy for each further subscription that matches a message. Returns whether one of those that will be
    /// discarded may have a higher QoS than 0.
    fn expect_copies(&mut self, publish: &Publish<'_>, digest: u64, now: Instant) -> bool {
        let mut others = self.filters.matching(publish.topic);
        others.sort_unstable();
        if self.outgoing.comparison.lookups.is_subscribed(publish.topic) {
            others.extend(others.last().copied());
        }
        let Some(own) = others.iter().position(|qos| *qos >= publish.qos) else { return false };
        others.remove(own);
        for &qos in &others {
            // A broker queues no copy with QoS 0 during an outage.
            let is_evidence = !publish.retain && (qos > QoS::AtMostOnce || publish.qos == QoS::AtMostOnce);
            self.copies.expect(digest, qos, is_evidence, now);
        }
        self.copies.is_discarding() && others.last().is_some_and(|qos| *qos > QoS::AtMostOnce)
    }

    fn import(&mut self, message: LinkMessage, is_copy: bool, number: u64, out: &mut Outbox) {
        let message = convert::numbered(message, self.run, number);
        let inbox = &mut self.end.inbox;
        let outcome = if is_copy { inbox.receive_copy(message) } else { inbox.receive(message, |_| {}) };
        if outcome.is_some() {
            self.receiver.stored(number, out);
        }
    }

    fn write(&mut self, connection: &mut Connection, now: Instant) {
        self.outgoing.sender.write(now, clock::unix().as_secs(), &mut connection.out, |publication| {
            if !self.filters.matching(&publication.topic).is_empty() {
                self.echoes.expect(publication.digest(), QoS::ExactlyOnce, true, now);
            }
        });
        self.settle(&mut connection.out);
    }

    fn settle(&mut self, out: &mut Outbox) {
        // The inbox applies a change again if an older value from the broker has overwritten it.
        for change in self.outgoing.settle(&mut self.end.outbox) {
            let number = self.receiver.reserve(change.payload.len());
            self.import(LinkMessage { is_echo: true, is_value: false, ..change }, false, number, out);
        }
    }
}
