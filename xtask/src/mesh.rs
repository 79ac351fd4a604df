//! A mesh of `macula_ctl` processes, shared by `chaos`, `proof`, `compat` and `nat`.

mod node;
pub(crate) mod traffic;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::Ordering;

pub(crate) use node::{NodeProcess, Phase, Settings};
use traffic::Traffic;

/// Nodes named `n0`, `n1` and so on. Dropping the mesh kills them.
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<NodeProcess>,
}

impl Mesh {
    /// Creates `count` nodes without starting them.
    pub(crate) fn new(binary: &Path, home: &Path, count: usize, settings: Settings) -> Self {
        Self {
            nodes: (0..count).map(|n| NodeProcess::new(binary, home, format!("n{n}"), settings)).collect(),
        }
    }

    /// Starts the node at index `at` and attaches the subscriber and echo service of `traffic` to it.
    pub(crate) fn start(&mut self, at: usize, seed: Option<&str>, traffic: &Traffic) -> Result<(), String> {
        let node = &mut self.nodes[at];
        node.start(seed)?;
        node.last_probe = traffic.attach(&node.admin())?;
        self.route(traffic);
        Ok(())
    }

    /// Restricts `traffic` to the nodes that are up.
    pub(crate) fn route(&self, traffic: &Traffic) {
        traffic.set_nodes(self.up().map(|at| self.nodes[at].admin()).collect());
    }

    /// Returns the indices of the nodes in `phase`.
    pub(crate) fn in_phase(&self, phase: Phase) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |at| self.nodes[*at].phase == phase)
    }

    pub(crate) fn up(&self) -> impl Iterator<Item = usize> {
        self.in_phase(Phase::Up)
    }

    pub(crate) fn up_ids(&self) -> BTreeSet<String> {
        self.up().map(|at| self.nodes[at].id.clone()).collect()
    }

    /// Checks that the member list of each node in `indices` consists of exactly those nodes.
    pub(crate) fn check_members(&self, indices: impl IntoIterator<Item = usize>) -> Result<(), String> {
        let nodes: Vec<_> = indices.into_iter().map(|at| &self.nodes[at]).collect();
        let expected: BTreeSet<_> = nodes.iter().map(|node| node.id.clone()).collect();
        let name = |id: &String| self.nodes.iter().find(|node| node.id == *id).map_or("?", |node| &node.name);
        let names = |ids: &BTreeSet<String>| ids.iter().map(name).collect::<BTreeSet<_>>();
        for node in nodes {
            let seen = node.members().map_err(|error| format!("{} does not respond: {error}", node.name))?;
            if seen != expected {
                return Err(format!(
                    "{} sees {:?} instead of {:?}",
                    node.name,
                    names(&seen),
                    names(&expected)
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the nodes that are up see exactly each other as members.
    pub(crate) fn is_converged(&self) -> bool {
        self.check_members(self.up()).is_ok()
    }

    /// Publishes probe `number` from `publisher` and checks that every node that is up has received it.
    ///
    /// Delivery is asynchronous, so callers retry with the same number.
    pub(crate) fn check_probe(&self, publisher: usize, number: u64) -> Result<(), String> {
        let from = &self.nodes[publisher];
        traffic::probe(&from.admin(), number)
            .map_err(|error| format!("{} cannot publish: {error}", from.name))?;
        let missing: Vec<_> = self
            .up()
            .map(|at| &self.nodes[at])
            .filter(|node| node.last_probe.load(Ordering::Relaxed) < number)
            .map(|node| node.name.as_str())
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(format!("messages from {} do not reach {}", from.name, missing.join(", ")))
    }
}
