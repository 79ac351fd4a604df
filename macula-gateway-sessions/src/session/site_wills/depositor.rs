//! Keeps the keepers' copies of a gateway's exported and shared wills up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::plugin::Rejection;
use macula::pubsub::Scope;
use macula::{Call, HandlerError, NodeId, Reply};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::publish::Will;
use macula_gateway_clients::users::Rights;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::correction::correct_statuses;
use super::message::{BACKOFF, BYTES_MAX, Deposit, DepositedWill, WILLS_MAX, call, checksum};
use crate::session::host::Host;
use crate::session::state::Session;
use crate::session::wills::Wills;
use crate::store::SavedWill;

/// Time for which changes are collected. A client that disconnects or reconnects within it causes no traffic.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Interval between the reviews that notice changed rights and inherited sessions.
const REVIEW_INTERVAL: Duration = Duration::from_secs(30);

/// Minimum average interval between requests to one keeper, and the number of requests that may come sooner.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_BURST: u32 = 20;

struct Depositor {
    host: Arc<Host>,
    wills: Arc<Wills>,
    scope: Arc<Scope>,
    current: Mutex<CurrentWills>,
    /// Counts the reviews and the reports.
    updates: watch::Sender<u64>,
}

#[derive(Default)]
struct CurrentWills {
    wills: Vec<DepositedWill>,
    /// The keys of the wills that a plugin has rejected.
    invalid: BTreeSet<u64>,
    /// The live keepers, with the identifiers of their processes.
    keepers: BTreeMap<NodeId, u64>,
    round: u64,
}

/// The state that a keeper has confirmed.
#[derive(Default)]
struct Confirmed {
    /// `None` if the next request must have the whole list.
    wills: Option<Vec<DepositedWill>>,
    /// The keeper's process, the round and the checksum, unless the keeper has been absent since.
    summary: Option<[u64; 3]>,
}

/// Starts depositing the wills with all keepers, if the node has a scope.
pub(in crate::session) fn deposit_wills(host: &Arc<Host>, wills: &Arc<Wills>) {
    if let Some(scope) = host.node().operator().scope() {
        let depositor = Depositor {
            host: host.clone(),
            wills: wills.clone(),
            scope: scope.clone(),
            current: Mutex::default(),
            updates: watch::Sender::new(0),
        };
        host.spawn_until_closed(boxed(Arc::new(depositor).run()));
    }
}

impl Depositor {
    async fn run(self: Arc<Self>) {
        let node = self.host.node();
        let proxy = node.operator().proxy();
        let mut registration = None;
        let mut served = BTreeSet::new();
        // The wills of an orderly stop may not leave the outbox, so the keepers hold them until they see the node leave.
        while !node.operator().is_shutting_down() {
            let mut events = node.member_events();
            let keepers = proxy.will_keepers();
            if !keepers.is_empty() {
                self.review().await;
                if registration.is_none() {
                    let depositor = self.clone();
                    let serving =
                        proxy.serve_wills(Box::new(move |call| boxed(depositor.clone().answer(call))));
                    registration = serving
                        .inspect_err(|error| tracing::warn!(%error, "cannot deposit the wills at the server"))
                        .ok();
                }
            }
            for keeper in keepers.keys() {
                if registration.is_some() && served.insert(*keeper) {
                    self.host.spawn_until_closed(boxed(self.clone().serve(*keeper)));
                }
            }
            self.current.lock().keepers = keepers;
            self.updates.send_modify(|count| *count += 1);
            tokio::select! {
                biased;
                _ = events.recv() => {}
                () = self.wills.changed.notified() => {}
                () = sleep(REVIEW_INTERVAL) => {}
            }
            sleep(SETTLE_TIME).await;
        }
    }

    /// Collects the wills that would leave the scope.
    async fn review(&self) {
        let valid = keys(&self.current.lock().wills);
        let mut invalid = BTreeSet::new();
        let mut wills = Vec::new();
        let mut bytes = 0;
        let mut omitted = 0;
        for session in self.host.all() {
            let Some((will, rights)) = pending_will(&session) else { continue };
            let Some(deposited) = self.export(will.clone(), session.name.digest()) else { continue };
            let size = deposited.bytes();
            if wills.len() >= WILLS_MAX || bytes + size > BYTES_MAX {
                omitted += 1;
                continue;
            }
            let mut is_invalid = self.current.lock().invalid.contains(&deposited.key);
            if !is_invalid
                && !valid.contains(&deposited.key)
                && let Some(validation) = will.message.validation(self.host.node(), &rights)
            {
                is_invalid = matches!(validation.await, Err(Rejection::Invalid { .. }));
            }
            if is_invalid {
                invalid.insert(deposited.key);
            } else {
                bytes += size;
                wills.push(deposited);
            }
        }
        self.wills.set_undeposited(omitted);
        let mut current = self.current.lock();
        current.wills = wills;
        current.invalid = invalid;
    }

    /// Converts a will to the mesh's names, unless it stays in the scope.
    fn export(&self, mut will: Will, session: u64) -> Option<DepositedWill> {
        let message = &mut will.message;
        message.topic =
            self.host.router().namespace.export(message.topic.clone(), &mut message.payload).ok()?;
        if !self.scope.may_leave(self.scope.realm(), &message.topic)
            || !self.allows(self.host.node().node_id(), Right::Publish, message.topic.as_str())
        {
            return None;
        }
        let will = SavedWill::of(&will).without_id();
        Some(DepositedWill { key: hash(&[&session.to_le_bytes(), &serde_json::to_vec(&will).ok()?]), will })
    }

    fn allows(&self, node: NodeId, right: Right, topic: &str) -> bool {
        self.host.node().operator().allows(&Principal::Node(node), self.scope.realm(), right, topic)
    }

    /// Handles a keeper's report of the topics on which it has published wills.
    async fn answer(self: Arc<Self>, call: Call) -> Result<Reply, HandlerError> {
        if !self.host.node().operator().proxy().will_keepers().contains_key(&call.caller) {
            return Err(HandlerError::new("the caller does not keep this gateway's wills"));
        }
        let topics: Vec<String> =
            serde_json::from_slice(&call.payload).map_err(|error| HandlerError::new(error.to_string()))?;
        self.on_published(&topics).await;
        Ok(Reply::default())
    }

    async fn on_published(&self, topics: &[String]) {
        self.current.lock().round += 1;
        self.updates.send_modify(|count| *count += 1);
        correct_statuses(&self.host, topics).await;
    }

    /// Sends the changes to one keeper whenever it is present. Never returns.
    async fn serve(self: Arc<Self>, keeper: NodeId) {
        let node = self.host.node();
        let run = node.members().iter().find(|it| it.id() == node.node_id()).map_or(0, |it| it.instance);
        let mut updates = self.updates.subscribe();
        let mut confirmed = Confirmed::default();
        let mut delay = BACKOFF.min;
        let mut paid_until = Instant::now();
        let mut version = 0;
        loop {
            let (instance, round, mut wills) = {
                let current = self.current.lock();
                (current.keepers.get(&keeper).copied(), current.round, current.wills.clone())
            };
            wills.retain(|it| self.allows(keeper, Right::Subscribe, &it.will.topic));
            let summary = instance.map(|instance| [instance, round, checksum(&wills)]);
            if summary.is_none() || summary == confirmed.summary {
                confirmed.summary = summary;
                let _ = updates.changed().await;
                continue;
            }
            version += 1;
            let scope = self.scope.prefix().to_string();
            let deposit = Deposit { scope, run, version, round, ..confirmed.changes_to(&wills) };
            let Some(response) = call(node, keeper, serde_json::to_vec(&deposit).unwrap_or_default()).await
            else {
                // The keeper may have applied the request.
                confirmed.summary = None;
                sleep(delay).await;
                delay = BACKOFF.after(delay);
                continue;
            };
            delay = BACKOFF.min;
            let before = std::mem::take(&mut confirmed);
            if response == checksum(&wills).to_string() {
                confirmed = Confirmed { wills: Some(wills), summary };
            } else if response == "null" {
                // The keeper has lost its record, perhaps after publishing the wills.
                let mut topics = Vec::new();
                for deposited in before.wills.unwrap_or_default() {
                    topics.push(deposited.will.topic);
                }
                self.on_published(&topics).await;
            }
            paid_until = paid_until.max(Instant::now()) + REQUEST_INTERVAL;
            if let Some(next) = paid_until.checked_sub(REQUEST_INTERVAL * REQUEST_BURST) {
                sleep_until(next).await;
            }
        }
    }
}

impl Confirmed {
    fn changes_to(&self, wills: &[DepositedWill]) -> Deposit {
        let mut deposit = Deposit { added: wills.to_vec(), ..Deposit::default() };
        if let Some(mut known) = self.wills.as_deref().map(keys) {
            deposit.added.retain(|will| !known.remove(&will.key));
            deposit.removed = Some(known.into_iter().collect());
        }
        deposit
    }
}

fn keys(wills: &[DepositedWill]) -> BTreeSet<u64> {
    let mut keys = BTreeSet::new();
    for will in wills {
        keys.insert(will.key);
    }
    keys
}

/// Returns the will that this gateway has yet to publish for a session, if the user has the right to it.
fn pending_will(session: &Session) -> Option<(Will, Arc<Rights>)> {
    let state = session.state.lock();
    let will = state.will.as_deref()?;
    let rights = &state.permissions.rights;
    let is_pending = state.ownership.follows().is_none() && !state.stored.is_will_under_way;
    (is_pending && rights.allows(Right::Publish, will.message.topic.as_str()))
        .then(|| (Will { delay: will.delay.min(state.expires_after), ..will.clone() }, rights.clone()))
}
