//! Detects a second group in the same realm.
//!
//! ```text
//! member of A ── which group? (I am in A) ──▶ member of B
//!             ◀─ B ──────────────────────────
//!             ◀─ which group? (I am in B) ───
//! ```
//!
//! A node does not look for a group until it needs one. Members therefore query every node once, which makes
//! that node start discovery and become available as a replacement voter.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use macula_transport::Transport;

use crate::LogStore;
use crate::group::member::agent::Agent;
use crate::group::member::run::{DISCOVERY_FANOUT, Running};
use crate::raft::GroupStatus;

/// Interval between scans while nothing suggests a rival group.
pub(crate) const RIVAL_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// State of the last scan.
pub(crate) struct RivalScan {
    at: Timestamp,
    /// Present nodes that have already been queried.
    queried: BTreeSet<NodeId>,
}

impl RivalScan {
    pub(crate) const fn at(at: Timestamp) -> Self {
        Self { at, queried: BTreeSet::new() }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Scans for rival groups if a scan is due.
    pub(crate) async fn scan_for_rivals(
        &self,
        running: &Running<S>,
        status: &GroupStatus,
        last: &mut RivalScan,
    ) {
        let now = self.env.clock.now();
        let me = self.me();
        let others: BTreeSet<NodeId> = self.env.peers.others(&self.realm).into_iter().collect();
        last.queried.retain(|node| others.contains(node));
        let newcomers: Vec<NodeId> = others.difference(&last.queried).copied().collect();
        let newcomers = self.sample(&newcomers, DISCOVERY_FANOUT);
        last.queried.extend(&newcomers);
        // If this member has lost contact, the group may have continued without it.
        let is_alone = !running.has_contact(status);
        let rival_hint = self.state.lock().rival_hint.take();
        let rival = self.rival();
        let is_hinted = is_alone || rival_hint.is_some() || rival.is_some() || !newcomers.is_empty();
        if !is_hinted && !self.is_new(running) && now.since(last.at) < RIVAL_SCAN_INTERVAL {
            return;
        }
        last.at = now;
        // Query a random node, the leader and one other member. That member may have been recovered into a
        // new group without this node.
        let mut targets = self.discovery_targets(1);
        let members = status.voters.iter().chain(&status.learners).map(|member| member.node);
        targets.extend(self.sample(&members.filter(|node| *node != me).collect::<Vec<_>>(), 1));
        targets.extend(status.leader.map(|leader| leader.node));
        targets.extend(rival_hint.into_iter().chain(rival.map(|rival| rival.node)).chain(newcomers));
        targets.remove(&me);
        let replies = self.discover(targets).await;
        let Some(found) = self.rival().filter(|_| rival.is_none()) else { return };
        // Query the rival's voters too, so that they query back and notice the conflict.
        let infos = replies.into_iter().filter_map(|(_, reply)| reply.info);
        let voters = infos.filter(|info| info.group == found.group).flat_map(|info| info.voters);
        self.discover(voters.map(|voter| voter.node).filter(|node| *node != me).collect()).await;
    }
}
