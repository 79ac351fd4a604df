//! Keeps the servers' copies of a gateway's exported and shared wills up to date.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::membership::EventReceiver;
use macula::plugin::Rejection;
use macula::pubsub::Scope;
use macula::pubsub::durable::DropReason;
use macula::{Call, HandlerError, NodeId, Reply};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::publish::{Ingress, Will, publish_as};
use macula_gateway_clients::users::Rights;
use macula_proto::Backoff;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::correction::correct_statuses;
use super::message::{
    BACKOFF, BYTES_MAX, ExportedWill, ServerRequest, WILLS_MAX, WillUpdate, call, checksum,
};
use crate::session::host::Host;
use crate::session::state::Session;
use crate::session::wills::{LOSS_NAME, Wills};
use crate::store::SavedWill;

/// Time for which changes are collected. A client that disconnects or reconnects within it causes no traffic.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Intervals between the reviews that notice changed rights and inherited sessions. They start short after news of a
/// server, since its policy and settings follow.
const REVIEW_INTERVALS: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Minimum average interval between requests to one server, and the number of requests that may come sooner.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_BURST: u32 = 20;

struct WillUploader {
    host: Arc<Host>,
    wills: Arc<Wills>,
    scope: Arc<Scope>,
    current: Mutex<CurrentWills>,
    /// Counts the reviews and the reports.
    updates: watch::Sender<u64>,
}

#[derive(Default)]
struct CurrentWills {
    wills: Vec<ExportedWill>,
    /// The topics of the latest retained wills that have left `wills`, which a server may not have learnt in time.
    withdrawn: VecDeque<String>,
    /// The keys of the wills that a plugin has rejected.
    invalid: BTreeSet<u64>,
    /// The live servers, with the identifiers of their processes.
    servers: BTreeMap<NodeId, u64>,
    round: u64,
}

/// The state that a server has confirmed.
#[derive(Default)]
struct Confirmed {
    /// `None` if the next request must have the whole list.
    wills: Option<Vec<ExportedWill>>,
    /// `None` if the server has been absent since.
    summary: Option<Summary>,
}

/// The values whose change requires a request.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Summary {
    /// The identifier of the server's process.
    instance: u64,
    round: u64,
    checksum: u64,
}

/// Starts uploading the wills to all servers, if the node has a scope.
pub(in crate::session) fn upload_wills(host: &Arc<Host>, wills: &Arc<Wills>) {
    if let Some(scope) = host.node().operator().scope() {
        let uploader = WillUploader {
            host: host.clone(),
            wills: wills.clone(),
            scope: scope.clone(),
            current: Mutex::default(),
            updates: watch::Sender::new(0),
        };
        host.spawn_until_closed(boxed(Arc::new(uploader).run()));
    }
}

impl WillUploader {
    async fn run(self: Arc<Self>) {
        let node = self.host.node();
        let proxy = node.operator().proxy();
        let mut registration = None;
        let mut served = BTreeSet::new();
        let mut interval = REVIEW_INTERVALS.min;
        // The wills of an orderly stop may not leave the outbox, so the servers hold them until they see the node leave.
        while !node.operator().is_shutting_down() {
            let mut events = node.member_events();
            let servers = proxy.will_keepers();
            if !servers.is_empty() {
                self.review().await;
                if registration.is_none() {
                    let uploader = self.clone();
                    let serving =
                        proxy.serve_wills(Box::new(move |call| boxed(uploader.clone().answer(call))));
                    registration = serving
                        .inspect_err(|error| tracing::warn!(%error, "cannot upload the wills to the server"))
                        .ok();
                }
            }
            for server in servers.keys() {
                if registration.is_some() && served.insert(*server) {
                    self.host.spawn_until_closed(boxed(self.clone().serve(*server)));
                }
            }
            self.current.lock().servers = servers;
            self.updates.send_modify(|count| *count += 1);
            tokio::select! {
                biased;
                () = self.server_event(&mut events) => interval = REVIEW_INTERVALS.min,
                () = self.wills.changed.notified() => {}
                () = sleep(interval) => interval = REVIEW_INTERVALS.after(interval),
            }
            sleep(SETTLE_TIME).await;
        }
    }

    /// Waits for an event about a node that may be a server, or until events were missed.
    async fn server_event(&self, events: &mut EventReceiver) {
        let operator = self.host.node().operator();
        while let Ok(event) = events.recv().await {
            // Most events are about other sites, and must not cost a scan of all members.
            if operator.mesh().scope_of(&event.member().id()).is_none() {
                return;
            }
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
            let Some(exported) = self.export(will.clone(), session.name.digest()) else { continue };
            let size = exported.bytes();
            if wills.len() >= WILLS_MAX || bytes + size > BYTES_MAX {
                omitted += 1;
                continue;
            }
            let mut is_invalid = self.current.lock().invalid.contains(&exported.key);
            if !is_invalid
                && !valid.contains(&exported.key)
                && let Some(validation) = will.message.validation(self.host.node(), &rights)
            {
                is_invalid = matches!(validation.await, Err(Rejection::Invalid { .. }));
            }
            if is_invalid {
                invalid.insert(exported.key);
            } else {
                bytes += size;
                wills.push(exported);
            }
        }
        self.wills.set_omitted(omitted);
        let mut current = self.current.lock();
        current.replace_wills(wills);
        current.invalid = invalid;
    }

    /// Converts a will to the mesh's names, unless it stays in the scope.
    fn export(&self, mut will: Will, session: u64) -> Option<ExportedWill> {
        let message = &mut will.message;
        message.topic =
            self.host.router().namespace.export(message.topic.clone(), &mut message.payload).ok()?;
        if !self.scope.may_leave(self.scope.realm(), &message.topic)
            || !self.allows(self.host.node().node_id(), Right::Publish, message.topic.as_str())
        {
            return None;
        }
        let will = SavedWill::of(&will).without_id();
        Some(ExportedWill { key: hash(&[&session.to_le_bytes(), &serde_json::to_vec(&will).ok()?]), will })
    }

    fn allows(&self, node: NodeId, right: Right, topic: &str) -> bool {
        self.host.node().operator().allows(&Principal::Node(node), self.scope.realm(), right, topic)
    }

    /// Handles a server's report of the topics on which it has published wills.
    async fn answer(self: Arc<Self>, call: Call) -> Result<Reply, HandlerError> {
        if !self.host.node().operator().proxy().will_keepers().contains_key(&call.caller) {
            return Err(HandlerError::new("the caller does not keep this gateway's wills"));
        }
        match serde_json::from_slice(&call.payload).map_err(|error| HandlerError::new(error.to_string()))? {
            ServerRequest::Published(topics) => self.on_published(&topics).await,
            ServerRequest::Inherit { inherited } => boxed(self.inherit(call.caller, &inherited)).await?,
        }
        Ok(Reply::default())
    }

    /// Publishes the wills of a replaced board's clients that have not connected to this one.
    async fn inherit(&self, server: NodeId, wills: &[ExportedWill]) -> Result<(), HandlerError> {
        let node = self.host.node();
        let namespace = &self.host.router().namespace;
        self.review().await;
        let mut exported_count = 0;
        for exported in wills.iter().take(WILLS_MAX) {
            let Some(mut message) = exported.message() else { continue };
            let topic = message.topic.clone();
            let may_publish = |id| self.allows(id, Right::Publish, topic.as_str());
            if !self.scope.may_leave(self.scope.realm(), &topic)
                || !may_publish(server)
                || !may_publish(node.node_id())
            {
                continue;
            }
            exported_count += 1;
            if self.current.lock().has_had_will(topic.as_str()) {
                continue;
            }
            message.topic = namespace.local_name(&topic);
            let ingress = Ingress::Mqtt(self.host.replication().publishing(&topic));
            let published = publish_as(node, None, message, ingress).await;
            published.map_err(|error| HandlerError::new(error.to_string()))?;
        }
        // The site's settings may have yet to arrive.
        if exported_count == 0 {
            return Err(HandlerError::new("the gateway exports none of these topics"));
        }
        let refused = (wills.len() - exported_count) as u64;
        if refused > 0 {
            tracing::warn!(
                wills = refused,
                "could not publish a replaced board's wills on topics that this site may not export"
            );
            node.operator().record_loss(LOSS_NAME, DropReason::Forbidden, refused);
        }
        Ok(())
    }

    async fn on_published(&self, topics: &[String]) {
        self.current.lock().round += 1;
        self.updates.send_modify(|count| *count += 1);
        let mut retained = topics.to_vec();
        retained.retain(|topic| self.current.lock().has_had_retained_will(topic));
        correct_statuses(&self.host, topics, retained).await;
    }

    /// Sends the changes to one server whenever it is present. Never returns.
    async fn serve(self: Arc<Self>, server: NodeId) {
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
                (current.servers.get(&server).copied(), current.round, current.wills.clone())
            };
            wills.retain(|it| self.allows(server, Right::Subscribe, &it.will.topic));
            let summary = instance.map(|instance| Summary { instance, round, checksum: checksum(&wills) });
            if summary.is_none() || summary == confirmed.summary {
                confirmed.summary = summary;
                let _ = updates.changed().await;
                continue;
            }
            version += 1;
            let scope = self.scope.prefix().to_string();
            let update = WillUpdate { scope, run, version, round, ..confirmed.changes_to(&wills) };
            let Some(response) = call(node, server, serde_json::to_vec(&update).unwrap_or_default()).await
            else {
                // The server may have applied the request.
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
                // The server has lost its record, perhaps after publishing the wills.
                let mut topics = Vec::new();
                for exported in before.wills.unwrap_or_default() {
                    topics.push(exported.will.topic);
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

impl CurrentWills {
    fn replace_wills(&mut self, wills: Vec<ExportedWill>) {
        let kept = keys(&wills);
        for ExportedWill { key, will } in std::mem::replace(&mut self.wills, wills) {
            if will.retain && !kept.contains(&key) {
                self.withdrawn.retain(|topic| *topic != will.topic);
                self.withdrawn.push_front(will.topic);
            }
        }
        self.withdrawn.truncate(WILLS_MAX);
    }

    fn has_had_will(&self, topic: &str) -> bool {
        self.withdrawn.iter().any(|it| it == topic) || self.wills.iter().any(|it| it.will.topic == topic)
    }

    fn has_had_retained_will(&self, topic: &str) -> bool {
        self.withdrawn.iter().any(|it| it == topic)
            || self.wills.iter().any(|it| it.will.retain && it.will.topic == topic)
    }
}

impl Confirmed {
    fn changes_to(&self, wills: &[ExportedWill]) -> WillUpdate {
        let mut update = WillUpdate { added: wills.to_vec(), ..WillUpdate::default() };
        if let Some(mut known) = self.wills.as_deref().map(keys) {
            update.added.retain(|will| !known.remove(&will.key));
            update.removed = Some(known.into_iter().collect());
        }
        update
    }
}

fn keys(wills: &[ExportedWill]) -> BTreeSet<u64> {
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
