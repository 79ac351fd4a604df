//! The record of a run: the published messages, and the messages and counted losses of each destination.

use std::collections::BTreeMap;

/// The node limit that is low in a run. Named subscriptions always have low limits of their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Limit {
    None,
    /// `gateway.queue_disk_bytes_max`
    SessionQuota,
    /// `durable.backlog_bytes_max`
    Outbox,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Machine {
    Edge,
    Gateway(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A persistent MQTT session.
    Session,
    /// A named subscription that drops its oldest messages.
    Dropping,
    /// A named subscription that refuses publishers.
    Refusing,
    /// A captured log, which refuses publishers too.
    Capture,
}

#[derive(Clone, Copy)]
pub(super) struct Destination {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Whether it is on the edge node, and therefore neither moves nor restarts.
    pub(super) is_fixed: bool,
    /// The longest time for which its consumer stays away.
    pub(super) absence_secs_max: u64,
}

pub(super) const DESTINATIONS: [Destination; 8] = [
    Destination { name: "display", kind: Kind::Session, is_fixed: false, absence_secs_max: 2 },
    Destination { name: "laptop", kind: Kind::Session, is_fixed: false, absence_secs_max: 120 },
    Destination { name: "seasonal", kind: Kind::Session, is_fixed: false, absence_secs_max: 86_400 },
    Destination { name: "dashboard", kind: Kind::Dropping, is_fixed: true, absence_secs_max: 40 },
    Destination { name: "archive", kind: Kind::Refusing, is_fixed: true, absence_secs_max: 60 },
    Destination { name: "monitor", kind: Kind::Dropping, is_fixed: false, absence_secs_max: 40 },
    Destination { name: "billing", kind: Kind::Refusing, is_fixed: false, absence_secs_max: 60 },
    Destination { name: "readings", kind: Kind::Capture, is_fixed: false, absence_secs_max: 0 },
];

impl Kind {
    /// Returns whether it refuses publishers when it is full. It then subscribes only to [strict](Sent::is_strict)
    /// messages.
    pub(super) const fn refuses(self) -> bool {
        matches!(self, Self::Refusing | Self::Capture)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Acknowledged,
    Refused(String),
    /// The publisher's machine stopped first.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Sent {
    pub(super) publisher: Machine,
    /// Whether its topic also matches the destinations that refuse.
    pub(super) is_strict: bool,
    /// Whether a refusing subscription that may be full matches it.
    pub(super) may_be_refused: bool,
    /// Whether it was sent after the backlogs had drained.
    pub(super) is_final: bool,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Default, Debug)]
pub(super) struct Account {
    /// Message numbers, in the order of their arrival.
    pub(super) received: Vec<usize>,
    /// Number of messages in the gaps that a consumer or a capture has seen.
    pub(super) gaps: u64,
    /// The destination's losses according to its own nodes.
    pub(super) losses: u64,
    /// Number of messages that were reported as undelivered on disks that were then destroyed.
    pub(super) destroyed: u64,
}

pub(super) struct Accounts {
    pub(super) limit: Limit,
    /// Indexed by message number.
    pub(super) sent: Vec<Sent>,
    pub(super) destinations: BTreeMap<&'static str, Account>,
    /// Number of messages that publishers have dropped for gateways, any of which a session may lack.
    pub(super) gateway_losses: u64,
    /// Violations that need no further analysis.
    pub(super) failures: Vec<String>,
}

impl Accounts {
    pub(super) fn new(limit: Limit) -> Self {
        let destinations = DESTINATIONS.iter().map(|it| (it.name, Account::default())).collect();
        Self { limit, sent: Vec::new(), destinations, gateway_losses: 0, failures: Vec::new() }
    }

    pub(super) fn of(&mut self, name: &'static str) -> &mut Account {
        self.destinations.entry(name).or_default()
    }
}
