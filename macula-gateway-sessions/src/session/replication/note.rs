//! Messages between gateways. They are JSON, so that later releases can add fields.

use macula::NodeId;
use macula::pubsub::durable::Span;
use serde::{Deserialize, Serialize};

use crate::delivery::SessionName;
use crate::exchanges::Exchange;
use crate::protocol::{Claim, Epoch, Excerpt, LostMessages, Names};
use crate::store::{SavedSession, SavedSubscription, SpillOffset};

/// A session's name on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireName {
    user: String,
    id: String,
}

/// An update from a session's owner to its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "queued notes are behind an `Arc` already")]
pub(crate) enum Note {
    /// The session's current state, without its messages.
    Session(SavedSession),
    /// A subscription was added, changed or removed.
    Subscription {
        of: WireName,
        subscription: SavedSubscription,
        has_ended: bool,
        /// The resulting [revision](crate::protocol::Claim::revision).
        #[serde(default)]
        revision: u64,
    },
    /// The session has ended. Newer sessions of the same name are unaffected.
    Ended {
        of: WireName,
        stamp: u64,
        /// See [`Epoch::fraction`]. Older releases omit it, which ends all sessions with the same timestamp.
        #[serde(default)]
        fraction: Option<u64>,
        /// Whether the session continues under another owner, so that only the sender's replicas end.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_moved: bool,
    },
    /// A message was assigned a delivery number.
    Numbered { of: WireName, message: u64, number: u64 },
    /// The client has received a QoS 2 delivery.
    Received { of: WireName, number: u64 },
    /// The client has completed a message.
    Done {
        of: WireName,
        message: u64,
        /// The spans that the message accounts for.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        spans: Vec<Span>,
        /// The range that an [older release](crate::legacy) uses instead.
        #[serde(default, rename = "span", skip_serializing_if = "Option::is_none")]
        legacy_range: Option<Span>,
        /// The new value of [`SavedSession::untracked`], if it has changed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        dropped: Option<u64>,
        /// The losses within `spans`, if there are or were any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lost: Option<LostMessages>,
    },
    /// A QoS 2 message from the client was published, or its packet identifier was released.
    Seen {
        of: WireName,
        packet: u16,
        may_come_again: bool,
        /// The next exchange that will use the packet identifier.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Exchange>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Notes(Vec<Note>),
    /// Takes a session over, because its client has connected to the sender.
    Take {
        of: WireName,
    },
    /// Requests a snapshot without changing the owner.
    Copy {
        of: WireName,
        /// Whether to send a summary in place of the queue. Older releases ignore this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_summary: bool,
        /// The publisher whose queued messages are wanted, whether or not the receiver has to forward them. Older releases ignore this.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        publisher: Option<NodeId>,
    },
    /// Requests the messages on disk that precede an offset, newest first.
    Spill {
        of: WireName,
        before: SpillOffset,
    },
    /// Asks how many of each session's messages the receiver lacks, given the number that the departing sender has.
    Departing(Vec<(WireName, u64)>),
    /// Reports that the sender's replica has messages that the owner lacks.
    More {
        of: WireName,
        /// Whether the sender has served the client, and has not handed the session over.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_unknown: bool,
    },
    /// Asks the owner to merge the sender's completed and lost messages.
    Recount {
        of: WireName,
    },
    /// Asks which of these sessions the receiver owns with at least the given connection timestamp.
    Homes(Vec<(WireName, u64)>),
    /// Lists the packet identifiers of the QoS 2 exchanges that the sender, a former owner, has left unfinished.
    Unreleased {
        of: WireName,
        packets: Vec<u16>,
    },
    /// Events that the receiver may have missed.
    Report(Report),
    /// Enters the sender's sessions in the receiver's registry, and asks for their other holders.
    Holding(Names),
    /// Offers a session to the gateway in another scope at which its client last connected.
    Returning {
        of: WireName,
        /// Whether the sender already follows that gateway.
        is_replica: bool,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) claims: Vec<NamedClaim>,
    pub(super) wills: Excerpt<u64>,
    pub(super) topics: Excerpt<String>,
    /// Requests a report covering this many milliseconds.
    pub(super) request_ms: Option<u64>,
}

/// A connection that the sender has accepted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NamedClaim {
    pub of: WireName,
    #[serde(flatten)]
    pub claim: Claim,
}

impl Note {
    /// Splits a session's record into one with a single subscription, and a note for each of the others. Returns
    /// other notes unchanged.
    pub(super) fn split(&self) -> Vec<Self> {
        let Self::Session(record) = self else { return vec![self.clone()] };
        let mut head = SavedSession { has_more_subscriptions: true, ..record.clone() };
        let rest = head.subscriptions.split_off(head.subscriptions.len().min(1));
        let of = WireName::from(&record.name());
        let mut notes = vec![Self::Session(head)];
        // A session that ends with its connection is only replicated for its will.
        if record.expires_after_secs > 0 {
            let added = |subscription| Self::Subscription {
                of: of.clone(),
                subscription,
                has_ended: false,
                revision: record.revision,
            };
            notes.extend(rest.into_iter().map(added));
        }
        notes
    }

    pub(crate) fn ended(name: &SessionName, epoch: Epoch) -> Self {
        Self::Ended { of: name.into(), stamp: epoch.stamp, fraction: Some(epoch.fraction), has_moved: false }
    }

    pub(crate) fn released(name: &SessionName, epoch: Epoch) -> Self {
        Self::Ended { of: name.into(), stamp: epoch.stamp, fraction: Some(epoch.fraction), has_moved: true }
    }
}

impl From<&SessionName> for WireName {
    fn from(name: &SessionName) -> Self {
        Self { user: name.user.to_string(), id: name.id.to_string() }
    }
}

impl WireName {
    pub(crate) fn name(&self) -> SessionName {
        SessionName { user: self.user.as_str().into(), id: self.id.as_str().into() }
    }
}

impl Request {
    /// Encodes a `Notes` request from individually serialized notes.
    pub(super) fn of_notes<'n>(notes: impl Iterator<Item = &'n [u8]>) -> Vec<u8> {
        let notes = notes.collect::<Vec<_>>().join(&b',');
        [&br#"{"Notes":["#[..], &notes, b"]}"].concat()
    }

    pub(super) fn read(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(bytes)
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys serialize as strings")
    }
}
