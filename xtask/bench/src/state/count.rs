//! Increments counters on ten nodes that crash, and checks that all nodes converge on the exact sum.
//!
//! Each process increments its own field of a shared map. After a restart it resumes from the value of that
//! field, so no increment is repeated or skipped.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;
use macula_testkit::reserve_addr;

use super::counter::BATCH;
use crate::child::Child;

const PROCESSES: usize = 10;

/// Time for all nodes to converge on the sum.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Configuration shared by the counting processes.
struct Counters<'a> {
    dir: &'a Path,
    addrs: Vec<SocketAddr>,
    share: u64,
}

impl Counters<'_> {
    fn start(&self, at: usize) -> Result<Child, String> {
        let field = format!("n{at}");
        let mut arguments = ["state-counter", "--dir"].map(str::to_owned).to_vec();
        arguments.push(self.dir.join(&field).display().to_string());
        arguments.extend(["--listen".into(), self.addrs[at].to_string(), "--field".into(), field]);
        arguments.extend(["--share".into(), self.share.to_string(), "--nodes".into(), PROCESSES.to_string()]);
        for seed in self.addrs.iter().filter(|addr| **addr != self.addrs[at]).take(3) {
            arguments.extend(["--join".into(), seed.to_string()]);
        }
        Child::start(&arguments)
    }

    /// Runs one process until it has finished its share, killing and restarting it at each count in `kills`.
    fn work(&self, at: usize, mut kills: impl Iterator<Item = u64>) -> Result<Child, String> {
        let mut acknowledged: u64 = 0;
        let mut kill_at = kills.next();
        loop {
            let mut child = self.start(at)?;
            let counted: u64 = child.figures()?;
            if !(acknowledged..=acknowledged + BATCH).contains(&counted) {
                return Err(format!("n{at} acknowledged {acknowledged} increments but recovered {counted}"));
            }
            child.go()?;
            loop {
                let line = child.line()?;
                if line == "done" {
                    return Ok(child);
                }
                acknowledged = line.parse().map_err(|_| format!("`{line}` is not a number"))?;
                if kill_at.is_some_and(|at| acknowledged >= at) {
                    kill_at = kills.next();
                    break;
                }
            }
        }
    }
}

pub(super) fn measure(increments: u64, kills: usize) -> Result<(), String> {
    let dir = tempfile::Builder::new().prefix("state").tempdir().map_err(|cause| cause.to_string())?;
    let share = increments / PROCESSES as u64;
    let addrs = (0..PROCESSES).map(|_| reserve_addr()).collect();
    let counters = Counters { dir: dir.path(), addrs, share };
    let started = Instant::now();
    let work = |at: usize| {
        let own = kills / PROCESSES + usize::from(at < kills % PROCESSES);
        // Stagger the kills across processes.
        let parts = (own * (PROCESSES + 1)).max(1) as u64;
        let kill_at = move |number: usize| share * (number * (PROCESSES + 1) + at + 1) as u64 / parts;
        counters.work(at, (0..own).map(kill_at))
    };
    let mut children = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PROCESSES).map(|at| scope.spawn(move || work(at))).collect();
        let joined =
            threads.into_iter().map(|thread| thread.join().map_err(|_| "a thread panicked".to_owned())?);
        joined.collect::<Result<Vec<_>, _>>()
    })?;
    let took = started.elapsed();
    let expected = (share * PROCESSES as u64) as i64;
    let agreed = Instant::now();
    let mut sums = || {
        let sum = |child: &mut Child| {
            child.go()?;
            child.figures::<i64>()
        };
        children.iter_mut().map(sum).collect::<Result<Vec<_>, String>>()
    };
    // An error from a process ends the wait immediately.
    let outcome = retry(CONVERGENCE_TIMEOUT, || match sums() {
        Ok(sums) if sums.iter().any(|sum| *sum != expected) => Err(sums),
        outcome => Ok(outcome),
    });
    let known = outcome.map_err(|sums| format!("expected a sum of {expected}, got {sums:?}"))??;
    println!(
        "{expected} increments on {PROCESSES} processes with {kills} kills: {:.0} s, and all converged on {} another {:.1} s later",
        took.as_secs_f64(),
        known[0],
        agreed.elapsed().as_secs_f64()
    );
    Ok(())
}
