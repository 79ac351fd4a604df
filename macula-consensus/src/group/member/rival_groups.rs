//! Detects a second group in the same realm.
//!
//! ```text
//! member of A ── which group? (I am in A) ──▶ member of B
//!             ◀─ B ──────────────────────────
//!             ◀─ which group? (I am in B) ───
//! ```
//!
//! A node does not look for a group until it needs one. Members therefore query every node once, which makes
//! that node start discovery and become available as a replacement voter. In a mesh with private or
//! metered nodes, only the leader does so, and the periodic scans spare those nodes unless they are members.

use std::collections::BTreeSet;

use macula_proto::NodeId;
use macula_proto::sort::CollectTree as _;
use macula_transport::Transport;

use super::refresh::{RIVAL_SCAN_INTERVAL, RivalScan};
use super::run::Participant;
use crate::LogStore;
use crate::group::member::refresh::REFRESH_INTERVAL_MAX;
use crate::group::member::run::Running;
use crate::group::peers::is_costly;
use crate::group::wire::messenger::DISCOVERY_FANOUT;
use crate::raft::GroupStatus;

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Scans for rival groups if a scan is due.
    pub(crate) async fn scan_for_rivals(
        &self,
        running: &Running<S>,
        status: &GroupStatus,
        last: &mut RivalScan,
    ) {
        let now = self.agent.env.clock.now();
        let me = self.agent.me();
        last.was_quiet = false;
        // If this member has lost contact, the group may have continued without it.
        let is_alone = !running.has_contact(status);
        let newcomers = self.newcomers(last, status.is_leader() || is_alone);
        let rival_hint = self.agent.state.lock().rival_hint.take();
        let rival = self.agent.rival();
        let is_hinted = is_alone || rival_hint.is_some() || rival.is_some() || !newcomers.is_empty();
        if !is_hinted && !self.is_new(running) && now.since(last.at) < RIVAL_SCAN_INTERVAL {
            return;
        }
        last.at = now;
        // Query a random node, the leader and one other member. That member may have been recovered into a
        // new group without this node.
        let mut targets = self.messenger.discovery_targets(1);
        if !is_alone {
            let networks = self.agent.env.peers.networks();
            targets.retain(|node| !networks.get(node).is_some_and(is_costly));
        }
        let members = status.voters.iter().chain(&status.learners).map(|member| member.node);
        targets.extend(self.agent.sample(&members.filter(|node| *node != me).collect::<Vec<_>>(), 1));
        targets.extend(status.leader.map(|leader| leader.node));
        targets.extend(rival_hint.into_iter().chain(rival.map(|rival| rival.node)).chain(newcomers));
        self.query_for_rivals(targets).await;
    }

    /// Queries only the nodes that there is a reason to query.
    pub(crate) async fn scan_while_quiet(&self, status: &GroupStatus, last: &mut RivalScan) {
        let now = self.agent.env.clock.now();
        let mut targets: BTreeSet<_> = self.newcomers(last, status.is_leader()).into_iter().collect_tree();
        targets.extend(self.agent.state.lock().rival_hint.take());
        let is_due = now.since(last.at) >= REFRESH_INTERVAL_MAX;
        if is_due && status.is_leader() {
            targets.extend(self.messenger.discovery_targets(1));
        }
        // The leader's last report of silent members may predate the quiet state.
        if is_due || !last.was_quiet {
            targets.extend(status.leader.map(|leader| leader.node));
            last.at = now;
        }
        last.was_quiet = true;
        targets.extend(self.agent.rival().map(|rival| rival.node));
        self.query_for_rivals(targets).await;
    }

    /// Returns the next nodes that have not been queried since they appeared, and marks them as queried. A
    /// member that `is_responsible` does so even if traffic must be saved.
    fn newcomers(&self, last: &mut RivalScan, is_responsible: bool) -> Vec<NodeId> {
        let others: BTreeSet<NodeId> =
            self.agent.env.peers.others(&self.agent.realm).into_iter().collect_tree();
        last.queried.retain(|node| others.contains(node));
        let newcomers: Vec<NodeId> = others.difference(&last.queried).copied().collect();
        if !newcomers.is_empty() && !is_responsible && self.agent.saves_traffic() {
            last.queried = others;
            return Vec::new();
        }
        let newcomers = self.agent.sample(&newcomers, DISCOVERY_FANOUT);
        last.queried.extend(&newcomers);
        newcomers
    }

    async fn query_for_rivals(&self, mut targets: BTreeSet<NodeId>) {
        let me = self.agent.me();
        let rival = self.agent.rival();
        targets.remove(&me);
        let replies = self.messenger.discover(targets).await;
        let Some(found) = self.agent.rival().filter(|_| rival.is_none()) else { return };
        // Query the rival's voters too, so that they query back and notice the conflict.
        let infos = replies.into_iter().filter_map(|(_, reply)| reply.info);
        let voters = infos.filter(|info| info.group == found.group).flat_map(|info| info.voters);
        self.messenger.discover(voters.map(|voter| voter.node).filter(|node| *node != me).collect()).await;
    }
}
