//! Decides whether a documented limit of the guarantees explains an anomaly.
//!
//! An excuse needs a fault of a gateway that had the client's session or the message, in the period in which it had them.
//! Each one quotes the sentence of `docs/reference/delivery.md` or `docs/reference/failures.md` that allows it.

mod duplicates;
mod handovers;
mod holdups;
mod losses;
mod order;
mod statuses;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::facts::{Facts, Message};
use super::history::{History, overlap};
use holdups::Holdup;

/// Time that a replica or a connected client needs to catch up after an outage.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// Time within which a packet reaches another gateway and its disk, if no fault intervenes.
const TRANSIT_TIME: Duration = Duration::from_secs(1);

/// Time for which subscribers wait for a backlog that a returning gateway has lost.
const LOST_BACKLOG_TIME: Duration = Duration::from_secs(60);

/// Maximum number of a session's replicas.
const REPLICAS: usize = 2;

/// A kind of deviation from the guarantees.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Anomaly {
    Loss,
    Order,
    Duplicate,
    Status,
    Session,
}

/// A documented reason for an anomaly. See [`EXCUSES`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Excuse {
    Counted,
    LostOutbox,
    LostQueue,
    LostSubscription,
    LostSharedQueue,
    UnknownSubscription,
    Unsubscribed,
    Unrepeated,
    CutOffPublisher,
    Unowed,
    SubscriberMove,
    UnseenMove,
    MoveToFullDisk,
    PublisherMove,
    Resent,
    Unacknowledged,
    Crash,
    SharedRetry,
    RepeatedAfterMove,
    RepeatedAfterLoss,
    LostWill,
    LostValue,
    UnreportedWill,
    LostSession,
    UnreachableSession,
}

pub(super) struct Description {
    pub(super) excuse: Excuse,
    pub(super) anomaly: Anomaly,
    /// The text that follows the anomaly's name in a report.
    pub(super) label: &'static str,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test looks it up in the manual"))]
    pub(super) manual: &'static str,
}

pub(super) const EXCUSES: &[Description] = &[
    Description {
        excuse: Excuse::Counted,
        anomaly: Anomaly::Loss,
        label: "counted for a full session",
        manual: "Each message that a full session loses is listed by one of its gateways",
    },
    Description {
        excuse: Excuse::LostOutbox,
        anomaly: Anomaly::Loss,
        label: "in the outbox on a destroyed disk",
        manual: "A message that is only in one node's outbox is lost if that disk is destroyed",
    },
    Description {
        excuse: Excuse::LostQueue,
        anomaly: Anomaly::Loss,
        label: "in the only copy of a session",
        manual: "The client misses the messages that it had yet to receive",
    },
    Description {
        excuse: Excuse::LostSubscription,
        anomaly: Anomaly::Loss,
        label: "for a subscription in the only copy of a session",
        manual: "A subscription that only the lost copy had gets nothing until the client repeats it",
    },
    Description {
        excuse: Excuse::LostSharedQueue,
        anomaly: Anomaly::Loss,
        label: "for a shared subscription on a destroyed disk",
        manual: "Messages that a session has queued through a shared subscription have no replica",
    },
    Description {
        excuse: Excuse::UnknownSubscription,
        anomaly: Anomaly::Loss,
        label: "sent before a subscription was known",
        manual: "A publisher stores nothing for a subscription that was created beyond a network partition",
    },
    Description {
        excuse: Excuse::Unsubscribed,
        anomaly: Anomaly::Loss,
        label: "under way at an UNSUBSCRIBE",
        manual: "A client that unsubscribes may miss the messages of that subscription that it has yet to receive",
    },
    Description {
        excuse: Excuse::Unrepeated,
        anomaly: Anomaly::Loss,
        label: "sent before a new session had subscribed",
        manual: "A client without a session may miss the messages that are published until it subscribes again",
    },
    Description {
        excuse: Excuse::CutOffPublisher,
        anomaly: Anomaly::Loss,
        label: "for a clean session, across a publisher's move",
        manual: "A subscriber without a persistent session may miss them instead",
    },
    Description {
        excuse: Excuse::Unowed,
        anomaly: Anomaly::Order,
        label: "of messages that might have been lost",
        manual: "A message that one of these limits allows to be lost arrives after all",
    },
    Description {
        excuse: Excuse::SubscriberMove,
        anomaly: Anomaly::Order,
        label: "after a subscriber's move across an outage",
        manual: "the messages queued at the previous gateway arrive after the partition heals, behind newer ones",
    },
    Description {
        excuse: Excuse::UnseenMove,
        anomaly: Anomaly::Order,
        label: "after a move that the publisher could not see",
        manual: "The subscriber moves to a gateway without a replica of its session, while the publishing node is cut off",
    },
    Description {
        excuse: Excuse::MoveToFullDisk,
        anomaly: Anomaly::Order,
        label: "after a move to a full disk",
        manual: "The subscriber moves to a gateway whose disk is full",
    },
    Description {
        excuse: Excuse::PublisherMove,
        anomaly: Anomaly::Order,
        label: "after a publisher's move during an outage",
        manual: "while an outage holds up its earlier messages",
    },
    Description {
        excuse: Excuse::Resent,
        anomaly: Anomaly::Duplicate,
        label: "that the publisher resent",
        manual: "The publishing client sends the message again",
    },
    Description {
        excuse: Excuse::Unacknowledged,
        anomaly: Anomaly::Duplicate,
        label: "at QoS 1 at the end of a connection",
        manual: "The subscriber's connection ends before its gateway has the acknowledgement",
    },
    Description {
        excuse: Excuse::Crash,
        anomaly: Anomaly::Duplicate,
        label: "at QoS 1 after a crash",
        manual: "The subscriber's gateway crashes within about 30 s of the delivery",
    },
    Description {
        excuse: Excuse::SharedRetry,
        anomaly: Anomaly::Duplicate,
        label: "at QoS 1 in a shared subscription",
        manual: "The publishing node gets no confirmation from the gateway of a shared subscription's member",
    },
    Description {
        excuse: Excuse::RepeatedAfterMove,
        anomaly: Anomaly::Duplicate,
        label: "after a move across an outage",
        manual: "Messages that the client has sent or received since the two gateways lost contact may be repeated",
    },
    Description {
        excuse: Excuse::RepeatedAfterLoss,
        anomaly: Anomaly::Duplicate,
        label: "from an outdated copy of a session",
        manual: "An outdated copy repeats the messages that were completed since",
    },
    Description {
        excuse: Excuse::LostWill,
        anomaly: Anomaly::Status,
        label: "whose will was on a lost disk",
        manual: "The client's will is lost too, unless it had reached another gateway",
    },
    Description {
        excuse: Excuse::LostValue,
        anomaly: Anomaly::Status,
        label: "whose value was only on lost disks",
        manual: "A retained value is lost if all its holders lose their disks before they can copy it again",
    },
    Description {
        excuse: Excuse::UnreportedWill,
        anomaly: Anomaly::Status,
        label: "after a will whose report was on a lost disk",
        manual: "If it loses its data before they meet again, the will stays retained until the client publishes its status again",
    },
    Description {
        excuse: Excuse::LostSession,
        anomaly: Anomaly::Session,
        label: "that were on a lost disk",
        manual: "is lost with its gateway's disk",
    },
    Description {
        excuse: Excuse::UnreachableSession,
        anomaly: Anomaly::Session,
        label: "that were out of reach",
        manual: "is served at once, from a replica or else without a session",
    },
];

/// The limits of the guarantees, as they apply to one history.
pub(super) struct Limits<'a> {
    history: &'a History,
    facts: &'a Facts,
    holdups: Vec<Holdup>,
}

impl<'a> Limits<'a> {
    pub(super) fn new(history: &'a History, facts: &'a Facts) -> Self {
        Self { history, facts, holdups: holdups::all(history, facts) }
    }

    /// Returns the periods in which the messages that `source` had `at` some time could not reach `receiver`.
    fn delays(
        &self,
        source: usize,
        receiver: usize,
        at: Duration,
    ) -> impl Iterator<Item = RangeInclusive<Duration>> {
        let holdups = self
            .holdups
            .iter()
            .filter(move |it| it.source == source && it.receiver == receiver && it.from <= at);
        self.history.obstacles(source, receiver).chain(holdups.map(|it| it.from..=it.until))
    }

    /// Returns the time by which a client must have received what `holders` had for it at `since`. It has then been connected
    /// for [`CATCH_UP_TIME`] to a gateway that could reach them, and the session's owners in between.
    fn drained_at(&self, client: &str, holders: &BTreeSet<usize>, since: Duration) -> Duration {
        let mut ends = self.facts.connections[client].iter().filter_map(|connection| {
            let mut start = since.max(connection.from);
            let holders = holders | &self.facts.owners(client, &(since..=start));
            let obstacles: Vec<_> =
                holders.iter().flat_map(|it| self.delays(*it, connection.gateway, since)).collect();
            loop {
                let end = start.checked_add(CATCH_UP_TIME).filter(|end| *end <= connection.until)?;
                match obstacles.iter().find(|it| start < *it.end() && overlap(it, &(start..=end))) {
                    Some(obstacle) => start = *obstacle.end(),
                    None => return Some(end),
                }
            }
        });
        ends.next().unwrap_or(Duration::MAX)
    }

    /// Returns the time by which a client must have received a message.
    fn due_at(&self, client: &str, message: &Message) -> Duration {
        self.drained_at(client, &message.gateways.iter().copied().collect(), message.last_sent)
    }
}
