//! Timestamps for last-writer-wins ordering.
//!
//! Stamps form a hybrid logical clock (Kulkarni et al., 2014) that is stored in the values themselves. A
//! write is ordered after every write to the object that its author has seen, even if the author's clock is
//! behind. Writes from a clock that is far ahead are deferred; see `wall_clock.rs`.

use std::time::Duration;

use macula_proto::UnixMillis;

use super::actor::{Actor, mix};
use super::codec::{Decode, DecodeError, Encode, Reader};

/// Maximum tolerated clock skew. Values from further in the future are deferred.
pub(crate) const AHEAD_MAX: Duration = Duration::from_secs(60);

/// The largest time that the decoder accepts. Writing a later one would make the stored data unreadable.
const TIME_MAX: u64 = u64::MAX >> 1;

/// A hybrid logical timestamp. Ties are broken by actor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stamp {
    /// Unix milliseconds in the upper 48 bits, and a logical counter in the lower 16.
    time: u64,
    actor: Actor,
}

impl Stamp {
    /// Returns a stamp for a write at `now` that is ordered after `after`.
    pub(crate) fn next(now: UnixMillis, actor: Actor, after: Self) -> Self {
        let now = now.0.min(u64::MAX >> 17) << 16;
        Self { time: now.max(after.time.saturating_add(1)).min(TIME_MAX), actor }
    }

    /// Returns a stamp for exactly the given time.
    pub(crate) fn at(unix: UnixMillis, actor: Actor) -> Self {
        Self { time: unix.0.min(u64::MAX >> 17) << 16, actor }
    }

    /// Returns whether this is the default stamp, which precedes all others.
    pub(crate) const fn is_none(&self) -> bool {
        self.time == 0
    }

    /// Returns whether the stamp is more than [`AHEAD_MAX`] in the future.
    pub(crate) fn is_ahead(&self, now: UnixMillis) -> bool {
        self.time >> 16 > now.0.saturating_add(AHEAD_MAX.as_millis() as u64)
    }

    /// Returns the time elapsed since the stamp, or zero if it is in the future.
    pub(crate) fn age(&self, now: UnixMillis) -> Duration {
        Duration::from_millis(now.0.saturating_sub(self.time >> 16))
    }

    /// Returns the wall clock component.
    pub(crate) const fn unix(&self) -> UnixMillis {
        UnixMillis(self.time >> 16)
    }

    pub(crate) const fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Returns the actor's node, or `None` for the default stamp.
    pub(crate) const fn author(&self) -> Option<u64> {
        if self.is_none() { None } else { Some(self.actor.node) }
    }

    /// Returns a hash of the stamp, which is 0 for the default stamp.
    pub(crate) const fn digest(&self) -> u64 {
        if self.time == 0 { 0 } else { mix(mix(mix(self.time) ^ self.actor.node) ^ self.actor.run) }
    }
}

impl Encode for Stamp {
    fn encode(&self, out: &mut Vec<u8>) {
        self.time.encode(out);
        if self.time != 0 {
            self.actor.encode(out);
        }
    }
}

impl Decode for Stamp {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        match u64::decode(from)? {
            0 => Ok(Self::default()),
            time if time > TIME_MAX => Err(DecodeError("timestamp out of range")),
            time => Ok(Self { time, actor: Actor::decode(from)? }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_follows_observed_stamp_despite_slow_clock() {
        let a = Actor { node: 1, run: 1 };
        let b = Actor { node: 2, run: 1 };
        let first = Stamp::next(UnixMillis(5_000), a, Stamp::default());
        let behind = Stamp::next(UnixMillis(4_000), b, first);
        assert!(behind > first && behind.unix() == UnixMillis(5_000));
        let same = Stamp::next(UnixMillis(5_000), b, Stamp::default());
        assert!(same > first, "ties are broken by actor");
    }

    #[test]
    fn wrong_clocks_are_noticed_and_never_overflow() {
        let future = Stamp::next(UnixMillis(u64::MAX), Actor::default(), Stamp::default());
        assert!(future.is_ahead(UnixMillis(1 << 41)));
        assert!(Stamp::next(UnixMillis(1), Actor::default(), future) > future);
        let near = Stamp::next(UnixMillis(50_000), Actor::default(), Stamp::default());
        assert!(!near.is_ahead(UnixMillis(0)) && near.age(UnixMillis(51_000)) == Duration::from_secs(1));
        let last = Stamp { time: TIME_MAX, actor: Actor { node: 1, run: 1 } };
        let next = Stamp::next(UnixMillis(1), Actor { node: 2, run: 1 }, last);
        assert_eq!(Stamp::from_bytes(next.to_bytes()), Ok(next), "the largest stamp must be decodable");
    }
}
