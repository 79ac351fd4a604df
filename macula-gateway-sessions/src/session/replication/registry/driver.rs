//! Keeps this gateway's entries in the registries up to date, and answers for its own registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use macula::network::Reachability;
use macula::{Call, HandlerError, NodeId, Reply};
use macula_gateway_clients::client_requests::NO_GATEWAY;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, Capabilities};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Answer, Located, Lookup, Registration, RegistrationShared, Status};
use crate::delivery::SessionName;
use crate::protocol::{NAMES_MAX, NameHash, Names};
use crate::session::Sessions;
use crate::session::replication::contacts::Survey;
use crate::session::replication::find::request_to;
use crate::session::replication::note::Request;
use crate::session::replication::{PEER_TIMEOUT, Replication};

/// Maximum number of names that are added in one request.
const BATCH_NAMES: usize = 1_024;

/// How long a name stays listed without a session, which may be on its way from another gateway.
const RECENT_FOR: Duration = Duration::from_secs(60);

/// Number of names that can be added, beyond the length of the last list, before the outdated ones are removed.
const OUTDATED_NAMES_MAX: usize = 256;

/// Minimum interval between the lists that remove an outdated name which another gateway has asked for.
const PRUNE_INTERVAL: Duration = Duration::from_secs(120);

/// Minimum interval between reviews of the members on a node without listeners.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Delays after failed requests.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));

impl Replication {
    /// Keeps a registry on a node without listeners, once it is public and private gateways exist. Never returns.
    pub(in crate::session::replication) async fn keep_registry_only(&self, sessions: &Sessions) {
        let node = &self.0.node;
        let mut registration = None;
        loop {
            sleep(REVIEW_INTERVAL).await;
            let mut events = node.member_events();
            let networks = node.operator().member_networks();
            let is_public =
                networks.get(&node.node_id()).is_some_and(|it| it.reachability == Reachability::Public);
            if is_public {
                let survey = Survey::of(node, &networks, &node.operator().proxy().advertised());
                let gateways: Vec<NodeId> = survey.remote.iter().copied().collect();
                sessions.remember_gateways(&gateways);
                self.0.gateways.send_replace(gateways);
                self.update_registries(sessions, &survey, &BTreeMap::new());
                if registration.is_none() && !survey.remote.is_empty() {
                    let replication = self.clone();
                    let handler = move |call: Call| std::future::ready(replication.answer_as_registry(&call));
                    registration = node.operator().proxy().serve_registry(handler).ok();
                }
            }
            let _ = events.recv().await;
        }
    }

    fn answer_as_registry(&self, call: &Call) -> Result<Reply, HandlerError> {
        let Ok(Request::Holding(names)) = Request::read(&call.payload) else {
            return Err(HandlerError::new("this node has no listener for clients").code(NO_GATEWAY));
        };
        // Gateways that predate this capability only use the registries of gateways, so their lists are not awaited.
        for peer in self.0.node.operator().peers() {
            if !peer.capabilities.contains(Capabilities::SHARD_SURVEYS)
                && self.0.gateways.borrow().contains(&peer.id)
            {
                self.0.registries.own.lock().record(peer.id, &Names::TooMany, self.uptime());
            }
        }
        Ok(Reply::new(serde_json::to_vec(&self.on_names(call.caller, &names)).unwrap_or_default()))
    }

    /// Applies the current membership.
    pub(in crate::session::replication) fn update_registries(
        &self,
        sessions: &Sessions,
        survey: &Survey,
        instances: &BTreeMap<NodeId, u64>,
    ) {
        let registries = &self.0.registries;
        let expected = if survey.is_public { &survey.remote } else { &BTreeSet::new() };
        // A list can arrive before its gateway is discovered.
        let mut known = self.0.seen.lock().clone();
        known.extend(self.0.node.members().iter().map(macula::Member::id));
        registries.own.lock().update(expected, |id| known.contains(id), self.uptime());

        let mut state = registries.state.lock();
        state.is_public = survey.is_public;
        state.recent.retain(|_, used| used.elapsed() < RECENT_FOR);
        let is_wanted = |id: &NodeId| !survey.is_public && survey.registries.contains(id);
        state.others.retain(|id, it| is_wanted(id) && instances.get(id) == Some(&it.instance));
        if state.is_listed() {
            state.listed_until = self.uptime();
        }
        for (&id, &instance) in instances.iter().filter(|(id, _)| is_wanted(id)) {
            state.others.entry(id).or_insert_with(|| {
                let shared = Arc::<RegistrationShared>::default();
                let task = self.0.node.closed().run_until_cancelled_owned(serve(
                    sessions.clone(),
                    id,
                    shared.clone(),
                ));
                let task = tokio::spawn(boxed(async move { _ = task.await }));
                Registration { instance, shared, _task: AbortOnDropHandle::new(task) }
            });
        }
    }

    /// Registers this gateway as a holder of the sessions, and returns the distant gateways that may hold them too.
    ///
    /// The names are queued at once. The result is empty if no registry answers in time.
    pub(in crate::session::replication) fn locate(
        &self,
        names: &[SessionName],
    ) -> impl Future<Output = Located> + use<> {
        let names: Vec<NameHash> = names.iter().map(|name| NameHash::of(name.digest())).collect();
        let mut located = Located::default();
        let has_distant = self.0.gateways.borrow().iter().any(|id| self.is_distant(id));
        let mut state = self.0.registries.state.lock();
        let mut results = state.look_up(&names);
        if state.is_public {
            let own = self.0.registries.own.lock();
            located.holders.extend(own.find(&names, self.uptime()).into_keys());
            located.is_complete = own.is_complete(self.uptime());
        }
        drop(state);
        located.is_complete |= !has_distant;
        async move {
            let collect = async {
                while !located.is_complete
                    && let Some(result) = results.next().await
                {
                    let Located { holders, is_complete } = result.unwrap_or_default();
                    located.holders.extend(holders);
                    located.is_complete = is_complete;
                }
            };
            let _ = timeout(PEER_TIMEOUT, collect).await;
            located
        }
    }

    /// Records another gateway's names, and returns their other holders.
    pub(in crate::session::replication) fn on_names(&self, sender: NodeId, names: &Names) -> Answer {
        let now = self.uptime();
        let mut own = self.0.registries.own.lock();
        own.record(sender, names, now);
        let mut holders = match names {
            Names::More(names) => own.find(&names[..names.len().min(2 * BATCH_NAMES)], now),
            Names::All(names) => own.find(&names[..names.len().min(NAMES_MAX)], now),
            Names::TooMany => self.0.gateways.borrow().iter().map(|id| (*id, Vec::new())).collect_tree(),
        };
        holders.remove(&sender);
        if matches!(names, Names::All(_)) {
            holders.values_mut().for_each(Vec::clear);
        }
        Answer {
            holders: holders.into_iter().map(|(id, names)| (id.to_string(), names)).collect_tree(),
            is_complete: own.is_complete(now),
            needs_list: own.needs_list(&sender),
            latest: self.0.epochs.lock().latest(),
        }
    }

    /// Returns the names of the sessions that this gateway holds, is fetching, or may have to report a will for.
    fn list(&self, sessions: &Sessions) -> Names {
        let mut names: BTreeSet<NameHash> = self.0.registries.state.lock().recent.keys().copied().collect();
        names.extend(sessions.all().iter().map(|session| NameHash::of(session.name.digest())));
        self.0.lapses.with(|lapses| names.extend(lapses.report_log().wills().map(NameHash::of)));
        if names.len() > NAMES_MAX { Names::TooMany } else { Names::All(names.into_iter().collect()) }
    }

    async fn send_names(&self, registry: NodeId, names: Names) -> Option<Answer> {
        let request = request_to(&self.0.node, registry, Request::Holding(names).to_bytes().into());
        let reply = self.0.node.call_with(request.timeout(TIMEOUT).idempotent(true)).await;
        let reply = reply.inspect_err(|error| tracing::debug!(%error, "could not register sessions")).ok()?;
        let answer: Answer = serde_json::from_slice(&reply.payload).ok()?;
        self.observe_epoch(answer.latest);
        answer.holders().for_each(|(id, _)| self.relate(id));
        Some(answer)
    }
}

/// Keeps this gateway's list in `registry` up to date, one request at a time.
async fn serve(sessions: Sessions, registry: NodeId, shared: Arc<RegistrationShared>) {
    let replication = sessions.replication();
    let mut delay = BACKOFF.min;
    loop {
        let since = replication.0.registries.state.lock().listed_until;
        let is_retry = shared.state.lock().status == Status::Failing;
        if is_retry {
            // The list has their names.
            shared.state.lock().lookups.clear();
        }
        let names = replication.list(&sessions);
        let count = if let Names::All(names) = &names { names.len() } else { NAMES_MAX };
        if let Some(answer) = replication.send_names(registry, names).await {
            delay = BACKOFF.min;
            let was_listed = {
                let mut state = shared.state.lock();
                state.has_outdated_name = false;
                std::mem::replace(&mut state.status, Status::Listed) == Status::Listed
            };
            if !was_listed {
                let rivals = answer.holders().map(|(id, _)| id);
                replication.0.lapses.with(|lapses| rivals.for_each(|id| lapses.rival_found(&id, since)));
                replication.0.has_newcomer.notify_one();
            }
            if add_names(replication, registry, &shared, count + OUTDATED_NAMES_MAX).await {
                continue;
            }
        }
        {
            let mut state = shared.state.lock();
            state.status = Status::Failing;
            state.lookups.clear();
        }
        sleep(delay).await;
        delay = BACKOFF.after(delay);
    }
}

/// Answers lookups until a new list is due, at the latest after `names_max` names. Returns `false` if some names may not
/// have reached the registry.
async fn add_names(
    replication: &Replication,
    registry: NodeId,
    shared: &RegistrationShared,
    names_max: usize,
) -> bool {
    let begun = Instant::now();
    let mut added = BTreeSet::new();
    while added.len() < names_max {
        let mut batch = Vec::new();
        let mut names = Vec::new();
        let has_outdated_name = {
            let mut state = shared.state.lock();
            if state.status == Status::Failing {
                return false;
            }
            while names.len() < BATCH_NAMES
                && let Some(lookup) = state.lookups.pop_front()
            {
                names.extend(&lookup.names);
                batch.push(lookup);
            }
            state.has_outdated_name
        };
        if batch.is_empty() {
            tokio::select! {
                () = shared.has_work.notified() => continue,
                () = tokio::time::sleep_until(begun + PRUNE_INTERVAL), if has_outdated_name => break,
            }
        }
        added.extend(names.iter().copied());
        let Some(answer) = replication.send_names(registry, Names::More(names)).await else { return false };
        let holders: Vec<_> = answer.holders().collect();
        for Lookup { names, result } in batch {
            let holding = holders.iter().filter(|(_, held)| names.iter().any(|name| held.contains(name)));
            let holders: BTreeSet<NodeId> = holding.map(|(id, _)| *id).collect();
            if let Err(unheard) = result.send(Located { holders, is_complete: answer.is_complete }) {
                // The client was served without waiting for this answer.
                let since = replication.uptime().saturating_sub(TIMEOUT);
                for id in unheard.holders.iter().filter(|id| replication.is_distant(id)) {
                    replication.0.lapses.with(|lapses| lapses.rival_found(id, since));
                }
            }
        }
        if answer.needs_list {
            return false;
        }
    }
    true
}
