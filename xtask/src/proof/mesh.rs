//! Operations on a [`Mesh`] that only the proof scenarios need.

use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;
use macula_testkit::network::Network;
use serde_json::Value;

use super::rig::Rig;
use super::usage::{self, Usage};
use crate::mesh::{Mesh, NodeProcess, Settings};

/// Upper bound on any wait in a scenario.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

impl Mesh {
    /// Starts `count` directly connected nodes and waits for membership to converge.
    pub(super) fn direct(rig: &Rig, count: usize, settings: Settings) -> Result<Self, String> {
        Self::new(&rig.binary()?, &rig.home()?, count, settings).join()
    }

    /// Like [`Mesh::direct`], but routes all packets through a relay.
    pub(super) fn behind_relay(
        rig: &Rig,
        count: usize,
        settings: Settings,
    ) -> Result<(Self, Network), String> {
        let mut mesh = Self::new(&rig.binary()?, &rig.home()?, count, settings);
        let addrs: Vec<_> = mesh.nodes.iter().map(|node| node.addr).collect();
        let network = Network::between(&addrs).map_err(|error| format!("cannot start the relay: {error}"))?;
        for (node, front) in mesh.nodes.iter_mut().zip(&network.fronts) {
            node.advertise = Some(front.to_string());
            // Hole punching would find the nodes' real addresses, and so bypass the injected faults.
            node.env.push(("MACULA_RELAY_ENABLED", "false".into()));
        }
        Ok((mesh.join()?, network))
    }

    /// Sends a GET request to the admin API of the node at index `at`.
    pub(super) fn get(&self, at: usize, path: &str) -> Result<Value, String> {
        self.nodes[at].admin().get(path)
    }

    /// Bootstraps the Raft group on the first node and waits until every node is a voter.
    pub(super) fn bootstrap_group(&self) -> Result<(), String> {
        super::application::append(&self.nodes[0].admin(), "founding", &["first".into()], TIMEOUT)?;
        let voters = |groups: Value| groups[0]["voters"].as_array().map(Vec::len);
        let all_vote = || self.get(0, "/v1/groups").ok().and_then(voters) == Some(self.nodes.len());
        wait("all nodes are voters", all_vote).map(drop)
    }

    /// Reads the payloads of `log` through the node at index `at`.
    pub(super) fn read_log(&self, rig: &Rig, at: usize, log: &str) -> Result<Vec<String>, String> {
        let socket = self.nodes[at].admin().socket().display().to_string();
        let printed = rig.ctl(&["--node", &socket, "log", "read", log, "-o", "ndjson"])?;
        let payload = |line: &str| {
            let entry = serde_json::from_str::<Value>(line).unwrap_or_default();
            entry["payload"].as_str().map(str::to_owned).ok_or_else(|| format!("`{line}` is not a log entry"))
        };
        printed.lines().map(payload).collect()
    }

    /// Returns the combined resource usage of all nodes since they started.
    pub(super) fn usage(&self) -> Result<Usage, String> {
        let pids: Vec<_> = self.nodes.iter().filter_map(NodeProcess::pid).collect();
        usage::of_processes(&pids).ok_or_else(|| "a node exited unexpectedly".to_owned())
    }

    fn join(mut self) -> Result<Self, String> {
        let seed = self.nodes[0].seed_addr();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.start((at > 0).then_some(seed.as_str()))?;
        }
        wait("membership has converged", || self.is_converged())?;
        Ok(self)
    }
}

/// Polls `condition` until it holds, and returns the time that took. `expected` describes it in the timeout
/// error.
pub(super) fn wait(expected: &str, mut condition: impl FnMut() -> bool) -> Result<Duration, String> {
    let started = Instant::now();
    retry(TIMEOUT, || condition().then(|| started.elapsed()).ok_or(()))
        .map_err(|()| format!("timed out after {TIMEOUT:?} waiting until {expected}"))
}
