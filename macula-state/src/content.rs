//! The kinds of objects, and their contents and deltas.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use macula_proto::UnixMillis;

use crate::codec::DecodeError;
use crate::counter::Counter;
use crate::register::Register;
use crate::rows::Rows;
use crate::rows_delta::RowsDelta;

/// 2020-01-01. A clock that shows an earlier time is assumed to be unset, as on a board without a
/// battery-backed clock.
pub(crate) const PLAUSIBLE_TIME_MIN: UnixMillis = UnixMillis(1_577_836_800_000);

/// Tolerated clock skew for sealed values. It can be large because the next writer picks a later timestamp
/// than the current value's.
const SEALED_AHEAD_MAX: Duration = Duration::from_secs(86_400);

/// The CRDT type of an object, which determines how concurrent updates are resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[repr(u8)]
pub enum Kind {
    /// A last-writer-wins register.
    Lww = 1,
    /// A multi-value register, which retains all concurrently written values.
    Mv = 2,
    /// A counter that supports increments and decrements.
    Counter = 3,
    /// An add-wins set of byte strings. An element that is concurrently added and removed stays in the set.
    Set = 4,
    /// A map from names to values of the other kinds, including nested maps.
    Map = 5,
    /// A register whose values carry a proof of their author and time. Applications cannot open it.
    Sealed = 6,
}

impl Kind {
    /// All kinds that are available to applications.
    pub const ALL: [Self; 5] = [Self::Lww, Self::Mv, Self::Counter, Self::Set, Self::Map];

    /// Returns the kind's lowercase name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lww => "lww",
            Self::Mv => "mv",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Map => "map",
            Self::Sealed => "sealed",
        }
    }

    pub(crate) fn of(number: u8) -> Result<Self, DecodeError> {
        let kind = Self::ALL.into_iter().chain([Self::Sealed]).find(|kind| *kind as u8 == number);
        kind.ok_or(DecodeError("unknown object kind"))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Kind {
    type Err = KindError;

    fn from_str(text: &str) -> Result<Self, KindError> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(|| KindError(text.into()))
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Register(Register),
    Counter(Counter),
    Rows(Rows),
}

impl Content {
    pub(super) fn empty(kind: Kind) -> Self {
        match kind {
            Kind::Lww | Kind::Sealed => Self::Register(Register::default()),
            Kind::Counter => Self::Counter(Counter::default()),
            Kind::Mv | Kind::Set | Kind::Map => Self::Rows(Rows::default()),
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        match self {
            Self::Register(register) => register.digest(),
            Self::Counter(counter) => counter.digest(),
            Self::Rows(rows) => rows.digest(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DeltaPayload {
    Register(Register),
    Counter(Counter),
    Rows(RowsDelta),
}

/// Returns the reference time to pass to [`Stamp::is_ahead`](crate::stamp::Stamp::is_ahead) for objects of this kind.
pub(super) const fn horizon(kind: Kind, now: UnixMillis) -> UnixMillis {
    match kind {
        _ if now.0 < PLAUSIBLE_TIME_MIN.0 => UnixMillis(u64::MAX),
        Kind::Sealed => UnixMillis(now.0.saturating_add(SEALED_AHEAD_MAX.as_millis() as u64)),
        _ => now,
    }
}

/// The error returned when parsing an unknown [`Kind`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown kind of shared state `{0}`: use lww, mv, counter, set or map")]
pub struct KindError(String);
