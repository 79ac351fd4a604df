//! The leader's checks of log requests before it proposes them.
//!
//! They are not part of applying a command, whose result must be the same on members of all releases.

use macula_proto::NodeId;

use super::answer::{Answer, Refusal};
use super::command::{QueueOperation, Request};
use super::limits::{Bounded, CONSUMERS_MAX};
use super::log::Log;
use super::machine::Objects;
use super::names::LogName;
use super::position::{FencingToken, Nonce};

/// Approximate disk space of an entry without its content.
const ENTRY_BYTES: u64 = 64;

/// Maximum number of consumers of the logs that one site has created.
const CONSUMERS_OF_SITE_MAX: usize = CONSUMERS_MAX / 5;

impl Objects {
    /// Returns the refusal of a request that exceeds a site's share of the consumers or of the leader's disk. The latter is
    /// three quarters of the space that other data leaves free.
    pub(crate) fn exceeded_share(
        &self,
        site: NodeId,
        request: &Request,
        free_bytes: Option<u64>,
    ) -> Option<Refusal> {
        match request {
            Request::Append { log, .. } | Request::AppendFenced { log, .. } => {
                let bytes = |log: &Log| log.bytes + ENTRY_BYTES * (log.next.0 - log.first.0);
                let used: u64 = self.logs_of(site, log).map(bytes).sum();
                (used / 3 > free_bytes?).then_some(Refusal::DiskFull)
            }
            Request::Queue { log, operation: QueueOperation::OpenConsumer { name, .. } } => {
                let exists = self.logs.by_name.get(log).is_some_and(|log| log.consumers.contains_key(name));
                let used: usize = self.logs_of(site, log).map(|log| log.consumers.len()).sum();
                let full = Refusal::Full { of: Bounded::Consumers, bound: CONSUMERS_OF_SITE_MAX as u64 };
                (!exists && used >= CONSUMERS_OF_SITE_MAX).then_some(full)
            }
            _ => None,
        }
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
