//! A mesh of real nodes, each a process of `macula_ctl start`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::network::Network;
use super::rig::Rig;
use super::usage::{self, Usage};
use crate::process::{ASK_PATIENCE, NodeProcess, Settings};

/// Longest time that a scenario waits for anything.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// The nodes are killed when it is dropped.
pub(super) struct Mesh {
    pub(super) nodes: Vec<NodeProcess>,
}

impl Mesh {
    /// Starts nodes that reach each other directly, and waits until all know each other.
    pub(super) fn start(rig: &Rig, count: usize, settings: Settings) -> Result<Self, String> {
        Self::prepare(rig, count, settings)?.join()
    }

    /// The same, with a relay between all of them.
    pub(super) fn behind_relay(
        rig: &Rig,
        count: usize,
        settings: Settings,
    ) -> Result<(Self, Network), String> {
        let mut mesh = Self::prepare(rig, count, settings)?;
        let addrs: Vec<_> =
            mesh.nodes.iter().map(|node| SocketAddr::from((Ipv4Addr::LOCALHOST, node.port))).collect();
        let network =
            Network::between(&addrs).map_err(|error| format!("the relay did not start: {error}"))?;
        for (node, front) in mesh.nodes.iter_mut().zip(&network.fronts) {
            node.advertise = Some(front.to_string());
        }
        Ok((mesh.join()?, network))
    }

    /// Whether each of these nodes has exactly these as its members.
    pub(super) fn are_members(&self, numbers: impl IntoIterator<Item = usize>) -> bool {
        let nodes: Vec<_> = numbers.into_iter().map(|at| &self.nodes[at]).collect();
        let ids: BTreeSet<_> = nodes.iter().map(|node| node.id.clone()).collect();
        nodes.iter().all(|node| node.members().is_ok_and(|members| members == ids))
    }

    pub(super) fn is_whole(&self) -> bool {
        self.are_members(0..self.nodes.len())
    }

    /// Requests a document from a node's admin API.
    pub(super) fn get(&self, at: usize, path: &str) -> Result<Value, String> {
        self.nodes[at].admin().ask("GET", path, "", ASK_PATIENCE)
    }

    /// Has the first node found the group, and waits until all nodes vote in it.
    pub(super) fn found_group(&self) -> Result<(), String> {
        super::application::append(&self.nodes[0].admin(), "founding", &["first".into()], PATIENCE)?;
        let voters = |groups: Value| groups[0]["voters"].as_array().map(Vec::len);
        let all_vote = || self.get(0, "/v1/groups").ok().and_then(voters) == Some(self.nodes.len());
        wait("all nodes vote", all_vote).map(drop)
    }

    /// The entries of a log, as this node reads them.
    pub(super) fn read_log(&self, rig: &Rig, at: usize, log: &str) -> Result<Vec<String>, String> {
        let socket = self.nodes[at].admin().socket().display().to_string();
        let printed = rig.ctl(&["--node", &socket, "log", "read", log, "-o", "ndjson"])?;
        let payload = |line: &str| {
            let entry = serde_json::from_str::<Value>(line).unwrap_or_default();
            entry["payload"].as_str().map(str::to_owned).ok_or_else(|| format!("`{line}` is no entry"))
        };
        printed.lines().map(payload).collect()
    }

    /// What all nodes together have used since their start.
    pub(super) fn usage(&self) -> Result<Usage, String> {
        let pids: Vec<_> = self.nodes.iter().filter_map(NodeProcess::pid).collect();
        usage::of_processes(&pids).ok_or_else(|| "a node has ended".to_owned())
    }

    fn prepare(rig: &Rig, count: usize, settings: Settings) -> Result<Self, String> {
        let binary = rig.binary()?;
        let home = rig.home()?;
        let nodes = (0..count).map(|n| NodeProcess::new(&binary, &home, format!("n{n}"), settings));
        Ok(Self { nodes: nodes.collect::<Result<_, _>>()? })
    }

    fn join(mut self) -> Result<Self, String> {
        let seed = self.nodes[0].advertise.clone().unwrap_or_else(|| self.nodes[0].addr());
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.start((at > 0).then_some(seed.as_str()))?;
        }
        wait("all nodes know each other", || self.is_whole())?;
        Ok(self)
    }
}

/// Checks until `what` is true, and returns how long that took.
pub(super) fn wait(what: &str, mut is_true: impl FnMut() -> bool) -> Result<Duration, String> {
    let begun = Instant::now();
    while !is_true() {
        if begun.elapsed() > PATIENCE {
            return Err(format!("waited {PATIENCE:?} in vain until {what}"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(begun.elapsed())
}
