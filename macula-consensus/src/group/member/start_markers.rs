//! Start markers, which distinguish an old copy of a member's disk from the current one.
//!
//! ```text
//! original: 30 ──▶ 30, 50    peers remember 50
//!            │
//! copy:      └───▶ 30, 70    50 is missing, so this copy is outdated
//! ```
//!
//! A member adds a marker, which is a timestamp, when it starts, and persists the marker before peers see it.
//! It also adds markers periodically, so that copies of a running member are detected too. If a peer
//! remembers a marker that is older than all retained ones, no conclusion is drawn.
//!
//! Markers cannot reveal a copy that was made after the last marker known to peers. The leader detects such a
//! copy instead, because it lacks entries that the member acknowledged. If that leader is gone, the copy
//! participates, but it cannot help elect a candidate that lacks an entry which another voter knows to be
//! committed (see `raft/candidacy.rs`). If no remaining voter has the last entries, the copy is
//! indistinguishable from a disk after a power failure. Waiting for the leader in that case would stall the
//! group whenever one node is down.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::UnixMillis;

use crate::VoterId;
use crate::raft::Position;

/// Maximum number of this member's markers that are retained.
const OWN_MAX: usize = 16;

/// Maximum number of other members whose latest marker is retained.
const SEEN_MAX: usize = 16;

/// Interval at which a running member adds a marker.
pub(crate) const START_MARKER_INTERVAL: Duration = Duration::from_secs(600);

/// The start markers known to a member, in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StartMarkers {
    /// This member's markers, newest first.
    pub(crate) own: Vec<u64>,
    /// The latest marker of each other member.
    pub(crate) seen: BTreeMap<VoterId, u64>,
    /// Whether peers know a marker that is missing from `own`.
    pub(crate) is_outdated: bool,
    /// End of the longest log among the voters at the time this member resumed from an old copy. Until its
    /// own log reaches that position, the member refuses to vote for candidates with a shorter log.
    pub(crate) floor: Option<Position>,
    /// Whether a voter resumed from an old copy, in which case the epoch must be raised before the next
    /// grant.
    pub(crate) had_copies: bool,
}

impl StartMarkers {
    pub(crate) const fn new() -> Self {
        Self { own: Vec::new(), seen: BTreeMap::new(), is_outdated: false, floor: None, had_copies: false }
    }

    /// Adds a marker. Markers increase even if the clock was set back.
    pub(crate) fn begin(&mut self, now: UnixMillis) {
        let start = self.own.first().map_or(now.0, |last| now.0.max(last + 1));
        self.own.insert(0, start);
        self.own.truncate(OWN_MAX);
    }

    /// Adopts markers that peers remember, after the replica has been confirmed.
    pub(crate) fn adopt(&mut self, starts: impl IntoIterator<Item = u64>) {
        self.own.extend(starts);
        macula_proto::sort::by(&mut self.own, |one, other| other.cmp(one));
        self.own.dedup();
        self.own.truncate(OWN_MAX);
    }

    /// Records another member's latest marker and returns the previous one. Ignores a list that lacks the
    /// previous marker, since such a list comes from an old copy.
    pub(crate) fn see(&mut self, voter: VoterId, theirs: &[u64]) -> u64 {
        let known = self.seen.get(&voter).copied().unwrap_or(0);
        let Some(last) = theirs.first().copied().filter(|_| !misses(theirs, known)) else { return known };
        self.seen.insert(voter, last);
        if self.seen.len() > SEEN_MAX
            && let Some(oldest) = self.seen.iter().min_by_key(|(_, start)| **start).map(|(voter, _)| *voter)
        {
            self.seen.remove(&oldest);
        }
        known
    }
}

/// Returns whether `seen` is missing from `own` although older markers are present.
pub(crate) fn misses(own: &[u64], seen: u64) -> bool {
    own.last().is_some_and(|oldest| *oldest < seen) && !own.contains(&seen)
}

#[cfg(test)]
#[path = "start_markers_test.rs"]
mod tests;
