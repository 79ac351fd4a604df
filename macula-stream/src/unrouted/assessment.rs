//! Decides whether a new node has the durable subscriptions of its mesh.
//!
//! A table is only as complete as its sender's knowledge, so each comparison states the sender's *uncertainty*:
//!
//! | Sender | Uncertainty |
//! |---|---|
//! | It is *established*: it has founded its mesh, or has the table of an established seed or server outside its scope | 0 |
//! | One of its seeds has yet to answer | [`UNCERTAINTY_MAX`] |
//! | All its seeds have answered | One less than the highest among them |
//!
//! New nodes that list only each other therefore count down to zero, while those behind a cut uplink do not. Any other
//! neighbour says nothing about the mesh, since it may have been cut off for months.
//!
//! For the same reason, a scoped site that knows of a server, or of an absent key holder, believes no other site.

use macula_proto::NodeId;

/// The uncertainty of a node that may be cut off, which is also the length of the longest chain of seeds that waits with it.
pub(crate) const UNCERTAINTY_MAX: u32 = 8;

/// The peers whose tables of subscriptions a new node has, each with its uncertainty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSources(pub(super) Vec<(NodeId, u32)>);

/// A new node's knowledge of the other nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct JoinView {
    /// The nodes that have answered at its seeds, possibly including itself.
    pub seeds: Vec<NodeId>,
    /// Whether any seed has yet to answer.
    pub has_silent_seed: bool,
    /// The members of its scope.
    pub inside: Vec<NodeId>,
    /// All other members.
    pub outside: Vec<NodeId>,
    /// The members that are reachable from the internet.
    pub servers: Vec<NodeId>,
    /// Whether the node founds a mesh with its first peer, instead of waiting for an established one.
    pub may_found: bool,
    /// The members that have a scope.
    pub sites: Vec<NodeId>,
    /// The nodes that hold the authority's key, and the servers that are absent.
    pub hubs: Vec<NodeId>,
}

impl TableSources {
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().map(|(node, _)| *node)
    }

    pub(super) fn insert(&mut self, node: NodeId, uncertainty: u32) {
        match self.0.iter_mut().find(|(known, _)| *known == node) {
            // Concurrent comparisons can end out of order, and an established node stays so.
            Some((_, known)) => *known = if *known == 0 { *known } else { uncertainty },
            None => self.0.push((node, uncertainty)),
        }
    }

    /// Returns whether a peer is new too, and may be waiting for this node.
    pub(super) fn has_new_node(&self) -> bool {
        self.0.iter().any(|(_, uncertainty)| *uncertainty > 0)
    }

    /// Returns whether an established member of the scope has revealed all the others.
    pub(super) fn cover_scope(&self, view: &JoinView) -> bool {
        self.0.iter().any(|(node, uncertainty)| *uncertainty == 0 && view.inside.contains(node))
    }

    /// Returns the uncertainty of the node `me`.
    pub(super) fn uncertainty(&self, me: NodeId, view: &JoinView) -> u32 {
        let has_seeds = view.has_silent_seed || !view.seeds.is_empty();
        let is_member = |node: &NodeId| view.outside.contains(node) || view.inside.contains(node);
        let lacks_hub = !view.hubs.is_empty() && !view.hubs.iter().any(is_member);
        if view.sites.contains(&me) && (lacks_hub || view.servers.iter().any(|it| !view.sites.contains(it))) {
            let is_hub = |node: &NodeId| {
                let is_only_way =
                    view.seeds.contains(node) && !view.has_silent_seed && !view.sites.contains(node);
                view.servers.contains(node) || view.hubs.contains(node) || is_only_way
            };
            let is_informed = self
                .0
                .iter()
                .any(|(node, uncertainty)| *uncertainty == 0 && view.outside.contains(node) && is_hub(node));
            return if is_informed { 0 } else { UNCERTAINTY_MAX };
        }
        let mut highest = 0;
        for (node, uncertainty) in &self.0 {
            let is_seed = !has_seeds || view.seeds.contains(node);
            let is_outside = view.outside.contains(node);
            let is_between_sites = view.sites.contains(&me) && view.sites.contains(node);
            if is_outside
                && *uncertainty == 0
                && (is_seed && !is_between_sites || view.servers.contains(node))
            {
                return 0;
            }
            if is_seed {
                highest = highest.max(if is_member(node) { *uncertainty } else { UNCERTAINTY_MAX });
            }
        }
        let lacks_table = match has_seeds {
            true => view.seeds.iter().any(|seed| *seed != me && self.nodes().all(|node| node != *seed)),
            false => self.0.is_empty(),
        };
        if view.has_silent_seed || lacks_table {
            return UNCERTAINTY_MAX;
        }
        highest.min(UNCERTAINTY_MAX).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::from_bytes([0; 32]);
    const SIBLING: NodeId = NodeId::from_bytes([1; 32]);
    const NEIGHBOUR: NodeId = NodeId::from_bytes([2; 32]);
    const SERVER: NodeId = NodeId::from_bytes([3; 32]);

    fn assess(source: (NodeId, u32), seeds: &[NodeId], has_silent_seed: bool) -> u32 {
        let view = JoinView {
            seeds: seeds.to_vec(),
            has_silent_seed,
            inside: vec![SIBLING],
            outside: vec![NEIGHBOUR, SERVER],
            servers: vec![SERVER],
            ..JoinView::default()
        };
        TableSources(vec![source]).uncertainty(ME, &view)
    }

    #[test]
    fn only_an_established_seed_or_server_outside_the_scope_replaces_a_silent_seed() {
        assert_eq!(assess((NEIGHBOUR, 0), &[NEIGHBOUR], true), 0);
        assert_eq!(assess((SERVER, 0), &[], true), 0);
        assert_eq!(assess((NEIGHBOUR, 0), &[], true), UNCERTAINTY_MAX);
        assert_eq!(assess((NEIGHBOUR, 1), &[NEIGHBOUR], true), UNCERTAINTY_MAX);
        assert_eq!(assess((SIBLING, 0), &[SIBLING], true), UNCERTAINTY_MAX);
    }

    #[test]
    fn a_site_believes_no_neighbour_until_it_has_the_table_of_its_server() {
        let mut view = JoinView {
            inside: vec![ME, SIBLING],
            outside: vec![NEIGHBOUR],
            sites: vec![ME, SIBLING, NEIGHBOUR],
            hubs: vec![SERVER],
            ..JoinView::default()
        };
        for seed in [SIBLING, NEIGHBOUR] {
            view.seeds = vec![seed];
            assert_eq!(TableSources(vec![(seed, 0)]).uncertainty(ME, &view), UNCERTAINTY_MAX);
        }
        view.outside.push(SERVER);
        view.servers.push(SERVER);
        assert_eq!(TableSources(vec![(NEIGHBOUR, 0)]).uncertainty(ME, &view), UNCERTAINTY_MAX);
        assert_eq!(TableSources(vec![(SERVER, 0)]).uncertainty(ME, &view), 0);
    }

    #[test]
    fn a_scope_without_a_server_is_a_mesh_of_its_own() {
        assert_eq!(assess((SIBLING, 0), &[SIBLING], false), 0);
        assert_eq!(assess((SIBLING, 0), &[], false), 0, "without seeds, every peer is one");
    }

    #[test]
    fn the_uncertainty_falls_by_one_once_all_seeds_have_sent_their_tables() {
        assert_eq!(assess((SIBLING, 3), &[ME, SIBLING], false), 2);
        assert_eq!(assess((SIBLING, 3), &[SIBLING, NEIGHBOUR], false), UNCERTAINTY_MAX);
    }
}
