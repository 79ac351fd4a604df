//! Last-writer-wins registers.
//!
//! An expired or cleared value normally leaves a tombstone, because a node that was offline could otherwise
//! resurrect an older value. However, most expiring values are written to a new register or replace a value
//! that expires sooner, so there is no older value to resurrect. The stamps of such values are marked with
//! [`SUPERSEDES_ALL`], and the values are garbage-collected soon after they expire.

use std::time::Duration;

use bytes::Bytes;
use crdts::{CvRDT as _, LWWReg};
use macula_proto::UnixMillis;

use super::actor::Actor;
use super::codec::{Decode, DecodeError, Encode, Reader};
use super::generation::Generation;
use super::stamp::Stamp;
use crate::limits::VALUE_BYTES_MAX;

/// A flag that is stored in an actor's generation field, which registers do not otherwise use.
///
/// In the actor passed to a write, the flag means that this node has caught up with the replicas. In a
/// value's stamp, it means that all earlier values expire no later than that value.
pub(crate) const SUPERSEDES_ALL: Generation = Generation(1);

/// Maximum size of a value received from a peer, in bytes. It leaves space for the proof of a sealed value.
const RECEIVED_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Expired values of at most this many bytes are not worth freeing.
const SHORT: usize = 512;

/// The latest value and its stamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Register(LWWReg<Written, Stamp>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Written {
    /// `None` if the register was cleared.
    value: Option<Bytes>,
    /// Expiry time in Unix milliseconds, or 0 if the value does not expire.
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
        let before = self.gone_by().filter(|_| actor.generation() == SUPERSEDES_ALL);
        let expires = match (&value, before) {
            (Some(_), _) => lifetime.map_or(0, until),
            (None, Some(before)) => before.0,
            (None, None) => 0,
        };
        let passes = value.is_none() || lifetime.is_some();
        let takes_all = passes && before.is_some_and(|before| before.0 <= expires);
        let actor = actor.within(if takes_all { SUPERSEDES_ALL } else { Generation::default() });
        self.0.update(Written { value, expires }, Stamp::next(now, actor, self.0.marker));
        self.clone()
    }

    /// Returns the time by which every value ever written has expired, or `None` if that is unknown or may
    /// never happen.
    pub(crate) fn gone_by(&self) -> Option<UnixMillis> {
        let expires = self.0.val.expires;
        let marker = &self.0.marker;
        let is_known = marker.is_none() || marker.actor().generation() == SUPERSEDES_ALL;
        is_known.then(|| marker.unix().max(UnixMillis(expires)))
    }

    /// Creates a register from a sealed value, whose proof supplies the stamp and the expiry time.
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

    /// Returns the value, even if it has expired.
    pub(crate) const fn raw(&self) -> Option<&Bytes> {
        self.0.val.value.as_ref()
    }

    pub(crate) fn value(&self, now: UnixMillis) -> Option<&Bytes> {
        self.0.val.value.as_ref().filter(|_| !self.is_expired(now))
    }

    /// Returns whether the expiry time has passed.
    pub(crate) const fn is_expired(&self, now: UnixMillis) -> bool {
        self.0.val.expires != 0 && self.0.val.expires <= now.0
    }

    /// Returns whether there is no current value. A sealed value represents a deletion by expiring at the
    /// time it is written.
    pub(crate) fn is_cleared(&self, now: UnixMillis) -> bool {
        let expires = self.0.val.expires;
        self.value(now).is_none() || expires != 0 && expires <= self.0.marker.unix().0
    }

    /// Returns whether a sealed value represents a deletion.
    pub(crate) fn is_tombstone(&self) -> bool {
        self.expires() == Some(self.0.marker.unix())
    }

    /// Returns the earliest time with which any sealed value wins over this one.
    pub(crate) const fn next_time(&self) -> UnixMillis {
        UnixMillis(self.0.marker.unix().0 + 1)
    }

    /// Returns the value's expiry time, if it has one.
    pub(crate) fn expires(&self) -> Option<UnixMillis> {
        let Written { value, expires } = &self.0.val;
        (*expires != 0 && value.is_some()).then_some(UnixMillis(*expires))
    }

    /// Returns the time since the value expired or was cleared, or `None` if it is still valid.
    pub(crate) fn expired_for(&self, now: UnixMillis) -> Option<Duration> {
        let Written { value, expires } = &self.0.val;
        match value {
            Some(_) => self.is_expired(now).then(|| Duration::from_millis(now.0 - expires)),
            None => Some(self.0.marker.age(now)),
        }
    }

    /// Frees the bytes of a large expired value. Returns whether it did.
    pub(crate) fn trim(&mut self, now: UnixMillis) -> bool {
        let is_long =
            self.0.val.value.as_ref().is_some_and(|value| value.len() > SHORT) && self.is_expired(now);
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

    /// Returns the size in memory, which is also an upper bound on the encoded size.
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
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let marker = Stamp::decode(from)?;
        let expires = u64::decode(from)?;
        let value = Option::<Bytes>::decode(from)?;
        if value.as_ref().is_some_and(|value| value.len() > RECEIVED_BYTES_MAX) {
            return Err(DecodeError("value too long"));
        }
        Ok(Self(LWWReg { val: Written { value, expires }, marker }))
    }
}

#[cfg(test)]
#[path = "register_test.rs"]
mod tests;
