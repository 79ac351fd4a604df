//! Tracks the other gateways, and chooses the replicas among them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::gateway::SESSIONS_PROCEDURE;
use macula::membership::{EventError, EventReceiver, MemberState};
use macula::network::{MemberNetwork, Reachability};
use macula::rpc::RegisterOptions;
use macula::{Call, NodeId};
use macula_proto::erase::boxed;
use macula_proto::pacing::pause_after_scan;
use macula_proto::sort::CollectTree as _;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::answer::answer;
use super::contacts::Survey;
use super::foreign::ForeignMembers;
use super::peer::{EncodedNote, Peer};
use super::ranking::Location;
use super::roster::{Members, Roster};
use super::{REPLICAS, Replication};
use super::{find, peer};
use crate::delivery::SessionName;
use crate::protocol::Duty;
use crate::session::Sessions;
use crate::session::site_wills::{serve_wills, upload_wills};

/// Interval between reviews of the other gateways. Most of them need no [lookup](Roster).
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between lookups while the directory does not answer.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before looking up a new gateway. It lets the directory catch up, and limits the lookups that peers can trigger
/// to ten per second.
const DISCOVERY_DELAY: Duration = Duration::from_millis(100);

/// Time after which a gateway that has found no other node continues alone.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(15);

impl Replication {
    /// Serves and tracks the other gateways until the node stops. For `reclaiming`, see [`Sessions::query_owners`].
    pub(crate) async fn run(self, sessions: Sessions, mut reclaiming: Option<TaskTrackerToken>) {
        let node = &self.0.node;
        tokio::spawn(boxed(self.0.lapses.clone().run(node.closed())));
        serve_wills(sessions.host());
        tokio::select! {
            () = node.closed().cancelled_owned() => return,
            () = self.0.is_wanted.notified() => {}
            () = self.keep_registry_only(&sessions) => {}
        }
        upload_wills(sessions.host(), sessions.wills());
        let options =
            RegisterOptions { description: "gateways: sessions of clients".into(), ..Default::default() };
        let asked = (node.clone(), sessions.clone());
        let handler = move |call: Call| answer(asked.0.clone(), asked.1.clone(), call);
        let registered = match node.operator().scope() {
            Some(_) => node.operator().proxy().serve_unlisted(handler),
            None => node.register_in(node.realm(), SESSIONS_PROCEDURE, options, handler).await,
        };
        match &registered {
            Ok(_) => node.operator().proxy().advertise(),
            Err(error) => tracing::warn!(%error, "could not register the procedure for session takeover"),
        }
        if timeout_at(self.0.started + find::JOIN_TIMEOUT, node.operator().proxy().site_found())
            .await
            .is_err()
        {
            // Local clients must not wait for the uplink.
            reclaiming = None;
        }
        let _ = timeout(ARRIVAL_TIMEOUT, node.operator().proxy().site_found()).await;
        let closed = node.closed();
        let mut events = node.member_events();
        let mut met = node.operator().scope().map(|scope| scope.watch_met());
        let begun = Instant::now();
        let mut roster = Roster::default();
        while !closed.is_cancelled() {
            // One review covers all the events so far.
            while let Ok(Some(_)) | Err(EventError::Lagged(_)) = events.try_recv() {}
            let has_found = self.discover(&sessions, &mut roster).await;
            let may_begin = has_found || begun.elapsed() > ARRIVAL_TIMEOUT;
            if may_begin && !self.0.has_discovered.send_replace(true) {
                tokio::spawn(boxed(sessions.clone().query_owners(reclaiming.take())));
                tokio::spawn(boxed(
                    node.closed().run_until_cancelled_owned(sessions.clone().return_foreign()),
                ));
                self.announce_self();
            }
            self.reconcile(&sessions);
            // The only gateway of a scope has no sessions to share, so the other sites rarely concern it.
            let is_alone = node.operator().scope().is_some_and(|scope| scope.members().len() <= 1);
            let pause = if is_alone { pause_after_scan(node.members().len()) } else { Duration::ZERO };
            tokio::select! {
                () = closed.cancelled() => {}
                () = sleep(if has_found { DISCOVERY_INTERVAL.max(pause) } else { DISCOVERY_RETRY_INTERVAL }) => {}
                () = self.membership_change(&mut events, pause) => {}
                Some(()) = async { met.as_mut()?.changed().await.ok() } => {}
                () = self.0.has_newcomer.notified() => sleep(DISCOVERY_DELAY).await,
            }
        }
    }

    /// Waits for a membership event. During `pause`, only those about this node and the members that it talks to count.
    async fn membership_change(&self, events: &mut EventReceiver, pause: Duration) {
        let node = &self.0.node;
        let resume_at = Instant::now() + pause;
        let earlier_peers = if pause.is_zero() { Vec::new() } else { node.operator().peers() };
        while let Ok(event) = events.recv().await {
            let id = event.member().id();
            if Instant::now() >= resume_at
                || id == node.node_id()
                || earlier_peers.iter().any(|peer| peer.id == id)
                || node.operator().path_to(&id).is_some()
            {
                return;
            }
        }
    }

    /// Contacts the gateways whose sessions this one should replicate. If that fails, they discover it within
    /// [`DISCOVERY_INTERVAL`].
    fn announce_self(&self) {
        let gateways = self.0.gateways.borrow().clone();
        for id in gateways.into_iter().filter(|id| self.is_replica_for(id)) {
            let node = self.0.node.clone();
            tokio::spawn(boxed(async move { peer::notify(&node, id, &[]).await }));
        }
    }

    /// Updates the set of gateways. Returns `false` if the directory was needed and did not answer.
    async fn discover(&self, sessions: &Sessions, roster: &mut Roster) -> bool {
        let node = &self.0.node;
        let me = node.node_id();
        // A member without network information or a gateway tag is treated as an older release. Read both before
        // and after the member list, so that a member that joins or dies in between is still covered.
        let mut networks = node.operator().member_networks();
        let mut advertised = node.operator().proxy().advertised();
        let instances: BTreeMap<NodeId, u64> =
            node.members().iter().map(|member| (member.id(), member.instance)).collect_tree();
        networks.extend(node.operator().member_networks());
        advertised.extend(node.operator().proxy().advertised());
        let foreign = ForeignMembers::of(node, &networks);
        let mut reported = instances.clone();
        reported.retain(|id, _| foreign.is_gateway(id));
        *self.0.foreign.lock() = foreign;
        if let Some(scope) = node.operator().scope() {
            // The gateways of a scope work together as on one LAN, whatever their uplinks.
            networks = scope.members().into_iter().map(|id| (id, MemberNetwork::default())).collect_tree();
        }
        let survey = Survey::of(node, &networks, &advertised);
        self.0.contacts.lock().update(&survey);
        self.0.needs_legacy_ranges.store(survey.has_legacy_gateway, Relaxed);
        let mut members = Members { instances: instances.clone(), advertised };
        let has_met = |id: &NodeId| node.operator().scope().is_none_or(|scope| scope.has_met(id));
        members.instances.retain(|id, _| *id != me && !self.is_foreign(id) && has_met(id));
        let is_lookup_due = roster.update(&members);
        let callers = std::mem::take(&mut *self.0.unknown_callers.lock());
        roster.await_joins(&callers, &instances);
        let is_unlisted = |id| members.instances.contains_key(id) && !roster.listed().contains_key(id);
        let mut has_found = true;
        // In a fleet, a caller's tag is awaited instead, since a lookup would return the gateways of all sites.
        let is_lookup_due = is_lookup_due || survey.remote.is_empty() && callers.iter().any(is_unlisted);
        if is_lookup_due && node.operator().scope().is_none() {
            match node.operator().providers(SESSIONS_PROCEDURE).await {
                Ok(providers) => roster.confirm(providers.iter().map(|it| it.contact.id), &members),
                Err(_) => has_found = false,
            }
        }
        let listed = roster.listed();
        sessions.remember_gateways(&listed.keys().copied().collect::<Vec<_>>());
        reported.extend(listed);
        // A node that is leaving loses its members, which must not count as an outage.
        let is_leaving = node.operator().is_shutting_down();
        if !is_leaving {
            self.0.lapses.with(|lapses| lapses.update(&reported, self.uptime()));
        }
        let live = listed.keys().copied().chain([me]);
        let mut chosen = {
            let mut ranking = self.0.ranking.lock();
            ranking.update(
                live.map(|id| (id, Location::new(networks.get(&id), members.advertised.contains_key(&id)))),
            );
            let has_older = node.operator().older_members().iter().any(|id| listed.contains_key(id));
            if self.0.has_older.swap(has_older, Relaxed) != has_older {
                sessions.inbox().update();
            }
            ranking.replicas_for(&me)
        };
        chosen.truncate(REPLICAS);
        // With older releases, a replica may be at another site.
        chosen.iter().for_each(|id| self.relate(*id));
        self.update_registries(sessions, &survey, &instances);
        let rest: Vec<NodeId> = listed.keys().copied().filter(|id| !chosen.contains(id)).collect();
        self.0.gateways.send_replace([&chosen[..], &rest].concat());
        self.choose(&chosen, &instances, sessions);
        self.follow(&mut self.0.rest.lock(), &rest, &instances, sessions);
        // If this gateway is private and has lost all public members, its own uplink has probably failed. In
        // that case, only take over sessions from gateways on the same uplink.
        let reachability = |id: &NodeId| networks.get(id).map(|network| network.reachability);
        let is_cut_off = reachability(&me) == Some(Reachability::Private)
            && !instances.keys().any(|id| reachability(id) == Some(Reachability::Public));
        let can_detect_failure =
            |owner: &NodeId| !is_cut_off || self.0.ranking.lock().are_neighbours(owner, &me);
        let has_new_contact = roster.has_new_contact(self.0.contacts.lock().unrelated());
        let is_alive = |owner: &NodeId| instances.contains_key(owner) || roster.joining.contains_key(owner);
        let duty = |owner: &NodeId| match Duty::of(is_alive(owner), self.rank(owner), REPLICAS) {
            Duty::Succeed if !can_detect_failure(owner) => Duty::Replicate,
            duty => duty,
        };
        if !is_leaving {
            sessions.review_owners(duty, has_new_contact);
        }
        sessions.end_retired(false);
        has_found
    }

    /// Makes `chosen` the replicas of this gateway's sessions.
    fn choose(&self, chosen: &[NodeId], instances: &BTreeMap<NodeId, u64>, sessions: &Sessions) {
        let mut peers = self.0.peers.lock();
        let (has_lost_some, new) = self.follow(&mut peers, chosen, instances, sessions);
        self.0.has_peers.store(!peers.is_empty(), Relaxed);
        drop(peers);
        if has_lost_some || !new.is_empty() {
            sessions.replicas_changed(|note| {
                let note = Arc::new(EncodedNote::from(note));
                new.iter().for_each(|peer| peer.notify(note.clone()));
            });
        }
    }

    /// Updates `peers` to the current instances of `chosen`. Returns whether any were removed, and those that were
    /// added.
    fn follow(
        &self,
        peers: &mut BTreeMap<NodeId, Arc<Peer>>,
        chosen: &[NodeId],
        instances: &BTreeMap<NodeId, u64>,
        sessions: &Sessions,
    ) -> (bool, Vec<Arc<Peer>>) {
        let before = peers.len();
        peers.retain(|id, peer| {
            let is_usable = chosen.contains(id) && peer.is_usable(instances.get(id).copied());
            if !is_usable {
                peer.give_up();
            }
            is_usable
        });
        let has_lost_some = peers.len() < before;
        let mut new = Vec::new();
        for id in chosen {
            if let (Entry::Vacant(place), Some(instance)) = (peers.entry(*id), instances.get(id)) {
                new.push(
                    place.insert(Peer::new(self.0.node.clone(), *id, *instance, sessions.clone())).clone(),
                );
            }
        }
        (has_lost_some, new)
    }
}

impl Sessions {
    /// Records that `found` are gateways, and returns them in order with all that were recorded earlier. A
    /// gateway is remembered until it leaves, or the membership forgets it.
    pub fn remember_gateways(&self, found: &[NodeId]) -> Vec<NodeId> {
        let inner = &self.replication().0;
        let gone = inner.node.operator().gone_members();
        let dead = gone.iter().filter(|member| member.state == MemberState::Dead);
        let mut members: BTreeSet<NodeId> = dead.map(macula::Member::id).collect();
        members.extend(inner.node.members().iter().map(macula::Member::id));
        let mut seen = inner.seen.lock();
        seen.retain(|id| members.contains(id));
        seen.extend(found.iter().copied());
        seen.iter().copied().collect()
    }

    /// Updates the registries if they have led `caller` to a session that has ended.
    pub(super) fn prune_if_unknown(&self, caller: NodeId, name: &SessionName) {
        if self.replication().is_distant(&caller) && self.known(name).is_none() {
            self.replication().0.registries.prune();
        }
    }
}
