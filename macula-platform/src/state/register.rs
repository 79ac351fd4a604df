//! A register of which the last write wins.
//!
//! A value that is gone has to be remembered, or an older one comes back with a node that was away. But most values with a lifetime are written
//! where nothing else was, or another one that is over sooner. The actor in the stamp says so, and they are soon forgotten.

use std::time::Duration;

use bytes::Bytes;
use crdts::{CvRDT as _, LWWReg};
use macula_proto::UnixMillis;

use super::actor::Actor;
use super::codec::{Decode, Encode, Garbage, Reader};
use super::edit::VALUE_BYTES_MAX;
use super::generation::Generation;
use super::stamp::Stamp;

/// Of an actor that writes a register: it knows all that the mesh has there. In the stamp of a value: all that was there before is over by the
/// time that the value is. Registers have no other use for the generations of actors.
pub(crate) const KNOWS_ALL: Generation = Generation(1);

/// Longest value that other nodes may tell of, in bytes: one that is sealed comes with who wrote it.
const TOLD_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Values up to this length are not worth dropping when their time is over.
const SHORT: usize = 512;

/// What was written last, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Register(LWWReg<Written, Stamp>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Written {
    /// `None`: it was cleared.
    value: Option<Bytes>,
    /// When the value is over; 0: never.
    expires: u64,
}

impl Register {
    pub(crate) fn write(
        &mut self,
        now: UnixMillis,
        actor: Actor,
        value: Option<Bytes>,
        lifetime: Option<Duration>,
    ) -> Self {
        let millis = |lifetime: Duration| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        let until = |lifetime| now.0.saturating_add(millis(lifetime)).max(1);
        let value = value.map(|value| Bytes::copy_from_slice(&value));
        let before = self.gone_by().filter(|_| actor.generation() == KNOWS_ALL);
        let expires = match (&value, before) {
            (Some(_), _) => lifetime.map_or(0, until),
            (None, Some(before)) => before.0,
            (None, None) => 0,
        };
        let passes = value.is_none() || lifetime.is_some();
        let takes_all = passes && before.is_some_and(|before| before.0 <= expires);
        let actor = actor.within(if takes_all { KNOWS_ALL } else { Generation::default() });
        self.0.update(Written { value, expires }, Stamp::next(now, actor, self.0.marker));
        self.clone()
    }

    /// When all is over that was ever written here; `None` if something may never be, or that is not known.
    pub(crate) fn gone_by(&self) -> Option<UnixMillis> {
        let expires = self.0.val.expires;
        let marker = &self.0.marker;
        let is_known = marker.is_none() || marker.actor().generation() == KNOWS_ALL;
        is_known.then(|| marker.unix().max(UnixMillis(expires)))
    }

    /// One whose value says itself when it was written, and until when it counts.
    pub(crate) fn sealed(value: Bytes, marker: Stamp, until: Option<UnixMillis>) -> Self {
        let expires = until.map_or(0, |until| until.0);
        Self(LWWReg { val: Written { value: Some(value), expires }, marker })
    }

    /// Returns the same value as if it had been written at an earlier time, with the same lifetime.
    pub(crate) fn backdated(&self, written: UnixMillis) -> Self {
        let mut register = self.clone();
        let earlier_by = self.0.marker.unix().0.saturating_sub(written.0);
        register.0.marker = Stamp::at(written, *self.0.marker.actor());
        if register.0.val.expires != 0 {
            register.0.val.expires = register.0.val.expires.saturating_sub(earlier_by).max(1);
        }
        register
    }

    /// Its value, also if its time is over.
    pub(crate) const fn raw(&self) -> Option<&Bytes> {
        self.0.val.value.as_ref()
    }

    pub(crate) fn value(&self, now: UnixMillis) -> Option<&Bytes> {
        self.0.val.value.as_ref().filter(|_| !self.is_over(now))
    }

    /// Whether its time has come, so that it has no value any more.
    pub(crate) const fn is_over(&self, now: UnixMillis) -> bool {
        self.0.val.expires != 0 && self.0.val.expires <= now.0
    }

    /// Whether it has no value, or had none when it was written: a sealed one says so with a time that is over at once.
    pub(crate) fn is_cleared(&self, now: UnixMillis) -> bool {
        let expires = self.0.val.expires;
        self.value(now).is_none() || expires != 0 && expires <= self.0.marker.unix().0
    }

    /// When it will have no value any more, if it has one for a while.
    pub(crate) fn expires(&self) -> Option<UnixMillis> {
        let Written { value, expires } = &self.0.val;
        (*expires != 0 && value.is_some()).then_some(UnixMillis(*expires))
    }

    /// For how long it has had no value; `None` if it has one.
    pub(crate) fn over_for(&self, now: UnixMillis) -> Option<Duration> {
        let Written { value, expires } = &self.0.val;
        match value {
            Some(_) => self.is_over(now).then(|| Duration::from_millis(now.0 - expires)),
            None => Some(self.0.marker.age(now)),
        }
    }

    /// Drops the bytes of a long value whose time is over.
    pub(crate) fn trim(&mut self, now: UnixMillis) -> bool {
        let is_long = self.0.val.value.as_ref().is_some_and(|value| value.len() > SHORT) && self.is_over(now);
        if is_long {
            self.0.val.value = Some(Bytes::new());
        }
        is_long
    }

    pub(crate) const fn stamp(&self) -> &Stamp {
        &self.0.marker
    }

    pub(crate) fn join(&mut self, other: &Self) -> bool {
        let is_newer = other.0.marker > self.0.marker;
        if is_newer {
            self.0.merge(other.0.clone());
        }
        is_newer
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.0.marker.digest()
    }

    /// What it takes in memory, and at most on the wire.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.0.val.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Encode for Register {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.marker.encode(out);
        self.0.val.expires.encode(out);
        self.0.val.value.encode(out);
    }
}

impl Decode for Register {
    fn decode(from: &mut Reader) -> Result<Self, Garbage> {
        let marker = Stamp::decode(from)?;
        let expires = u64::decode(from)?;
        let value = Option::<Bytes>::decode(from)?;
        if value.as_ref().is_some_and(|value| value.len() > TOLD_BYTES_MAX) {
            return Err(Garbage("a value that is too long"));
        }
        Ok(Self(LWWReg { val: Written { value, expires }, marker }))
    }
}

#[cfg(test)]
#[path = "register_test.rs"]
mod tests;
