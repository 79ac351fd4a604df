//! The interface through which the node inspects and administers its gateway.

mod heartbeat;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use macula::NodeId;
use macula::gateway::{
    ClientInfo, ClientReport, ClientRequest, GatewayHooks, GatewayListener, HandoverStep, MeshLink,
    SessionHandover, UserError,
};
use macula_gateway_core::client_admin;
use macula_gateway_core::clock;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::REFUSAL_REPORTED_FOR;
use macula_gateway_core::session::BoardReplacement;
use macula_gateway_core::users::{UsersError, UsersFile};
use macula_links::Links;
use macula_proto::UnixMillis;
use macula_proto::erase::{BoxFuture, boxed};
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub(crate) use self::heartbeat::Heartbeat;
use crate::listen::Ports;

/// The gateway's implementation of [`GatewayHooks`].
///
/// The node owns this value and the gateway owns the node, so it holds weak references to avoid a cycle.
pub(crate) struct GatewayControl {
    hub: Weak<Hub>,
    ports: Weak<Ports>,
    replacement: Weak<BoardReplacement>,
    runtime: Handle,
    heartbeat: Arc<Heartbeat>,
    /// Cancelled once all clients have disconnected and their sessions are persisted.
    over: CancellationToken,
}

impl GatewayControl {
    /// Must be called on the gateway's runtime.
    pub(crate) fn new(
        hub: &Arc<Hub>,
        ports: &Arc<Ports>,
        replacement: &Arc<BoardReplacement>,
        heartbeat: Arc<Heartbeat>,
        over: &CancellationToken,
    ) -> Arc<Self> {
        let hub = Arc::downgrade(hub);
        let ports = Arc::downgrade(ports);
        let replacement = Arc::downgrade(replacement);
        let runtime = Handle::current();
        Arc::new(Self { hub, ports, replacement, runtime, heartbeat, over: over.clone() })
    }

    fn users_file(hub: &Hub) -> Result<UsersFile, UserError> {
        let why = "this node has no data directory: set `gateway.users_file` to the path of the users file";
        hub.users.file().ok_or_else(|| UserError::Unavailable(why.into()))
    }
}

impl GatewayHooks for GatewayControl {
    fn open(&self) -> Vec<GatewayListener> {
        self.ports.upgrade().map(|ports| ports.open()).unwrap_or_default()
    }

    fn clients(&self) -> Vec<ClientInfo> {
        self.hub.upgrade().map(|hub| clients(&hub)).unwrap_or_default()
    }

    fn links(&self) -> Vec<MeshLink> {
        self.hub.upgrade().map(|hub| hub.service::<Links>().all(&hub.node)).unwrap_or_default()
    }

    fn disconnect(&self, user: &str, client: Option<&str>, forgets: bool) -> usize {
        let Some(hub) = self.hub.upgrade() else { return 0 };
        let mut all = hub.clients.all();
        all.retain(|found| &**found.user() == user && client.is_none_or(|client| *found.id == *client));
        all.iter().for_each(|client| client.ended().cancel());
        let forgotten = if forgets { hub.sessions.end(user, client) } else { 0 };
        all.len().max(forgotten)
    }

    fn sessions_of(&self, gateway: NodeId) -> (usize, u64) {
        self.hub.upgrade().map_or((0, 0), |hub| hub.sessions.count_of(gateway))
    }

    fn end_retired_sessions(&self) {
        self.hub.upgrade().iter().for_each(|hub| hub.sessions.end_retired(true));
    }

    fn request_clients(
        &self,
        gateway: Option<NodeId>,
        request: ClientRequest,
    ) -> BoxFuture<'_, Option<ClientReport>> {
        Box::pin(async move {
            let hub = self.hub.upgrade()?;
            Some(client_admin::send(&hub, gateway, request).await)
        })
    }

    fn troubles(&self) -> Vec<(String, String)> {
        // A blocked thread may hold the locks that the other checks need.
        if let Some(trouble) = self.heartbeat.trouble() {
            return vec![trouble];
        }
        let Some((hub, ports)) = self.hub.upgrade().zip(self.ports.upgrade()) else { return Vec::new() };
        let of_links = hub.service::<Links>().troubles(&hub.node).into_iter();
        let always = of_links.chain(hub.users.failure()).chain(hub.sessions.moves_warning());
        if ports.open().is_empty() {
            return ports.troubles().into_iter().chain(always).collect();
        }
        let fix = "correct the file; it is reloaded when it changes";
        let of_users = hub.users.troubles().map(|trouble| (trouble, fix.to_owned()));
        let of_limits =
            hub.quotas.warnings().chain(hub.users.guessing_warning()).chain(socket_warning(&ports));
        let of_limits = of_limits
            .chain(hub.sessions.inbox().warnings())
            .chain(hub.sessions.backlog_warnings())
            .chain(hub.sessions.wills().warning())
            .chain(hub.sessions.host().storage_warning());
        let mut troubles: Vec<_> =
            ports.troubles().into_iter().chain(of_users).chain(always).chain(of_limits).collect();
        troubles.extend(hub.client_log.denials.warnings(hub.node.operator().policy_generation()));
        troubles
    }

    fn quiet_for(&self) -> Option<Duration> {
        self.hub.upgrade()?.quiet_for()
    }

    fn failures(&self) -> Vec<(String, String)> {
        if self.heartbeat.trouble().is_some() {
            return self.heartbeat.failure().into_iter().collect();
        }
        self.hub.upgrade().and_then(|hub| hub.users.failure()).into_iter().collect()
    }

    fn register(&self, registry: &mut Registry) {
        let Some((hub, ports)) = self.hub.upgrade().zip(self.ports.upgrade()) else { return };
        hub.service::<Links>().register(&hub.node, registry);
        if !ports.open().is_empty() {
            hub.metrics.register(
                registry,
                |protocol| hub.clients.count(protocol),
                hub.sessions.host().dropped(),
            );
            hub.quotas.register(registry);
            ports.connection_limits().register(registry.sub_registry_with_prefix("gateway"));
        }
    }

    fn follow(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let Some(ports) = self.ports.upgrade() else { return Ok(()) };
            // Sockets are tied to the runtime that opens them, so bind on the gateway's runtime.
            let followed = self.runtime.spawn(boxed(async move { ports.refresh().await })).await;
            followed.unwrap_or(Ok(()))
        })
    }

    fn defer_revocations(&self) -> Box<dyn Send> {
        if let Some(hub) = self.hub.upgrade() {
            hub.defer();
        }
        Box::new(Deferral { hub: self.hub.clone(), runtime: self.runtime.clone() })
    }

    fn users(&self) -> Result<Vec<String>, UserError> {
        let Some(hub) = self.hub.upgrade() else { return Ok(Vec::new()) };
        // `macula_ctl user --file` relies on this reload to apply its change immediately.
        hub.refresh();
        if let Some((cause, _)) = hub.users.failure() {
            return Err(UserError::Unavailable(cause));
        }
        Self::users_file(&hub)?.names().map_err(user_error)
    }

    fn set_user(&self, name: &str, password: Option<&str>) -> Result<bool, UserError> {
        let closed = || UserError::Unavailable("the gateway is closed".into());
        let hub = self.hub.upgrade().ok_or_else(closed)?;
        let file = Self::users_file(&hub)?;
        let was_there = match password {
            Some(password) => file.set(name, password).map(|is_new| !is_new),
            None => file.remove(name),
        };
        let was_there = was_there.map_err(user_error)?;
        hub.refresh();
        let user = name.escape_debug();
        macula_proto::report!(
            hub.events,
            Info,
            "user_changed",
            "changed a user",
            user = user,
            is_removed = password.is_none()
        );
        Ok(was_there)
    }

    fn user_hashes(&self) -> Result<Vec<(String, String)>, UserError> {
        let Some(hub) = self.hub.upgrade() else { return Ok(Vec::new()) };
        Self::users_file(&hub)?.hashes().map_err(user_error)
    }

    fn set_user_hashes(&self, users: &[(String, String)]) -> Result<(), UserError> {
        let hub = self.hub.upgrade().ok_or_else(|| UserError::Unavailable("the gateway is closed".into()))?;
        let result = Self::users_file(&hub)?.set_hashes(users);
        hub.users.invalidate();
        hub.refresh();
        result.map_err(user_error)
    }

    fn hash_passwords(
        &self,
        name: &str,
        passwords: &[String],
        known: &[String],
    ) -> Result<Vec<String>, UserError> {
        UsersFile::hash_all(name, passwords, known).map_err(|error| UserError::Invalid(error.to_string()))
    }

    fn hand_over(&self, within: Duration) -> BoxFuture<'_, Vec<(String, u64)>> {
        Box::pin(async move {
            let Some(hub) = self.hub.upgrade() else { return Vec::new() };
            hub.sessions.host().depart(within).await
        })
    }

    fn hand_over_board(
        &self,
        board: NodeId,
        step: HandoverStep,
    ) -> BoxFuture<'_, Result<Option<SessionHandover>, macula::Error>> {
        Box::pin(async move {
            let replacement = self.replacement.upgrade().ok_or(macula::Error::Closed)?;
            replacement.hand_over(board, step).await
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(hub) = self.hub.upgrade() {
                hub.stop.cancel();
            }
            self.over.cancelled().await;
        })
    }
}

/// Guard returned by [`GatewayHooks::defer_revocations`].
struct Deferral {
    hub: Weak<Hub>,
    runtime: Handle,
}

impl Drop for Deferral {
    fn drop(&mut self) {
        let _runtime = self.runtime.enter();
        if let Some(hub) = self.hub.upgrade() {
            hub.resume();
        }
    }
}

/// Returns a message and a fix if a connection was recently closed before its client could sign in.
fn socket_warning(ports: &Ports) -> Option<(String, String)> {
    let (from, _) =
        ports.connection_limits().last_refusal().filter(|(_, at)| at.elapsed() < REFUSAL_REPORTED_FOR)?;
    let message =
        format!("a connection from {from} was refused: too many are open, in total or from that address");
    Some((message, "find the client that opens them, or raise `gateway.clients_max`".into()))
}

/// Lists connected clients with their queue statistics, followed by the sessions of disconnected clients.
fn clients(hub: &Hub) -> Vec<ClientInfo> {
    let now = clock::unix_millis();
    let sessions = hub
        .sessions
        .host()
        .list()
        .into_iter()
        .map(|session| ((session.name.user.clone(), session.name.id.clone()), session));
    let mut sessions: HashMap<_, _> = sessions.collect();
    let mut all = Vec::new();
    for (mut client, session_id) in hub.clients.infos() {
        if let Some(session) = sessions.remove(&(client.user.as_str().into(), session_id)) {
            client.queued = session.queued;
            client.queued_bytes = session.queued_bytes;
            client.dropped = session.dropped;
            client.subscriptions = session.subscriptions;
        }
        all.push(client);
    }
    let away = sessions.into_values().filter(|session| !session.is_attached).map(|session| ClientInfo {
        user: session.name.user.to_string(),
        client: session.name.id.to_string(),
        since: UnixMillis(now.saturating_sub(session.since.as_millis() as u64)),
        queued: session.queued,
        queued_bytes: session.queued_bytes,
        dropped: session.dropped,
        subscriptions: session.subscriptions,
        ..ClientInfo::default()
    });
    all.extend(away);
    all
}

fn user_error(error: UsersError) -> UserError {
    match error {
        UsersError::Name(_) | UsersError::Password => UserError::Invalid(error.to_string()),
        _ => UserError::Unavailable(error.to_string()),
    }
}
