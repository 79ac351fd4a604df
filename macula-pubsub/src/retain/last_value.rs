//! Which of the retained values of a topic is the last one.
//!
//! Each publisher has a record of its own at the topic's key, which nobody else can change. So the last word is found by reading all
//! of them:
//!
//! ```text
//!   a: 21.5      at 1000 ┐
//!   b: 22.0      at 1007 ├──▶ the latest counts: the topic has no value
//!   c: cleared   at 1008 ┘
//! ```
//!
//! Whoever publishes or clears looks first, and is later than all that is there, whatever the clocks say. A record may say no time: one
//! of the first release, or one without room for it. It counts as of its last announcement, until a newer one names it.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_dht::Record;
use macula_proto::{Name, NodeId, Realm, UnixMillis, wire};
use prost::Message as _;

use crate::Payload;
use crate::message::{Content, Headers, header_to_wire};
use crate::retain::kept::KeptMark;
use crate::retain::keys::RETAINED_BYTES_MAX;

/// From here on, a time leaves no room for later ones: it is the year 3084.
const TIME_MAX: u64 = 1 << 45;

/// Most records that a newer one names.
const REPLACES_MAX: usize = 16;

/// What one publisher says of a topic.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) publisher: NodeId,
    /// Tells it from others of the topic.
    number: u64,
    time: u64,
    /// Its publisher says a time, and one can be later.
    is_timed: bool,
    replaces: Vec<u64>,
    /// `None`: the topic has no value any more.
    pub(crate) value: Option<Content>,
    /// From then on it has none.
    until: Option<UnixMillis>,
    /// When it is over with all that was there before, if its publisher knew that.
    gone: Option<UnixMillis>,
    /// It stands in the directory, or stood there.
    pub(crate) is_record: bool,
}

/// What makes a claim the last one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rank {
    time: u64,
    replaces: Vec<u64>,
}

/// So many bytes do not fit into a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooLarge(pub(crate) usize);

impl Claim {
    /// Reads a publisher's record; `None` if it is not about `topic`, or breaks a limit.
    pub(crate) fn read(realm: &Realm, topic: &Name, record: &Record) -> Option<Self> {
        let bytes = Some(&record.value).filter(|value| value.len() <= RETAINED_BYTES_MAX)?;
        let said = macula_proto::decode::<wire::Retained>(bytes.clone()).ok()?;
        Self::of(realm, topic, record.announcer.id, said, record.sequence)
    }

    /// That of a publisher who `said` this, and `announced` it under this number; `None` as above.
    pub(crate) fn of(
        realm: &Realm,
        topic: &Name,
        publisher: NodeId,
        said: wire::Retained,
        announced: u64,
    ) -> Option<Self> {
        let epoch = said.epoch;
        let sequence = said.sequence;
        let time = if said.published_unix_ms > 0 { said.published_unix_ms } else { announced };
        let [until, gone] =
            [said.expires_unix_ms, said.gone_unix_ms].map(|at| (at > 0).then_some(UnixMillis(at)));
        let is_unnamed = said.topic.is_empty() && said.published_unix_ms > 0;
        let is_cleared = is_unnamed || until.is_some_and(|until| until.0 == time);
        let headers = said.headers.into_iter().map(|entry| (entry.name.into(), entry.value)).collect();
        let payload = Payload {
            bytes: said.payload,
            content_type: said.content_type.into(),
            headers: Headers::new(headers),
        };
        if !is_unnamed && (said.topic != topic.as_str() || payload.check().is_err()) {
            return None;
        }
        let realm = realm.clone();
        let topic = topic.clone();
        let content = Content { realm, topic, payload, publisher, epoch, sequence, retained_as: sequence };
        Some(Self {
            publisher,
            number: epoch.wrapping_add(sequence),
            time,
            is_timed: (1..TIME_MAX).contains(&said.published_unix_ms),
            replaces: said.replaces,
            value: (!is_cleared).then_some(content),
            until: until.or(is_cleared.then_some(UnixMillis(time))),
            gone,
            is_record: announced > 0,
        })
    }

    pub(crate) const fn is_timed(&self) -> bool {
        self.is_timed
    }

    /// The same at this time, when its value may be over.
    pub(crate) fn at(mut self, now: UnixMillis) -> Self {
        if self.until.is_some_and(|until| until <= now) {
            self.value = None;
        }
        self
    }

    /// What decides whether it is the last one where values are kept.
    pub(crate) const fn mark(&self) -> KeptMark {
        let Self { publisher, number, time, until, .. } = *self;
        KeptMark { at: UnixMillis(time), publisher, number, until }
    }
}

/// Members that know the directory alone may be away for so long, and then bring back what they had retained.
const AWAY_MAX: u64 = 30 * 86_400_000;

/// When all of these claims are over, and a new one that counts `until` then; `None` if that is not known. Whoever keeps the new one can forget
/// it then: there is nothing left that could come back.
pub(crate) fn gone_by(claims: &[Claim], until: UnixMillis) -> Option<UnixMillis> {
    let gone = |claim: &Claim| match claim.is_record {
        true => Some(UnixMillis(until.0.saturating_add(AWAY_MAX))),
        false => claim.gone,
    };
    claims.iter().try_fold(until, |latest, claim| Some(latest.max(gone(claim)?)))
}

/// The topic's value: what the last of these claims says.
pub(crate) fn last_value<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Option<&'a Content> {
    last_claim(claims)?.value.as_ref()
}

/// The last of these claims; the last one here, if several say the same.
pub(crate) fn last_claim<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Option<&'a Claim> {
    let replaced: BTreeSet<u64> = claims.clone().flat_map(|claim| claim.replaces.iter().copied()).collect();
    let standing = claims.filter(|claim| !replaced.contains(&claim.number));
    standing.max_by_key(|claim| (claim.time, claim.publisher, claim.number))
}

impl Rank {
    /// That of a new claim of `me`, which knows of these.
    pub(crate) fn after(claims: &[Claim], me: &NodeId, now: UnixMillis) -> Self {
        let (timed, untimed): (Vec<_>, Vec<_>) = claims.iter().partition(|claim| claim.is_timed);
        let latest = timed.iter().map(|claim| claim.time).max().unwrap_or(0);
        // Its own is replaced anyway.
        let others = untimed.iter().filter(|claim| claim.publisher != *me);
        Self {
            time: now.0.min(TIME_MAX).max(latest + 1),
            replaces: others.map(|claim| claim.number).take(REPLACES_MAX).collect(),
        }
    }

    /// Returns the same rank with another time.
    pub(crate) fn at(self, time: UnixMillis) -> Self {
        Self { time: time.0, ..self }
    }

    pub(crate) const fn time(&self) -> UnixMillis {
        UnixMillis(self.time)
    }

    /// What a [`wire::KeptValue`] says of a message, which is the topic's value until then, and of what was there before.
    pub(crate) fn of_kept(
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
        let headers = content.payload.headers.iter();
        wire::Retained {
            topic: content.topic.to_string(),
            content_type: content.payload.content_type.to_string(),
            headers: headers.map(|(name, value)| header_to_wire(name, value)).collect(),
            payload: content.payload.bytes.clone(),
            ..self.said_by(content)
        }
    }

    /// The record of a message.
    pub(crate) fn of_value(&self, content: &Content) -> Result<Bytes, TooLarge> {
        let mut value = self.of_message(content);
        // The message itself is worth more.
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

    /// The record of a topic that has no value any more; of `content`, only who says so counts.
    pub(crate) fn of_none(&self, content: &Content) -> Bytes {
        self.said_by(content).encode_to_vec().into()
    }

    fn said_by(&self, content: &Content) -> wire::Retained {
        wire::Retained {
            epoch: content.epoch,
            sequence: content.sequence,
            published_unix_ms: self.time,
            replaces: self.replaces.clone(),
            ..wire::Retained::default()
        }
    }
}

#[cfg(test)]
#[path = "last_value_test.rs"]
mod tests;
