//! Keeps a server's copies of this board's sessions up to date.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::NodeId;
use macula::admin::AdminRequest;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::export::{export, version};
use super::message::{Request, SESSIONS_MAX, SessionList, SessionVersion, WantedSessions, send_copy};
use crate::session::host::Host;
use crate::session::state::Session;

/// Minimum interval between the updates of a server's copies.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Average rate to which the updates of small and of large sessions are each limited. The uplink may be metered.
const UPDATE_BYTES_PER_SEC: f64 = 1_000.0;

/// Number of messages beyond which a session is large, and must not delay the updates of the others.
const SMALL_MESSAGES_MAX: u64 = 100;

/// Approximate size of a session's entry in a list.
const LISTED_BYTES: usize = 128;

/// Time for which other nodes keep their messages after the final update, unless the board is retired or stops.
const FINAL_PAUSE: Duration = Duration::from_mins(2);

/// Maximum wait for the messages that have arrived to reach their sessions, and for the site's other gateways.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for which a stopping board waits for a server that has not asked for its sessions.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Uploader {
    host: Arc<Host>,
    /// The servers that have asked for updates, each with the token that ends them.
    watchers: Mutex<Vec<(NodeId, CancellationToken)>>,
    /// Locked during an update, since a server assembles one copy at a time.
    turn: tokio::sync::Mutex<()>,
    lists_sent: AtomicU64,
}

/// This board's sessions at one time, starting with the smallest.
struct Inventory {
    sessions: Vec<(SessionVersion, Arc<Session>)>,
    is_final: bool,
    /// Number of an earlier board's commands that still wait for their clients. Only a final inventory counts them.
    collected: u64,
}

/// The outcome of one update.
#[derive(Default)]
struct Uploaded {
    small_bytes: usize,
    large_bytes: usize,
    /// Whether the server still lacks a large session.
    has_skipped: bool,
    /// The sessions of which the server has all messages.
    complete: Vec<u64>,
}

impl Uploader {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            watchers: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            lists_sent: AtomicU64::new(0),
        }
    }

    /// Starts updating the copies of `server`, until it no longer wants them.
    pub(super) fn watch(self: &Arc<Self>, server: NodeId) -> Result<(), String> {
        self.check_consent(server)?;
        self.end_watch(server);
        let ended = CancellationToken::new();
        self.watchers.lock().push((server, ended.clone()));
        let updating = ended.run_until_cancelled_owned(boxed(self.clone().keep_updated(server)));
        self.host.spawn_until_closed(boxed(async move { _ = updating.await }));
        Ok(())
    }

    /// Updates the copies of `server` now.
    pub(super) async fn on_request(&self, server: NodeId, is_final: bool) -> Result<(), String> {
        self.check_consent(server)?;
        let inventory = if is_final {
            self.end_watch(server);
            self.final_inventory().await
        } else {
            self.inventory()
        };
        self.update(server, &inventory, true).await.map(drop)
    }

    /// Sends the final list to all servers, and the sessions to those that want them.
    pub(super) async fn stop(&self) {
        let node = self.host.node();
        let operator = node.operator();
        let watchers = std::mem::take(&mut *self.watchers.lock());
        watchers.iter().for_each(|(_, ended)| ended.cancel());
        let has_had_sessions = operator.local_backlog(&node.realm(), GATEWAY_SUBSCRIPTION).is_some();
        let is_restarting = operator.proxy().is_restarting();
        if operator.scope().is_none() || watchers.is_empty() && (is_restarting || !has_had_sessions) {
            return;
        }
        let mut servers: Vec<NodeId> = node.members().iter().map(macula::Member::id).collect();
        servers.retain(|id| *id != node.node_id() && operator.proxy().is_key_holder(id));
        if servers.is_empty() {
            // A server that connects during the stop must keep its commands, which could no longer be handed over.
            return operator.proxy().pause_intake(FINAL_PAUSE);
        }
        // After a restart, the board may accept messages without ever reaching a server again.
        let mut inventory = self.final_inventory().await;
        inventory.is_final &= !is_restarting;
        let within = operator.config().state.handover_timeout / 2;
        let updating = async {
            for server in servers {
                let is_watching = watchers.iter().any(|(id, _)| *id == server);
                let listing =
                    timeout(if is_watching { within } else { NOTICE_TIMEOUT }, self.list(server, &inventory));
                if let Ok(Ok(Some(_))) = listing.await {
                    match self.update(server, &inventory, true).await {
                        Ok(uploaded) => self.confirm(&inventory, &uploaded.unwrap_or_default().complete),
                        Err(error) => {
                            tracing::warn!(%error, "could not hand all sessions over for the next board");
                        }
                    }
                }
            }
        };
        if timeout(within, boxed(updating)).await.is_err() {
            tracing::warn!("could not hand all sessions over for the next board in time");
        }
    }

    /// Keeps the node from reporting the `complete` sessions as undelivered.
    fn confirm(&self, inventory: &Inventory, complete: &[u64]) {
        for (_, session) in inventory.sessions.iter().filter(|(it, _)| complete.contains(&it.key)) {
            self.host.node().operator().proxy().session_handed_over(&session.name.label());
        }
    }

    fn check_consent(&self, server: NodeId) -> Result<(), String> {
        self.host.node().operator().authorize(server, AdminRequest::ReadApi)
    }

    fn end_watch(&self, server: NodeId) {
        self.watchers.lock().extract_if(.., |(id, _)| *id == server).for_each(|(_, ended)| ended.cancel());
    }

    async fn keep_updated(self: Arc<Self>, server: NodeId) {
        let pause_for = |bytes: usize| Duration::from_secs_f64(bytes as f64 / UPDATE_BYTES_PER_SEC);
        let mut confirmed = None;
        let mut has_skipped = false;
        let mut large_due = Instant::now();
        loop {
            let inventory = self.inventory();
            let versions = Some(inventory.versions());
            let is_large_due = large_due <= Instant::now();
            let is_present = self.host.node().members().iter().any(|member| member.id() == server);
            let mut pause = UPDATE_INTERVAL;
            if is_present && (versions != confirmed || has_skipped && is_large_due) {
                match self.update(server, &inventory, is_large_due).await {
                    Ok(Some(uploaded)) => {
                        confirmed = versions;
                        has_skipped = uploaded.has_skipped;
                        pause = pause.max(pause_for(uploaded.small_bytes));
                        large_due = large_due.max(Instant::now() + pause_for(uploaded.large_bytes));
                    }
                    Ok(None) => return self.end_watch(server),
                    Err(error) => {
                        tracing::info!(%error, "could not copy the sessions for the next board; retrying");
                        confirmed = None;
                        pause = SETTLE_TIMEOUT;
                    }
                }
            }
            sleep(pause).await;
        }
    }

    fn inventory(&self) -> Inventory {
        let mut sessions: Vec<_> =
            self.host.all().into_iter().filter_map(|it| Some((version(&it)?, it))).collect();
        macula_proto::sort::by_key(&mut sessions, |(version, _)| version.messages);
        Inventory { sessions, is_final: false, collected: 0 }
    }

    /// Makes other nodes keep their further messages, and waits for the earlier ones.
    async fn final_inventory(&self) -> Inventory {
        self.host.node().operator().proxy().pause_intake(FINAL_PAUSE);
        let _ = timeout(SETTLE_TIMEOUT, self.host.router().caught_up()).await;
        self.host.all().iter().for_each(|session| session.state.lock().release_postponed());
        let has_replicas = self.host.replication().has_replicas();
        let unreplicated =
            if has_replicas { boxed(self.host.depart(SETTLE_TIMEOUT)).await } else { Vec::new() };
        let collected = boxed(self.host.node().operator().proxy().count_collected()).await;
        let is_final = collected.is_ok();
        let mut inventory = Inventory { is_final, collected: collected.unwrap_or(0), ..self.inventory() };
        for (version, session) in inventory.sessions.iter_mut().filter(|_| has_replicas) {
            let label = session.name.label();
            version.is_replicated = unreplicated.iter().all(|(name, _)| *name != label);
        }
        inventory
    }

    /// Sends the list, and the sessions that `server` lacks. Returns `None` if it wants none.
    async fn update(
        &self,
        server: NodeId,
        inventory: &Inventory,
        includes_large: bool,
    ) -> Result<Option<Uploaded>, String> {
        let _turn = self.turn.lock().await;
        let Some(wanted) = self.list(server, inventory).await? else { return Ok(None) };
        self.check_consent(server)?;
        let small_bytes = LISTED_BYTES * inventory.sessions.len();
        let mut uploaded = Uploaded { small_bytes, complete: wanted.complete, ..Uploaded::default() };
        for (version, session) in inventory.sessions.iter().filter(|(it, _)| wanted.keys.contains(&it.key)) {
            let is_large = version.messages > SMALL_MESSAGES_MAX;
            if is_large && !includes_large {
                uploaded.has_skipped = true;
                break;
            }
            // The server counts the messages of a session that it does not get.
            let Some((copy, content)) = boxed(export(&self.host, session, wanted.includes_private)).await
            else {
                continue;
            };
            let sent =
                send_copy(self.host.node(), server, &content, &|chunk| Request::Store(copy, chunk)).await;
            sent.map_err(|error| error.to_string())?;
            if copy.messages >= version.messages {
                uploaded.complete.push(version.key);
            }
            if is_large {
                uploaded.large_bytes += content.len();
            } else {
                uploaded.small_bytes += content.len();
            }
        }
        Ok(Some(uploaded))
    }

    async fn list(&self, server: NodeId, inventory: &Inventory) -> Result<Option<WantedSessions>, String> {
        let mut sessions = inventory.versions();
        let excess = sessions.len().saturating_sub(SESSIONS_MAX);
        let unlisted =
            sessions.drain(..excess).map(|version| version.messages).sum::<u64>() + inventory.collected;
        let number = self.lists_sent.fetch_add(1, Relaxed);
        let request = Request::List(SessionList { number, is_final: inventory.is_final, sessions, unlisted });
        let response =
            request.send(self.host.node(), server, &[]).await.map_err(|error| error.to_string())?;
        serde_json::from_slice(&response).map_err(|error| error.to_string())
    }
}

impl Inventory {
    fn versions(&self) -> Vec<SessionVersion> {
        self.sessions.iter().map(|(version, _)| *version).collect()
    }
}
