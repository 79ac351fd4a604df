//! Confirms a remote configuration change, or rolls it back.
//!
//! An established connection survives a wrong address or certificate, so only a new handshake confirms a change. The
//! task runs only during a trial.

use std::net::SocketAddr;
use std::time::Duration;

use macula_membership::{Member, Membership as _};
use macula_proto::erase::boxed;
use macula_proto::{NodeId, Reachability, report};
use macula_transport::tasks::TaskSet;
use macula_trust::policy::AdminLevel;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Config, SavedValues};
use crate::node::wiring::admin;
use crate::{Node, WeakNode};

/// Delay before each check. It lets changed addresses reach the other members.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for the handshakes with one witness.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of members that one check involves.
const WITNESSES_MAX: usize = 3;

impl Node {
    /// Starts checking the keys on trial, in place of any earlier check.
    pub(super) fn start_trial(&self, saved_values: &SavedValues) {
        let Some(limit) = saved_values.trial_timeout() else { return };
        let trial = run(self.downgrade(), saved_values.generation, limit);
        self.inner.runtime.spawn(boxed(self.closed().run_until_cancelled_owned(trial)));
    }

    /// Returns the reason if the trial has cost a requester its rights.
    fn lost_rights(&self, saved_values: &SavedValues) -> Option<String> {
        let operator = self.operator();
        let requesters =
            saved_values.on_trial().filter(|(key, _)| key.starts_with("security.")).map(|(_, id)| id);
        // A requester that has been revoked since has lost its rights for another reason.
        let mut members = requesters.filter(|id| operator.mesh().certificate_of(id).is_some());
        members.find_map(|id| operator.check_admin(id, AdminLevel::Operator).err())
    }

    /// Returns the members that can confirm the trial. The requester may be a laptop that is about to leave, or a
    /// neighbour in the same site, so a node that is not public counts only the most dependable kind of member.
    fn witnesses(&self, saved_values: &SavedValues) -> Vec<NodeId> {
        let membership = &self.inner.core.membership;
        let is_hub = is_public(&membership.local());
        let key_holders = self.inner.trust_store.key_holders();
        let rank = |member: &Member| match member.id() {
            id if id == self.node_id() => None,
            id if is_public(member) => Some((0, id)),
            id if key_holders.contains(&id) => Some((1, id)),
            id if saved_values.on_trial().any(|(_, requester)| requester == id) => Some((2, id)),
            id => is_hub.then_some((3, id)),
        };
        let mut ranked: Vec<_> = membership.members().iter().filter_map(rank).collect();
        ranked.sort_unstable();
        let best = ranked.first().map(|(rank, _)| *rank);
        ranked.retain(|(rank, _)| is_hub || Some(*rank) == best);
        ranked.into_iter().take(WITNESSES_MAX).map(|(_, id)| id).collect()
    }

    /// Returns whether the path to `peer` leads through a requester that is no server, and may leave at any time.
    fn is_relayed_by_requester(&self, peer: &NodeId, saved_values: &SavedValues) -> bool {
        let Some(relay) = self.operator().path_to(peer).and_then(|path| path.relay) else { return false };
        let is_server = self.members().iter().any(|member| member.id() == relay && is_public(member));
        !is_server && saved_values.on_trial().any(|(_, requester)| requester == relay)
    }

    /// Checks that a new connection between this node and a witness is possible.
    async fn check_reachable(&self, saved_values: &SavedValues) -> Result<(), String> {
        if let Some(outage) = self.operator().cut_off() {
            return Err(outage.to_string());
        }
        // Members remember former addresses and find relays, which would hide a wrong one for a while.
        let is_advertising = saved_values.on_trial().any(|(key, _)| key == "node.advertise");
        let only_at = if is_advertising { self.operator().contact().addrs } else { Vec::new() };
        if is_advertising && only_at.is_empty() {
            return Err("the node has no address to advertise".into());
        }
        let mut checks = TaskSet::default();
        for witness in self.witnesses(saved_values) {
            let check = timeout(CHECK_TIMEOUT, self.clone().handshake_with(witness, only_at.clone()));
            checks.spawn(boxed(async move { (witness, check.await) }));
        }
        let mut failure = match checks.is_empty() {
            true => "the node was not in contact with its mesh".to_owned(),
            false => "no member answered".to_owned(),
        };
        while let Some(Ok((witness, check))) = checks.join_next().await {
            match check {
                Ok(Ok(())) if self.is_relayed_by_requester(&witness, saved_values) => {
                    failure = "the node reached its mesh only through the requester".to_owned();
                }
                Ok(Ok(())) => return Ok(()),
                Ok(Err(cause)) => failure = self.operator().with_names(&cause),
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn handshake_with(self, witness: NodeId, only_at: Vec<SocketAddr>) -> Result<(), String> {
        let core = &self.inner.core;
        let is_private = core.membership.local().network().is_some_and(|it| it.is_private());
        let outcome = match core.transport.as_quic().filter(|_| is_private) {
            // Members reach a private node over the connections that it opens.
            Some(quic) if quic.probe(witness, &[]).await.is_ok() => Ok(()),
            _ => admin::ask_for_probe(&core.transport, witness, &only_at).await,
        };
        outcome.map_err(|cause| format!("node {} could not connect anew: {cause}", witness.short()))
    }

    /// Confirms or rolls back the keys on trial, unless another remote change has followed `generation`.
    fn end_trial(&self, generation: u64, outcome: Result<(), String>) {
        let guard = self.inner.config_lock.lock();
        let mut saved_values = SavedValues::clone(&self.inner.saved_values.load());
        if !self.is_on_trial(&saved_values, generation) {
            return;
        }
        let events = &self.inner.core.events;
        let keys = saved_values.trial_keys();
        match &outcome {
            Ok(()) => saved_values.confirm(&self.operator().config()),
            Err(reason) => self.roll_back(&mut saved_values, reason),
        }
        let needs_restart = outcome.is_err() && saved_values.needs_restart;
        self.store_saved_values(saved_values);
        drop(guard);
        match outcome {
            Ok(()) => report!(events, Info, "config_confirmed", "confirmed a remote change", keys = keys),
            Err(_) => self.report_rollback(),
        }
        if needs_restart && let Err(error) = self.operator().restart() {
            tracing::warn!(%error, "the rollback takes effect at the next start");
        }
    }

    fn is_on_trial(&self, saved_values: &SavedValues, generation: u64) -> bool {
        // A node that is shutting down is unreachable anyway. Its next start resumes the trial.
        saved_values.generation == generation
            && saved_values.trial_timeout().is_some()
            && !self.operator().is_shutting_down()
    }

    fn roll_back(&self, saved_values: &mut SavedValues, reason: &str) {
        let mut config = Config::clone(&self.operator().config());
        let (live, fixed): (Vec<_>, Vec<_>) =
            saved_values.roll_back(reason).into_iter().partition(|it| it.runtime);
        saved_values.needs_restart |=
            fixed.iter().any(|entry| config.get(entry.key.name).as_ref() != Ok(&entry.value));
        let changed = self.differing(&live);
        if let Err(error) = config.restore(&live).and_then(|()| self.apply_config(config, &changed)) {
            tracing::warn!(%error, "could not restore the previous configuration without a restart");
            saved_values.needs_restart = true;
        }
    }

    pub(super) fn report_rollback(&self) {
        if let Some(change) = self.inner.saved_values.load().last_rollback() {
            let events = &self.inner.core.events;
            report!(events, Warn, "config_rolled_back", "rolled back a remote change", change = change);
        }
    }
}

fn is_public(member: &Member) -> bool {
    member.network().is_some_and(|it| it.reachability == Reachability::Public)
}

async fn run(node: WeakNode, generation: u64, limit: Duration) {
    let deadline = Instant::now() + limit;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let saved_values = node.inner.saved_values.load_full();
        if !node.is_on_trial(&saved_values, generation) {
            return;
        }
        if let Some(reason) = node.lost_rights(&saved_values) {
            return node.end_trial(generation, Err(reason));
        }
        let outcome = node.check_reachable(&saved_values).await;
        if outcome.is_ok() || Instant::now() + CHECK_INTERVAL >= deadline {
            return node.end_trial(generation, outcome);
        }
    }
}
