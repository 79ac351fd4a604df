//! Resource usage of an idle group that holds elections.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use macula_testkit::process::status_kib;
use serde::{Deserialize, Serialize};

use super::etcd;
use super::group::Group;
use super::member::Request;
use crate::usage;

/// Cumulative resource usage of a process.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Cost {
    /// CPU time of all threads, in nanoseconds.
    cpu: u64,
    /// Anonymous resident memory in KiB, if available.
    own_kib: Option<u64>,
}

impl Cost {
    /// Samples the current process.
    pub(crate) fn now() -> Self {
        Self { cpu: usage::cpu().as_nanos() as u64, own_kib: status_kib(std::process::id(), "RssAnon:") }
    }
}

/// Prints the idle cost of each voter and of the client, first without elections and then with the client
/// leading `count` of them.
pub(crate) fn measure(dir: &Path, count: usize, span: Duration) -> Result<(), String> {
    let mut group = Group::start(dir, &["--own-thread"])?;
    for count in [0, count] {
        let held: usize = group.client.request(&Request::Hold(count))?;
        let leader = group.settle()?;
        // Let background work from the campaigns finish.
        sleep(Duration::from_secs(2));
        let before = costs(&mut group)?;
        sleep(span);
        let after = costs(&mut group)?;
        println!("{held} elections held, idle for {:.0} s", span.as_secs_f64());
        for (at, (before, after)) in before.iter().zip(&after).enumerate() {
            let role = match at {
                at if at == leader => "leader",
                at if at < group.voters.len() => "voter",
                _ => "holder",
            };
            let percent = (after.cpu - before.cpu) as f64 / span.as_nanos() as f64 * 100.0;
            let own = after.own_kib.map(|kib| format!(", {:.1} MB private memory", kib as f64 / 1024.0));
            println!("  {role}: {percent:.2} % of a core{}", own.unwrap_or_default());
        }
    }
    Ok(())
}

/// Samples the voters and the client.
fn costs(group: &mut Group) -> Result<Vec<Cost>, String> {
    group
        .voters
        .iter_mut()
        .chain([&mut group.client])
        .map(|process| process.request(&Request::Cost))
        .collect()
}

/// Prints the idle CPU usage of an empty etcd cluster.
pub(crate) fn measure_etcd(program: Option<&Path>, dir: &Path, span: Duration) -> Result<(), String> {
    let Some(etcd) = etcd::Cluster::start(program, dir)? else {
        println!("etcd is not installed; skipping the comparison");
        return Ok(());
    };
    // Wait for a leader by writing once, then let startup work finish.
    etcd.write(1, Duration::from_millis(10))?;
    sleep(Duration::from_secs(5));
    let before = etcd.cpu_times();
    sleep(span);
    let costs = before.zip(etcd.cpu_times()).map(|(before, after)| {
        let percent =
            |(before, after): (&Duration, &Duration)| (*after - *before).div_duration_f64(span) * 100.0;
        let each = before.iter().zip(&after).map(percent).map(|percent| format!("{percent:.1}"));
        each.collect::<Vec<_>>().join(", ")
    });
    println!("etcd, empty and idle: {} % of a core", costs.unwrap_or_else(|| "?".into()));
    Ok(())
}
