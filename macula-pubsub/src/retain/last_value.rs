//! Conflict resolution between the retained values of a topic.
//!
//! Each publisher has its own record at the topic's key, which no other node can change. Such a record is
//! called a *claim*, and readers compare all claims to find the latest:
//!
//! ```text
//!   a: 21.5      at 1000 ┐
//!   b: 22.0      at 1007 ├──▶ the latest counts: the topic has no value
//!   c: cleared   at 1008 ┘
//! ```
//!
//! A node reads the existing records before publishing or clearing, and picks a later timestamp even if its
//! clock is behind. Records have no timestamp if they come from the first release or were too large to
//! include one. Those records are ordered by when they were last announced, until a newer record explicitly
//! replaces them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Record;
use macula_proto::{Gate, Name, NodeId, Realm, UnixMillis, decode, wire};
use prost::Message as _;

use super::digest::LargeValue;
use super::keys::retained_at;
use crate::Payload;
use crate::message::{Content, Headers};
use crate::retain::keys::RETAINED_BYTES_MAX;

/// Upper bound on valid timestamps (the year 3084), so that a successor can always pick a later one.
pub(super) const TIME_MAX: u64 = 1 << 45;

/// Maximum number of existing records that a new record can list as replaced.
const REPLACES_MAX: usize = 16;

/// The header in which a gateway states a message's expiry, in Unix seconds by its own clock.
const EXPIRES_HEADER: &str = "mqtt-expires";

/// One publisher's value or tombstone for a topic.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) publisher: NodeId,
    /// Distinguishes this claim from others on the topic.
    number: u64,
    time: u64,
    /// Whether the claim has a valid timestamp.
    is_timed: bool,
    replaces: Vec<u64>,
    /// The value, or `None` for a tombstone.
    pub(crate) value: Option<Content>,
    /// Set if `value` lacks its payload, which is stored separately.
    pub(crate) large: Option<Arc<LargeValue>>,
    /// Expiry time of the value.
    until: Option<UnixMillis>,
    /// Time by which this claim and all its predecessors will have expired, if the publisher could determine
    /// it.
    gone: Option<UnixMillis>,
    /// Whether the claim originated as a directory record.
    pub(crate) is_record: bool,
}

/// The timestamp and list of replaced claims with which a new claim supersedes the existing ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rank {
    time: u64,
    replaces: Vec<u64>,
}

/// The encoded size of a value that does not fit in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooLarge(pub(crate) usize);

impl Claim {
    /// Decodes a publisher's record. Returns `None` if it belongs to another topic or exceeds a limit.
    pub(crate) fn read(realm: &Realm, topic: &Name, record: &Record) -> Option<Self> {
        let bytes = Some(&record.value).filter(|value| value.len() <= RETAINED_BYTES_MAX)?;
        let body = decode::<wire::Retained>(bytes.clone()).ok()?;
        Self::of(realm, topic, record.announcer.id, body, record.sequence)
    }

    /// Builds a claim from a decoded value, with the same checks as [`read`](Self::read). `announced` is the
    /// sequence number of the value's directory record, or 0 if it has no such record.
    pub(crate) fn of(
        realm: &Realm,
        topic: &Name,
        publisher: NodeId,
        body: wire::Retained,
        announced: u64,
    ) -> Option<Self> {
        let epoch = body.epoch;
        let sequence = body.sequence;
        let time = if body.published_unix_ms > 0 { body.published_unix_ms } else { announced };
        let [until, gone] =
            [body.expires_unix_ms, body.gone_unix_ms].map(|at| (at > 0).then_some(UnixMillis(at)));
        let is_unnamed = body.topic.is_empty() && body.published_unix_ms > 0;
        let is_cleared = is_unnamed || until.is_some_and(|until| until.0 == time);
        let payload = Payload {
            bytes: body.payload,
            // The default does not allocate.
            content_type: if body.content_type.is_empty() {
                Arc::default()
            } else {
                body.content_type.into()
            },
            headers: Headers::from_wire(body.headers),
        };
        if !is_unnamed && (body.topic != topic.as_str() || payload.check().is_err()) {
            return None;
        }
        let realm = realm.clone();
        let topic = topic.clone();
        let content = Content {
            realm,
            topic,
            payload,
            publisher,
            epoch,
            sequence,
            retained_as: sequence,
            outbox_position: Bytes::new(),
            published_at: (1..TIME_MAX).contains(&body.published_unix_ms).then_some(UnixMillis(time)),
            time: None,
        };
        Some(Self {
            publisher,
            number: epoch.wrapping_add(sequence),
            time,
            is_timed: (1..TIME_MAX).contains(&body.published_unix_ms),
            replaces: body.replaces,
            value: (!is_cleared).then_some(content),
            large: None,
            until: until.or(is_cleared.then_some(UnixMillis(time))),
            gone,
            is_record: announced > 0,
        })
    }

    pub(crate) const fn is_timed(&self) -> bool {
        self.is_timed
    }

    /// Drops the value if it has expired at `now`.
    pub(crate) fn at(self, now: UnixMillis) -> Self {
        if self.until.is_some_and(|until| until <= now) { self.emptied() } else { self }
    }

    pub(crate) fn emptied(self) -> Self {
        Self { value: None, large: None, ..self }
    }

    /// Restates [`EXPIRES_HEADER`] for a wall clock that shows `wall` when the store's time is `now`.
    pub(crate) fn with_local_expiry(mut self, now: UnixMillis, wall: UnixMillis) -> Self {
        let (Some(until), Some(content)) = (self.until.filter(|until| until.0 != TIME_MAX), &mut self.value)
        else {
            return self;
        };
        let expires = wall.0.saturating_add(until.0.saturating_sub(now.0)) / 1_000;
        let headers = &mut content.payload.headers;
        let stated = headers.get(EXPIRES_HEADER).and_then(|it| str::from_utf8(it).ok()?.parse::<u64>().ok());
        if stated.is_some_and(|stated| stated.abs_diff(expires) > 1) {
            let mut restated = Payload::default();
            for (name, value) in headers.iter() {
                let value = if name == EXPIRES_HEADER { expires.to_string().into() } else { value.clone() };
                restated = restated.header(name, value);
            }
            *headers = restated.headers;
            if let Some(large) = self.large.as_mut().and_then(Arc::get_mut) {
                large.content.payload.headers = headers.clone();
            }
        }
        self
    }

    /// Returns the version by which the store orders this claim.
    pub(crate) const fn mark(&self) -> ValueVersion {
        let Self { publisher, number, time, until, .. } = *self;
        ValueVersion { at: UnixMillis(time), publisher, number, until }
    }
}

/// Longest time, in milliseconds, that a member which keeps its values in the directory is expected to stay
/// away before returning with old values.
const ABSENCE_MILLIS_MAX: u64 = 30 * 86_400_000;

/// Returns the time by which `claims` and a new claim that expires at `until` will all have expired, if
/// known. After that time, the new claim can be deleted without an old value reappearing.
pub(crate) fn gone_by(claims: &[Claim], until: UnixMillis) -> Option<UnixMillis> {
    let gone = |claim: &Claim| match claim.is_record {
        true => Some(UnixMillis(until.0.saturating_add(ABSENCE_MILLIS_MAX))),
        false => claim.gone,
    };
    claims.iter().try_fold(until, |latest, claim| Some(latest.max(gone(claim)?)))
}

/// Returns the value of the winning claim.
pub(crate) fn last_value<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Option<&'a Content> {
    last_claim(claims)?.value.as_ref()
}

/// Returns the winning claim. Ties go to the last one in the iterator.
pub(crate) fn last_claim<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Option<&'a Claim> {
    let replaced: BTreeSet<u64> = claims.clone().flat_map(|claim| claim.replaces.iter().copied()).collect();
    let candidates = claims.filter(|claim| !replaced.contains(&claim.number));
    candidates.max_by_key(|claim| (claim.time, claim.publisher, claim.number))
}

impl Rank {
    /// Returns a rank with which a new claim by `me` supersedes `claims`.
    pub(crate) fn after(claims: &[Claim], me: &NodeId, now: UnixMillis) -> Self {
        let (timed, untimed): (Vec<_>, Vec<_>) = claims.iter().partition(|claim| claim.is_timed);
        let latest = timed.iter().map(|claim| claim.time).max().unwrap_or(0);
        // This node's own record need not be listed as replaced, since it is overwritten.
        let others = untimed.iter().filter(|claim| claim.publisher != *me);
        Self {
            time: now.0.min(TIME_MAX).max(latest + 1),
            replaces: others.map(|claim| claim.number).take(REPLACES_MAX).collect(),
        }
    }

    /// Returns this rank with its timestamp replaced by `time`.
    pub(crate) fn at(self, time: UnixMillis) -> Self {
        Self { time: time.0, ..self }
    }

    pub(crate) const fn time(&self) -> UnixMillis {
        UnixMillis(self.time)
    }

    /// Builds the body of a [`wire::KeptValue`] that expires at `until`. See [`gone_by`] for `gone`.
    pub(crate) fn to_stored(
        &self,
        content: &Content,
        until: Option<UnixMillis>,
        gone: Option<UnixMillis>,
    ) -> wire::Retained {
        let [expires_unix_ms, gone_unix_ms] = [until, gone].map(|at| at.map_or(0, |at| at.0));
        wire::Retained {
            realm: content.realm.to_wire(),
            expires_unix_ms,
            gone_unix_ms,
            ..self.of_message(content)
        }
    }

    fn of_message(&self, content: &Content) -> wire::Retained {
        wire::Retained {
            topic: content.topic.to_string(),
            content_type: content.payload.content_type.to_string(),
            headers: content.payload.headers.to_wire(),
            payload: content.payload.bytes.clone(),
            ..self.base_record(content)
        }
    }

    /// Encodes a message as a directory record.
    pub(crate) fn to_record(&self, content: &Content) -> Result<Bytes, TooLarge> {
        let mut value = self.of_message(content);
        // If the record is too large, drop the ordering metadata rather than reject the message.
        if value.encoded_len() > RETAINED_BYTES_MAX {
            value.replaces.clear();
        }
        if value.encoded_len() > RETAINED_BYTES_MAX {
            value.published_unix_ms = 0;
        }
        match value.encoded_len() {
            len if len > RETAINED_BYTES_MAX => Err(TooLarge(len)),
            _ => Ok(value.encode_to_vec().into()),
        }
    }

    /// Encodes a tombstone. Only the epoch and sequence number of `content` are used.
    pub(crate) fn to_tombstone(&self, content: &Content) -> Bytes {
        self.base_record(content).encode_to_vec().into()
    }

    fn base_record(&self, content: &Content) -> wire::Retained {
        wire::Retained {
            epoch: content.epoch,
            sequence: content.sequence,
            published_unix_ms: self.time,
            replaces: self.replaces.clone(),
            ..wire::Retained::default()
        }
    }
}

/// Decodes a retained value from a signed directory record.
pub(super) fn open_record(
    realm: &Realm,
    topic: &Name,
    publisher: NodeId,
    signed: &wire::Signed,
    gate: &dyn Gate,
) -> Option<Claim> {
    let record: wire::DhtRecord = decode(signed.body.clone()).ok()?;
    // Check the key, since tombstones do not contain their topic.
    let key = retained_at(realm, topic);
    let is_of_topic = record.key == key.as_bytes()[..] && !record.withdrawn;
    let value = Some(record.value).filter(|value| is_of_topic && value.len() <= RETAINED_BYTES_MAX)?;
    let value = gate.unseal(realm, &key, &value)?;
    Claim::of(realm, topic, publisher, decode(value).ok()?, record.sequence)
}

/// Version of a retained value, which determines the newest one for a topic. See
/// [`StoredValueReader::mark`](crate::retain::store::StoredValueReader::mark).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueVersion {
    /// Publication time by the publisher's clock, advanced if necessary to be later than every value that the
    /// publisher had seen.
    pub at: UnixMillis,
    /// The node that published the value.
    pub publisher: NodeId,
    /// Distinguishes values from the same publisher. Increases until the publisher restarts.
    pub number: u64,
    /// Expiry time, if any.
    pub until: Option<UnixMillis>,
}

#[cfg(test)]
#[path = "last_value_test.rs"]
mod tests;
