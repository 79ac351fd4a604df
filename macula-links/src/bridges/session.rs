//! The event loop of a bridge, which moves messages between its queues and its connection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use macula_gateway_core::clock;
use macula_mqtt::QoS;
use macula_mqtt::codec::client::{BridgedFilter, BrokerPacket, describe};
use macula_mqtt::codec::{Fault, Frame, Outbox, Publish};
use macula_mqtt::topics::is_portable;
use macula_proto::erase::boxed;
use macula_proto::report;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use super::config::Bridge;
use super::connection::{Connection, violation};
use super::convert;
use super::echoes::Echoes;
use super::mapping::mesh_name;
use super::receiver::Receiver;
use super::sender::{IN_FLIGHT_MAX, Outcome, Publication, Sender, TEMPORARY};
use super::state::{self, UP};
use super::suspect::{Suspect, Verdict};
use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::endpoint::{LinkContext, LinkEndpoint};
use crate::frame::{Hello, LinkMessage};

/// Maximum number of characters of a topic to log.
const SHOWN_MAX: usize = 80;

/// Reason Codes of a DISCONNECT that do not blame a message: the server is shutting down, the keep-alive has
/// expired, the session was taken over, or the connection has reached its time limit.
const UNRELATED_TO_MESSAGES: [u8; 4] = [0x8B, 0x8D, 0x8E, 0xA0];

/// The state of a bridge that outlives its connections.
pub(super) struct BridgeSession {
    bridge: Arc<Bridge>,
    link: Arc<LinkContext>,
    pub(super) end: LinkEndpoint,
    sender: Sender,
    receiver: Receiver,
    echoes: Echoes,
    /// Random prefix of the ids of incoming messages.
    run: u64,
    /// Highest number taken from the outbox.
    last_number: u64,
    checkpoint: Option<CheckpointFile>,
    /// Whether the bridge has been up before with the same broker and mappings.
    was_up: bool,
    is_up: watch::Sender<bool>,
    /// Filters whose SUBACK is outstanding, by Packet Identifier.
    subscribing: BTreeMap<u16, String>,
    suspect: Option<Suspect>,
    /// Whether the last connection showed that only one message is at fault, so that no backoff is needed.
    pub(super) is_broker_healthy: bool,
    /// Number of the oldest unacknowledged message when the broker last answered a ping.
    oldest_at_pong: Option<u64>,
    /// The warning about a subscription that the broker has refused on this connection.
    refused_subscription: Option<String>,
    /// Number of messages that the broker has refused for good.
    refusals: u64,
}

impl BridgeSession {
    pub(super) fn new(bridge: Arc<Bridge>, end: LinkEndpoint) -> Self {
        let link = end.link.clone();
        let settings = format!("{} {:?} {:?}", bridge.url(), bridge.client_id, bridge.mappings);
        let checkpoint = CheckpointFile::with_settings(&link, &settings);
        let uses_qos_2 =
            bridge.mappings.0.iter().any(|mapping| mapping.is_out && mapping.qos == QoS::ExactlyOnce);
        let (is_up, changes) = watch::channel(false);
        if let Some(topic) = bridge.state_topic.as_deref().and_then(|topic| mesh_name(topic).ok()) {
            tokio::spawn(boxed(state::publish_changes(link.clone(), topic, changes)));
        }
        Self {
            sender: Sender::new(bridge.version, uses_qos_2),
            receiver: Receiver::new(bridge.version),
            echoes: Echoes::default(),
            run: rand::random(),
            last_number: 0,
            was_up: checkpoint.as_ref().and_then(CheckpointFile::read).is_some(),
            checkpoint,
            is_up,
            subscribing: BTreeMap::new(),
            suspect: None,
            is_broker_healthy: false,
            oldest_at_pong: None,
            refused_subscription: None,
            refusals: 0,
            bridge,
            link,
            end,
        }
    }

    /// Exchanges messages until the connection or a permission check fails. Returns the reason.
    pub(super) async fn exchange(&mut self, mut connection: Connection) -> String {
        let Err(why) = self.serve(&mut connection).await;
        self.is_up.send_replace(false);
        self.sender.isolate();
        let now = Instant::now();
        let Some(mut suspect) = self.suspect.take().filter(|it| self.sender.unaccepted(it.number).is_some())
        else {
            self.suspect = self.sender.oldest().map(|oldest| Suspect::new(oldest.number, now));
            return why;
        };
        let number = suspect.number;
        let verdict = suspect.failed(connection.is_closed, now);
        self.is_broker_healthy = verdict != Verdict::Unknown;
        if verdict == Verdict::Refused
            && let Some(refused) = self.sender.abandon(number)
        {
            self.discard(&refused, "the broker closes the connection on it, but accepts other messages");
            return why;
        }
        self.suspect = Some(suspect);
        match self.sender.unaccepted(number) {
            None => why,
            Some(blocker) => format!(
                "{why}; the queue is blocked by a message of {} bytes on `{}`: allow it on the broker, or change \
                 `topics`, `packet_bytes_max` or `outgoing_retain`",
                blocker.payload.len(),
                shown(&blocker.topic)
            ),
        }
    }

    async fn serve(&mut self, connection: &mut Connection) -> Result<Infallible, String> {
        let link = self.link.clone();
        let is_resumed = self.was_up && connection.connack.has_session;
        self.end.outbox.begin(&Hello::default(), !is_resumed).await;
        self.begin(connection);
        // A resumed session should have its subscriptions, but renew them in case it does not. Do so after the
        // backlog, because the broker responds with retained values that the backlog may replace.
        let mut renew_at = is_resumed.then(|| self.end.outbox.backlog_end());
        if !is_resumed {
            self.subscribe(false, &mut connection.out);
        }
        let mut pings = interval_at(Instant::now() + connection.keep_alive, connection.keep_alive);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            link.permit.check()?;
            while self.receiver.has_room()
                && let Some(frame) = connection.frame()?
            {
                self.handle(&frame, connection)?;
            }
            self.suspect.take_if(|suspect| !self.sender.holds(suspect.number));
            let paused_until =
                self.suspect.as_mut().and_then(|suspect| suspect.advance(&mut self.sender, Instant::now()));
            if paused_until.is_none() {
                self.write(connection);
            }
            // Stay down while a blocked message is retried, so that the state does not change with each attempt.
            let is_blocked =
                self.suspect.as_ref().is_some_and(|it| it.is_blocking() && self.sender.holds(it.number));
            if self.subscribing.is_empty() && !is_blocked && !*self.is_up.borrow() {
                self.mark_up(connection);
            }
            // A refused SUBSCRIBE may close the connection too, so do not send one along with a blocked message.
            if self.sender.is_idle()
                && !is_blocked
                && renew_at.take_if(|end| self.end.outbox.has_reached(*end)).is_some()
            {
                self.subscribe(true, &mut connection.out);
            }
            // A trial chooses its probe among the later messages. The outbox limits how many it hands out.
            let wants_messages = self.sender.is_idle() || paused_until.is_some();
            tokio::select! {
                turned = link.permit.guard(connection.turn(self.receiver.has_room())) => turned?,
                messages = self.end.outbox.next(), if wants_messages => self.enqueue(messages?),
                () = sleep_until(paused_until.unwrap_or_else(Instant::now)), if paused_until.is_some() => {}
                (number, _) = self.end.inbox.next() => self.receiver.stored(number, &mut connection.out),
                () = link.hub.policy_changed.notified() => {}
                // Ping even while writing, since the broker does not answer messages with QoS 0.
                _ = pings.tick() => connection.out.request_pong(),
            }
        }
    }

    fn begin(&mut self, connection: &mut Connection) {
        self.sender.begin(connection.connack, &mut connection.out);
        self.receiver.begin(connection.connack.has_session);
        if let Some(suspect) = &mut self.suspect {
            suspect.begin(Instant::now());
        }
        self.echoes = Echoes::default();
        self.subscribing.clear();
        self.oldest_at_pong = None;
        self.refused_subscription = None;
        self.link.status.set_warning(None);
        if connection.is_echoed && self.bridge.tries_bridge_protocol {
            tracing::info!(
                link = self.link.status.name(),
                "the broker refuses the bridge protocol, so it clears the retain flag of the messages that it forwards"
            );
        }
    }

    fn subscribe(&mut self, _: bool, out: &mut Outbox) {
        for ((filter, qos), packet_id) in self.bridge.mappings.subscriptions().zip(IN_FLIGHT_MAX + 1..) {
            // Brokers do not queue messages for a subscription with QoS 0, so it needs the current values.
            let wanted = BridgedFilter { filter, qos };
            out.request_subscription(self.bridge.version, packet_id, wanted);
            self.subscribing.insert(packet_id, filter.to_owned());
        }
    }

    fn mark_up(&mut self, connection: &mut Connection) {
        if !std::mem::replace(&mut self.was_up, true)
            && let Some(file) = &self.checkpoint
        {
            // The broker's session has the position, so the file only records the settings.
            file.write(Checkpoint { run: 0, number: 0 });
        }
        if let Some(topic) = &self.bridge.state_topic_there {
            let payload = Bytes::from_static(UP.as_bytes());
            let state = Publication { topic: topic.clone(), payload, retain: true, ..Publication::default() };
            state.write(self.bridge.version, &connection.connack, false, 0, &mut connection.out);
        }
        self.is_up.send_replace(true);
        self.link.status.up();
        report!(self.link.hub.events, Info, "link_up", "a bridge is up", link = self.link.status.name());
    }

    fn handle(&mut self, frame: &Frame, connection: &mut Connection) -> Result<(), String> {
        let out = &mut connection.out;
        match BrokerPacket::read(frame, self.bridge.version).map_err(violation)? {
            BrokerPacket::Publish(publish) => self.receive(&publish, out),
            BrokerPacket::Puback { packet_id, code } | BrokerPacket::Pubrec { packet_id, code } => {
                self.sender.acknowledged(packet_id, code, out)?;
            }
            BrokerPacket::Pubrel { packet_id } => self.receiver.released(packet_id, out),
            BrokerPacket::Pubcomp { packet_id } => self.sender.completed(packet_id),
            BrokerPacket::Suback { packet_id, code } => self.subscribed(packet_id, code),
            BrokerPacket::Unsuback => {}
            BrokerPacket::Pong => self.check_progress(),
            BrokerPacket::Disconnect { code } => {
                connection.is_closed = !TEMPORARY.contains(&code) && !UNRELATED_TO_MESSAGES.contains(&code);
                return Err(format!("disconnected: {}", describe(code)));
            }
            BrokerPacket::Connack(_) => return Err(violation(Fault::protocol("second CONNACK"))),
        }
        self.settle(out);
        Ok(())
    }

    fn subscribed(&mut self, packet_id: u16, code: u8) {
        if let Some(filter) = self.subscribing.remove(&packet_id).filter(|_| code >= 0x80) {
            let warning =
                format!("the broker refused the subscription to `{}`: {}", shown(&filter), describe(code));
            tracing::warn!(link = self.link.status.name(), "{warning}");
            self.refused_subscription = Some(warning.clone());
            self.link.status.set_warning(Some(warning));
        }
    }

    /// Warns if the broker answers pings but ignores a message, as brokers without QoS 2 may do in MQTT 3.1.1.
    fn check_progress(&mut self) {
        let oldest = self.sender.oldest();
        let previous = std::mem::replace(&mut self.oldest_at_pong, oldest.map(|oldest| oldest.number));
        let warning = oldest.filter(|oldest| Some(oldest.number) == previous).map(|ignored| {
            format!(
                "the broker does not acknowledge a message with QoS {} on `{}`",
                ignored.qos.number(),
                shown(&ignored.topic)
            )
        });
        self.link.status.set_warning(warning.or_else(|| self.refused_subscription.clone()));
    }

    fn receive(&mut self, publish: &Publish<'_>, out: &mut Outbox) {
        let Some(number) = self.receiver.receive(publish, out) else { return };
        if !publish.retain && self.echoes.take(publish.topic, &publish.payload, Instant::now()) {
            return self.receiver.stored(number, out);
        }
        match convert::incoming(&self.bridge.mappings, publish, clock::unix().as_secs()) {
            Ok(message) => self.import(message, number, out),
            Err(why) => {
                self.link.status.refused_because(&format!("{why}, topic `{}`", shown(publish.topic)));
                self.receiver.stored(number, out);
            }
        }
    }

    fn import(&mut self, message: LinkMessage, number: u64, out: &mut Outbox) {
        if self.end.inbox.receive(convert::numbered(message, self.run, number), |_| {}).is_some() {
            self.receiver.stored(number, out);
        }
    }

    fn enqueue(&mut self, messages: Vec<LinkMessage>) {
        for message in messages {
            let number = message.number;
            // The outbox repeats unconfirmed messages on each connection, but the sender still has them.
            if number <= self.last_number {
                continue;
            }
            self.last_number = number;
            match convert::outgoing(&self.bridge.mappings, message) {
                Some(publication) if is_portable(&publication.topic) => self.sender.push(publication),
                Some(publication) => self.discard(&publication, "its topic contains a control character"),
                None => self.end.outbox.confirm(number, true),
            }
        }
    }

    fn write(&mut self, connection: &mut Connection) {
        let is_echoed = connection.is_echoed;
        self.sender.write(clock::unix().as_secs(), &mut connection.out, |publication| {
            if is_echoed && self.bridge.mappings.incoming(&publication.topic).is_some() {
                self.echoes.record(&publication.topic, &publication.payload, Instant::now());
            }
        });
        self.settle(&mut connection.out);
    }

    /// Removes the messages that have an outcome from the outbox.
    fn settle(&mut self, out: &mut Outbox) {
        while let Some(outcome) = self.sender.next_outcome() {
            match outcome {
                Outcome::Done(publication) => {
                    self.end.outbox.confirm(publication.number, true);
                    // The inbox applies the change again if an older value from the broker has overwritten it.
                    if let Some(change) = publication.shared_change {
                        let number = self.receiver.reserve(change.payload.len());
                        self.import(LinkMessage { is_echo: true, is_value: false, ..change }, number, out);
                    }
                }
                Outcome::Refused { publication, why } => self.discard(&publication, &why),
            }
        }
    }

    /// Drops a message that the broker cannot accept. Reports that less often as the count grows.
    fn discard(&mut self, publication: &Publication, why: &str) {
        self.end.outbox.discard(publication.number);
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
}

/// Shortens and escapes a topic for a log line.
fn shown(topic: &str) -> String {
    topic.chars().take(SHOWN_MAX).collect::<String>().escape_debug().to_string()
}
