//! Doors for clients that are no nodes: whoever serves these beside a node shows them to its operators here.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Events, UnixMillis};
use prometheus_client::registry::Registry;

use crate::answer::BoxFuture;
use crate::health::GATEWAY;
use crate::{HealthCheck, Layer, Node};

/// The procedure by which gateways hand the sessions of their clients to each other. Whatever the policy says, each node of a realm may
/// offer and call it: a gateway that is asked judges itself what is for whom. Clients may not.
pub const SESSIONS_PROCEDURE: &str = "-_24gateway.sessions";

/// Serves clients that are no nodes, beside a [`Node`], as the crate `macula-gateway` does.
pub trait Doors: Send + Sync + 'static {
    /// Where clients can come in.
    fn open(&self) -> Vec<OpenDoor>;

    /// Who is connected, and who is away and has something kept.
    fn clients(&self) -> Vec<ClientInfo>;

    /// The links to other meshes.
    fn links(&self) -> Vec<MeshLink> {
        Vec::new()
    }

    /// Ends the connections of a user, or of one of its clients. `forgets`: also their subscriptions, and the messages that wait for them.
    /// Returns how many there were.
    fn disconnect(&self, user: &str, client: Option<&str>, forgets: bool) -> usize;

    /// What does not work as it should, and what helps.
    fn troubles(&self) -> Vec<(String, String)>;

    /// Returns those of the [`troubles`](Self::troubles) that make the node unhealthy. The others are warnings.
    fn failures(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Adds its metrics. It is called each time that somebody reads them.
    fn register(&self, registry: &mut Registry);

    /// Takes over what has changed in the configuration.
    ///
    /// # Errors
    /// What does not work any more. It is tried again later.
    fn follow(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Keeps [`follow`](Self::follow) from ending connections and sessions while a change of the configuration may still be undone.
    /// Dropping the returned guard enforces the configuration that is current then.
    fn defer_revocations(&self) -> Box<dyn Send> {
        Box::new(())
    }

    /// The names of those who have a password.
    ///
    /// # Errors
    /// [`UserError::Unavailable`] if they cannot be read.
    fn users(&self) -> Result<Vec<String>, UserError>;

    /// Gives a user a password, or takes it away, which also ends the user's connections. Returns whether there was such a user. It may take
    /// a second, and blocks for that time.
    ///
    /// # Errors
    /// [`UserError`]; then nothing has changed.
    fn set_user(&self, name: &str, password: Option<&str>) -> Result<bool, UserError>;

    /// Closes in order: clients are told, and what they sent is passed on. It has three seconds.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// Why the users cannot be read or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UserError {
    /// No user can have this name or password.
    #[error("{0}")]
    Invalid(String),
    /// The file of the users cannot be read or written.
    #[error("{0}")]
    Unavailable(String),
}

/// A port for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenDoor {
    /// The key that opens it, as in `gateway.mqtt`.
    pub key: &'static str,
    /// Where it is.
    pub addr: SocketAddr,
}

impl OpenDoor {
    /// A port, and the key that opens it.
    pub const fn new(key: &'static str, addr: SocketAddr) -> Self {
        Self { key, addr }
    }
}

/// A client that is no node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// Its name in the policy, without `user:`.
    pub user: String,
    /// What it calls itself, such as MQTT's client id.
    pub client: String,
    /// How it talks: `mqtt`, `http` or `websocket`.
    pub protocol: &'static str,
    /// Where it is; `None` while it is away.
    pub from: Option<IpAddr>,
    /// Since when it has been connected, or away.
    pub since: UnixMillis,
    /// Messages that it published.
    pub received: u64,
    /// Messages that it got.
    pub sent: u64,
    /// Messages of it that were not taken: too large, say, or forbidden.
    pub refused: u64,
    /// For how long it was not read from, as it sent more than it may.
    pub paused: Duration,
    /// Messages that wait for it.
    pub queued: u64,
    /// Their size in bytes.
    pub queued_bytes: u64,
    /// Messages that it did not get, as too many waited.
    pub dropped: u64,
    /// The number of its subscriptions.
    pub subscriptions: usize,
}

/// A link to another mesh: see docs/LINKS.md.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshLink {
    /// Its name here, or the user that it is if it was dialled from there.
    pub name: String,
    /// The door that it leads to, or the address from which it was dialled.
    pub with: String,
    /// Why it is down; `None`: it is up.
    pub trouble: Option<String>,
    /// How long it has been so.
    pub since: Duration,
    /// Messages that went to the other mesh.
    pub sent: u64,
    /// Messages that came from there and were published here.
    pub received: u64,
    /// Calls that went or came.
    pub calls: u64,
    /// Messages for the other mesh that wait until the link is up.
    pub waiting: u64,
    /// Messages for the other mesh for which there was no room, or that had taken too many links.
    pub dropped: u64,
    /// Messages and calls that came from there and may not pass.
    pub refused: u64,
}

impl MeshLink {
    /// A link that has not carried anything yet.
    pub fn new(name: &str, with: &str) -> Self {
        Self { name: name.into(), with: with.into(), ..Self::default() }
    }
}

/// Clients that are no nodes.
impl Node {
    /// The doors through which they come, if anybody opened some.
    pub fn doors(&self) -> Option<&Arc<dyn Doors>> {
        self.inner.doors.get()
    }

    /// For whoever serves them: shows them to operators of this node, and closes them with it. Returns `false` if there are others already.
    pub fn opens_doors(&self, doors: Arc<dyn Doors>) -> bool {
        self.inner.doors.set(doors).is_ok()
    }

    /// For whoever serves them: what is reported there is one of this node's [`events`](Self::events).
    pub fn door_events(&self) -> Events {
        self.inner.core.feed.events(Layer::Gateway)
    }

    /// How they are, if there are any.
    pub(crate) fn door_checks(&self) -> Vec<HealthCheck> {
        let Some(doors) = self.doors() else { return Vec::new() };
        let failures = doors.failures();
        let trouble = |trouble: (String, String)| match failures.contains(&trouble) {
            true => HealthCheck::failure(GATEWAY, trouble.0, trouble.1),
            false => HealthCheck::warning(GATEWAY, trouble.0, trouble.1),
        };
        let troubles: Vec<HealthCheck> = doors.troubles().into_iter().map(trouble).collect();
        let open = doors.open().len();
        if !troubles.is_empty() || open == 0 {
            return troubles;
        }
        vec![HealthCheck::ok(GATEWAY, format!("{open} ports are open"))]
    }
}
