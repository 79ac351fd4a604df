//! Partition: five voters are split into two and three, with the leaders of the group and of an election among the two.
//! Only the three may lead and write, and after the split all five have one leader and one log.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::application::append;
use super::figure::Figure;
use super::mesh::{Mesh, PATIENCE, wait};
use super::network::Conditions;
use super::rig::Rig;
use crate::chaos::traffic::{each, lock};
use crate::process::Settings;

const NODES: usize = 5;
const MINORITY: &[usize] = &[0, 1];
const MAJORITY: &[usize] = &[2, 3, 4];

/// Membership runs four times as fast as by default. A node that reaches few others distrusts itself, and waits much
/// longer before it declares them dead.
const SETTINGS: Settings = &[
    ("MACULA_PLATFORM_VOTERS", "5"),
    ("MACULA_MEMBERSHIP_PROTOCOL_PERIOD", "250ms"),
    ("MACULA_MEMBERSHIP_SUSPECT_TIMEOUT", "1s"),
];

/// The name of the election, and of the log.
const NAME: &str = "split";

/// How long a writer waits for an acknowledgement before it tries its next entry.
const WRITE_PATIENCE: Duration = Duration::from_secs(2);

/// Longest time until the majority has a leader of its own.
const TAKEOVER_MAX: Duration = Duration::from_secs(10);

/// A time for which a node told its candidate that it leads.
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
    mesh.found_group()?;
    let leases = campaign(&mesh)?;
    if mesh.get(0, "/v1/groups")?[0]["role"] != "leader" || lock(&leases).iter().any(|lease| lease.node != 0)
    {
        return Err("the first node lost a leadership before the split".into());
    }
    network.set(Conditions { cut_off: MINORITY, ..Conditions::default() });
    let cut = Instant::now();
    let [minority, majority] = write_until_split(&mesh)?;
    let during = lock(&leases).clone();
    let split = cut.elapsed();
    let packets = network.set(Conditions::default());
    let healed = wait("all five are one mesh with one leader", || mesh.is_whole() && have_one_leader(&mesh))?;
    let takeover =
        during.iter().find(|lease| MAJORITY.contains(&lease.node)).ok_or("the majority had no leader")?;
    let leases = lock(&leases).clone();
    let acknowledged =
        |writes: &Writes| writes.iter().filter(|(_, is_acknowledged)| *is_acknowledged).count();
    Ok(vec![
        Figure::at_least("fault: packets dropped between the sides", packets.dropped, 1),
        Figure::within("fault: time until each side counts the other as dead", split, PATIENCE),
        Figure::within(
            "time until a node of the majority leads the election",
            takeover.from - cut,
            TAKEOVER_MAX,
        ),
        Figure::none("leases that overlap one of another node", overlapping(&leases), leases.len()),
        Figure::none("appends that the minority acknowledged", acknowledged(&minority), minority.len()),
        Figure::at_least("appends that the majority acknowledged", acknowledged(&majority) as u64, 1),
        Figure::within("time to heal: five members and one leader at all nodes", healed, PATIENCE),
        Figure::all(
            "nodes that append, and read all acknowledged entries alike",
            whole_logs(rig, &mesh, &majority)?,
            NODES,
        ),
    ])
}

/// Makes every node a candidate. The first one leads.
fn campaign(mesh: &Mesh) -> Result<Leases, String> {
    let leases = Leases::default();
    for (node, process) in mesh.nodes.iter().enumerate() {
        let views = process.admin().lines(&format!("/v1/elections/campaign?name={NAME}&value="), PATIENCE)?;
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

/// Appends at each node of both sides, until each side has only its own nodes as members.
fn write_until_split(mesh: &Mesh) -> Result<[Writes; 2], String> {
    let is_split = || [MINORITY, MAJORITY].iter().all(|side| mesh.are_members(side.iter().copied()));
    let write = |side: &[usize]| {
        let mut writes = Writes::new();
        wait("each side counts the other as dead", || {
            for at in side {
                let entry = [format!("entry {} of node {at}", writes.len())];
                let is_acknowledged = append(&mesh.nodes[*at].admin(), NAME, &entry, WRITE_PATIENCE).is_ok();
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

/// Appends at every node. Returns how many then read the same log as the first, with every acknowledged entry once.
fn whole_logs(rig: &Rig, mesh: &Mesh, writes: &Writes) -> Result<usize, String> {
    let mut acknowledged: Vec<_> =
        writes.iter().filter(|(_, is)| *is).map(|(entry, _)| entry.clone()).collect();
    for node in &mesh.nodes {
        let entry = [format!("{} is back", node.name)];
        append(&node.admin(), NAME, &entry, PATIENCE)?;
        acknowledged.extend(entry);
    }
    let logs = (0..NODES).map(|at| mesh.read_log(rig, at, NAME)).collect::<Result<Vec<_>, _>>()?;
    // An append that was not acknowledged may be in the log or not, and may arrive between two of these reads.
    let known =
        |log: &[String]| log.iter().filter(|entry| acknowledged.contains(entry)).cloned().collect::<Vec<_>>();
    let is_whole = |log: &[String]| known(log) == acknowledged && log.starts_with(&logs[0]);
    Ok(logs.iter().filter(|log| is_whole(log)).count())
}

/// The number of leases that began while one of another node was valid.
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
    fn two_leaders_at_once_are_found() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lease = |node, from, until| Lease { node, from: at(from), until: at(until) };
        assert_eq!(overlapping(&[lease(0, 0, 2), lease(0, 1, 3), lease(2, 3, 5)]), 0);
        assert_eq!(overlapping(&[lease(0, 0, 2), lease(0, 1, 3), lease(2, 2, 5)]), 1);
    }
}
