//! Scenarios with many nodes or much traffic.

use std::process::{self, Command};
use std::time::{Duration, Instant};
use std::{fs, thread};

use macula_testkit::blocking::retry;

use super::stream::Pair;
use super::testbed::{Client, TIMEOUT, Testbed};
use crate::command::output;
use crate::figure::Figure;
use crate::internet::Kind;
use crate::mesh::NodeProcess;

const NODES_AT_ONE_SITE: u8 = 40;

const CROWD: u64 = 100;
const CROWD_RELAYS: usize = 3;

/// Time for the crowd's connections to settle, and then the time for which its idle traffic is measured.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const IDLE_TIME: Duration = Duration::from_secs(60);

const MESSAGE_BYTES: usize = 256 * 1024;
const PUBLISHERS: usize = 4;
const THROUGHPUT_TIME: Duration = Duration::from_secs(10);

pub(super) fn shared_address(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let (_, outsider) = testbed.start_site("outsider", Kind::Home)?;
    let (site, first) = testbed.start_site("office0", Kind::Home)?;
    let mut nodes = vec![first];
    for index in 1..NODES_AT_ONE_SITE {
        let name = format!("office{index}");
        site.add_host(&name, index)?;
        nodes.push(testbed.start_node(&name)?);
    }
    testbed.converge()?;
    let called = nodes.iter().filter(|node| outsider.call(node, 1).is_ok()).count();
    let calling = nodes.iter().filter(|node| node.call(&outsider, 1).is_ok()).count();
    let is_direct = |node: &&Client| outsider.path_to(node).is_some_and(|path| path.kind == "direct");
    Ok(vec![
        Figure::all("nodes that answer a node at another site", called, nodes.len()),
        Figure::all("nodes that call it", calling, nodes.len()),
        Figure::measured("nodes with a direct path to it", nodes.iter().filter(is_direct).count()),
        testbed.false_deaths(None)?,
    ])
}

pub(super) fn throughput(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let [direct, relayed] = Pair::start_both(testbed, |_| Ok(()))?;
    let direct = megabytes_per_second(&direct)?;
    let relayed = megabytes_per_second(&relayed)?;
    let share = format!("{:.0} %", 100.0 * relayed / direct);
    Ok(vec![
        Figure::measured("direct, acknowledged messages of 256 KiB", format!("{direct:.1} MB/s")),
        Figure::measured("relayed", format!("{relayed:.1} MB/s")),
        Figure::new("relayed as a share of direct", share, "at least 50 %", relayed * 2.0 >= direct),
    ])
}

fn megabytes_per_second(pair: &Pair) -> Result<f64, String> {
    // Parsing the messages would make this process the bottleneck.
    let messages = pair.receiver.admin.lines(&pair.subscription_path(), TIMEOUT)?;
    thread::spawn(move || messages.discard());
    let payload = format!("\"{}\"", "x".repeat(MESSAGE_BYTES));
    retry(TIMEOUT, || pair.publish(&payload))?;
    let started = Instant::now();
    let publish = || -> Result<usize, String> {
        let mut count = 0;
        while started.elapsed() < THROUGHPUT_TIME {
            pair.publish(&payload)?;
            count += 1;
        }
        Ok(count)
    };
    let count = thread::scope(|scope| {
        let threads = [(); PUBLISHERS].map(|()| scope.spawn(publish));
        let counts = threads.into_iter().map(|thread| thread.join().expect("a publisher does not panic"));
        counts.sum::<Result<usize, String>>()
    })?;
    Ok((count * MESSAGE_BYTES) as f64 / 1e6 / started.elapsed().as_secs_f64())
}

/// Starts each node at a site of its own. Half of them are behind symmetric NATs, so most pairs stay relayed.
pub(super) fn crowd(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(CROWD_RELAYS)?;
    let alone = relay_usage(testbed)?;
    // A real relay has a machine of its own. With an equal share of this one, its packets would queue for seconds.
    // The nodes that start from here on inherit this thread's lower priority.
    let mut renice = Command::new("renice");
    renice.args(["-n", "19", "-p", &process::id().to_string()]);
    output(renice)?;
    for (index, kind) in (0..CROWD).zip([Kind::Home, Kind::Symmetric].into_iter().cycle()) {
        testbed.start_site(&format!("node{index}"), kind)?;
    }
    testbed.converge()?;
    thread::sleep(SETTLE_TIME);
    let before = relay_usage(testbed)?;
    thread::sleep(IDLE_TIME);
    let after = relay_usage(testbed)?;
    let shares = CROWD * CROWD_RELAYS as u64;
    let memory_kib = after.memory_kib.saturating_sub(alone.memory_kib) / shares;
    let rate = (after.traffic_bytes - before.traffic_bytes) / IDLE_TIME.as_secs() / shares;
    Ok(vec![
        testbed.false_deaths(None)?,
        Figure::measured("a relay's memory per private node", format!("{memory_kib} KiB")),
        Figure::measured("a relay's idle traffic per private node, in and out", format!("{rate} B/s")),
    ])
}

/// The totals of all relays.
#[derive(Default)]
struct RelayUsage {
    memory_kib: u64,
    traffic_bytes: u64,
}

fn relay_usage(testbed: &Testbed) -> Result<RelayUsage, String> {
    let mut usage = RelayUsage::default();
    for relay in &testbed.mesh.nodes[..CROWD_RELAYS] {
        let exited = || format!("{} has exited", relay.name);
        usage.memory_kib += relay.footprint().ok_or_else(exited)?.0;
        usage.traffic_bytes += uplink_bytes(relay).ok_or_else(exited)?;
    }
    Ok(usage)
}

/// Returns the bytes that the node's host has received and sent, including Ethernet headers.
fn uplink_bytes(node: &NodeProcess) -> Option<u64> {
    let table = fs::read_to_string(format!("/proc/{}/net/dev", node.pid()?)).ok()?;
    let row = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    // Each direction has eight columns, and the first counts bytes.
    row.split_whitespace().step_by(8).map(|bytes| bytes.parse::<u64>().ok()).sum()
}
