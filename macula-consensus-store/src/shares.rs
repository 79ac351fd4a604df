//! Logs whose size limit is divided among sites.
//!
//! Such a log has [`ShareRules`], which are stored as the only entry of a [second log](rules_log). They are thereby ordered with all
//! other writes. A store may use them to pack the entries by site, and to delete those that the rules exclude. It need not, so
//! readers apply the rules too.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use macula_proto::UnixMillis;

/// Marks an entry as a captured message. No UTF-8 text starts with these bytes.
pub const CAPTURED_PREFIX: &[u8] = b"\xffMC\x01";

/// Size of the time of the append, with which each stored entry of an application log starts.
pub const STAMP_BYTES: usize = 8;

/// The key of the first field of a `CapturedEntry`.
const TOPIC_KEY: u8 = 0x0a;

/// The bit that distinguishes a [`rules_log`] from the log that it describes.
const RULES_BIT: u128 = 1 << 127;

/// Returns the id of the log that holds the rules of `log`.
pub const fn rules_log(log: u128) -> u128 {
    log | RULES_BIT
}

/// Returns the log whose rules `log` holds, or else `log` itself.
pub const fn described_log(log: u128) -> u128 {
    log & !RULES_BIT
}

/// The division of a log among sites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct ShareRules {
    /// The levels of a topic that precede the name of its site. All other entries belong to the site with the empty name.
    pub prefix: String,
    /// The amount by which the log's size may change at a time.
    pub step_bytes: u64,
    /// The sites that have lost entries.
    pub floors: BTreeMap<String, Floor>,
}

/// The offset below which a site's entries are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Floor {
    /// The first offset that remains.
    pub offset: u64,
    /// Whether the size limit was the cause, and not an operator.
    pub is_eviction: bool,
}

impl ShareRules {
    /// Returns the site to which a topic belongs.
    pub fn site_of<'a>(&self, topic: &'a str) -> &'a str {
        let rest = topic.strip_prefix(self.prefix.as_str()).and_then(|rest| rest.strip_prefix('.'));
        rest.and_then(|rest| rest.split('.').next()).unwrap_or_default()
    }

    /// Returns the first offset at which `site` may have an entry.
    pub fn floor(&self, site: &str) -> u64 {
        self.floors.get(site).map_or(0, |floor| floor.offset)
    }

    /// Returns the offset from which the log has no gaps.
    pub fn highest_floor(&self) -> u64 {
        self.floors.values().map(|floor| floor.offset).max().unwrap_or(0)
    }

    /// Returns whether a stored entry is still part of the log.
    pub fn keeps(&self, offset: u64, stored: &[u8]) -> bool {
        offset >= self.floor(self.site_of(topic_of(stored)))
    }

    /// Encodes the rules. Equal rules give equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_text(&mut out, &self.prefix);
        out.put_u64(self.step_bytes);
        for (site, floor) in &self.floors {
            put_text(&mut out, site);
            out.put_u64(floor.offset);
            out.put_u8(floor.is_eviction.into());
        }
        out
    }

    /// Decodes the output of [`encode`](Self::encode), and returns `None` if it is malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let prefix = take_text(&mut bytes)?.to_owned();
        let mut rules = Self { prefix, step_bytes: bytes.try_get_u64().ok()?, floors: BTreeMap::new() };
        while !bytes.is_empty() {
            let site = take_text(&mut bytes)?.to_owned();
            let offset = bytes.try_get_u64().ok()?;
            rules.floors.insert(site, Floor { offset, is_eviction: bytes.try_get_u8().ok()? != 0 });
        }
        Some(rules)
    }
}

/// Returns the topic of a stored entry, which is empty unless the entry was captured.
pub(crate) fn topic_of(stored: &[u8]) -> &str {
    let topic = || {
        let message = stored.get(STAMP_BYTES..)?.strip_prefix(CAPTURED_PREFIX)?;
        take_text(&mut message.strip_prefix(&[TOPIC_KEY])?)
    };
    topic().unwrap_or_default()
}

/// Returns the time at which a stored entry was appended.
pub(crate) fn stamp_of(mut stored: &[u8]) -> UnixMillis {
    UnixMillis(stored.try_get_u64().unwrap_or(0))
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    prost::encoding::encode_varint(text.len() as u64, out);
    out.put_slice(text.as_bytes());
}

pub(crate) fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = prost::decode_length_delimiter(&mut *bytes).ok()?;
    str::from_utf8(bytes.split_off(..length)?).ok()
}
