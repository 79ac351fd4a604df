//! The faults of a run, which are chosen in advance so that any of them can be left out.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::report::name;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum SessionFault {
    /// A gateway is killed and later restarted
    Kill,
    /// The same, and its unsynced writes are lost or torn
    PowerCut,
    /// A gateway shuts down gracefully and is later restarted
    Restart,
    /// A gateway is replaced by a machine with an empty disk
    Replace,
    /// A gateway restarts with an earlier state of its disk
    Rollback,
    /// A gateway is restored from a backup, possibly twice or while the clock is behind
    Restore,
    /// A gateway's disk rejects all writes
    FullDisk,
    /// One or two gateways are partitioned from the others
    Partition,
    /// One or two gateways can receive but not send, or the other way round
    OneWay,
    /// A gateway's mesh traffic is held back, while its timers and clients keep running
    Pause,
    /// The whole network delays, loses and reorders packets
    Late,
    /// The wall clock of all gateways steps by up to an hour, in either direction
    Clock,
    /// A gateway joins while the clients are running
    Join,
    /// A client's connection drops
    Drop,
    /// A client moves to another gateway, and may leave its old connection open
    Move,
    /// A client subscribes or unsubscribes
    Subscribe,
}

/// One fault of a gateway or of the network. Clients inject their own.
#[derive(Clone)]
pub(super) struct PlannedFault {
    pub(super) number: usize,
    pub(super) kind: SessionFault,
    pub(super) victims: Vec<usize>,
    /// Time since the start of the fault phase.
    pub(super) start: Duration,
    pub(super) length: Duration,
    /// Determines the details.
    pub(super) seed: u64,
}

/// Returns overlapping faults of the given `kinds` that start within `duration`.
pub(super) fn new(
    kinds: &[SessionFault],
    gateways: usize,
    duration: Duration,
    rng: &mut StdRng,
) -> Vec<PlannedFault> {
    use SessionFault::{Drop, Join, Move, OneWay, Partition, Subscribe};
    let repeated: Vec<_> =
        kinds.iter().copied().filter(|kind| !matches!(kind, Join | Drop | Move | Subscribe)).collect();
    let mut plan = Vec::new();
    if kinds.contains(&Join) && gateways > 2 {
        let length = duration.mul_f64(rng.random_range(0.0..0.5));
        plan.push(PlannedFault {
            number: 0,
            kind: Join,
            victims: vec![gateways - 1],
            start: Duration::ZERO,
            length,
            seed: 0,
        });
    }
    let mut start = Duration::ZERO;
    let mut victim = rng.random_range(0..gateways);
    while let Some(&kind) = repeated.choose(rng).filter(|_| start < duration) {
        // The worst cases are several faults of one machine.
        if rng.random_bool(0.5) {
            victim = rng.random_range(0..gateways);
        }
        let mut victims = vec![victim];
        if matches!(kind, Partition | OneWay) && gateways > 3 && rng.random_bool(0.3) {
            victims.push((victim + 1) % gateways);
        }
        // Long faults outlast failure detection.
        let millis = if rng.random_bool(0.5) { 12_000..45_000 } else { 50..5_000 };
        let length = Duration::from_millis(rng.random_range(millis));
        plan.push(PlannedFault { number: plan.len(), kind, victims, start, length, seed: rng.random() });
        start +=
            length.mul_f64(rng.random_range(0.0..1.0)) + Duration::from_millis(rng.random_range(0..4_000));
    }
    plan
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "fault {} ({} at {:?})", self.number, name(&self.kind), self.victims)
    }
}
