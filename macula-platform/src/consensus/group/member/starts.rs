//! When the members of a group were started: how an old copy of a member's disk is told from the one that was used last.
//!
//! ```text
//!   disk      30 ── copied ──▶ 30 … started from the copy at 70
//!     └──▶ 30, 50 ── told to others, who keep it ──▶ 50 is not among 30, 70: the copy is outdated
//! ```
//!
//! Each start is noted on the disk before others hear of it. Later ones follow while the member runs, so that a copy of a running one is
//! told as well. A member that was off for long may know of a start that the list has dropped, which says nothing.
//!
//! What is younger than the last start that others know of is not told so, though the member ran on after it was copied. Its leader notices, which
//! knows what was acknowledged to it. Without the leader the copy takes part; but whatever any other voter knows to be committed, nobody leads
//! without by its vote (`raft/candidacy.rs`). If none of those that are left has the last entries, no disk within reach does, and the copy is like any
//! disk after a loss of power: who waited for the leader there would keep a group from going on whenever one of its nodes is down.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::UnixMillis;

use crate::consensus::VoterId;
use crate::consensus::raft::Position;

/// Own starts that are kept, at most.
const OWN_MAX: usize = 16;

/// Other members whose starts are kept, at most.
const SEEN_MAX: usize = 16;

/// A member that runs notes a start so often.
pub(crate) const LAP: Duration = Duration::from_secs(600);

/// What a member knows of starts, in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Starts {
    /// Its own, the last one first.
    pub(crate) own: Vec<u64>,
    /// The last one of each of the others.
    pub(crate) seen: BTreeMap<VoterId, u64>,
    /// Others know of a start that is not among its own.
    pub(crate) is_outdated: bool,
    /// The end of the longest log when this member went on with an old copy: while its own is shorter, it helps nobody to lead who has less.
    pub(crate) floor: Option<Position>,
    /// Some voter had an old copy: before this member grants anything, the epoch is raised above all tokens that were granted since.
    pub(crate) had_copies: bool,
}

impl Starts {
    pub(crate) const fn new() -> Self {
        Self { own: Vec::new(), seen: BTreeMap::new(), is_outdated: false, floor: None, had_copies: false }
    }

    /// Notes a start. However the clock was set meanwhile, it is later than the one before.
    pub(crate) fn begin(&mut self, now: UnixMillis) {
        let start = self.own.first().map_or(now.0, |last| now.0.max(last + 1));
        self.own.insert(0, start);
        self.own.truncate(OWN_MAX);
    }

    /// Takes over starts that others know of, as all that came of them is known.
    pub(crate) fn adopt(&mut self, starts: impl IntoIterator<Item = u64>) {
        self.own.extend(starts);
        self.own.sort_unstable_by(|one, other| other.cmp(one));
        self.own.dedup();
        self.own.truncate(OWN_MAX);
    }

    /// Takes in the starts of another member. Returns the last one that was known before. A start that does not follow it is of a copy, and
    /// not taken in.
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

/// Whether a start that others know is missing among those of a member, though older ones are there.
pub(crate) fn misses(own: &[u64], seen: u64) -> bool {
    own.last().is_some_and(|oldest| *oldest < seen) && !own.contains(&seen)
}

#[cfg(test)]
mod tests {
    use macula_proto::NodeId;

    use super::*;

    fn started(starts: &Starts, at: u64) -> Starts {
        let mut starts = starts.clone();
        starts.begin(UnixMillis(at));
        starts
    }

    #[test]
    fn a_copy_is_told_by_a_start_that_it_does_not_know() {
        let voter = VoterId { node: NodeId::from_bytes([1; 32]), storage: 1 };
        let mut other = Starts::new();
        let first = started(&Starts::new(), 30);
        assert_eq!(other.see(voter, &first.own), 0);
        let second = started(&first, 50);
        assert_eq!(other.see(voter, &second.own), 30);
        let of_copy = started(&first, 70);
        assert_eq!(other.see(voter, &of_copy.own), 50, "what was known stays");
        assert!(misses(&of_copy.own, 50) && !misses(&second.own, 50) && !misses(&second.own, 30));
        assert_eq!(other.see(voter, &started(&of_copy, 90).own), 50, "started once more");
        let mut trusted = of_copy;
        trusted.adopt([50, 50]);
        assert_eq!(trusted.own, [70, 50, 30]);
        assert_eq!(other.see(voter, &trusted.own), 50);
    }

    #[test]
    fn many_starts_and_a_clock_that_goes_back_make_no_copy() {
        let many = (0..100).fold(Starts::new(), |starts, at| started(&starts, at));
        assert_eq!(many.own.len(), OWN_MAX);
        assert!(!misses(&many.own, 3), "it is older than all that are kept");
        let back = started(&many, 0);
        assert_eq!(back.own[..2], [100, 99]);
        assert!(!misses(&back.own, 99));
    }

    #[test]
    fn members_that_come_and_go_take_no_more_than_their_room() {
        let mut starts = Starts::new();
        for storage in 1..100 {
            starts.see(VoterId { node: NodeId::from_bytes([1; 32]), storage }, &[storage]);
        }
        assert_eq!(starts.seen.len(), SEEN_MAX);
        assert!(starts.seen.values().all(|start| *start >= 84));
    }
}
