//! Seeded fault injection for node processes.

use std::thread::sleep;
use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::control::{Request, Status};
use crate::disk::Condition;
use crate::process::NodeProcess;
use crate::report::name;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL of one node or all nodes, which loses unsynced writes
    Kill,
    /// SIGSTOP for longer than a lease
    Stop,
    /// A node is partitioned from the others
    Partition,
    /// A node can receive but not send, or the other way round
    OneWay,
    /// Messages to a node are delayed, then the node is partitioned
    Late,
    /// The clock of a node jumps forwards or back
    Clock,
    /// A disk is full, slow, or fails to sync
    Disk,
}

pub(crate) struct FaultInjector {
    rng: StdRng,
    faults: Vec<Fault>,
    /// Faults that remain in the current round.
    left: Vec<Fault>,
    pub(crate) took_effect: Vec<Fault>,
    /// Whether to print each fault as it is injected.
    pub(crate) verbose: bool,
}

impl FaultInjector {
    pub(crate) fn new(seed: u64, faults: Vec<Fault>, verbose: bool) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self { rng, faults, left: Vec::new(), took_effect: Vec::new(), verbose }
    }

    /// Returns whether some kind of fault has not taken effect yet.
    pub(crate) fn is_missing(&self) -> bool {
        self.faults.iter().any(|fault| !self.took_effect.contains(fault))
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(from..=to))
    }

    /// Waits for a random interval, injects one fault, and repairs it.
    pub(crate) fn next(&mut self, nodes: &mut [NodeProcess]) -> Result<(), String> {
        let calm = self.millis(300, 1_500);
        sleep(calm);
        if self.left.is_empty() {
            self.left.clone_from(&self.faults);
            if self.is_missing() {
                self.left.retain(|fault| !self.took_effect.contains(fault));
            }
        }
        let at = self.rng.random_range(0..self.left.len());
        let fault = self.left.swap_remove(at);
        let victim = self.victim(nodes)?;
        if self.verbose {
            eprintln!("{} at node {}", name(&fault), nodes[victim].number);
        }
        let took_effect = match fault {
            Fault::Kill => self.kill(nodes, victim)?,
            Fault::Stop => self.stop(nodes, victim),
            Fault::Partition => self.cut(nodes, victim, true, true)?,
            Fault::OneWay => {
                let incoming = self.rng.random_bool(0.5);
                self.cut(nodes, victim, incoming, !incoming)?
            }
            Fault::Late => self.late(nodes, victim)?,
            Fault::Clock => self.clock(nodes, victim)?,
            Fault::Disk => self.disk(nodes, victim)?,
        };
        if took_effect {
            self.took_effect.push(fault);
        }
        Ok(())
    }

    /// Picks the Raft leader half of the time, and otherwise a random node.
    fn victim(&mut self, nodes: &mut [NodeProcess]) -> Result<usize, String> {
        let any = self.rng.random_range(0..nodes.len());
        if self.rng.random_bool(0.5) {
            return Ok(any);
        }
        for (at, node) in nodes.iter_mut().enumerate() {
            if node.request(&Request::Status)?.leads {
                return Ok(at);
            }
        }
        Ok(any)
    }

    fn kill(&mut self, nodes: &mut [NodeProcess], victim: usize) -> Result<bool, String> {
        let all = self.rng.random_bool(0.3);
        let victims: Vec<usize> = if all { (0..nodes.len()).collect() } else { vec![victim] };
        let killed = victims.iter().map(|at| nodes[*at].kill()).filter(|killed| *killed).count();
        let gone = self.millis(0, 1_500);
        sleep(gone);
        for at in &victims {
            nodes[*at].start()?;
        }
        Ok(killed == victims.len())
    }

    fn stop(&mut self, nodes: &mut [NodeProcess], victim: usize) -> bool {
        let paused = nodes[victim].process.pause().is_ok();
        let lasts = self.millis(1_100, 3_000);
        sleep(lasts);
        let is_paused = nodes[victim].process.is_paused();
        // If the node has exited, the next request reports it.
        let _ = nodes[victim].process.resume();
        paused && is_paused
    }

    /// Temporarily drops the victim's incoming packets if `drop_incoming` is set, and its outgoing packets if
    /// `drop_outgoing` is set.
    fn cut(
        &mut self,
        nodes: &mut [NodeProcess],
        victim: usize,
        drop_incoming: bool,
        drop_outgoing: bool,
    ) -> Result<bool, String> {
        let before = statuses(nodes)?;
        self.begin_cut(nodes, victim, drop_incoming, drop_outgoing)?;
        let lasts = self.millis(500, 3_500);
        sleep(lasts);
        let after = heal(nodes)?;
        let lost = |statuses: &[Status], of: bool| -> u64 {
            let counted = statuses.iter().enumerate().filter(|(at, _)| (*at == victim) == of);
            counted.map(|(_, status)| status.lost).sum()
        };
        let was_lost = |of| lost(&after, of) > lost(&before, of);
        Ok((!drop_outgoing || was_lost(true)) && (!drop_incoming || was_lost(false)))
    }

    fn begin_cut(
        &self,
        nodes: &mut [NodeProcess],
        victim: usize,
        drop_incoming: bool,
        drop_outgoing: bool,
    ) -> Result<(), String> {
        let (its, others) = addrs(nodes, victim);
        for (at, node) in nodes.iter_mut().enumerate() {
            if at == victim && drop_outgoing {
                node.request(&Request::Cut(others.clone()))?;
            }
            if at != victim && drop_incoming {
                node.request(&Request::Cut(vec![its]))?;
            }
        }
        Ok(())
    }

    /// Delays packets to the victim, then partitions it while some of them are still in flight.
    fn late(&mut self, nodes: &mut [NodeProcess], victim: usize) -> Result<bool, String> {
        let (its, others) = addrs(nodes, victim);
        let by = self.rng.random_range(250..500);
        let before: u64 = statuses(nodes)?.iter().map(|status| status.late).sum();
        for node in nodes.iter_mut().filter(|node| node.addr != its) {
            node.request(&Request::Slow(vec![its], by))?;
        }
        let lasts = self.millis(800, 1_600);
        sleep(lasts);
        // Only outgoing packets are dropped, so the delayed ones still arrive.
        nodes[victim].request(&Request::Cut(others))?;
        let lasts = self.millis(1_000, 2_500);
        sleep(lasts);
        let after: u64 = heal(nodes)?.iter().map(|status| status.late).sum();
        Ok(after > before)
    }

    fn clock(&mut self, nodes: &mut [NodeProcess], victim: usize) -> Result<bool, String> {
        let millis = match self.rng.random_bool(0.5) {
            true => self.rng.random_range(300..5_000),
            false => -self.rng.random_range(300..3_000),
        };
        nodes[victim].request(&Request::Jump(millis)).map(|status| status.done)
    }

    fn disk(&mut self, nodes: &mut [NodeProcess], victim: usize) -> Result<bool, String> {
        let slow = Condition::Slow(self.rng.random_range(50..400));
        let condition = *[Condition::Full, Condition::Failing, slow].choose(&mut self.rng).unwrap_or(&slow);
        let before = nodes[victim].request(&Request::Disk(condition))?.disk_faults;
        let lasts = self.millis(500, 2_500);
        sleep(lasts);
        let after = nodes[victim].request(&Request::Disk(Condition::Fine))?.disk_faults;
        if !matches!(condition, Condition::Slow(_)) {
            // A failed store rejects all further writes, so restart the node.
            nodes[victim].kill();
            nodes[victim].start()?;
        }
        Ok(after > before)
    }
}

/// Returns the victim's address and the addresses of all other nodes.
fn addrs(nodes: &[NodeProcess], victim: usize) -> (std::net::SocketAddr, Vec<std::net::SocketAddr>) {
    let its = nodes[victim].addr;
    (its, nodes.iter().map(|node| node.addr).filter(|addr| *addr != its).collect())
}

fn statuses(nodes: &mut [NodeProcess]) -> Result<Vec<Status>, String> {
    nodes.iter_mut().map(|node| node.request(&Request::Status)).collect()
}

fn heal(nodes: &mut [NodeProcess]) -> Result<Vec<Status>, String> {
    nodes.iter_mut().map(|node| node.request(&Request::Heal)).collect()
}
