//! Searches a member's copy of a log for captured messages.

use std::ops::Range;

use macula_proto::limits::NAME_BYTES_MAX;
use macula_proto::{UnixMillis, patterns, wire};

use crate::LogStore;
use crate::objects::time_index::SearchKey;
use crate::objects::{LogInfo, LogOffset};
use crate::raft::{Group, GroupError, LogEntry};

/// Size of the compressed entries that one search examines.
const BLOCK_BYTES_MAX: usize = 4 << 20;

/// The captured messages that a search returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) pattern: String,
    /// The times of publication.
    pub(crate) times: Range<UnixMillis>,
}

impl Selection {
    pub(crate) fn includes(&self, entry: &LogEntry) -> bool {
        SearchKey::of(&entry.entry).is_some_and(|key| {
            self.times.contains(&key.time(entry.stamp)) && patterns::matches(&self.pattern, &key.topic)
        })
    }

    /// Examines up to `bytes_max` bytes of entries, and at least one. Returns up to `entries_max` matches, and the offset
    /// at which to continue.
    pub(crate) fn search<S: LogStore>(
        &self,
        group: &Group<S>,
        log: &LogInfo,
        from: LogOffset,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<LogEntry>, LogOffset), GroupError> {
        let mut found = Vec::new();
        let mut next = from.max(log.first).0;
        let mut bytes = 0;
        let mut block_bytes = 0;
        let rules = group.share_rules(log.id);
        while let Some(range) =
            group.with_objects(|it| it.time_index(&log.log)?.next_range(next..log.next.0, &self.times))
        {
            if let Some(rules) = &rules
                && let Some(block) = group.search_block(log.id, rules, &self.pattern, range.start)?
            {
                for (offset, stored) in block.within(&range).iter().filter(|(at, it)| rules.keeps(*at, it)) {
                    if found.len() == entries_max || (bytes > 0 && bytes + stored.len() > bytes_max) {
                        return Ok((found, LogOffset(*offset)));
                    }
                    bytes += stored.len();
                    found.extend(
                        Some(LogEntry::open(*offset, stored.clone())?).filter(|it| self.includes(it)),
                    );
                }
                next = block.end.min(range.end);
                block_bytes += block.cost_bytes;
                if block_bytes >= BLOCK_BYTES_MAX {
                    return Ok((found, LogOffset(next)));
                }
                continue;
            }
            // The range is empty if retention has just deleted it.
            next = range.end;
            for entry in group.log_entries(log.id, LogOffset(range.start), LogOffset(range.end), bytes_max)? {
                let size = entry.entry.len() + size_of::<LogEntry>();
                if found.len() == entries_max || (bytes > 0 && bytes + size > bytes_max) {
                    return Ok((found, entry.offset));
                }
                bytes += size;
                next = entry.offset.0 + 1;
                found.extend(Some(entry).filter(|entry| self.includes(entry)));
            }
        }
        Ok((found, log.next))
    }

    pub(crate) fn to_wire(&self) -> wire::HistorySelection {
        wire::HistorySelection {
            pattern: self.pattern.clone(),
            since_ms: self.times.start.0,
            until_ms: self.times.end.0,
        }
    }

    pub(crate) fn from_wire(selection: wire::HistorySelection) -> Option<Self> {
        let wire::HistorySelection { pattern, since_ms, until_ms } = selection;
        (pattern.len() <= NAME_BYTES_MAX)
            .then_some(Self { pattern, times: UnixMillis(since_ms)..UnixMillis(until_ms) })
    }
}
