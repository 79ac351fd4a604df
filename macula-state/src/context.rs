//! The causal context: the set of dots that a replica has seen.
//!
//! ```text
//!   a: 1–57           all dots up to 57
//!   b: 1–12, 14–15    14 and 15 have arrived, 13 has not
//! ```
//!
//! A dot that is in the context but not in any row has been removed. Sets therefore need no tombstone per
//! element (Almeida, Shoker and Baquero, "Delta state replicated data types", 2018).
//!
//! Each actor and each gap takes 40 bytes in memory and about 20 on the wire.

use super::actor::{Actor, Dot, mix};
use super::codec::{Decode, DecodeError, Encode, Reader, sorted};
use super::generation::Generation;

/// Maximum number of spans that a join inserts one by one. Larger contexts are merged by sorting.
const FEW: usize = 16;

/// A set of dots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CausalContext {
    /// The dots as sorted ranges. Ranges of the same actor are never overlapping or adjacent.
    spans: Vec<Span>,
    actors: usize,
    digest: u64,
}

/// An inclusive range of one actor's dots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    actor: Actor,
    first: u64,
    last: u64,
    /// The last generation in which one of these dots was created or removed.
    touched: Generation,
}

impl CausalContext {
    /// Creates a context from dots that were removed in generation `at`.
    pub(crate) fn removed(at: Generation, dots: impl Iterator<Item = Dot>) -> Self {
        Self::of(dots.map(|dot| Span::of(dot, at)).collect())
    }

    fn of(mut spans: Vec<Span>) -> Self {
        spans.sort();
        spans.dedup_by(|next, span| {
            let is_contiguous = span.touches(next);
            if is_contiguous {
                *span = span.with(next);
            }
            is_contiguous
        });
        let actors = spans.chunk_by(|one, next| one.actor == next.actor).count();
        let digest = spans.iter().map(Span::digest).fold(0, u64::wrapping_add);
        Self { spans, actors, digest }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the number of distinct actors.
    pub(crate) const fn actors(&self) -> usize {
        self.actors
    }

    /// Returns the author of the first dot.
    pub(crate) fn author(&self) -> Option<u64> {
        self.spans.first().map(|span| span.actor.node)
    }

    pub(crate) fn contains(&self, dot: &Dot) -> bool {
        let at = self.spans.partition_point(|span| (span.actor, span.last) < (dot.actor, dot.number));
        self.spans.get(at).is_some_and(|span| span.actor == dot.actor && span.first <= dot.number)
    }

    /// Returns the highest sequence number seen from `actor`, or 0 if there is none.
    pub(crate) fn last(&self, actor: &Actor) -> u64 {
        let end = self.spans.partition_point(|span| span.actor <= *actor);
        self.spans[..end].last().filter(|span| span.actor == *actor).map_or(0, |span| span.last)
    }

    /// Returns the number of dots seen from one run of a node, across all generations.
    pub(crate) fn count(&self, run: &Actor) -> u64 {
        let first = self.spans.partition_point(|span| span.actor < run.within(Generation::default()));
        let spans = self.spans[first..].iter().take_while(|span| span.actor.is_run(run));
        spans.fold(0, |sum, span| sum.saturating_add(span.last - span.first + 1))
    }

    /// Adds all dots of `other`. Returns whether this context changed.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        if other.spans.len() <= FEW {
            return other.spans.iter().filter(|span| self.add(**span)).count() > 0;
        }
        let joined = Self::of([self.spans.as_slice(), other.spans.as_slice()].concat());
        let has_changed = joined != *self;
        *self = joined;
        has_changed
    }

    /// Like [`join`](Self::join), but skips unknown actors with no activity after generation `settled`,
    /// because this replica has already pruned them.
    pub(crate) fn join_after(&mut self, settled: Generation, other: &Self) -> bool {
        let is_forgotten = |span: &Span| span.touched <= settled && self.last(&span.actor) == 0;
        if settled == Generation::default() || !other.spans.iter().any(is_forgotten) {
            return self.join(other);
        }
        let spans = other.spans.iter().filter(|span| !is_forgotten(span)).copied().collect();
        self.join(&Self::of(spans))
    }

    fn add(&mut self, new: Span) -> bool {
        let from = self
            .spans
            .partition_point(|span| (span.actor, span.last.saturating_add(1)) < (new.actor, new.first));
        let until = from + self.spans[from..].iter().take_while(|span| new.touches(span)).count();
        let old = &self.spans[from..until];
        let joined = old.iter().fold(new, |joined, span| joined.with(span));
        if *old == [joined] {
            return false;
        }
        let is_of = |span: Option<&Span>| span.is_some_and(|span| span.actor == new.actor);
        let is_known = is_of(self.spans.get(from)) || is_of(self.spans[..from].last());
        self.actors += usize::from(!is_known);
        let gone = old.iter().map(Span::digest).fold(0, u64::wrapping_add);
        self.digest = self.digest.wrapping_sub(gone).wrapping_add(joined.digest());
        drop(self.spans.splice(from..until, [joined]));
        true
    }

    /// Returns the latest causally stable generation.
    pub(crate) fn settled(&self) -> Generation {
        Generation::settled(self.spans.iter().map(|span| span.actor))
    }

    /// Returns the generation of the most recent update or removal.
    pub(crate) fn touched(&self) -> Option<Generation> {
        self.spans.iter().map(|span| span.touched).max()
    }

    /// Prunes the actors that have no live dots and no activity after `until`.
    pub(crate) fn forget(&mut self, until: Generation, has_live_dots: impl Fn(&Actor) -> bool) {
        let mut spans = std::mem::take(&mut self.spans);
        spans.retain(|span| span.touched > until || has_live_dots(&span.actor));
        *self = Self::of(spans);
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the size in memory, which is also an upper bound on the encoded size.
    pub(crate) const fn bytes(&self) -> usize {
        self.spans.len() * size_of::<Span>()
    }
}

impl FromIterator<Dot> for CausalContext {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        Self::removed(Generation::default(), dots.into_iter())
    }
}

impl Span {
    fn of(dot: Dot, touched: Generation) -> Self {
        let Dot { actor, number } = dot;
        Self { actor, first: number, last: number, touched: touched.max(actor.generation()) }
    }

    /// Returns whether the spans overlap or are adjacent.
    fn touches(&self, other: &Self) -> bool {
        self.actor == other.actor
            && self.first <= other.last.saturating_add(1)
            && other.first <= self.last.saturating_add(1)
    }

    fn with(&self, other: &Self) -> Self {
        Self {
            actor: self.actor,
            first: self.first.min(other.first),
            last: self.last.max(other.last),
            touched: self.touched.max(other.touched),
        }
    }

    const fn digest(&self) -> u64 {
        let first = Dot { actor: self.actor, number: self.first }.digest();
        mix(mix(first ^ self.last) ^ self.touched.0 as u64)
    }
}

impl Encode for Span {
    fn encode(&self, out: &mut Vec<u8>) {
        self.actor.encode(out);
        self.first.encode(out);
        (self.last - self.first).encode(out);
        u64::from(self.touched.0 - self.actor.generation().0).encode(out);
    }
}

impl Decode for Span {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let actor = Actor::decode(from)?;
        let first = u64::decode(from)?;
        let more = u64::decode(from)?;
        let later = u64::decode(from)?;
        let last = first.checked_add(more).filter(|last| first > 0 && *last < u64::MAX);
        let touched = u16::try_from(later).ok().and_then(|later| later.checked_add(actor.generation().0));
        let (Some(last), Some(touched)) = (last, touched) else {
            return Err(DecodeError("invalid dot range"));
        };
        Ok(Self { actor, first, last, touched: Generation(touched) })
    }
}

impl Encode for CausalContext {
    fn encode(&self, out: &mut Vec<u8>) {
        self.spans.encode(out);
    }
}

impl Decode for CausalContext {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let spans: Vec<Span> = sorted(from, 19, |span| span)?;
        if spans.windows(2).any(|pair| pair[0].touches(&pair[1])) {
            return Err(DecodeError("overlapping or adjacent dot ranges"));
        }
        Ok(Self::of(spans))
    }
}

#[cfg(test)]
#[path = "context_test.rs"]
mod tests;
