//! How members notice another group of the same realm.
//!
//! ```text
//!   who looks around ── where is the group? mine is A ──▶ a member of B
//!                    ◀── mine is B ───────────────────── and where is yours?
//! ```
//!
//! A node that needs no group does not look for one. So members ask each node once which it knows: then that one looks as well, and can take
//! the place of a voter that dies.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use macula_transport::Transport;

use crate::consensus::LogStore;
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::member::run::{ASKED_AT_ONCE, Running};
use crate::consensus::raft::GroupStatus;

/// Between two looks for another group of the same realm, while nothing hints at one.
pub(crate) const FOREIGN_PAUSE: Duration = Duration::from_secs(10);

/// What a member saw when it last looked around.
pub(crate) struct Lookout {
    at: Timestamp,
    /// Of the nodes that are there, those that it has asked.
    asked: BTreeSet<NodeId>,
}

impl Lookout {
    pub(crate) const fn at(at: Timestamp) -> Self {
        Self { at, asked: BTreeSet::new() }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Looks for other groups, if it is time.
    pub(crate) async fn look_out(&self, running: &Running<S>, status: &GroupStatus, last: &mut Lookout) {
        let now = self.env.clock.now();
        let me = self.me();
        let others: BTreeSet<NodeId> = self.env.peers.others(&self.realm).into_iter().collect();
        last.asked.retain(|node| others.contains(node));
        let newcomers: Vec<NodeId> = others.difference(&last.asked).copied().collect();
        let newcomers = self.sample(&newcomers, ASKED_AT_ONCE);
        last.asked.extend(&newcomers);
        // While nobody leads, the group may be going on without this node.
        let is_alone = !running.is_in_touch(status);
        let stranger = self.state.lock().stranger.take();
        let foreign = self.foreign();
        let is_hinted = is_alone || stranger.is_some() || foreign.is_some() || !newcomers.is_empty();
        if !is_hinted && !self.is_new(running) && now.since(last.at) < FOREIGN_PAUSE {
            return;
        }
        last.at = now;
        // Anybody, the leader, and one of the other members, which may have been recovered without this one.
        let mut asked = self.some_others(1);
        let members = status.voters.iter().chain(&status.learners).map(|member| member.node);
        asked.extend(self.sample(&members.filter(|node| *node != me).collect::<Vec<_>>(), 1));
        asked.extend(status.leader.map(|leader| leader.node));
        asked.extend(stranger.into_iter().chain(foreign.map(|foreign| foreign.node)).chain(newcomers));
        asked.remove(&me);
        let replies = self.look_around(asked).await;
        let Some(found) = self.foreign().filter(|_| foreign.is_none()) else { return };
        // The others of that group ask back, and then know as well.
        let infos = replies.into_iter().filter_map(|(_, reply)| reply.info);
        let voters = infos.filter(|info| info.group == found.group).flat_map(|info| info.voters);
        self.look_around(voters.map(|voter| voter.node).filter(|node| *node != me).collect()).await;
    }
}
