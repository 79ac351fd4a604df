//! Positions in the replicated log, and the ids derived from them.

use std::fmt;
use std::str::FromStr;

use macula_proto::wire;
use serde::{Deserialize, Serialize};

use crate::shares::rules_log;

/// The index of a command in a group's replicated log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogIndex(pub u64);

/// The generation of a group, which is 0 until the first quorum-loss recovery.
///
/// Indices may restart lower after a recovery, but positions in a later epoch always compare greater. The
/// epoch is the Unix time of the recovery in seconds, so the later of two independent recoveries gets the
/// larger epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Epoch(pub u64);

/// An error from parsing a log position, which is written as `epoch.index`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an epoch and an index separated by a dot, such as `0.17`")]
pub struct ParsePositionError(String);

macro_rules! place {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name {
            /// The epoch.
            pub epoch: Epoch,
            /// The index within the epoch.
            pub index: LogIndex,
        }

        impl $name {
            /// Creates a value from its epoch and index.
            pub const fn new(epoch: Epoch, index: LogIndex) -> Self {
                Self { epoch, index }
            }

            #[doc(hidden)]
            pub const fn to_wire(self) -> wire::LogPlace {
                wire::LogPlace { epoch: self.epoch.0, index: self.index.0 }
            }

            #[doc(hidden)]
            pub fn from_wire(place: Option<wire::LogPlace>) -> Self {
                let place = place.unwrap_or_default();
                Self { epoch: Epoch(place.epoch), index: LogIndex(place.index) }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}.{}", self.epoch.0, self.index.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        macula_proto::serde_as_text!($name);

        impl FromStr for $name {
            type Err = ParsePositionError;

            fn from_str(text: &str) -> Result<Self, ParsePositionError> {
                let wrong = || ParsePositionError(text.chars().take(64).collect());
                let (epoch, index) = text.split_once('.').ok_or_else(wrong)?;
                let number = |digits: &str| digits.parse().map_err(|_| wrong());
                Ok(Self { epoch: Epoch(number(epoch)?), index: LogIndex(number(index)?) })
            }
        }
    };
}

place! {
    /// The log position at which an election or lock was granted.
    ///
    /// A later grant of the same name always has a larger token, so a resource that remembers the largest
    /// token can reject stale holders (see `FencedStore`). Shared locks that
    /// are granted together have the same token.
    ///
    /// ```
    /// # use macula_consensus_store::position::{FencingToken, ParsePositionError};
    /// let (before, after): (FencingToken, FencingToken) = ("0.700".parse()?, "1.12".parse()?);
    /// assert!(before < after, "the epoch takes precedence");
    /// # Ok::<(), ParsePositionError>(())
    /// ```
    FencingToken
}

place! {
    /// Identifies a session by the position of the command that opened it.
    SessionId
}

place! {
    /// Identifies a log by the position of the command that created it. A re-created log has a new id.
    LogId
}

place! {
    /// Identifies a log writer by the position of the command that opened it.
    WriterId
}

place! {
    /// Identifies a consumer by the position of the command that created it.
    ConsumerId
}

#[doc(hidden)]
impl LogId {
    /// Returns the log's key in the store.
    pub const fn number(self) -> u128 {
        ((self.epoch.0 as u128) << 64) | self.index.0 as u128
    }

    /// Returns the id under which the store keeps the log's rules.
    #[must_use]
    pub const fn of_rules(self) -> Self {
        Self { epoch: Epoch((rules_log(self.number()) >> 64) as u64), ..self }
    }
}

#[cfg(feature = "testing")]
impl From<FencingToken> for macula_checker::model::Token {
    fn from(token: FencingToken) -> Self {
        Self(token.epoch.0, token.index.0)
    }
}

/// A random value that makes opening a session or writer idempotent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Nonce(pub u64);

/// The id of a request within its session, counting up from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct RequestId(pub u64);

/// The sequence number of a writer's append, counting up from 1 without gaps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct WriterSequence(pub u64);

/// The position of an entry in a log, counting up from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct LogOffset(pub u64);

macro_rules! shown_as_numbers {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    )*};
}

shown_as_numbers!(RequestId, LogIndex, Epoch, LogOffset);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_ordered_by_epoch_then_index() {
        let place = |text: &str| text.parse::<FencingToken>().unwrap();
        assert!(place("0.2") < place("0.10"));
        assert!(place("0.10") < place("1.1"));
        assert_eq!(place("3.4").to_string(), "3.4");
    }

    #[test]
    fn invalid_position_is_quoted_in_the_error() {
        for wrong in ["", "7", "7.", ".7", "1.2.3", "a.b", "-1.2"] {
            assert_eq!(wrong.parse::<SessionId>(), Err(ParsePositionError(wrong.into())), "{wrong}");
        }
    }
}
