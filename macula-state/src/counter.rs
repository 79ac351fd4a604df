//! PN-counters.
//!
//! Each actor owns two monotonic totals, one for increments and one for decrements. A delta carries the new
//! total, so the next delta makes up for a lost one and duplicates are harmless. Each total takes about 20
//! bytes on the wire and 50 in memory.

use std::borrow::Cow;

use crdts::{CmRDT as _, Dot as Total, VClock};

use super::actor::{Actor, Dot};
use super::codec::{Decode, DecodeError, Encode, Reader, sorted};
use super::generation::Generation;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    up: Totals,
    down: Totals,
}

/// The per-actor totals of either the increments or the decrements.
// `crdts::PNCounter` is not used because it keeps its two vector clocks private and returns big integers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Totals {
    of: VClock<Actor>,
    sum: u128,
    digest: u64,
}

/// An update would take a counter outside the range of `i64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutOfRange;

impl Counter {
    /// Adds `by` to the counter and returns the delta.
    pub(crate) fn add(&mut self, actor: Actor, by: i64) -> Result<Self, OutOfRange> {
        check_range(self.exact(), by)?;
        let mut change = Self::default();
        let (own, new) = if by < 0 { (&self.down, &mut change.down) } else { (&self.up, &mut change.up) };
        new.raise(actor, own.of.get(&actor).checked_add(by.unsigned_abs()).ok_or(OutOfRange)?);
        self.join(&change);
        Ok(change)
    }

    /// Returns the value, saturated if concurrent updates have taken it outside the range of `i64`.
    pub(crate) fn value(&self) -> i64 {
        clamp(self.exact())
    }

    const fn exact(&self) -> i128 {
        self.up.sum as i128 - self.down.sum as i128
    }

    /// Merges `other` and compacts the totals of stable generations. Returns whether the counter changed.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        let actors = self.actors();
        let has_changed = self.merge(other);
        if self.actors() > actors {
            let of = |totals: &Totals| totals.of.dots.keys().copied().collect::<Vec<_>>();
            self.settle(Generation::settled(of(&self.up).into_iter().chain(of(&self.down))));
        }
        has_changed
    }

    /// Merges `other` without advancing the stable generation. Also used to coalesce deltas.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let until = self.settled().max(other.settled());
        let is_behind = self.settled() < until;
        if is_behind {
            self.settle(until);
        }
        let mut other = Cow::Borrowed(other);
        if other.settled() < until {
            other.to_mut().settle(until);
        }
        let has_changed = self.up.merge(&other.up) | self.down.merge(&other.down);
        has_changed || is_behind
    }

    /// Returns the generation up to which the totals have been compacted.
    pub(crate) fn settled(&self) -> Generation {
        self.up.settled().max(self.down.settled())
    }

    /// Replaces the totals of all actors up to generation `until` with their sum.
    fn settle(&mut self, until: Generation) {
        if until > Generation::default() {
            self.up.settle(until);
            self.down.settle(until);
        }
    }

    /// Returns the number of totals. An actor that has both incremented and decremented counts twice.
    pub(crate) fn actors(&self) -> usize {
        self.up.of.dots.len() + self.down.of.dots.len()
    }

    /// Returns the author of the first total.
    pub(crate) fn author(&self) -> Option<u64> {
        self.up.of.dots.keys().next().or_else(|| self.down.of.dots.keys().next()).map(|actor| actor.node)
    }

    /// Returns the sum of the absolute values of all increments and decrements made by one run of a node.
    pub(crate) fn count_of(&self, run: &Actor) -> u64 {
        self.up.count_of(run).saturating_add(self.down.count_of(run))
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.up.digest.wrapping_sub(self.down.digest.rotate_left(1))
    }

    /// Returns the size in memory, which is also an upper bound on the encoded size.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.up.bytes() + self.down.bytes()
    }
}

impl Totals {
    fn raise(&mut self, actor: Actor, total: u64) -> bool {
        let old = self.of.get(&actor);
        if total <= old {
            return false;
        }
        let digest = |number| if number == 0 { 0 } else { Dot { actor, number }.digest() };
        self.digest = self.digest.wrapping_sub(digest(old)).wrapping_add(digest(total));
        self.sum += u128::from(total - old);
        self.of.apply(Total::new(actor, total));
        true
    }

    fn merge(&mut self, other: &Self) -> bool {
        other
            .of
            .dots
            .iter()
            .fold(false, |has_changed, (actor, total)| self.raise(*actor, *total) || has_changed)
    }

    /// Returns the generation up to which totals are compacted. The pseudo-actor that holds their sum sorts
    /// first.
    fn settled(&self) -> Generation {
        let first = self.of.dots.keys().next().filter(|actor| actor.is_all());
        first.map_or(Generation::default(), Actor::generation)
    }

    fn settle(&mut self, until: Generation) {
        let all = Actor::all(until);
        let is_old = |actor: &Actor| actor.generation() <= until && *actor != all;
        if !self.of.dots.keys().any(is_old) {
            return;
        }
        let mut sum = 0_u64;
        let mut settled = Self::default();
        for (actor, total) in std::mem::take(&mut self.of.dots) {
            if actor.generation() <= until {
                sum = sum.saturating_add(total);
            } else {
                settled.raise(actor, total);
            }
        }
        settled.raise(all, sum);
        *self = settled;
    }

    fn bytes(&self) -> usize {
        const FIRST: usize = 230;
        self.of.dots.len() * 50 + if self.of.dots.is_empty() { 0 } else { FIRST }
    }

    fn count_of(&self, run: &Actor) -> u64 {
        let generations = run.within(Generation::default())..=run.within(Generation(u16::MAX));
        self.of.dots.range(generations).fold(0, |sum, (_, total)| sum.saturating_add(*total))
    }
}

/// One actor's totals in a counter field of a map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) up: u64,
    pub(crate) down: u64,
}

impl Count {
    pub(crate) const fn exact(self) -> i128 {
        self.up as i128 - self.down as i128
    }

    pub(crate) fn add(self, other: Self) -> Result<Self, OutOfRange> {
        let sum = |one: u64, other| one.checked_add(other).ok_or(OutOfRange);
        Ok(Self { up: sum(self.up, other.up)?, down: sum(self.down, other.down)? })
    }
}

impl From<i64> for Count {
    fn from(by: i64) -> Self {
        let by_much = by.unsigned_abs();
        if by < 0 { Self { up: 0, down: by_much } } else { Self { up: by_much, down: 0 } }
    }
}

/// Checks that `exact + by` fits in an `i64`.
pub(crate) fn check_range(exact: i128, by: i64) -> Result<(), OutOfRange> {
    i64::try_from(exact + i128::from(by)).map(drop).map_err(|_| OutOfRange)
}

/// Converts to `i64`, saturating at its bounds.
pub(crate) fn clamp(exact: i128) -> i64 {
    i64::try_from(exact.clamp(i64::MIN.into(), i64::MAX.into())).expect("value was clamped to i64")
}

/// An actor and its total of either increments or decrements.
struct Counted(Actor, u64);

impl Decode for Counted {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        match (Actor::decode(from)?, u64::decode(from)?) {
            (_, 0) => Err(DecodeError("counter total is zero")),
            (actor, total) => Ok(Self(actor, total)),
        }
    }
}

impl Encode for Totals {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.of.dots.len() as u64).encode(out);
        for (actor, total) in &self.of.dots {
            actor.encode(out);
            total.encode(out);
        }
    }
}

impl Decode for Totals {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let mut totals = Self::default();
        for Counted(actor, total) in sorted(from, 17, |Counted(actor, _)| actor)? {
            totals.raise(actor, total);
        }
        Ok(totals)
    }
}

impl Encode for Counter {
    fn encode(&self, out: &mut Vec<u8>) {
        self.up.encode(out);
        self.down.encode(out);
    }
}

impl Decode for Counter {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { up: Totals::decode(from)?, down: Totals::decode(from)? })
    }
}

#[cfg(test)]
#[path = "counter_test.rs"]
mod tests;
