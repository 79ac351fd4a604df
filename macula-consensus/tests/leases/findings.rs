//! The faults of a simulation run, and its statistics.

/// Fault parameters. Times are in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) lost_permille: u32,
    pub(crate) doubled_permille: u32,
    pub(crate) delay_max: u64,
    /// Average interval between leader changes.
    pub(crate) leader_every: u64,
    /// Maximum time until a deposed leader notices that it has been replaced.
    pub(crate) deposed_for: u64,
    /// Maximum duration of a process pause.
    pub(crate) pause_max: u64,
    pub(crate) drift_ppm: u32,
    pub(crate) clock_jumps: bool,
}

/// A deliberate bug that the simulation must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InjectedBug {
    Nothing,
    /// The holder counts its lease from the reply instead of the send.
    CountedFromReply,
    /// The leader replies without a quorum round.
    NoRound,
    /// A new leader does not give sessions a full TTL.
    NoFreshStart,
    /// The holder has no margin for clock drift.
    NoMargin,
}

/// Violations and event counts of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Findings {
    /// Instants at which two nodes led the same election.
    pub(crate) two_leaders: u64,
    /// Overlapping leases, as detected from the recorded lease intervals.
    pub(crate) overlaps: u64,
    /// Sessions that ended while their lease was valid.
    pub(crate) ended_while_valid: u64,
    /// Expiries proposed before a full TTL of silence.
    pub(crate) ended_too_soon: u64,
    pub(crate) leader_changes: u64,
    pub(crate) answers_of_deposed: u64,
    pub(crate) rounds_failed: u64,
    pub(crate) expired: u64,
    pub(crate) granted: u64,
    pub(crate) pauses: u64,
    pub(crate) clock_jumps: u64,
    pub(crate) voter_clock_jumps: u64,
    /// Time during which the election had a leader with a valid lease.
    pub(crate) led: u64,
    pub(crate) time: u64,
}

impl Findings {
    pub(crate) fn add(self, other: Self) -> Self {
        Self {
            two_leaders: self.two_leaders + other.two_leaders,
            overlaps: self.overlaps + other.overlaps,
            ended_while_valid: self.ended_while_valid + other.ended_while_valid,
            ended_too_soon: self.ended_too_soon + other.ended_too_soon,
            leader_changes: self.leader_changes + other.leader_changes,
            answers_of_deposed: self.answers_of_deposed + other.answers_of_deposed,
            rounds_failed: self.rounds_failed + other.rounds_failed,
            expired: self.expired + other.expired,
            granted: self.granted + other.granted,
            pauses: self.pauses + other.pauses,
            clock_jumps: self.clock_jumps + other.clock_jumps,
            voter_clock_jumps: self.voter_clock_jumps + other.voter_clock_jumps,
            led: self.led + other.led,
            time: self.time + other.time,
        }
    }

    pub(crate) fn valid_permille(&self) -> u64 {
        self.led * 1_000 / self.time.max(1)
    }
}
