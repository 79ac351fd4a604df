//! Moves the subscriptions of a lost node to the node that was rebuilt in its place.
//!
//! The rebuilt node has a new id but the old name. A second node that merely shares the name must not lose its
//! subscriptions during an outage, so only a node that this one has never met counts as its predecessor.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{Name, NodeId, Realm, report};

use super::announcement::Announcement;
use super::assignment::Assignments;
use super::registry::Registry;
use crate::store::{Destination, Ledger};

/// Time for which a predecessor must be absent. A node that has just joined learns the lists before the members.
const ABSENT_SECS_MIN: u64 = 10;

/// Time for which members may still report a predecessor as alive, if it was rebuilt quickly.
const STALE_LIVENESS_SECS: u64 = 60;

/// The other nodes with this node's name.
pub(crate) struct Namesakes {
    assignments: Arc<Assignments>,
    history: BTreeMap<NodeId, Presence>,
}

#[derive(Clone, Copy, Default)]
struct Presence {
    /// Total time as a member.
    present_secs: u64,
    /// Time since it was last a member, or this node last had no peers.
    absent_secs: u64,
}

impl Namesakes {
    /// Counts the namesakes from earlier runs as met, since their history is not stored.
    pub(crate) fn at_start(assignments: Arc<Assignments>) -> Self {
        let met = Presence { present_secs: u64::MAX, absent_secs: 0 };
        let history = namesakes(&assignments.registry).into_iter().map(|node| (node, met)).collect();
        Self { assignments, history }
    }

    /// Takes over from absent nodes that have this node's name, for each subscription that both have. Returns the new
    /// announcement, if there is one. Must be called once a second, because it counts how long they have been absent.
    pub(crate) fn succeed(&mut self, has_peers: bool) -> Option<Announcement> {
        let Self { assignments, history } = self;
        let context = &assignments.registry.context;
        let namesakes = namesakes(&assignments.registry);
        history.retain(|node, _| namesakes.contains(node));
        let mut announcement = None;
        for node in namesakes {
            let Presence { present_secs, absent_secs } = history.entry(node).or_default();
            if context.liveness.is_present(&node) {
                *present_secs = present_secs.saturating_add(1);
                *absent_secs = 0;
                continue;
            }
            *absent_secs = if has_peers { *absent_secs + 1 } else { 0 };
            if *present_secs > STALE_LIVENESS_SECS || *absent_secs < ABSENT_SECS_MIN {
                continue;
            }
            let recreated = recreated(&context.store.ledger(), node);
            for (realm, name) in recreated {
                // If the policy forbids the move, the health check reports the backlog.
                let Ok(Some(moved)) = assignments.take_over(&realm, node, &name) else { continue };
                report!(
                    context.events,
                    Info,
                    "durable_inherited",
                    "took over a durable subscription from an absent node with this node's name",
                    name = name,
                    owner = node,
                );
                announcement = Some(moved);
            }
        }
        announcement
    }
}

fn namesakes(registry: &Registry) -> Vec<NodeId> {
    let table = registry.table.lock();
    let namesakes =
        table.iter().filter(|it| it.owner != registry.context.me && it.list.node_name == registry.node_name);
    namesakes.map(|announcement| announcement.owner).collect()
}

/// Returns the open subscriptions of `node` for which this node has one with the same name and patterns.
fn recreated(ledger: &Ledger, node: NodeId) -> Vec<(Realm, Name)> {
    let all = || ledger.readers().map(|(_, reader)| &reader.destination);
    let has_twin = |old: &&Destination| {
        all().any(|own| {
            own.is_local()
                && !own.is_unannounced
                && own.realm == old.realm
                && own.definition.name == old.definition.name
                && own.definition.patterns == old.definition.patterns
        })
    };
    all()
        .filter(|old| old.remote_owner() == Some(node) && !old.is_closed && !old.is_discarded)
        .filter(|old| !old.definition.is_proxy())
        .filter(has_twin)
        .filter_map(|old| Some((Realm::from_wire(&old.realm).ok()?, old.definition.name.parse().ok()?)))
        .collect()
}
