//! The leader's checks of log requests before it proposes them.
//!
//! They are not part of applying a command, whose result must be the same on members of all releases.

use macula_proto::NodeId;

use super::answer::{Answer, Refusal};
use super::command::Retention;
use super::log::{Log, UNLIMITED};
use super::machine::Objects;
use super::names::LogName;
use super::position::{FencingToken, Nonce};

/// Approximate disk space of an entry without its content.
const ENTRY_BYTES: u64 = 64;

impl Objects {
    /// Returns the size of `target` and of the other logs without a retention policy that `node` has created. It is zero
    /// if `target` has a policy.
    pub(crate) fn unlimited_bytes(&self, node: NodeId, target: &LogName) -> u64 {
        let is_unlimited = |log: &&Log| [Retention::default(), UNLIMITED].contains(&log.retention);
        let Some(target) = self.logs.by_name.get(target).filter(is_unlimited) else { return 0 };
        let counted = self.logs.by_name.values().filter(|log| log.creator == node || log.id == target.id);
        counted.filter(is_unlimited).map(|log| log.bytes + ENTRY_BYTES * (log.next.0 - log.first.0)).sum()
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
