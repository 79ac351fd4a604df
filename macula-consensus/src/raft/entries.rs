//! Reads and measures a member's application logs.

use std::ops::Range;
use std::sync::Arc;

use macula_consensus_store::shares::ShareRules;
use macula_consensus_store::{Block, Measurement};

use super::error::GroupError;
use super::group::Group;
use super::state::LogEntry;
use crate::objects::{ConsumerId, LogId, LogInfo, LogName, LogOffset, QueueOperation};
use crate::{LogStore, SiteShare};

/// Size of the entries that are read at a time.
const PAGE_BYTES: usize = 256 * 1024;

/// Maximum number of new entries among which a pull looks for gaps.
const PULLED_MAX: usize = 256;

impl<S: LogStore> Group<S> {
    /// Reads application log entries in `from..end`, up to `bytes_max` but at least one.
    ///
    /// # Errors
    /// [`GroupError::Store`].
    pub fn log_entries(
        &self,
        log: LogId,
        from: LogOffset,
        end: LogOffset,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, GroupError> {
        let rules = self.share_rules(log);
        let mut from = from.0;
        loop {
            let mut stored = self.log_entries.read(log, from, end.0, bytes_max)?;
            let Some((last, _)) = stored.last() else { return Ok(Vec::new()) };
            from = last + 1;
            stored.retain(|(offset, entry)| rules.as_ref().is_none_or(|rules| rules.keeps(*offset, entry)));
            if !stored.is_empty() {
                return stored
                    .into_iter()
                    .map(|(offset, stored)| Ok(LogEntry::open(offset, stored)?))
                    .collect();
            }
        }
    }

    pub(crate) fn share_rules(&self, log: LogId) -> Option<Arc<ShareRules>> {
        self.with_objects(|objects| objects.share_rules(log))
    }

    /// Returns the next block with possible matches of `pattern`, or `None` if the entry at `from` is not compressed.
    pub(crate) fn search_block(
        &self,
        log: LogId,
        rules: &ShareRules,
        pattern: &str,
        from: u64,
    ) -> Result<Option<Arc<Block>>, GroupError> {
        let mut found = None;
        self.log_entries.store.with_packed(self.log_entries.group, log.number(), &mut |packed| {
            packed.search(&rules.prefix, pattern, from).map(|block| found = block)
        })?;
        Ok(found)
    }

    fn measure<'a>(&self, log: &LogInfo, rules: &'a ShareRules) -> Result<Measurement<'a>, GroupError> {
        let entries = &self.log_entries;
        let read = |from| entries.read(log.id, from, log.next.0, PAGE_BYTES);
        let key = (entries.group, log.id.number());
        Ok(Measurement::take(&*entries.store, key, rules, log.first.0..log.next.0, &read)?)
    }

    pub(crate) fn site_usage(&self, log: &LogInfo, rules: &ShareRules) -> Result<Vec<SiteShare>, GroupError> {
        Ok(self.measure(log, rules)?.into_sites())
    }

    /// Returns the operation that brings a shared log within its size limit, or `None` if the store has yet to catch up.
    pub(crate) fn plan_eviction(&self, name: &LogName) -> Result<Option<QueueOperation>, GroupError> {
        let Some(log) = self.with_objects(|objects| objects.log(name)) else { return Ok(None) };
        let Some(rules) = self.share_rules(log.id) else { return Ok(None) };
        let limit = log.retention.bytes;
        let eviction = self.measure(&log, &rules)?.evict(&*self.log_entries.store, limit)?;
        Ok(eviction.map(|eviction| QueueOperation::Evict {
            id: log.id,
            limit,
            bytes: eviction.bytes,
            first: LogOffset(eviction.first),
            floors: eviction
                .floors
                .into_iter()
                .map(|(site, floor)| (site, LogOffset(floor.offset)))
                .collect(),
        }))
    }

    /// Returns the gaps that a consumer's next pull would meet.
    pub(crate) fn gaps_ahead(
        &self,
        name: &LogName,
        consumer: ConsumerId,
    ) -> Result<Vec<Range<u64>>, GroupError> {
        let found = self.with_objects(|it| {
            let log = it.log(name)?;
            Some((it.share_rules(log.id)?.highest_floor(), it.consumer_offsets(name, consumer)?, log))
        });
        let Some((complete_from, (open, next), log)) = found else { return Ok(Vec::new()) };
        let mut gaps = Vec::new();
        for offset in open.into_iter().filter(|offset| (log.first.0..complete_from).contains(&offset.0)) {
            if self.log_entries(log.id, offset, LogOffset(offset.0 + 1), 0)?.is_empty() {
                gaps.push(offset.0..offset.0 + 1);
            }
        }
        let mut next = next.max(log.first).0;
        let mut left = PULLED_MAX;
        while next < complete_from && left > 0 {
            let page = self.log_entries(log.id, LogOffset(next), LogOffset(complete_from), PAGE_BYTES)?;
            let present = page.iter().map(|entry| entry.offset.0);
            for offset in present.chain(page.is_empty().then_some(complete_from)).take(left) {
                gaps.extend(Some(next..offset).filter(|gap| !gap.is_empty()));
                next = offset + 1;
                left -= 1;
            }
        }
        Ok(gaps)
    }
}
