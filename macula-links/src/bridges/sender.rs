//! Sends messages to the broker in order, and tracks their acknowledgements. A sans-IO state machine.
//!
//! ```text
//!   push ──► waiting ──► in flight ──► outcome
//!               ▲────────────┘ new connection
//! ```

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use macula_gateway_core::hash::hash;
use macula_mqtt::QoS;
use macula_mqtt::codec::client::{Connack, describe};
use macula_mqtt::codec::{Answer, Message, Outbox, Reason, Version, put_field};

use crate::frame::LinkMessage;

/// Maximum number of unacknowledged messages, and their highest Packet Identifier. MQTT 3.1.1 cannot negotiate
/// this limit, so it is the default of mosquitto.
pub(super) const IN_FLIGHT_MAX: u16 = 20;

/// The Packet Identifier of a message that overtakes others, which may hold all the usual ones.
const OVERTAKING_ID: u16 = u16::MAX;

/// Maximum number of refused retained values to remember.
const REFUSED_VALUES_MAX: usize = 4_096;

/// Write backlog at which no further message is encoded.
const BACKLOG_BYTES: usize = 64 * 1024;

/// The Reason Code for a Packet Identifier that the broker's session already holds.
const IDENTIFIER_IN_USE: u8 = 0x91;

/// Reason Codes after which a retry may succeed: the server is unavailable or busy, the Packet Identifier is in
/// use, or a rate or quota is exceeded.
pub(super) const TEMPORARY: [u8; 5] = [0x88, 0x89, IDENTIFIER_IN_USE, 0x96, 0x97];

/// A message for the broker.
#[derive(Default)]
pub(super) struct Publication {
    /// The message's number in the bridge's outbox.
    pub(super) number: u64,
    pub(super) topic: String,
    /// Encoded MQTT 5 properties, except for the expiry.
    pub(super) properties: Vec<u8>,
    pub(super) payload: Bytes,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    /// Whether this is a copy of a current retained value, rather than a new message.
    pub(super) is_value: bool,
    /// Expiry as Unix time in seconds.
    pub(super) expires: Option<u64>,
    /// The original, if it changes a retained value that the broker can change too.
    pub(super) shared_change: Option<LinkMessage>,
    /// The Packet Identifier under which the broker's session may know the message, or 0.
    pub(super) packet_id: u16,
}

/// The result of sending a message.
pub(super) enum Outcome {
    /// The broker has acknowledged the message, or its QoS or expiry requires no more.
    Done(Publication),
    /// The broker will never accept the message.
    Refused { publication: Publication, why: String },
}

/// The outgoing half of an MQTT session. It outlives connections.
pub(super) struct Sender {
    version: Version,
    broker: Connack,
    waiting: VecDeque<Publication>,
    in_flight: VecDeque<InFlight>,
    outcomes: VecDeque<Outcome>,
    last_packet_id: u16,
    /// Messages up to this number are sent one at a time.
    isolated_through: u64,
    /// Identifiers that an earlier process may have left unreleased. The broker would discard a new QoS 2
    /// message with such an identifier as a duplicate.
    unknown: BTreeSet<u16>,
    /// The original QoS of the message that has [`OVERTAKING_ID`].
    overtaking_qos: QoS,
    last_accepted: u64,
    /// Hashes of the retained messages that were abandoned. A broker without a session gets the current values
    /// on each connection, and would close each one.
    refused_values: BTreeSet<u64>,
}

struct InFlight {
    publication: Publication,
    /// Whether the message was also sent on an earlier connection of the same session.
    dup: bool,
    /// Whether PUBREL has been sent.
    is_released: bool,
}

impl Sender {
    pub(super) fn new(version: Version, uses_qos_2: bool) -> Self {
        Self {
            version,
            broker: Connack::default(),
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            outcomes: VecDeque::new(),
            last_packet_id: 0,
            isolated_through: 0,
            unknown: (1..=IN_FLIGHT_MAX).filter(|_| uses_qos_2).collect(),
            overtaking_qos: QoS::AtLeastOnce,
            last_accepted: 0,
            refused_values: BTreeSet::new(),
        }
    }

    /// Starts a connection, on which the unacknowledged messages are sent again (section 4.4 of MQTT 5).
    pub(super) fn begin(&mut self, broker: Connack, out: &mut Outbox) {
        self.broker = broker;
        for sent in std::mem::take(&mut self.in_flight).into_iter().rev() {
            if sent.is_released && broker.has_session {
                self.in_flight.push_front(sent);
            } else {
                self.waiting.push_front(sent.publication);
            }
        }
        // Undo `send_first`.
        if let Some(first) = self.waiting.iter_mut().find(|first| first.packet_id == OVERTAKING_ID) {
            first.packet_id = 0;
            first.qos = self.overtaking_qos;
        }
        self.waiting.make_contiguous().sort_by_key(|publication| publication.number);
        if !broker.has_session {
            self.waiting.iter_mut().for_each(|publication| publication.packet_id = 0);
        }
        if !broker.has_session || broker.qos_max < QoS::ExactlyOnce {
            self.unknown.clear();
        }
        let released = self.in_flight.iter().map(|sent| &sent.publication.packet_id);
        for packet_id in self.unknown.iter().chain(released) {
            out.answer(self.version, Answer::Pubrel, *packet_id, Reason::Success);
        }
    }

    /// Sends the unacknowledged messages one at a time on the next connection. If one of them has ended this
    /// connection, that identifies it, and keeps the others from being delivered again with each retry.
    pub(super) fn isolate(&mut self) {
        let newest = self.in_flight.back().map_or(0, |sent| sent.publication.number);
        self.isolated_through = self.isolated_through.max(newest);
    }

    pub(super) fn push(&mut self, publication: Publication) {
        self.waiting.push_back(publication);
    }

    /// Sends a waiting message ahead of the others, and by itself. Unless it is repeated, it gets QoS 1.
    pub(super) fn send_first(&mut self, number: u64) {
        let index = self.waiting.iter().position(|publication| publication.number == number);
        let Some(mut publication) = index.and_then(|index| self.waiting.remove(index)) else { return };
        if publication.packet_id == 0 {
            publication.packet_id = OVERTAKING_ID;
            self.overtaking_qos = std::mem::replace(&mut publication.qos, QoS::AtLeastOnce);
        }
        self.isolated_through = self.isolated_through.max(number);
        self.waiting.push_front(publication);
    }

    /// Gives up on a message in flight, and returns it. Call this between connections.
    pub(super) fn abandon(&mut self, number: u64) -> Option<Publication> {
        let index = self.in_flight.iter().position(|sent| sent.publication.number == number)?;
        let publication = self.in_flight.remove(index)?.publication;
        if publication.qos == QoS::ExactlyOnce {
            self.unknown.insert(publication.packet_id);
        }
        if publication.retain && self.refused_values.len() < REFUSED_VALUES_MAX {
            self.refused_values.insert(publication.digest());
        }
        Some(publication)
    }

    /// Returns the messages that have not been written on this connection.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Publication> {
        self.waiting.iter()
    }

    /// Returns the message with this number, unless the broker has accepted it or it has an outcome.
    pub(super) fn unaccepted(&self, number: u64) -> Option<&Publication> {
        let in_flight = self.in_flight.iter().filter(|sent| !sent.is_released).map(|sent| &sent.publication);
        in_flight.chain(&self.waiting).find(|publication| publication.number == number)
    }

    /// Returns the number of the message that the broker accepted last, or 0.
    pub(super) const fn last_accepted(&self) -> u64 {
        self.last_accepted
    }

    /// Returns whether all messages have been written.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the oldest message that the broker has not acknowledged.
    pub(super) fn oldest(&self) -> Option<&Publication> {
        self.in_flight.front().map(|sent| &sent.publication)
    }

    /// Returns whether the message with this number is waiting or in flight.
    pub(super) fn holds(&self, number: u64) -> bool {
        let in_flight = self.in_flight.iter().map(|sent| &sent.publication);
        in_flight.chain(&self.waiting).any(|publication| publication.number == number)
    }

    pub(super) fn next_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Writes as many waiting messages as the limits allow, and passes each to `on_write`. `now` is Unix time
    /// in seconds.
    pub(super) fn write(&mut self, now: u64, out: &mut Outbox, mut on_write: impl FnMut(&Publication)) {
        let window = usize::from(self.broker.receive_maximum.min(IN_FLIGHT_MAX));
        while self.unknown.is_empty()
            && self.in_flight.len() < window
            && !self.awaits_pubrec()
            && self.oldest().is_none_or(|oldest| oldest.number > self.isolated_through)
            && out.len() < BACKLOG_BYTES
            && let Some(mut publication) = self.waiting.pop_front()
        {
            let dup = !matches!(publication.packet_id, 0 | OVERTAKING_ID);
            if !dup && publication.expires.is_some_and(|expires| expires <= now) {
                self.outcomes.push_back(Outcome::Done(Publication { shared_change: None, ..publication }));
                continue;
            }
            if !dup && publication.is_value && self.refused_values.contains(&publication.digest()) {
                let why = "the broker has refused this retained value before".to_owned();
                self.outcomes.push_back(Outcome::Refused { publication, why });
                continue;
            }
            publication.qos = publication.qos.min(self.broker.qos_max);
            let is_acknowledged = publication.qos != QoS::AtMostOnce;
            if is_acknowledged && publication.packet_id == 0 {
                publication.packet_id = self.free_packet_id();
            }
            if !publication.write(self.version, &self.broker, dup && is_acknowledged, now, out) {
                let why =
                    format!("it exceeds the limit of {} bytes for a packet", self.broker.packet_bytes_max);
                self.outcomes.push_back(Outcome::Refused { publication, why });
                continue;
            }
            on_write(&publication);
            if is_acknowledged {
                self.in_flight.push_back(InFlight { publication, dup, is_released: false });
            } else {
                self.outcomes.push_back(Outcome::Done(publication));
            }
        }
    }

    /// Returns whether a QoS 2 message must be accepted before another message is sent. An MQTT 3.1.1 broker cannot
    /// announce how many unreleased messages it holds, and mosquitto acknowledges and discards any further ones.
    fn awaits_pubrec(&self) -> bool {
        let is_unreleased = |sent: &InFlight| sent.publication.qos == QoS::ExactlyOnce && !sent.is_released;
        self.version != Version::V5 && self.in_flight.back().is_some_and(is_unreleased)
    }

    /// Handles a PUBACK or PUBREC. Fails if the message must be sent again on a new connection.
    pub(super) fn acknowledged(&mut self, packet_id: u16, code: u8, out: &mut Outbox) -> Result<(), String> {
        let Some(index) = self.position(packet_id) else { return Ok(()) };
        let sent = &mut self.in_flight[index];
        let is_qos_2 = sent.publication.qos == QoS::ExactlyOnce;
        let is_in_use = is_qos_2 && code == IDENTIFIER_IN_USE;
        // EMQX answers this way if it has the message already, and waits for its PUBREL.
        let code = if is_in_use && sent.dup { 0 } else { code };
        if TEMPORARY.contains(&code) {
            if is_in_use {
                // Another message holds the identifier. Release it before the retry.
                self.unknown.insert(packet_id);
            }
            return Err(format!("the broker cannot accept a message now: {}", describe(code)));
        }
        if code < 0x80 {
            self.last_accepted = sent.publication.number;
            // A message that was overtaken must not replace the newer retained value.
            let newer = &sent.publication;
            for older in self.waiting.iter_mut().take_while(|older| older.number < newer.number) {
                if newer.retain && older.topic == newer.topic {
                    older.retain = false;
                    older.shared_change = None;
                }
            }
        }
        if code < 0x80 && is_qos_2 {
            sent.is_released = true;
            out.answer(self.version, Answer::Pubrel, packet_id, Reason::Success);
        } else if let Some(InFlight { publication, .. }) = self.in_flight.remove(index) {
            self.outcomes.push_back(if code < 0x80 {
                Outcome::Done(publication)
            } else {
                Outcome::Refused { publication, why: describe(code) }
            });
        }
        Ok(())
    }

    /// Handles a PUBCOMP.
    pub(super) fn completed(&mut self, packet_id: u16) {
        self.unknown.remove(&packet_id);
        let index = self.position(packet_id).filter(|index| self.in_flight[*index].is_released);
        if let Some(sent) = index.and_then(|index| self.in_flight.remove(index)) {
            self.outcomes.push_back(Outcome::Done(sent.publication));
        }
    }

    fn position(&self, packet_id: u16) -> Option<usize> {
        self.in_flight.iter().position(|sent| sent.publication.packet_id == packet_id)
    }

    /// Returns an unused identifier. Waiting messages hold none by now, since repeated ones are sent first.
    fn free_packet_id(&mut self) -> u16 {
        loop {
            self.last_packet_id = self.last_packet_id % IN_FLIGHT_MAX + 1;
            if self.position(self.last_packet_id).is_none() {
                return self.last_packet_id;
            }
        }
    }
}

impl Publication {
    /// Writes the PUBLISH. Returns `false` if it is too large for the broker.
    pub(super) fn write(
        &self,
        version: Version,
        broker: &Connack,
        dup: bool,
        now: u64,
        out: &mut Outbox,
    ) -> bool {
        let mut topic = Vec::new();
        put_field(&mut topic, self.topic.as_bytes());
        let remaining = |expires: u64| u32::try_from(expires.saturating_sub(now).max(1)).unwrap_or(u32::MAX);
        let message = Message {
            topic: &topic,
            properties: &self.properties,
            payload: &self.payload,
            qos: self.qos,
            retain: self.retain && broker.can_retain,
            dup,
            packet_id: self.packet_id,
            topic_alias: None,
            expiry: self.expires.map(remaining),
            subscription_ids: &[],
        };
        out.publish(version, &message, broker.packet_bytes_max)
    }

    fn digest(&self) -> u64 {
        hash(&[self.topic.as_bytes(), &[0], &self.payload])
    }
}
