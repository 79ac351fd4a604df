//! The leader's checks of log requests before it proposes them.
//!
//! They are not part of applying a command, whose result must be the same on members of all releases.

use std::collections::BTreeMap;

use macula_proto::NodeId;

use super::answer::{Answer, Refusal};
use super::command::{QueueOperation, Request};
use super::limits::{Bounded, CONSUMERS_MAX};
use super::log::Log;
use super::machine::Objects;
use super::names::{ConsumerName, LogName};
use super::position::{FencingToken, Nonce};

/// Approximate disk space of an entry without its content.
const ENTRY_BYTES: u64 = 64;

/// Disk space per byte of content, at worst. An entry is in the Raft log as well for a while, and the store rounds the space
/// of each copy up to a power of two.
const DISK_FACTOR: u64 = 4;

/// Maximum number of consumers of the logs that one site has created.
const CONSUMERS_OF_SITE_MAX: usize = CONSUMERS_MAX / 5;

impl Request {
    /// Returns whether the request concerns a log, and not a session or what that holds.
    pub(crate) const fn is_for_log(&self) -> bool {
        matches!(
            self,
            Self::OpenWriter { .. }
                | Self::Append { .. }
                | Self::AppendFenced { .. }
                | Self::Retain { .. }
                | Self::DropLog { .. }
                | Self::Queue { .. }
        )
    }

    /// Returns the log to which the request adds entries or a writer.
    pub(crate) const fn growing_log(&self) -> Option<&LogName> {
        match self {
            Self::OpenWriter { log, .. }
            | Self::Append { log, .. }
            | Self::AppendFenced { log, .. }
            | Self::Queue {
                log,
                operation: QueueOperation::Capture { .. } | QueueOperation::DeadLetter { .. },
            } => Some(log),
            _ => None,
        }
    }
}

fn disk_bytes(log: &Log) -> u64 {
    if log.shares.is_some() {
        return log.size();
    }
    DISK_FACTOR * log.bytes + ENTRY_BYTES * (log.next.0 - log.first.0)
}

/// Returns the percentage of a site's share that `used_bytes` are. The share is three quarters of the space that other data
/// leaves free.
fn share_percent(used_bytes: u64, free_bytes: u64) -> u64 {
    let share_bytes = used_bytes.saturating_add(free_bytes) / 4 * 3;
    used_bytes.saturating_mul(100) / share_bytes.max(1)
}

impl Objects {
    /// Returns whether all logs together would fill a site's share of a disk with `free_bytes`.
    pub(crate) fn could_fill_share(&self, free_bytes: u64) -> bool {
        share_percent(self.logs.by_name.values().map(disk_bytes).sum(), free_bytes) >= 100
    }

    /// Returns whether `target` and the logs that `site` has created fill its share.
    pub(crate) fn fills_share(&self, site: NodeId, target: &LogName, free_bytes: u64) -> bool {
        share_percent(self.logs_of(site, target).map(disk_bytes).sum(), free_bytes) >= 100
    }

    /// Returns the site whose logs are largest, and the percentage of its share that they use.
    pub(crate) fn fullest_share(
        &self,
        is_site: &dyn Fn(NodeId) -> bool,
        free_bytes: u64,
    ) -> Option<(NodeId, u64)> {
        let mut used = BTreeMap::<NodeId, u64>::new();
        for log in self.logs.by_name.values() {
            *used.entry(log.creator).or_default() += disk_bytes(log);
        }
        let (site, bytes) =
            used.iter().filter(|(node, _)| is_site(**node)).max_by_key(|(_, bytes)| **bytes)?;
        Some((*site, share_percent(*bytes, free_bytes)))
    }

    /// Returns the refusal of a request that exceeds a site's share of the consumers.
    pub(crate) fn exceeded_consumers(&self, site: NodeId, request: &Request) -> Option<Refusal> {
        let Request::Queue { log, operation: QueueOperation::OpenConsumer { name, .. } } = request else {
            return None;
        };
        let exists = self.has_consumer(log, name);
        let used: usize = self.logs_of(site, log).map(|log| log.consumers.len()).sum();
        let full = Refusal::Full { of: Bounded::Consumers, bound: CONSUMERS_OF_SITE_MAX as u64 };
        (!exists && used >= CONSUMERS_OF_SITE_MAX).then_some(full)
    }

    pub(crate) fn has_consumer(&self, log: &LogName, name: &ConsumerName) -> bool {
        self.logs.by_name.get(log).is_some_and(|log| log.consumers.contains_key(name))
    }

    /// Returns `target` and the other logs that `node` has created.
    fn logs_of(&self, node: NodeId, target: &LogName) -> impl Iterator<Item = &Log> {
        self.logs
            .by_name
            .iter()
            .filter(move |(name, log)| log.creator == node || *name == target)
            .map(|(_, log)| log)
    }

    /// Returns the answer to opening a writer again, if the log tracks it and is not about to evict it.
    pub(crate) fn reopened_writer(&self, by: NodeId, log: &LogName, nonce: Nonce) -> Option<Answer> {
        let log = self.logs.by_name.get(log)?;
        let (id, writer) = log.writers.iter().find(|(_, writer)| writer.is(by, nonce))?;
        let used_since = log.writers.values().filter(|other| other.used > writer.used).count();
        (used_since < self.limits.writers_of_node / 2)
            .then_some(Answer::WriterOpened { log: log.id, writer: *id })
    }

    /// Returns the token with which to propose an append to `log`.
    ///
    /// # Errors
    /// [`Refusal::TokenUnknown`] if `token` belongs to no holder, and would fence off the present or future ones.
    pub(crate) fn admit_token(&self, log: &LogName, token: FencingToken) -> Result<FencingToken, Refusal> {
        let fence = self.logs.by_name.get(log).map(|log| log.fence).unwrap_or_default();
        if token > self.last || (token > fence && self.is_held(fence) && !self.is_held(token)) {
            return Err(Refusal::TokenUnknown(token));
        }
        // An older release may have accepted a token that no grant will reach. Only current holders pass that fence.
        Ok(if fence > self.last && self.is_held(token) { fence } else { token })
    }

    /// Returns whether a lock or an election is currently held with `token`.
    fn is_held(&self, token: FencingToken) -> bool {
        self.elections.by_name.values().any(|election| election.token == token)
            || self.locks.by_name.values().any(|lock| lock.holders.iter().any(|hold| hold.token == token))
    }
}
