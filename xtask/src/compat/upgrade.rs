//! Rolling upgrade of a released mesh under traffic, once with the leader first and once with the leader
//! last.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;
use macula_testkit::reserve_addr;

use super::devices::Devices;
use super::ledger::Ledger;
use super::{Release, links};
use crate::mesh::traffic::{self, Traffic};
use crate::mesh::{Mesh, NodeProcess, Settings};

/// Time limit for the mesh to recover after each change.
const BOUND: Duration = Duration::from_secs(60);

const DEFAULTS: Settings = &[];

const LOCK: &str = "upgrade";

/// A rolling upgrade in progress.
struct Upgrade {
    mesh: Mesh,
    /// The only node of a linked mesh, if the release has links.
    remote: Option<NodeProcess>,
    traffic: Traffic,
    probes: u64,
    /// The last fencing token of [`LOCK`]: epoch, then index.
    token: (u64, u64),
}

/// Upgrades from `released` to `current` in both orders, each with a new mesh.
pub(super) fn run(release: &Release, released: &Path, current: &Path) -> Result<(), String> {
    for leader_first in [true, false] {
        let order = if leader_first { "leader first" } else { "leader last" };
        let home = tempdir()?;
        let outcome = upgrade(release, released, current, &home, leader_first);
        let text = outcome.map_err(|problem| format!("{order}: {problem}\n  logs: {}", home.display()))?;
        println!("upgrade from {}, {order}: {text}", release.commit);
        // Leftover logs are harmless.
        let _ = std::fs::remove_dir_all(&home);
    }
    Ok(())
}

pub(super) fn tempdir() -> Result<std::path::PathBuf, String> {
    let home = std::env::temp_dir().join(format!("macula-compat-{}", std::process::id()));
    std::fs::create_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
    Ok(home)
}

/// Sets `variable` to a reserved address, which stays the same across restarts, and returns that address.
pub(super) fn add_listener(node: &mut NodeProcess, variable: &'static str) -> String {
    let addr = reserve_addr().to_string();
    node.env.push((variable, addr.clone()));
    addr
}

/// Starts a second mesh with one released node. `nodes[0]` dials that node, which in turn dials `nodes[1]`.
fn link_remote(released: &Path, home: &Path, nodes: &mut [NodeProcess]) -> Result<NodeProcess, String> {
    let mut remote = NodeProcess::new(released, home, "remote".into(), DEFAULTS);
    let remote_http = add_listener(&mut remote, "MACULA_GATEWAY_HTTP");
    let local_http = add_listener(&mut nodes[1], "MACULA_GATEWAY_HTTP");
    links::configure(home, "outbound", &mut nodes[0], &remote_http)?;
    links::configure(home, "inbound", &mut remote, &local_http)?;
    remote.start(None)?;
    traffic::offer(&remote.admin())?;
    Ok(remote)
}

fn upgrade(
    release: &Release,
    released: &Path,
    current: &Path,
    home: &Path,
    leader_first: bool,
) -> Result<String, String> {
    let mut mesh = Mesh::new(released, home, 3, DEFAULTS);
    let gateways = mesh.nodes.iter_mut().filter(|_| release.has_gateway);
    let mqtt: Vec<_> = gateways.map(|node| add_listener(node, "MACULA_GATEWAY_MQTT")).collect();
    let remote = release.has_gateway.then(|| link_remote(released, home, &mut mesh.nodes)).transpose()?;
    let mut upgrade = Upgrade { mesh, remote, traffic: Traffic::start(), probes: 0, token: (0, 0) };
    for at in 0..3 {
        upgrade.start(at)?;
    }
    upgrade.lock(released, 0)?;
    upgrade.settle("the start")?;
    let ledger = Ledger::open(upgrade.mesh.nodes.iter().map(NodeProcess::admin).collect());
    let devices = release.has_gateway.then(|| Devices::start(mqtt.clone())).transpose()?;
    let mut order = vec![0, 1, 2];
    let leader = upgrade.leader()?;
    order.sort_by_key(|at| (*at == leader) != leader_first);
    for at in order {
        upgrade.mesh.nodes[at].stop()?;
        upgrade.mesh.nodes[at].binary = current.to_owned();
        upgrade.start(at)?;
        upgrade.settle(&format!("{} was upgraded", upgrade.mesh.nodes[at].name))?;
        // Cover both client versions against both node versions.
        upgrade.lock(released, at)?;
        upgrade.lock(current, (at + 1) % 3)?;
    }
    upgrade.upgrade_remote(current)?;
    upgrade.join_released_node(released, home)?;
    let mut results = vec![ledger.close()?];
    results.extend(devices.map(|devices| devices.finish(&mqtt[2])).transpose()?);
    upgrade.traffic.stop();
    let counts = &upgrade.traffic.counts;
    let called = counts.called.load(Ordering::Relaxed);
    let answered = counts.answered.load(Ordering::Relaxed);
    results
        .push(format!("{answered} of {called} calls answered; {} probes reached all nodes", upgrade.probes));
    Ok(results.join("; "))
}

impl Upgrade {
    /// Starts a node through the first node, or through the second if the first one is restarting.
    fn start(&mut self, at: usize) -> Result<(), String> {
        let seed = (at > 0).then(|| self.mesh.nodes[0].seed_addr());
        let seed =
            seed.or_else(|| (!self.mesh.nodes[at].id.is_empty()).then(|| self.mesh.nodes[1].seed_addr()));
        self.mesh.start(at, seed.as_deref(), &self.traffic)
    }

    /// Waits until every node is healthy and both links work.
    fn settle(&mut self, after: &str) -> Result<(), String> {
        let started = Instant::now();
        for at in 0..self.mesh.nodes.len() {
            self.probes += 1;
            retry(BOUND.saturating_sub(started.elapsed()), || self.check_node(at)).map_err(|problem| {
                format!("{BOUND:?} after {after}, {}: {problem}", self.mesh.nodes[at].name)
            })?;
        }
        let Some(remote) = &self.remote else { return Ok(()) };
        // The third node has neither link, so that messages and calls cross the mesh as well.
        let local = self.mesh.nodes[2].admin();
        links::check("outbound", &local, &remote.admin(), BOUND)
            .and_then(|()| links::check("inbound", &remote.admin(), &local, BOUND))
            .map_err(|problem| format!("after {after}, {problem}"))
    }

    /// Upgrades the linked mesh, if there is one.
    fn upgrade_remote(&mut self, current: &Path) -> Result<(), String> {
        let Some(remote) = &mut self.remote else { return Ok(()) };
        remote.stop()?;
        remote.binary = current.to_owned();
        remote.start(None)?;
        traffic::offer(&remote.admin())?;
        self.settle("the linked mesh was upgraded")
    }

    /// Checks that a node sees all members and a healthy group of three voters, and can publish to every
    /// node.
    fn check_node(&self, at: usize) -> Result<(), String> {
        let node = &self.mesh.nodes[at];
        let members = node.members()?.len();
        if members != self.mesh.nodes.len() {
            return Err(format!("members: {members}"));
        }
        let groups = node.admin().get("/v1/groups")?;
        let group = &groups[0];
        let silent = group["silent"].as_array().is_some_and(|silent| !silent.is_empty());
        if silent || group["voters"].as_array().map(Vec::len) != Some(3) || group["leader"].is_null() {
            return Err(format!("unhealthy group: {group}"));
        }
        self.mesh.check_probe(at, self.probes)
    }

    fn leader(&self) -> Result<usize, String> {
        let groups = self.mesh.nodes[0].admin().get("/v1/groups")?;
        let leader = groups[0]["leader"].as_str().unwrap_or_default();
        self.mesh
            .nodes
            .iter()
            .position(|node| node.id == leader)
            .ok_or_else(|| format!("no leader: {groups}"))
    }

    /// Acquires the lock with `client lock run` and checks that the fencing token has increased.
    fn lock(&mut self, client: &Path, at: usize) -> Result<(), String> {
        let node = &self.mesh.nodes[at];
        let program = ["sh", "-c", "echo $MACULA_LOCK_TOKEN"];
        let mut command = Command::new(client);
        command.arg("--node").arg(node.admin().socket()).args(["lock", "run", LOCK, "--"]).args(program);
        let printed = crate::command::output(command)?;
        let token = printed
            .trim()
            .split_once('.')
            .and_then(|(epoch, index)| Some((epoch.parse::<u64>().ok()?, index.parse::<u64>().ok()?)));
        match token {
            Some(token) if token > self.token => self.token = token,
            _ => {
                return Err(format!(
                    "{}: expected a token above {:?}, got {printed:?}",
                    node.name, self.token
                ));
            }
        }
        Ok(())
    }

    /// Joins a released node to the upgraded mesh, like a machine that was offline during the upgrade.
    fn join_released_node(&mut self, released: &Path, home: &Path) -> Result<(), String> {
        self.mesh.nodes.push(NodeProcess::new(released, home, "late".into(), DEFAULTS));
        self.start(3)?;
        self.settle("a released node joined")?;
        self.lock(released, 3)
    }
}
