//! Logs whose size limit is divided among sites.
//!
//! Only a store knows the size of compressed entries. The leader therefore measures the log whenever it has grown by a step, and
//! proposes which sites lose their oldest entries. The state has a floor for each such site, below which its entries are deleted.

use std::sync::Arc;

use macula_consensus_store::shares::{Floor, ShareRules};
use macula_proto::UnixMillis;

use super::answer::{Answer, Answered, Ended, Refusal};
use super::change::LogWrite;
use super::log::{CHUNKS_PER_LIMIT, Log, Logs, Shares};
use super::names::LogName;
use super::position::{LogId, LogOffset};
use super::step::Step;

/// Growth after which a log is measured at the latest.
const MEASURED_BYTES_MAX: u64 = 4 << 20;

/// Maximum number of floors per log. Beyond it, all sites lose the entries below the lowest.
const FLOORS_MAX: usize = 10_000;

impl Logs {
    pub(super) fn share_by_site(&mut self, step: &mut Step<'_>, name: &LogName, prefix: String) -> Answered {
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        if log.shares.is_none() {
            let rules = Arc::new(ShareRules { prefix, ..ShareRules::default() });
            log.shares = Some(Shares { rules, bytes: log.bytes, unmeasured_bytes: 0 });
            log.change_rules(step, |_| {});
        }
        Ok(Answer::Done)
    }

    pub(super) fn delete_site(&mut self, step: &mut Step<'_>, name: &LogName, site: String) -> Answered {
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        let floor = Floor { offset: log.next.0, is_eviction: false };
        log.change_rules(step, |rules| _ = rules.floors.insert(site, floor));
        Ok(Answer::Ended(if log.shares.is_some() { Ended::Held } else { Ended::Nothing }))
    }

    /// Applies a measurement that found `bytes` from the offset `first` on, once the new `floors` are in place.
    pub(super) fn evict(
        &mut self,
        step: &mut Step<'_>,
        name: &LogName,
        bytes: u64,
        first: LogOffset,
        floors: Vec<(String, LogOffset)>,
    ) {
        let Some(log) = self.by_name.get_mut(name) else { return };
        let Some(shares) = &log.shares else { return };
        let mut offsets: Vec<u64> = shares.rules.floors.values().map(|floor| floor.offset).collect();
        offsets.sort_unstable();
        let crowded = offsets.len().checked_sub(FLOORS_MAX).map_or(0, |excess| offsets[excess]);
        let has_trimmed = log.trim_to(step, first.max(LogOffset(crowded)));
        let next = log.next;
        if !floors.is_empty() {
            log.change_rules(step, |rules| {
                for (site, offset) in floors {
                    if offset.0 > rules.floor(&site) {
                        rules.floors.insert(site, Floor { offset: offset.min(next).0, is_eviction: true });
                    }
                }
            });
        }
        if let Some(shares) = &mut log.shares {
            shares.bytes = bytes;
            shares.unmeasured_bytes = 0;
        }
        if has_trimmed {
            self.notify(step, name);
        }
    }
}

impl Log {
    /// Returns the size that counts towards the limit.
    pub(super) fn size(&self) -> u64 {
        self.shares.as_ref().map_or(self.bytes, |shares| shares.bytes)
    }

    /// Changes the rules of a shared log, adapts them to its limit, and stores them.
    pub(super) fn change_rules(&mut self, step: &mut Step<'_>, change: impl FnOnce(&mut ShareRules)) {
        let Some(shares) = &mut self.shares else { return };
        let rules = Arc::make_mut(&mut shares.rules);
        // A floor at the start of the log still shows that its site's share is full.
        rules.floors.retain(|_, floor| floor.offset >= self.first.0);
        change(rules);
        rules.step_bytes = (self.retention.bytes / CHUNKS_PER_LIMIT).max(1);
        shares.unmeasured_bytes = u64::MAX;
        step.out.writes.push(rules_write(self.id, rules));
    }

    pub(super) fn needs_measurement(&self) -> bool {
        self.shares.as_ref().is_some_and(|shares| {
            let step = shares.rules.step_bytes;
            shares.unmeasured_bytes >= step.min(MEASURED_BYTES_MAX)
                || shares.bytes.saturating_sub(step) > self.retention.bytes
        })
    }
}

/// Returns the write that stores a log's rules.
pub(crate) fn rules_write(log: LogId, rules: &ShareRules) -> LogWrite {
    LogWrite::Put {
        log: log.of_rules(),
        offset: LogOffset(0),
        stamp: UnixMillis(0),
        entry: rules.encode().into(),
    }
}
