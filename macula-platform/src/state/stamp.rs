//! When a value was written, so that the last one wins.
//!
//! A hybrid logical clock (Kulkarni and others, 2014), kept in the values themselves: a write is later than whatever its writer saw
//! of the object, even if the writer's clock is behind. If a clock was far ahead, other nodes hold back what it wrote: see
//! `wall_clock.rs`.

use std::time::Duration;

use macula_proto::UnixMillis;

use super::actor::{Actor, mix};
use super::codec::{Decode, Encode, Garbage, Reader};

/// A value from further ahead is held back until its time has come: the clock of its writer is wrong.
pub(crate) const AHEAD_MAX: Duration = Duration::from_secs(60);

/// The last time that can be read: a later one would make a whole disk unreadable.
const TIME_MAX: u64 = u64::MAX >> 1;

/// Of two stamps of the same moment, the one of the greater actor is later, everywhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stamp {
    /// Milliseconds since 1970, and in the last 16 bits how many writes followed within one.
    time: u64,
    actor: Actor,
}

impl Stamp {
    /// Of a write that replaces one of `after`.
    pub(crate) fn next(now: UnixMillis, actor: Actor, after: Self) -> Self {
        let now = now.0.min(u64::MAX >> 17) << 16;
        Self { time: now.max(after.time.saturating_add(1)).min(TIME_MAX), actor }
    }

    /// Of a write that says itself when it was made.
    pub(crate) fn at(unix: UnixMillis, actor: Actor) -> Self {
        Self { time: unix.0.min(u64::MAX >> 17) << 16, actor }
    }

    /// Whether it is the default one, which is earlier than all others.
    pub(crate) const fn is_none(&self) -> bool {
        self.time == 0
    }

    /// Whether its time has not come yet.
    pub(crate) fn is_ahead(&self, now: UnixMillis) -> bool {
        self.time >> 16 > now.0.saturating_add(AHEAD_MAX.as_millis() as u64)
    }

    /// How old it is.
    pub(crate) fn age(&self, now: UnixMillis) -> Duration {
        Duration::from_millis(now.0.saturating_sub(self.time >> 16))
    }

    /// Milliseconds since 1970.
    pub(crate) const fn unix(&self) -> UnixMillis {
        UnixMillis(self.time >> 16)
    }

    pub(crate) const fn actor(&self) -> &Actor {
        &self.actor
    }

    /// 0 for the default one.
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
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        match u64::decode(from)? {
            0 => Ok(Self::default()),
            time if time > TIME_MAX => Err(Garbage("a time that never comes")),
            time => Ok(Self { time, actor: Actor::decode(from)? }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_later_than_what_its_writer_saw_whatever_the_clock_says() {
        let a = Actor { node: 1, run: 1 };
        let b = Actor { node: 2, run: 1 };
        let first = Stamp::next(UnixMillis(5_000), a, Stamp::default());
        let behind = Stamp::next(UnixMillis(4_000), b, first);
        assert!(behind > first && behind.unix() == UnixMillis(5_000));
        let same = Stamp::next(UnixMillis(5_000), b, Stamp::default());
        assert!(same > first, "one of them wins");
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
        assert_eq!(Stamp::from_bytes(next.to_bytes()), Ok(next), "what is written can be read");
    }
}
