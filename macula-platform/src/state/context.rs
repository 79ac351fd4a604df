//! Which changes a replica has seen.
//!
//! ```text
//!   a: 1–57           all up to 57
//!   b: 1–12, 14–15    14 and 15 came, 13 has not yet
//! ```
//!
//! A change that was seen, and is not there, was removed since. That is what lets a set do without a trace of each element that was
//! removed (Almeida, Shoker and Baquero, "Delta state replicated data types", 2018).
//!
//! An actor takes 40 bytes in memory and about 20 on the wire, and so does each gap.

use super::actor::{Actor, Dot, mix};
use super::codec::{Decode, Encode, Garbage, Reader, sorted};
use super::generation::Generation;

/// So many spans are added one by one. More of them are sorted in.
const FEW: usize = 16;

/// A set of dots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Context {
    /// In order, with a gap between any two of one actor.
    spans: Vec<Span>,
    actors: usize,
    digest: u64,
}

/// Dots of one actor, from the first number up to and including the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    actor: Actor,
    first: u64,
    last: u64,
    /// When one of them was made or removed last.
    touched: Generation,
}

impl Context {
    /// Dots that were removed in a generation.
    pub(crate) fn removed(at: Generation, dots: impl Iterator<Item = Dot>) -> Self {
        Self::of(dots.map(|dot| Span::of(dot, at)).collect())
    }

    fn of(mut spans: Vec<Span>) -> Self {
        spans.sort();
        spans.dedup_by(|next, span| {
            let is_one = span.touches(next);
            if is_one {
                *span = span.with(next);
            }
            is_one
        });
        let actors = spans.chunk_by(|one, next| one.actor == next.actor).count();
        let digest = spans.iter().map(Span::digest).fold(0, u64::wrapping_add);
        Self { spans, actors, digest }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// How many actors it has seen.
    pub(crate) const fn actors(&self) -> usize {
        self.actors
    }

    pub(crate) fn contains(&self, dot: &Dot) -> bool {
        let at = self.spans.partition_point(|span| (span.actor, span.last) < (dot.actor, dot.number));
        self.spans.get(at).is_some_and(|span| span.actor == dot.actor && span.first <= dot.number)
    }

    /// The last number that was seen of an actor; 0 if none was.
    pub(crate) fn last(&self, actor: &Actor) -> u64 {
        let end = self.spans.partition_point(|span| span.actor <= *actor);
        self.spans[..end].last().filter(|span| span.actor == *actor).map_or(0, |span| span.last)
    }

    /// How many changes it has seen of a run.
    pub(crate) fn count(&self, run: &Actor) -> u64 {
        let first = self.spans.partition_point(|span| span.actor < run.within(Generation::default()));
        let spans = self.spans[first..].iter().take_while(|span| span.actor.is_run(run));
        spans.fold(0, |sum, span| sum.saturating_add(span.last - span.first + 1))
    }

    /// Adds all dots of another context. Returns whether something was new.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        if other.spans.len() <= FEW {
            return other.spans.iter().filter(|span| self.add(**span)).count() > 0;
        }
        let joined = Self::of([self.spans.as_slice(), other.spans.as_slice()].concat());
        let is_news = joined != *self;
        *self = joined;
        is_news
    }

    /// The same without actors that it does not know, if nothing of them has changed since: it has forgotten them.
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

    /// The last generation of which all changes are known everywhere.
    pub(crate) fn settled(&self) -> Generation {
        Generation::settled(self.spans.iter().map(|span| span.actor))
    }

    /// When something was changed last.
    pub(crate) fn touched(&self) -> Option<Generation> {
        self.spans.iter().map(|span| span.touched).max()
    }

    /// Forgets actors of which nothing has changed since a generation, and nothing is there any more.
    pub(crate) fn forget(&mut self, until: Generation, is_there: impl Fn(&Actor) -> bool) {
        let mut spans = std::mem::take(&mut self.spans);
        spans.retain(|span| span.touched > until || is_there(&span.actor));
        *self = Self::of(spans);
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// What it takes in memory, and at most on the wire.
    pub(crate) const fn bytes(&self) -> usize {
        self.spans.len() * size_of::<Span>()
    }
}

impl FromIterator<Dot> for Context {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        Self::removed(Generation::default(), dots.into_iter())
    }
}

impl Span {
    fn of(dot: Dot, touched: Generation) -> Self {
        let Dot { actor, number } = dot;
        Self { actor, first: number, last: number, touched: touched.max(actor.generation()) }
    }

    /// Whether there is no gap between them.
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
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let actor = Actor::decode(from)?;
        let first = u64::decode(from)?;
        let more = u64::decode(from)?;
        let later = u64::decode(from)?;
        let last = first.checked_add(more).filter(|last| first > 0 && *last < u64::MAX);
        let touched = u16::try_from(later).ok().and_then(|later| later.checked_add(actor.generation().0));
        let (Some(last), Some(touched)) = (last, touched) else {
            return Err(Garbage("a range of dots that is none"));
        };
        Ok(Self { actor, first, last, touched: Generation(touched) })
    }
}

impl Encode for Context {
    fn encode(&self, out: &mut Vec<u8>) {
        self.spans.encode(out);
    }
}

impl Decode for Context {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let spans: Vec<Span> = sorted(from, 19, |span| span)?;
        if spans.windows(2).any(|pair| pair[0].touches(&pair[1])) {
            return Err(Garbage("ranges of dots without a gap"));
        }
        Ok(Self::of(spans))
    }
}

#[cfg(test)]
#[path = "context_test.rs"]
mod tests;
