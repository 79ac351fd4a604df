//! Failover times after crashes and graceful stops.

use std::fmt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use macula_testkit::reserve_addr;

use super::group::{Group, NodeProcess};
use super::member::{Gap, Request, Status, now};

/// Time for the group to return to a steady state between samples.
const QUIET_PERIOD: Duration = Duration::from_millis(700);

/// Time in nanoseconds for responses sent before a crash to reach the client.
const IN_FLIGHT_NANOS: u64 = 50_000_000;

/// Outages longer than this, in nanoseconds, are reported individually.
const OUTLIER_NANOS: u64 = 1_000_000_000;

/// Durations in ascending order.
struct Times(Vec<Duration>);

impl Times {
    fn at(&self, quantile: f64) -> Duration {
        let last = self.0.len().saturating_sub(1);
        self.0.get((last as f64 * quantile).ceil() as usize).copied().unwrap_or_default()
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |quantile| self.at(quantile).as_secs_f64() * 1_000.0;
        let [p50, p90, p99, longest] = [0.5, 0.9, 0.99, 1.0].map(millis);
        write!(f, "p50 {p50:.0} ms, p90 {p90:.0}, p99 {p99:.0}, max {longest:.0} (of {})", self.0.len())
    }
}

fn times(count: usize, mut one: impl FnMut() -> Result<u64, String>) -> Result<Times, String> {
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(Duration::from_nanos(one()?));
    }
    times.sort();
    Ok(Times(times))
}

/// Measures and prints all failover times on one group.
pub(crate) fn measure(group: &mut Group, kills: usize, ends: usize) -> Result<(), String> {
    let _: u64 = group.client.request(&Request::Begin)?;
    let killed = times(kills, || {
        let leader = group.settle()?;
        sleep(QUIET_PERIOD);
        let slow = slow_syncs(group, leader)?;
        let died = now();
        group.voters[leader].kill();
        let gap: Gap = group.client.request(&Request::Gap(died, died + IN_FLIGHT_NANOS))?;
        let took = gap.until.saturating_sub(died);
        if took > OUTLIER_NANOS {
            let slow = slow_syncs(group, leader)? - slow;
            println!(
                "  outlier of {} ms, during which {slow} syncs on the other voters took 0.4 s or longer",
                took / 1_000_000
            );
        }
        group.voters[leader].start()?;
        Ok(took)
    })?;
    println!("from SIGKILL of the leader to the next committed write: {killed}");
    let stopped = times(ends, || {
        let leader = group.settle()?;
        sleep(QUIET_PERIOD);
        let notified = now();
        let stopped: u64 = group.voters[leader].request(&Request::Stop)?;
        let gap: Gap = group.client.request(&Request::Gap(notified, stopped))?;
        group.voters[leader].kill();
        group.voters[leader].start()?;
        Ok(gap.until - gap.from)
    })?;
    println!("longest gap between writes when the leader stops gracefully: {stopped}");
    holders(group, ends)
}

/// Sums the slow syncs of all voters except the one at index `except`.
fn slow_syncs(group: &mut Group, except: usize) -> Result<u64, String> {
    let others = group.voters.iter_mut().enumerate().filter(|(at, _)| *at != except);
    others.map(|(_, voter)| voter.request::<Status>(&Request::Status).map(|status| status.slow_syncs)).sum()
}

/// Measures election handovers between two non-voting nodes.
fn holders(group: &mut Group, ends: usize) -> Result<(), String> {
    group.settle()?;
    let addrs = [reserve_addr(), reserve_addr()];
    let mut candidates: Vec<NodeProcess> = (4..)
        .zip(addrs)
        .map(|(at, addr)| {
            NodeProcess::new(&group.dir.join(format!("{at}")), addr, Some(group.founder), false, &[])
        })
        .collect();
    for candidate in &mut candidates {
        candidate.start()?;
        let _: u64 = candidate.request(&Request::Campaign)?;
    }
    let mut holder = 0;
    let died = times(ends, || {
        let other = 1 - holder;
        let _: u64 = candidates[holder].request(&Request::Elected)?;
        sleep(QUIET_PERIOD);
        let died = now();
        candidates[holder].kill();
        let notified: u64 = candidates[other].request(&Request::Elected)?;
        candidates[holder].start()?;
        let _: u64 = candidates[holder].request(&Request::Campaign)?;
        holder = other;
        Ok(notified.saturating_sub(died))
    })?;
    println!("from SIGKILL of an election's leader to its successor's callback (lease 1 s): {died}");
    let resigned = times(ends, || {
        let other = 1 - holder;
        let _: u64 = candidates[holder].request(&Request::Elected)?;
        sleep(QUIET_PERIOD);
        let resigned: u64 = candidates[holder].request(&Request::Resign)?;
        let notified: u64 = candidates[other].request(&Request::Elected)?;
        let _: u64 = candidates[holder].request(&Request::Campaign)?;
        holder = other;
        Ok(notified.saturating_sub(resigned))
    })?;
    println!("from resignation to the successor's callback: {resigned}");
    Ok(())
}

/// Measures the time from starting three new nodes until a write has succeeded through each.
pub(crate) fn fresh(dir: &Path) -> Result<String, String> {
    let addrs = [(); 3].map(|()| reserve_addr());
    let started = Instant::now();
    let mut nodes: Vec<NodeProcess> = (0..3)
        .map(|at: usize| {
            NodeProcess::new(&dir.join(at.to_string()), addrs[at], (at > 0).then(|| addrs[0]), true, &[])
        })
        .collect();
    nodes.iter_mut().try_for_each(NodeProcess::start)?;
    let up = started.elapsed();
    for node in &mut nodes {
        node.send(&Request::Write(1, 0.0001))?;
    }
    for node in &mut nodes {
        let _: super::WriteStats = node.response()?;
    }
    let millis = |time: Duration| time.as_secs_f64() * 1_000.0;
    let written = started.elapsed();
    Ok(format!("{:.0} ms, of which the processes took {:.0} ms to start", millis(written), millis(up)))
}
