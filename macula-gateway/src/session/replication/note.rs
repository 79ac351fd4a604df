//! What gateways say to each other: JSON, so that later versions can add to it.

use serde::{Deserialize, Serialize};

use super::Epoch;
use super::reconcile::Report;
use crate::session::{Exchange, SessionName, Span};
use crate::store::{SavedSession, SavedSubscription};

/// A session's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Of {
    user: String,
    id: String,
}

/// What the home of a session tells those that have copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Note {
    /// The session as it is, without its messages.
    Session(SavedSession),
    /// One of its subscriptions has begun, changed or ended.
    Subscription { of: Of, subscription: SavedSubscription, has_ended: bool },
    /// It is over. Newer ones of this name are not.
    Ended {
        of: Of,
        stamp: u64,
        /// See [`Epoch::fraction`]. Older releases send none, and end all sessions of the same stamp.
        #[serde(default)]
        fraction: Option<u64>,
    },
    /// A message that is to be taken once has this number.
    Numbered { of: Of, message: u64, number: u64 },
    /// The client has received it.
    Received { of: Of, number: u64 },
    /// The client is done with a message.
    Done {
        of: Of,
        message: u64,
        /// The positions that are completed as a result.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        span: Option<Span>,
    },
    /// A message of the client was published that it may send again, or not any more.
    Seen {
        of: Of,
        packet: u16,
        may_come_again: bool,
        /// What the packet identifier stands for then.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Exchange>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Notes(Vec<Note>),
    /// A client has come to the gateway that asks.
    Take {
        of: Of,
    },
    /// The gateway that asks is to have a copy.
    Copy {
        of: Of,
    },
    /// The gateway that asks has a copy with messages that the home lacks.
    More {
        of: Of,
    },
    /// Of which sessions is this gateway the home, since these stamps or later?
    Homes(Vec<(Of, u64)>),
    /// Events that the receiver may have missed.
    Report(Report),
}

impl Note {
    pub(crate) fn ended(name: &SessionName, epoch: Epoch) -> Self {
        Self::Ended { of: name.into(), stamp: epoch.stamp, fraction: Some(epoch.fraction) }
    }
}

impl From<&SessionName> for Of {
    fn from(name: &SessionName) -> Self {
        Self { user: name.user.to_string(), id: name.id.to_string() }
    }
}

impl Of {
    pub(crate) fn name(&self) -> SessionName {
        SessionName { user: self.user.as_str().into(), id: self.id.as_str().into() }
    }
}

impl Request {
    /// Notes that were written one by one.
    pub(super) fn of_notes<'n>(notes: impl Iterator<Item = &'n [u8]>) -> Vec<u8> {
        let notes = notes.collect::<Vec<_>>().join(&b',');
        [&br#"{"Notes":["#[..], &notes, b"]}"].concat()
    }

    pub(super) fn read(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(bytes)
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has text keys alone")
    }
}
