//! The record of a run: the clients' observations, and the outages between gateways.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

/// The name under which faults and other events without a client are recorded.
pub(super) const MESH: &str = "mesh";

static START: OnceLock<Instant> = OnceLock::new();

/// Returns the virtual time since the start of the run.
pub(crate) fn now() -> Duration {
    START.get().map_or(Duration::ZERO, Instant::elapsed)
}

/// Makes this moment the start of the run.
pub(crate) fn start_clock() {
    START.get_or_init(Instant::now);
}

/// The number of a topic.
pub(super) type Topic = u32;

/// A numbered message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct MessageId {
    pub(super) publisher: &'static str,
    pub(super) number: u32,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.publisher, self.number)
    }
}

/// The state of a client's session according to a CONNACK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Presence {
    /// The client asked for a clean session.
    Clean,
    Absent,
    Present,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// A fault or another detail that the checker ignores.
    Note(String),
    /// A violation that needs no further analysis.
    Failure(String),
    Connecting {
        gateway: usize,
    },
    Connected {
        gateway: usize,
        session: Presence,
    },
    Closed(String),
    /// The SUBACK for a topic arrived.
    Subscribed(Topic),
    /// The UNSUBSCRIBE for a topic was sent.
    Unsubscribing(Topic),
    /// A PUBLISH was sent or resent.
    Sent {
        message: MessageId,
        topic: Topic,
        qos: u8,
    },
    /// A successful PUBACK or PUBREC arrived.
    Acknowledged(MessageId),
    Delivered {
        message: MessageId,
        qos: u8,
        packet_id: u16,
    },
    /// A QoS 2 PUBLISH was not delivered, because its packet identifier had not been released.
    Suppressed {
        message: MessageId,
        packet_id: u16,
    },
    /// A device's retained status at the end of the run.
    Status {
        gateway: usize,
        payload: Option<String>,
    },
    /// The number of the client's connections that are open at the end of the run.
    OpenConnections(usize),
    /// The number of the client's messages that the gateways have reported as dropped for lack of room.
    Counted(usize),
    /// The same on disks that were destroyed or restored. A restored gateway may list them again.
    CountedOnLostDisk(usize),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) at: Duration,
    pub(super) client: &'static str,
    pub(super) event: Event,
}

/// A period in which the gateways in `side` could not reach the others.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) side: Vec<usize>,
    pub(super) from: Duration,
    /// `Duration::MAX` until the mesh has recovered.
    pub(super) until: Duration,
    pub(super) cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The gateway has not joined yet.
    Join,
    /// The gateway is not running.
    Down,
    /// The gateway is not running, and its disk is destroyed or goes back in time.
    DiskLost,
    /// The gateways keep serving their clients.
    Network,
}

impl Outage {
    pub(super) fn separates(&self, one: usize, other: usize) -> bool {
        self.side.contains(&one) != self.side.contains(&other)
    }

    pub(super) fn overlaps(&self, period: &RangeInclusive<Duration>) -> bool {
        overlap(&(self.from..=self.until), period)
    }

    /// Returns whether the outage began with the end of the process of `gateway`.
    pub(super) fn stops(&self, gateway: usize) -> bool {
        self.side == [gateway] && matches!(self.cause, Cause::Down | Cause::DiskLost)
    }
}

pub(super) fn overlap(one: &RangeInclusive<Duration>, other: &RangeInclusive<Duration>) -> bool {
    one.start() <= other.end() && other.start() <= one.end()
}

/// A message for which one copy of a session had no room.
#[derive(Clone, Debug)]
pub(super) struct Eviction {
    pub(super) at: Duration,
    pub(super) gateway: usize,
    pub(super) client: String,
    pub(super) message: MessageId,
    pub(super) is_replica: bool,
}

#[derive(Default, Debug)]
pub(super) struct History {
    pub(super) entries: Vec<Entry>,
    pub(super) outages: Vec<Outage>,
    /// The periods in which a gateway could not write to its disk.
    pub(super) full_disks: Vec<(usize, RangeInclusive<Duration>)>,
    /// For each destroyed disk with undelivered messages, the period from the oldest of them to its loss.
    pub(super) lost_backlogs: Vec<RangeInclusive<Duration>>,
    /// For each disk that went back in time, the period from its image or backup to its loss.
    pub(super) rollbacks: Vec<RangeInclusive<Duration>>,
    /// The times at which a gateway began to shut down gracefully.
    pub(super) shutdowns: Vec<Duration>,
    /// The periods in which the whole network delayed and lost packets.
    pub(super) delays: Vec<RangeInclusive<Duration>>,
    pub(super) evictions: Vec<Eviction>,
    /// The gateways that are alone in their scope, or outside it.
    pub(super) without_replicas: Vec<usize>,
    /// Whether the sessions' disk quota is small enough to be reached.
    pub(super) has_quota: bool,
}

impl History {
    /// Returns the first time after `since` from which two gateways could reach each other for `span`.
    pub(super) fn next_contact(&self, one: usize, other: usize, since: Duration, span: Duration) -> Duration {
        let interrupts = |it: &&Outage| {
            it.separates(one, other) && it.from <= since.saturating_add(span) && since < it.until
        };
        self.outages.iter().find(interrupts).map_or(since, |it| self.next_contact(one, other, it.until, span))
    }

    /// Like [`next_contact`](Self::next_contact), at a time at which `receiver` could also write to its disk.
    pub(super) fn next_transfer(
        &self,
        sender: usize,
        receiver: usize,
        since: Duration,
        span: Duration,
    ) -> Duration {
        let contact = self.next_contact(sender, receiver, since, span);
        let full = self.full_disks.iter().find(|(gateway, period)| {
            *gateway == receiver && *period.start() <= contact.saturating_add(span) && contact < *period.end()
        });
        full.map_or(contact, |(_, period)| self.next_transfer(sender, receiver, *period.end(), span))
    }

    /// Returns the outages that began with the loss of a gateway's data: its disk, or the writes that a full one had refused.
    pub(super) fn data_losses(&self) -> impl Iterator<Item = &Outage> {
        self.outages.iter().filter(|outage| {
            let was_full = self
                .full_disks
                .iter()
                .any(|(gateway, period)| outage.side == [*gateway] && period.contains(&outage.from));
            outage.cause == Cause::DiskLost || (outage.cause == Cause::Down && was_full)
        })
    }

    /// Returns the time from which one of the [`data_losses`](Self::data_losses) has undone its gateway's writes.
    pub(super) fn undone_since(&self, loss: &Outage) -> Duration {
        let rollback = self.rollbacks.iter().find(|it| *it.end() == loss.from);
        let copied_at = match loss.cause {
            Cause::DiskLost => rollback.map_or(Duration::ZERO, |it| *it.start()),
            _ => loss.from,
        };
        let full = self.full_disks.iter().rev().filter(|(gateway, _)| loss.side == [*gateway]);
        full.fold(
            copied_at,
            |since, (_, period)| if period.contains(&since) { *period.start() } else { since },
        )
    }

    /// Returns the periods in which two gateways could not pass messages to each other and store them. They may be the same.
    pub(super) fn obstacles(
        &self,
        one: usize,
        other: usize,
    ) -> impl Iterator<Item = RangeInclusive<Duration>> {
        let outages = self.outages.iter().filter(move |it| it.separates(one, other) || it.stops(one));
        let full = self.full_disks.iter().filter(move |(gateway, _)| [one, other].contains(gateway));
        outages.map(|it| it.from..=it.until).chain(full.map(|(_, period)| period.clone()))
    }

    /// Returns whether one of the [`obstacles`](Self::obstacles) overlaps `period`.
    pub(super) fn is_obstructed(&self, one: usize, other: usize, period: &RangeInclusive<Duration>) -> bool {
        self.obstacles(one, other).any(|it| overlap(&it, period))
    }

    /// Returns the periods between a client's connections.
    pub(super) fn absences(&self, client: &str) -> Vec<RangeInclusive<Duration>> {
        let mut absences = Vec::new();
        let mut since = None;
        for entry in self.entries.iter().filter(|entry| entry.client == client) {
            match entry.event {
                Event::Closed(_) => since = Some(entry.at),
                Event::Connected { .. } => absences.extend(since.take().map(|since| since..=entry.at)),
                _ => {}
            }
        }
        absences.extend(since.map(|since| since..=Duration::MAX));
        absences
    }

    /// Returns the gateway of each client that is connected at the end of the history.
    pub(super) fn connections(&self) -> BTreeMap<&'static str, usize> {
        let mut connections = BTreeMap::new();
        for entry in &self.entries {
            match entry.event {
                Event::Connected { gateway, .. } => _ = connections.insert(entry.client, gateway),
                Event::Closed(_) => _ = connections.remove(entry.client),
                _ => {}
            }
        }
        connections
    }
}

/// A shared handle to the history of a run.
#[derive(Clone)]
pub(super) struct Recorder(Rc<RefCell<History>>);

impl Recorder {
    /// Creates an empty history, and starts the clock.
    pub(super) fn start() -> Self {
        start_clock();
        Self(Rc::default())
    }

    pub(super) fn record(&self, client: &'static str, event: Event) {
        self.0.borrow_mut().entries.push(Entry { at: now(), client, event });
    }

    /// Returns the outage's index.
    pub(super) fn begin_outage(&self, side: Vec<usize>, cause: Cause) -> usize {
        let from = if cause == Cause::Join { Duration::ZERO } else { now() };
        let outages = &mut self.0.borrow_mut().outages;
        outages.push(Outage { side, from, until: Duration::MAX, cause });
        outages.len() - 1
    }

    pub(super) fn end_outage(&self, index: usize, until: Duration) {
        self.0.borrow_mut().outages[index].until = until;
    }

    pub(super) fn full_disk(&self, gateway: usize, period: RangeInclusive<Duration>) {
        self.0.borrow_mut().full_disks.push((gateway, period));
    }

    pub(super) fn lost_backlog(&self, age: Duration) {
        self.0.borrow_mut().lost_backlogs.push(now().saturating_sub(age)..=now());
    }

    pub(super) fn rollback(&self, copied_at: Duration) {
        self.0.borrow_mut().rollbacks.push(copied_at..=now());
    }

    pub(super) fn shutdown(&self) {
        self.0.borrow_mut().shutdowns.push(now());
    }

    pub(super) fn delay(&self, length: Duration) {
        self.0.borrow_mut().delays.push(now()..=now() + length);
    }

    pub(super) fn take(&self) -> History {
        self.0.take()
    }
}
