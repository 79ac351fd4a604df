//! Partition scenario: five voters are split into two and three, with the Raft leader and an election leader
//! in the minority. Only the majority may lead and write. After healing, all five must agree on the leader
//! and the log.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use macula_testkit::network::Conditions;

use super::application::append;
use super::mesh::{TIMEOUT, wait};
use super::rig::Rig;
use crate::figure::Figure;
use crate::mesh::traffic::{each, lock};
use crate::mesh::{Mesh, Settings};

const NODES: usize = 5;
const MINORITY: &[usize] = &[0, 1];
const MAJORITY: &[usize] = &[2, 3, 4];

/// Membership runs at four times the default speed, because a node that reaches few peers suspects its own
/// health and takes much longer to declare them dead.
const SETTINGS: Settings = &[
    ("MACULA_PLATFORM_VOTERS", "5"),
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "250ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "1s"),
];

/// The name of the election, and of the log.
const NAME: &str = "split";

/// Timeout for each append during the partition.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for the majority to elect a new leader.
const TAKEOVER_MAX: Duration = Duration::from_secs(10);

/// An interval during which a node reported its candidate as the leader.
#[derive(Clone, Copy)]
struct Lease {
    node: usize,
    from: Instant,
    until: Instant,
}

type Leases = Arc<Mutex<Vec<Lease>>>;

/// The entries that one side tried to append, and whether each was acknowledged.
type Writes = Vec<(String, bool)>;

pub(super) fn run(rig: &Rig) -> Result<Vec<Figure>, String> {
    let (mesh, network) = Mesh::behind_relay(rig, NODES, SETTINGS)?;
    mesh.bootstrap_group()?;
    let leases = campaign(&mesh)?;
    if mesh.get(0, "/v1/groups")?[0]["role"] != "leader" || lock(&leases).iter().any(|lease| lease.node != 0)
    {
        return Err("the first node lost leadership before the partition".into());
    }
    network.set(Conditions { cut_off: MINORITY, ..Conditions::default() });
    let cut = Instant::now();
    let [minority, majority] = write_until_split(&mesh)?;
    let during = lock(&leases).clone();
    let split = cut.elapsed();
    let packets = network.set(Conditions::default());
    let healed =
        wait("all five are one mesh with one leader", || mesh.is_converged() && have_one_leader(&mesh))?;
    let takeover =
        during.iter().find(|lease| MAJORITY.contains(&lease.node)).ok_or("the majority had no leader")?;
    let leases = lock(&leases).clone();
    let acknowledged =
        |writes: &Writes| writes.iter().filter(|(_, is_acknowledged)| *is_acknowledged).count();
    Ok(vec![
        Figure::at_least("fault: packets dropped between the sides", packets.dropped, 1),
        Figure::within("fault: time until each side counts the other as dead", split, TIMEOUT),
        Figure::within(
            "time until a node of the majority leads the election",
            takeover.from - cut,
            TAKEOVER_MAX,
        ),
        Figure::none("leases that overlap one of another node", overlapping(&leases), leases.len()),
        Figure::none("appends that the minority acknowledged", acknowledged(&minority), minority.len()),
        Figure::at_least("appends that the majority acknowledged", acknowledged(&majority) as u64, 1),
        Figure::within("time to heal: five members and one leader at all nodes", healed, TIMEOUT),
        Figure::all(
            "nodes that append, and read all acknowledged entries alike",
            consistent_logs(rig, &mesh, &majority)?,
            NODES,
        ),
    ])
}

/// Enters every node into the election in order, so that the first one leads.
fn campaign(mesh: &Mesh) -> Result<Leases, String> {
    let leases = Leases::default();
    for (node, process) in mesh.nodes.iter().enumerate() {
        let views = process.admin().lines(&format!("/v1/elections/campaign?name={NAME}&value="), TIMEOUT)?;
        let noted = leases.clone();
        thread::spawn(move || {
            each(views, |view| {
                if let (Some(true), Some(valid_ms)) = (view["is_leader"].as_bool(), view["valid_ms"].as_u64())
                {
                    let from = Instant::now();
                    lock(&noted).push(Lease { node, from, until: from + Duration::from_millis(valid_ms) });
                }
            });
        });
        let is_in_line = || mesh.get(0, "/v1/elections").is_ok_and(|all| all[0]["waiting"] == node);
        wait("a node is a candidate", is_in_line)?;
    }
    Ok(leases)
}

/// Appends through every node until each side has declared the other side dead.
fn write_until_split(mesh: &Mesh) -> Result<[Writes; 2], String> {
    let is_split =
        || [MINORITY, MAJORITY].iter().all(|side| mesh.check_members(side.iter().copied()).is_ok());
    let write = |side: &[usize]| {
        let mut writes = Writes::new();
        wait("each side counts the other as dead", || {
            for at in side {
                let entry = [format!("entry {} of node {at}", writes.len())];
                let is_acknowledged = append(&mesh.nodes[*at].admin(), NAME, &entry, WRITE_TIMEOUT).is_ok();
                writes.extend(entry.map(|entry| (entry, is_acknowledged)));
            }
            is_split()
        })?;
        Ok::<_, String>(writes)
    };
    thread::scope(|scope| {
        let minority = scope.spawn(|| write(MINORITY));
        let majority = write(MAJORITY)?;
        Ok([minority.join().map_err(|_| "a writer panicked")??, majority])
    })
}

fn have_one_leader(mesh: &Mesh) -> bool {
    let leader = |at| Some(mesh.get(at, "/v1/elections").ok()?[0]["leader"].as_str()?.to_owned());
    leader(0).is_some_and(|first| (1..NODES).all(|at| leader(at).as_ref() == Some(&first)))
}

/// Appends through every node, then counts the nodes whose log matches the first node's and contains each
/// acknowledged entry once.
fn consistent_logs(rig: &Rig, mesh: &Mesh, writes: &Writes) -> Result<usize, String> {
    let mut acknowledged: Vec<_> =
        writes.iter().filter(|(_, is)| *is).map(|(entry, _)| entry.clone()).collect();
    for node in &mesh.nodes {
        let entry = [format!("{} is back", node.name)];
        append(&node.admin(), NAME, &entry, TIMEOUT)?;
        acknowledged.extend(entry);
    }
    let logs = (0..NODES).map(|at| mesh.read_log(rig, at, NAME)).collect::<Result<Vec<_>, _>>()?;
    // An unacknowledged append may or may not be in the log, and may commit between two of these reads.
    let known =
        |log: &[String]| log.iter().filter(|entry| acknowledged.contains(entry)).cloned().collect::<Vec<_>>();
    let is_whole = |log: &[String]| known(log) == acknowledged && log.starts_with(&logs[0]);
    Ok(logs.iter().filter(|log| is_whole(log)).count())
}

/// Counts the leases that began while another node's lease was valid.
fn overlapping(leases: &[Lease]) -> usize {
    let overlaps = |lease: &Lease| {
        leases.iter().any(|other| other.node != lease.node && (other.from..other.until).contains(&lease.from))
    };
    leases.iter().filter(|lease| overlaps(lease)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_leases_are_detected() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lease = |node, from, until| Lease { node, from: at(from), until: at(until) };
        assert_eq!(overlapping(&[lease(0, 0, 2), lease(0, 1, 3), lease(2, 3, 5)]), 0);
        assert_eq!(overlapping(&[lease(0, 0, 2), lease(0, 1, 3), lease(2, 2, 5)]), 1);
    }
}
