//! Sends messages to the broker in order, and tracks their acknowledgements. A sans-IO state machine.
//!
//! ```text
//!   push ──► waiting ──► in flight ──► outcome
//!               ▲────────────┘ new connection, or over quota
//! ```
//!
//! At QoS 0, the answer to a later ping takes the place of the acknowledgement, for the messages that need one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use macula::pubsub::durable::DropReason;
use macula_mqtt::QoS;
use macula_mqtt::codec::client::{Connack, describe};
use macula_mqtt::codec::{Answer, Outbox, Reason, Version};
use tokio::time::Instant;

use super::features::{Feature, Features, Form, RETRY_AFTER};
use super::overdue::{ANSWER_TIMEOUT, Wait};
use super::overtaking::Overtaking;
use super::pace::Pace;
use super::publication::{Header, Publication};
use super::refusals::{Blame, Refusals};

/// Maximum number of unacknowledged messages, and the highest Packet Identifier at QoS 2. MQTT 3.1.1 cannot negotiate
/// this limit, so it is the default of mosquitto.
pub(super) const IN_FLIGHT_MAX: u16 = 20;

/// The highest Packet Identifier of a message.
pub(super) const PACKET_ID_MAX: u16 = 3 * IN_FLIGHT_MAX;

/// Maximum number of refused retained values to remember.
const REFUSED_VALUES_MAX: usize = 4_096;

/// Write backlog at which no further message is encoded.
const BACKLOG_BYTES: usize = 64 * 1024;

/// Timeouts for an acknowledgement, by the number of those that have run out since the broker last accepted a message.
/// The second one exceeds the time for which a gateway waits for its subscribers.
const TIMEOUTS_SECS: [u64; 6] = [ANSWER_TIMEOUT.as_secs(), 11, 11, 30, 30, 120];

/// Number of times that a message over the quota is retried on one connection, after 1, 2, 4 … seconds.
const RETRIES_MAX: u32 = 3;

/// Number of connections on which a PUBREL is sent before its message counts as complete.
const RELEASES_MAX: u8 = 3;

/// The Reason Code for a Packet Identifier that the broker's session already holds.
const IDENTIFIER_IN_USE: u8 = 0x91;

/// Reason Codes after which a retry may succeed: the server is unavailable or busy, or a rate or quota is exceeded.
pub(super) const TEMPORARY: [u8; 4] = [0x88, 0x89, 0x96, 0x97];

/// The reason for dropping a message on a refused topic.
const TOPIC: &str = "the broker keeps refusing messages on its topic";

/// The result of sending a message.
pub(super) enum Outcome {
    /// The broker has accepted the message, or its QoS requires no more.
    Done(Publication),
    /// The message is a copy of a value that has expired, or that the broker is known to refuse.
    Skipped(Publication),
    /// The broker will never accept the message.
    Refused { publication: Publication, why: String },
    /// The message has expired, or has lost its connection and must not be repeated.
    Dropped { publication: Publication, reason: Option<DropReason> },
}

/// The outgoing half of an MQTT session. It outlives connections.
pub(super) struct Sender {
    version: Version,
    broker: Connack,
    pub(super) features: Features,
    pub(super) refusals: Refusals,
    pace: Pace,
    waiting: VecDeque<Publication>,
    in_flight: VecDeque<InFlight>,
    outcomes: VecDeque<Outcome>,
    unconfirmed: Unconfirmed,
    last_packet_id: u16,
    /// Messages up to this number are sent one at a time.
    isolated_through: u64,
    /// Identifiers that may have been left unreleased, for example by an earlier process. The broker would discard a
    /// new QoS 2 message with such an identifier as a duplicate, so they are released before the first one.
    unknown: BTreeSet<u16>,
    is_releasing: bool,
    /// The number of a message that overtakes the others.
    probe: Option<u64>,
    overtaking: Option<Overtaking>,
    /// The number of a message, and the features that it goes without on this connection.
    omitted: (u64, Vec<Feature>),
    /// The wait for the oldest message's next answer.
    wait: Option<(Awaited, Wait)>,
    /// Number of acknowledgements that were overdue since the broker last accepted or clearly refused a message.
    timeouts: usize,
    /// The longest recent wait for an acknowledgement.
    slowest: Duration,
    /// The number of the oldest message that was over the quota on this connection, and how often it was.
    retries: (u64, u32),
    last_accepted: u64,
    /// Whether the broker has accepted a new message on this connection.
    pub(super) has_progressed: bool,
    /// A rate limit that was just found.
    pub(super) found_rate: Option<f64>,
    /// Hashes of the retained messages that the broker has refused, with the time. The current values are sent on each
    /// connection, and would end each one.
    refused_values: BTreeMap<u64, Instant>,
}

struct InFlight {
    publication: Publication,
    header: Header,
    sent: Instant,
    /// Number of connections on which PUBREL has been sent.
    releases: u8,
    is_pinged: bool,
    /// Whether it is sent alone, because its topic is suspected.
    is_alone: bool,
    /// Whether it is sent ahead of its turn.
    is_early: bool,
}

/// The state of the messages that were written without a receipt, any of which may still end the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unconfirmed {
    None,
    Written,
    Pinged,
}

/// A message's number, and whether it waits for PUBCOMP.
type Awaited = (u64, bool);

impl Sender {
    pub(super) fn new(version: Version, messages_per_second_max: Option<u32>) -> Self {
        Self {
            version,
            broker: Connack::default(),
            features: Features::default(),
            refusals: Refusals::default(),
            unconfirmed: Unconfirmed::None,
            pace: Pace::new(messages_per_second_max),
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            outcomes: VecDeque::new(),
            last_packet_id: 0,
            isolated_through: 0,
            unknown: (1..=IN_FLIGHT_MAX).collect(),
            is_releasing: false,
            probe: None,
            overtaking: None,
            omitted: (0, Vec::new()),
            wait: None,
            timeouts: 0,
            slowest: Duration::ZERO,
            retries: (0, 0),
            last_accepted: 0,
            has_progressed: false,
            found_rate: None,
            refused_values: BTreeMap::new(),
        }
    }

    /// Starts a connection, on which the unacknowledged messages are sent again (section 4.4 of MQTT 5).
    pub(super) fn begin(&mut self, broker: Connack, out: &mut Outbox, now: Instant) {
        self.broker = broker;
        self.features.begin(now);
        self.refused_values.retain(|_, at| *at + RETRY_AFTER > now);
        self.is_releasing = false;
        self.probe = None;
        self.overtaking = None;
        self.omitted = (0, Vec::new());
        self.wait = None;
        self.retries = (0, 0);
        self.last_accepted = 0;
        self.has_progressed = false;
        self.unconfirmed = Unconfirmed::None;
        for mut sent in std::mem::take(&mut self.in_flight) {
            if sent.releases == 0 || !broker.has_session {
                self.waiting.push_front(sent.publication);
            } else if sent.releases < RELEASES_MAX {
                out.answer(self.version, Answer::Pubrel, sent.header.packet_id, Reason::Success);
                sent.releases += 1;
                self.in_flight.push_back(sent);
            } else {
                self.unknown.insert(sent.header.packet_id);
                self.outcomes.push_back(Outcome::Done(sent.publication));
            }
        }
        self.waiting.make_contiguous().sort_by_key(|publication| publication.number);
        if !broker.has_session {
            self.waiting.iter_mut().for_each(|publication| publication.sent_as = None);
            self.unknown.clear();
        }
    }

    /// Ends a connection. The unacknowledged messages are sent one at a time on the next. If one of them has ended this
    /// one, that identifies it, and keeps the others from being delivered again with each retry.
    pub(super) fn isolate(&mut self) {
        let newest = self.in_flight.iter().map(|sent| sent.publication.number).max();
        self.isolated_through = self.isolated_through.max(newest.unwrap_or(0));
    }

    /// Holds the end of a connection against the message that was sent alone, if there is one. `is_refused` tells that
    /// the broker may have refused it. Returns whether that message is the likely cause.
    pub(super) fn blame_topic(&mut self, is_refused: bool, now: Instant) -> bool {
        let Some(sent) = self.in_flight.front().filter(|sent| sent.is_alone && sent.releases == 0) else {
            return false;
        };
        let blame = if is_refused { self.refusals.failed(&sent.publication, now) } else { Blame::Unclear };
        let number = sent.publication.number;
        let is_repeatable = sent.publication.needs_receipt() || self.probe == Some(number);
        if blame == Blame::Certain {
            let refused =
                self.remove(number).map(|publication| Outcome::Refused { publication, why: TOPIC.into() });
            self.outcomes.extend(refused);
        } else if !is_repeatable {
            let lost = self.remove(number).map(|publication| Outcome::Dropped { publication, reason: None });
            self.outcomes.extend(lost);
        }
        if blame != Blame::Unclear {
            self.timeouts = 0;
        }
        blame != Blame::Unclear
    }

    /// Holds the end of a connection against the oldest message in flight, if that was sent ahead of its turn. Returns
    /// whether that has told something new about its topic.
    pub(super) fn blame_early(&mut self, now: Instant) -> bool {
        let Some(sent) = self.in_flight.front_mut().filter(|sent| sent.is_early && sent.releases == 0) else {
            return false;
        };
        let is_news = self.refusals.doubt(&sent.publication, now);
        // Any number of messages may be overtaken, so they cannot keep their identifiers.
        if self.refusals.suspects_topic(&sent.publication.topic)
            && let Some((packet_id, QoS::ExactlyOnce)) = sent.publication.sent_as.take()
        {
            self.unknown.insert(packet_id);
        }
        is_news
    }

    /// Lets messages overtake those on suspected topics and on `topic`, if the broker seems to refuse some topic.
    pub(super) fn overtake(&mut self, until: Instant, topic: Option<String>) {
        self.overtaking = (!self.refusals.is_empty()).then(|| Overtaking::new(until, topic));
    }

    pub(super) fn is_overtaking(&self, now: Instant) -> bool {
        self.overtaking.as_ref().is_some_and(|overtaking| now < overtaking.until)
    }

    /// Returns whether the broker is known to have taken all that was written.
    pub(super) fn is_quiet(&self) -> bool {
        self.in_flight.is_empty() && self.unconfirmed == Unconfirmed::None
    }

    /// Returns whether a message is on its way alone, so that nothing else should be able to end the connection.
    pub(super) fn is_trying_topic(&self) -> bool {
        self.in_flight.front().is_some_and(|sent| sent.is_alone)
    }

    /// Drops the messages that must not outlast an outage. Call this between connections.
    pub(super) fn drop_unqueued(&mut self) {
        let numbers: Vec<u64> = self.unreleased().filter(|it| it.is_unqueued).map(|it| it.number).collect();
        for number in numbers {
            let publication = self.remove(number);
            self.outcomes
                .extend(publication.map(|publication| Outcome::Dropped { publication, reason: None }));
        }
    }

    /// Slows down, because the broker has not taken the oldest message. See [`Pace::slow_down`].
    pub(super) fn slow_down(&mut self, is_distinct: bool, now: Instant) {
        if let Some(oldest) = self.in_flight.front().filter(|oldest| !oldest.is_alone) {
            self.found_rate = self.pace.slow_down(oldest.sent, is_distinct, now).or(self.found_rate);
        }
    }

    /// Gives up the feature that the Reason Code of a DISCONNECT rejects, and returns whether there is one.
    pub(super) fn adapt_to(&mut self, code: u8, now: Instant) -> bool {
        let used = self.in_flight.iter().map(|sent| sent.header.form);
        // A message at QoS 0 is no longer in flight.
        let mut forms = used.chain([Form { qos: QoS::AtMostOnce, retain: true }]);
        let feature = forms.find_map(|form| Feature::rejected_by(code, form));
        feature.inspect(|feature| self.features.disable(*feature, now)).is_some()
    }

    pub(super) fn push(&mut self, publication: Publication) {
        self.waiting.push_back(publication);
    }

    /// Sends a waiting message ahead of the others, and by itself. Unless it is repeated, it gets at most QoS 1.
    pub(super) fn send_first(&mut self, number: u64) {
        let index = self.waiting.iter().position(|publication| publication.number == number);
        let Some(publication) = index.and_then(|index| self.waiting.remove(index)) else { return };
        self.probe = Some(number);
        self.overtaking = None;
        self.isolated_through = self.isolated_through.max(number);
        self.waiting.push_front(publication);
    }

    /// Sends a message without some features on this connection. If that succeeds, the last one is in doubt.
    pub(super) fn omit(&mut self, number: u64, features: Vec<Feature>) {
        self.isolated_through = self.isolated_through.max(number);
        self.omitted = (number, features);
    }

    /// Gives up on a message, and returns it. Call this between connections.
    pub(super) fn abandon(&mut self, number: u64, now: Instant) -> Option<Publication> {
        let publication = self.remove(number)?;
        self.refusals.proved(&publication, now);
        self.timeouts = 0;
        self.remember_refusal(&publication, now);
        Some(publication)
    }

    /// Takes back the selected ones among the messages that have never been written, and returns their numbers.
    pub(super) fn withdraw(&mut self, is_selected: impl Fn(u64) -> bool) -> Vec<u64> {
        let (withdrawn, kept) =
            self.waiting.drain(..).partition(|it| it.sent_as.is_none() && is_selected(it.number));
        self.waiting = kept;
        withdrawn.into_iter().map(|publication| publication.number).collect()
    }

    /// Returns the messages that have not been written on this connection.
    pub(super) fn waiting(&self) -> impl ExactSizeIterator<Item = &Publication> {
        self.waiting.iter()
    }

    /// Returns the message with this number, unless the broker has accepted it or it has an outcome.
    pub(super) fn unaccepted(&self, number: u64) -> Option<&Publication> {
        self.unreleased().find(|publication| publication.number == number)
    }

    /// Returns the number of the message that the broker accepted last on this connection, or 0.
    pub(super) const fn last_accepted(&self) -> u64 {
        self.last_accepted
    }

    /// Returns whether all messages have been written.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether all messages have been written, except for those that are being overtaken.
    pub(super) fn wants_more(&self) -> bool {
        self.next().is_none()
    }

    /// Returns the oldest message for which the broker owes an answer.
    pub(super) fn oldest(&self) -> Option<&Publication> {
        let in_flight = self.in_flight.front().map(|sent| &sent.publication);
        in_flight.or_else(|| self.next().filter(|_| self.is_releasing))
    }

    /// Returns whether the message with this number is waiting or in flight.
    pub(super) fn holds(&self, number: u64) -> bool {
        let in_flight = self.in_flight.iter().map(|sent| &sent.publication);
        in_flight.chain(&self.waiting).any(|publication| publication.number == number)
    }

    pub(super) fn next_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Returns the flags with which the broker would get a message.
    pub(super) fn form_of(&self, publication: &Publication) -> Form {
        let Form { qos, retain } = self.features.apply(publication.form());
        Form { qos: qos.min(self.broker.qos_max), retain: retain && self.broker.can_retain }
    }

    /// Writes as many waiting messages as the limits allow, and passes each to `on_write`. `unix` is Unix time in seconds.
    pub(super) fn write(
        &mut self,
        now: Instant,
        unix: u64,
        out: &mut Outbox,
        mut on_write: impl FnMut(&Publication),
    ) {
        let was_overtaking = self.is_overtaking(now);
        self.overtaking.take_if(|_| !was_overtaking);
        while self.has_room()
            && out.len() < BACKLOG_BYTES
            && let Some(mut publication) = self.next_wanted(now, unix)
        {
            let is_alone = self.refusals.suspects(&publication);
            let is_blocked = self.pace.blocked_until(now).is_some() || (is_alone && !self.is_quiet());
            let Some(header) = (!is_blocked).then(|| self.header(&mut publication, unix, out)).flatten()
            else {
                self.waiting.insert(self.next_index(), publication);
                break;
            };
            if !publication.write(self.version, &header, self.broker.packet_bytes_max, out) {
                let why =
                    format!("it exceeds the limit of {} bytes for a packet", self.broker.packet_bytes_max);
                self.refusals.refused(&publication, now);
                self.outcomes.push_back(Outcome::Refused { publication, why });
                continue;
            }
            on_write(&publication);
            self.pace.sent(now);
            if publication.needs_receipt() || is_alone || self.probe == Some(publication.number) {
                self.in_flight.push_back(InFlight {
                    is_early: self.overtaking.is_some() || self.probe == Some(publication.number),
                    publication,
                    header,
                    sent: now,
                    releases: 0,
                    is_pinged: false,
                    is_alone,
                });
            } else {
                self.unconfirmed = Unconfirmed::Written;
                self.refusals.written(&publication, now);
                self.outcomes.push_back(Outcome::Done(publication));
            }
        }
    }

    /// Returns when to call [`write`](Self::write) and [`check`](Self::check) again at the latest.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let paced = self.pace.blocked_until(now).filter(|_| !self.waiting.is_empty());
        let in_order = self.overtaking.as_ref().map(|it| it.until).filter(|until| *until > now);
        paced.into_iter().chain(in_order).chain(self.wait.map(|(_, wait)| wait.wake_at(now))).min()
    }

    /// Fails if the broker ignores the oldest message. `is_reading` is `false` while its answers are not being read.
    pub(super) fn check(&mut self, is_reading: bool, now: Instant) -> Result<(), String> {
        let is_released = self.in_flight.front().is_some_and(|sent| sent.releases > 0);
        let awaited = self.oldest().filter(|_| is_reading).map(|oldest| (oldest.number, is_released));
        if let Some((_, ended)) = self.wait.take_if(|(previous, _)| Some(*previous) != awaited) {
            self.slowest = now.duration_since(ended.since).max(self.slowest.mul_f64(0.99));
        }
        let Some(awaited) = awaited else { return Ok(()) };
        let timeout = Duration::from_secs(TIMEOUTS_SECS[self.timeouts.min(TIMEOUTS_SECS.len() - 1)]);
        let timeout = timeout.max(self.slowest.min(Duration::from_secs(60)) * 2);
        let bytes = self.in_flight.iter().map(|sent| sent.publication.payload.len()).sum();
        if !self.wait.get_or_insert((awaited, Wait::new(timeout, bytes, now))).1.is_overdue(now) {
            return Ok(());
        }
        self.timeouts += 1;
        self.slow_down(true, now);
        let qos = self.in_flight.front().map_or(QoS::ExactlyOnce, |sent| sent.header.form.qos);
        Err(format!("the broker does not acknowledge a message with QoS {}", qos.number()))
    }

    pub(super) fn needs_ping(&self, now: Instant) -> bool {
        self.wait.is_some_and(|(_, wait)| wait.needs_ping(now))
            || self.in_flight.iter().any(|sent| sent.header.form.qos == QoS::AtMostOnce && !sent.is_pinged)
            || (self.unconfirmed == Unconfirmed::Written && self.precedes_suspect())
    }

    /// Returns whether a message that may end the connection waits for the written ones to be confirmed.
    fn precedes_suspect(&self) -> bool {
        self.overtaking.is_some() || self.waiting.front().is_some_and(|next| self.refusals.suspects(next))
    }

    pub(super) fn pinged(&mut self) {
        self.wait.iter_mut().for_each(|(_, wait)| wait.pinged());
        self.in_flight.iter_mut().for_each(|sent| sent.is_pinged = true);
        if self.unconfirmed == Unconfirmed::Written {
            self.unconfirmed = Unconfirmed::Pinged;
        }
    }

    pub(super) fn ponged(&mut self, now: Instant) {
        self.wait.iter_mut().for_each(|(_, wait)| wait.ponged(now));
        if self.unconfirmed == Unconfirmed::Pinged {
            self.unconfirmed = Unconfirmed::None;
            self.refusals.progressed();
            if self.precedes_suspect() {
                self.refusals.forget_recent_messages();
            }
        }
        let is_read = |sent: &InFlight| sent.is_pinged && sent.header.form.qos == QoS::AtMostOnce;
        while let Some(index) = self.in_flight.iter().position(is_read) {
            self.accept(index, now);
            self.finish(index, now);
        }
    }

    /// Handles a PUBACK or PUBREC. Fails if the message must be sent again on a new connection.
    pub(super) fn acknowledged(
        &mut self,
        packet_id: u16,
        code: u8,
        out: &mut Outbox,
        now: Instant,
    ) -> Result<(), String> {
        let Some(index) = self.position(packet_id) else { return Ok(()) };
        let Header { form, dup, .. } = self.in_flight[index].header;
        let is_qos_2 = form.qos == QoS::ExactlyOnce;
        // EMQX answers this way if it has the message already, and waits for its PUBREL.
        if code < 0x80 || (code == IDENTIFIER_IN_USE && is_qos_2 && dup) {
            self.accept(index, now);
            if is_qos_2 {
                self.in_flight[index].releases = self.in_flight[index].releases.max(1);
                out.answer(self.version, Answer::Pubrel, packet_id, Reason::Success);
            } else {
                self.finish(index, now);
            }
        } else if let Some(feature) = Feature::rejected_by(code, form) {
            self.features.disable(feature, now);
            self.send_again(index);
        } else if TEMPORARY.contains(&code) || code == IDENTIFIER_IN_USE {
            if code == IDENTIFIER_IN_USE && is_qos_2 {
                self.unknown.insert(packet_id);
            }
            self.retry(index, now)
                .ok_or_else(|| format!("the broker cannot accept a message now: {}", describe(code)))?;
        } else if let Some(InFlight { publication, .. }) = self.in_flight.remove(index) {
            self.remember_refusal(&publication, now);
            self.refusals.refused(&publication, now);
            self.outcomes.push_back(Outcome::Refused { publication, why: describe(code) });
        }
        Ok(())
    }

    /// Handles a PUBCOMP.
    pub(super) fn completed(&mut self, packet_id: u16, now: Instant) {
        self.unknown.remove(&packet_id);
        self.is_releasing &= !self.unknown.is_empty();
        if let Some(index) = self.position(packet_id).filter(|index| self.in_flight[*index].releases > 0) {
            self.finish(index, now);
        }
    }

    fn has_room(&self) -> bool {
        let Some((oldest, newest)) = self.in_flight.front().zip(self.in_flight.back()) else {
            return !self.is_releasing;
        };
        // An MQTT 3.1.1 broker cannot announce how many unreleased messages it holds, and mosquitto acknowledges and
        // discards any further ones.
        let awaits_pubrec =
            self.version != Version::V5 && newest.header.form.qos == QoS::ExactlyOnce && newest.releases == 0;
        // The broker may have discarded the oldest message, or has rejected an older one.
        let is_overtaken = oldest.header.form.qos > QoS::AtMostOnce
            && oldest.releases == 0
            && oldest.publication.number < self.last_accepted;
        let is_retrying =
            newest.releases == 0 && self.next().is_some_and(|next| next.number < newest.publication.number);
        self.in_flight.len() < usize::from(self.broker.receive_maximum.min(IN_FLIGHT_MAX))
            && oldest.publication.number > self.isolated_through
            && !(oldest.is_alone || self.is_releasing || awaits_pubrec || is_overtaken || is_retrying)
    }

    /// Returns the first waiting message that is not being overtaken.
    fn next(&self) -> Option<&Publication> {
        self.waiting.get(self.next_index())
    }

    fn next_index(&self) -> usize {
        self.overtaking.as_ref().map_or(0, |overtaking| overtaking.index(&self.waiting))
    }

    /// Removes the next waiting message that is still to be sent.
    fn next_wanted(&mut self, now: Instant, unix: u64) -> Option<Publication> {
        loop {
            if self.overtaking.take_if(|it| !it.advance(&self.waiting, &self.refusals, now)).is_some() {
                // The caller may only have allowed messages that overtake.
                self.pace.pause_until(now + Duration::from_millis(1));
                return None;
            }
            let publication = self.waiting.remove(self.next_index())?;
            let is_new = publication.sent_as.is_none();
            let has_expired = publication.expires.is_some_and(|expires| expires <= unix);
            let is_skipped = self.refusals.skips(&publication, now);
            let is_unwanted_value = publication.is_value
                && (has_expired || is_skipped || self.refused_values.contains_key(&publication.digest()));
            let outcome = if publication.is_too_old(now) {
                self.forget_identifier(&publication);
                Outcome::Dropped { publication, reason: Some(DropReason::Expired) }
            } else if is_new && is_unwanted_value {
                Outcome::Skipped(publication)
            } else if is_new && has_expired {
                Outcome::Dropped { publication, reason: None }
            } else if is_skipped && !publication.is_value {
                self.forget_identifier(&publication);
                self.refusals.skipped(&publication);
                Outcome::Refused { publication, why: TOPIC.into() }
            } else {
                return Some(publication);
            };
            self.outcomes.push_back(outcome);
        }
    }

    /// Chooses the flags and the identifier of a message. Returns `None` if it has to wait for an identifier.
    fn header(&mut self, publication: &mut Publication, now: u64, out: &mut Outbox) -> Option<Header> {
        let mut form = self.form_of(publication);
        if self.omitted.0 == publication.number {
            form = self.omitted.1.iter().copied().fold(form, Form::without);
        } else if self.probe == Some(publication.number) && publication.sent_as.is_none() {
            form = form.without(Feature::ExactlyOnce);
        }
        if let Some((packet_id, _)) = publication.sent_as.filter(|(_, qos)| *qos == form.qos) {
            return Some(Header { form, dup: true, packet_id, now });
        }
        self.forget_identifier(publication);
        publication.sent_as = None;
        if form.qos == QoS::AtMostOnce {
            return Some(Header { form, dup: false, packet_id: 0, now });
        }
        if form.qos == QoS::ExactlyOnce && !self.unknown.is_empty() {
            self.is_releasing = true;
            for packet_id in &self.unknown {
                out.answer(self.version, Answer::Pubrel, *packet_id, Reason::Success);
            }
            return None;
        }
        let packet_id = self.free_packet_id(form.qos)?;
        publication.sent_as = Some((packet_id, form.qos));
        Some(Header { form, dup: false, packet_id, now })
    }

    /// Records that the broker has taken a message in flight.
    fn accept(&mut self, index: usize, now: Instant) {
        let newer = &self.in_flight[index].publication;
        self.refusals.accepted(newer);
        self.last_accepted = newer.number;
        self.has_progressed |= !newer.is_value;
        self.timeouts = 0;
        self.pace.accepted(now);
        let is_in_order = index == 0 && self.waiting.front().is_none_or(|next| next.number > newer.number);
        if newer.retain && !is_in_order {
            let topic = newer.topic.clone();
            let number = newer.number;
            let all = self.in_flight.iter_mut().map(|sent| &mut sent.publication).chain(&mut self.waiting);
            all.filter(|older| older.number < number && older.topic == topic)
                .for_each(Publication::supersede);
        }
    }

    /// Completes a message that the broker has accepted.
    fn finish(&mut self, index: usize, now: Instant) {
        let Some(InFlight { publication, header, .. }) = self.in_flight.remove(index) else { return };
        let omitted = if self.omitted.0 == publication.number { &self.omitted.1[..] } else { &[] };
        let feature = omitted.last().copied();
        let lacks_flag = omitted.contains(&Feature::Retain);
        self.features.accepted(header.form, feature, now);
        if lacks_flag && self.features.is_proven(Feature::Retain) {
            self.remember_refusal(&publication, now);
        } else if lacks_flag && self.features.apply(publication.form()).retain && publication.retain {
            // The flag may not have been the cause, and the broker must not be left with an older value.
            return self.waiting.push_front(Publication { sent_as: None, ..publication });
        }
        self.outcomes.push_back(Outcome::Done(publication));
    }

    /// Sends a rejected message again after a pause. Returns `None` if that has been tried often enough.
    fn retry(&mut self, index: usize, now: Instant) -> Option<()> {
        let number = self.in_flight[index].publication.number;
        if self.next().is_none_or(|next| next.number > number) {
            let retries = if self.retries.0 == number { self.retries.1 } else { 0 };
            if retries >= RETRIES_MAX || number <= self.isolated_through && retries > 0 {
                return None;
            }
            self.retries = (number, retries + 1);
            self.found_rate = self.pace.slow_down(self.in_flight[index].sent, true, now).or(self.found_rate);
            self.pace.pause_until(now + Duration::from_secs(1 << retries));
        }
        self.send_again(index);
        Some(())
    }

    /// Returns a message that the broker has rejected to its place among the waiting ones.
    fn send_again(&mut self, index: usize) {
        let Some(InFlight { publication, .. }) = self.in_flight.remove(index) else { return };
        self.overtaking.iter_mut().for_each(Overtaking::rewind);
        let place = match self.probe == Some(publication.number) {
            true => 0,
            false => self.waiting.partition_point(|other| other.number < publication.number),
        };
        self.waiting.insert(place, Publication { sent_as: None, ..publication });
    }

    fn remove(&mut self, number: u64) -> Option<Publication> {
        let publication = match self.in_flight.iter().position(|sent| sent.publication.number == number) {
            Some(index) => self.in_flight.remove(index)?.publication,
            None => self.waiting.remove(self.waiting.iter().position(|other| other.number == number)?)?,
        };
        self.forget_identifier(&publication);
        Some(publication)
    }

    /// Records that a message will not be repeated under its identifier, which the broker may still hold.
    fn forget_identifier(&mut self, publication: &Publication) {
        if let Some((packet_id, QoS::ExactlyOnce)) = publication.sent_as {
            self.unknown.insert(packet_id);
        }
    }

    fn remember_refusal(&mut self, publication: &Publication, now: Instant) {
        if publication.retain && self.refused_values.len() < REFUSED_VALUES_MAX {
            self.refused_values.insert(publication.digest(), now);
        }
    }

    /// Returns the messages that the broker has yet to accept, oldest first.
    pub(super) fn unreleased(&self) -> impl Iterator<Item = &Publication> {
        self.in_flight
            .iter()
            .filter(|sent| sent.releases == 0)
            .map(|sent| &sent.publication)
            .chain(&self.waiting)
    }

    fn position(&self, packet_id: u16) -> Option<usize> {
        self.in_flight.iter().position(|sent| sent.header.packet_id == packet_id && packet_id != 0)
    }

    /// Returns an unused identifier. Only the lowest ones are used at QoS 2, so that few can be left unreleased.
    fn free_packet_id(&mut self, qos: QoS) -> Option<u16> {
        let highest = if qos == QoS::ExactlyOnce { IN_FLIGHT_MAX } else { PACKET_ID_MAX };
        let repeated: Vec<u16> = self.waiting.iter().filter_map(|other| Some(other.sent_as?.0)).collect();
        let is_free =
            |id: &u16| self.position(*id).is_none() && !self.unknown.contains(id) && !repeated.contains(id);
        self.last_packet_id =
            (0..highest).map(|step| (self.last_packet_id + step) % highest + 1).find(is_free)?;
        Some(self.last_packet_id)
    }
}
