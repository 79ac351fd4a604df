//! A mesh of a release that is upgraded node by node under traffic: once its leader first, once its leader last.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::devices::Devices;
use super::ledger::Ledger;
use super::{Release, links};
use crate::chaos::traffic::{self, Traffic};
use crate::process::{ASK_PATIENCE, NodeProcess, Settings};

/// After each change the mesh must be whole again within this time.
const BOUND: Duration = Duration::from_secs(60);

/// The mesh's own defaults.
const DEFAULTS: Settings = &[];

const LOCK: &str = "upgrade";

/// A mesh on its way from one program to the other.
struct Mesh {
    nodes: Vec<NodeProcess>,
    /// The only node of a linked mesh, if the release has links.
    remote: Option<NodeProcess>,
    traffic: Traffic,
    probes: u64,
    /// The last fencing token of [`LOCK`]: epoch, then index.
    token: (u64, u64),
}

/// Replaces `released` by `today` in two meshes, one in each order.
pub(super) fn run(release: &Release, released: &Path, today: &Path) -> Result<(), String> {
    for leader_first in [true, false] {
        let order = if leader_first { "leader first" } else { "leader last" };
        let home = tempdir()?;
        let outcome = upgrade(release, released, today, &home, leader_first);
        let said = outcome.map_err(|problem| format!("{order}: {problem}\n  logs: {}", home.display()))?;
        println!("upgrade from {}, {order}: {said}", release.commit);
        // The logs of a good run are of no use; if they stay, they do no harm.
        let _ = std::fs::remove_dir_all(&home);
    }
    Ok(())
}

fn tempdir() -> Result<std::path::PathBuf, String> {
    let home = std::env::temp_dir().join(format!("macula-compat-{}", std::process::id()));
    std::fs::create_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
    Ok(home)
}

/// Gives a node a TCP listener on a port that stays the same across restarts. Returns its address.
fn add_listener(node: &mut NodeProcess, variable: &'static str) -> Result<String, String> {
    let probe = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let addr = probe.map_err(|error| format!("no free port: {error}"))?.to_string();
    node.env.push((variable, addr.clone()));
    Ok(addr)
}

/// Starts a second mesh of one released node. The first of `nodes` dials it, and it dials the second.
fn link_remote(released: &Path, home: &Path, nodes: &mut [NodeProcess]) -> Result<NodeProcess, String> {
    let mut remote = NodeProcess::new(released, home, "remote".into(), DEFAULTS)?;
    let remote_http = add_listener(&mut remote, "MACULA_GATEWAY_HTTP")?;
    let local_http = add_listener(&mut nodes[1], "MACULA_GATEWAY_HTTP")?;
    links::configure(home, "outbound", &mut nodes[0], &remote_http)?;
    links::configure(home, "inbound", &mut remote, &local_http)?;
    remote.start(None)?;
    traffic::offer(&remote.admin())?;
    Ok(remote)
}

fn upgrade(
    release: &Release,
    released: &Path,
    today: &Path,
    home: &Path,
    leader_first: bool,
) -> Result<String, String> {
    let named = |n| NodeProcess::new(released, home, format!("n{n}"), DEFAULTS);
    let mut nodes = (0..3).map(named).collect::<Result<Vec<_>, _>>()?;
    let gateways = nodes.iter_mut().filter(|_| release.has_gateway);
    let mqtt =
        gateways.map(|node| add_listener(node, "MACULA_GATEWAY_MQTT")).collect::<Result<Vec<_>, _>>()?;
    let remote = release.has_gateway.then(|| link_remote(released, home, &mut nodes)).transpose()?;
    let mut mesh = Mesh { nodes, remote, traffic: Traffic::start(), probes: 0, token: (0, 0) };
    for at in 0..3 {
        mesh.start(at)?;
    }
    mesh.lock(released, 0)?;
    mesh.settle("the start")?;
    let ledger = Ledger::open(mesh.nodes.iter().map(NodeProcess::admin).collect());
    let devices = release.has_gateway.then(|| Devices::start(mqtt.clone())).transpose()?;
    let mut order = vec![0, 1, 2];
    let leader = mesh.leader()?;
    order.sort_by_key(|at| (*at == leader) != leader_first);
    for at in order {
        mesh.nodes[at].signal("TERM")?;
        mesh.nodes[at].binary = today.to_owned();
        mesh.start(at)?;
        mesh.settle(&format!("{} was upgraded", mesh.nodes[at].name))?;
        // Clients of either kind, at a node of either kind.
        mesh.lock(released, at)?;
        mesh.lock(today, (at + 1) % 3)?;
    }
    mesh.upgrade_remote(today)?;
    mesh.newcomer(released, home)?;
    let mut results = vec![ledger.close()?];
    results.extend(devices.map(|devices| devices.finish(&mqtt[2])).transpose()?);
    mesh.traffic.hush();
    let counts = &mesh.traffic.counts;
    let called = counts.called.load(Ordering::Relaxed);
    let answered = counts.answered.load(Ordering::Relaxed);
    results.push(format!("{answered} of {called} calls answered; {} publications reached all", mesh.probes));
    Ok(results.join("; "))
}

impl Mesh {
    /// Starts a node with whatever program it has, and its application.
    fn start(&mut self, at: usize) -> Result<(), String> {
        let seed = (at > 0).then(|| self.nodes[0].addr());
        let seed = seed.or_else(|| (!self.nodes[at].id.is_empty()).then(|| self.nodes[1].addr()));
        self.nodes[at].start(seed.as_deref())?;
        self.nodes[at].heard = self.traffic.attach(&self.nodes[at].admin())?;
        self.traffic.among(self.nodes[..=at].iter().map(NodeProcess::admin).collect());
        Ok(())
    }

    /// Waits until all nodes are members and voters and hear each other, and both links work.
    fn settle(&mut self, after: &str) -> Result<(), String> {
        let begun = Instant::now();
        self.traffic.among(self.nodes.iter().map(NodeProcess::admin).collect());
        for at in 0..self.nodes.len() {
            self.probes += 1;
            while let Some(wrong) = self.wrong(at) {
                if begun.elapsed() > BOUND {
                    return Err(format!("{BOUND:?} after {after}, {}: {wrong}", self.nodes[at].name));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        let Some(remote) = &self.remote else { return Ok(()) };
        // The third node has neither link, so that messages and calls cross the mesh as well.
        let local = self.nodes[2].admin();
        links::check("outbound", &local, &remote.admin(), BOUND)
            .and_then(|()| links::check("inbound", &remote.admin(), &local, BOUND))
            .map_err(|problem| format!("after {after}, {problem}"))
    }

    /// Upgrades the linked mesh, if there is one.
    fn upgrade_remote(&mut self, today: &Path) -> Result<(), String> {
        let Some(remote) = &mut self.remote else { return Ok(()) };
        remote.signal("TERM")?;
        remote.binary = today.to_owned();
        remote.start(None)?;
        traffic::offer(&remote.admin())?;
        self.settle("the linked mesh was upgraded")
    }

    /// What a node lacks.
    fn wrong(&self, at: usize) -> Option<String> {
        let node = &self.nodes[at];
        let members = node.members().map_or_else(|error| error, |members| members.len().to_string());
        if members != self.nodes.len().to_string() {
            return Some(format!("members: {members}"));
        }
        let group = match node.admin().ask("GET", "/v1/groups", "", ASK_PATIENCE) {
            Ok(groups) => groups[0].clone(),
            Err(error) => return Some(error),
        };
        let silent = group["silent"].as_array().is_some_and(|silent| !silent.is_empty());
        if silent || group["voters"].as_array().map(Vec::len) != Some(3) || group["leader"].is_null() {
            return Some(format!("its group: {group}"));
        }
        if let Err(error) = traffic::probe(&node.admin(), self.probes) {
            return Some(format!("it cannot publish: {error}"));
        }
        let deaf = self.nodes.iter().find(|other| other.heard.load(Ordering::Relaxed) < self.probes);
        deaf.map(|deaf| format!("{} does not hear what it publishes", deaf.name))
    }

    fn leader(&self) -> Result<usize, String> {
        let groups = self.nodes[0].admin().ask("GET", "/v1/groups", "", ASK_PATIENCE)?;
        let leader = groups[0]["leader"].as_str().unwrap_or_default();
        self.nodes.iter().position(|node| node.id == leader).ok_or_else(|| format!("nobody leads: {groups}"))
    }

    /// Takes a lock as a script does; its fencing token must be larger than any before.
    fn lock(&mut self, client: &Path, at: usize) -> Result<(), String> {
        let node = &self.nodes[at];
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
            _ => return Err(format!("{}: after token {:?} came {printed:?}", node.name, self.token)),
        }
        Ok(())
    }

    /// A node of the release joins the mesh after its upgrade: a machine that was switched off meanwhile.
    fn newcomer(&mut self, released: &Path, home: &Path) -> Result<(), String> {
        self.nodes.push(NodeProcess::new(released, home, "late".into(), DEFAULTS)?);
        self.start(3)?;
        self.settle("a released node joined")?;
        self.lock(released, 3)
    }
}
