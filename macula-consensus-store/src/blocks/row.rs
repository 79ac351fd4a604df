//! The format of a block's row.
//!
//! ```text
//!   checksum │ first offset, time, entries, size, first and last topic │ deflate(offset, length, entry │ …)
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::UnixMillis;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use prost::encoding::{decode_varint, encode_varint};

use crate::StoreError;
use crate::frame::{open, seal};
use crate::memtable::LogKey;
use crate::shares::{put_text, stamp_of, take_text, topic_of};

const COMPRESSION_LEVEL: u8 = 6;

/// Size of redb's smallest page. A larger row gets a page of its own, whose size is a power of two.
const PAGE_BYTES: usize = 4096;

/// Approximate size of a row's key and of redb's own data about it.
const KEY_BYTES: usize = 80;

/// A row whose checksum has been verified.
pub(super) struct Row {
    /// The lowest offset, and the time of that entry's append.
    pub first: u64,
    pub oldest: UnixMillis,
    pub entries: u64,
    /// The estimated disk space.
    pub bytes: u64,
    first_topic: String,
    last_topic: String,
    content_bytes: usize,
    compressed: Bytes,
}

impl Row {
    /// Encodes entries that are sorted by topic, and then by offset.
    pub(super) fn encode(key: LogKey, end: u64, entries: &[(u64, Bytes)]) -> Vec<u8> {
        let mut content = Vec::new();
        let mut previous = end;
        for (offset, entry) in entries {
            // Offsets rise within a topic, and fall at the next one.
            encode_varint(offset.abs_diff(previous) << 1 | u64::from(*offset < previous), &mut content);
            encode_varint(entry.len() as u64, &mut content);
            content.put_slice(entry);
            previous = *offset;
        }
        let first = entries.iter().min_by_key(|(offset, _)| *offset);
        let mut row = Vec::new();
        row.put_u64(first.map_or(end, |(offset, _)| *offset));
        row.put_u64(first.map_or(0, |(_, entry)| stamp_of(entry).0));
        encode_varint(entries.len() as u64, &mut row);
        encode_varint(content.len() as u64, &mut row);
        for entry in [entries.first(), entries.last()] {
            put_text(&mut row, entry.map_or("", |(_, entry)| topic_of(entry)));
        }
        row.extend(compress_to_vec(&content, COMPRESSION_LEVEL));
        seal(&key.sealed(end), &row)
    }

    pub(super) fn open(key: LogKey, end: u64, sealed: &[u8]) -> Result<Self, StoreError> {
        let row = open(&key.sealed(end), sealed)?;
        let parse = |mut rest: &[u8]| {
            Some(Self {
                first: rest.try_get_u64().ok()?,
                oldest: UnixMillis(rest.try_get_u64().ok()?),
                entries: decode_varint(&mut rest).ok()?,
                content_bytes: prost::decode_length_delimiter(&mut rest).ok()?,
                first_topic: take_text(&mut rest)?.to_owned(),
                last_topic: take_text(&mut rest)?.to_owned(),
                bytes: disk_bytes(sealed.len()),
                compressed: row.slice(row.len() - rest.len()..),
            })
        };
        parse(&row).ok_or_else(malformed)
    }

    /// Returns whether the row may have a topic that starts with `prefix`.
    pub(super) fn may_have(&self, prefix: &str) -> bool {
        let first = self.first_topic.as_str();
        self.last_topic.as_str() >= prefix && (first <= prefix || first.starts_with(prefix))
    }

    /// Decompresses the entries of a row whose block has this `end`.
    pub(super) fn entries(&self, end: u64) -> Result<Vec<(u64, Bytes)>, StoreError> {
        // The decompressor needs room for a further byte to notice the end.
        let content = decompress_to_vec_with_limit(&self.compressed, self.content_bytes.saturating_add(1));
        let mut content = Bytes::from(content.map_err(|_| malformed())?);
        let mut entries = Vec::new();
        let mut offset = end;
        while !content.is_empty() {
            let step = decode_varint(&mut content).map_err(|_| malformed())?;
            offset =
                if step & 1 == 1 { offset.wrapping_sub(step >> 1) } else { offset.wrapping_add(step >> 1) };
            let length = prost::decode_length_delimiter(&mut content).ok();
            let length = length.filter(|length| *length <= content.len()).ok_or_else(malformed)?;
            entries.push((offset, content.split_to(length)));
        }
        Ok(entries)
    }
}

/// Estimates the disk space of a row. Pages that rows share are about two thirds full.
pub(super) const fn disk_bytes(row_bytes: usize) -> u64 {
    let bytes = row_bytes + KEY_BYTES;
    (if bytes > PAGE_BYTES / 2 { bytes.next_power_of_two() } else { bytes * 3 / 2 }) as u64
}

fn malformed() -> StoreError {
    StoreError::Damaged("a compressed row of log entries is malformed".into())
}
