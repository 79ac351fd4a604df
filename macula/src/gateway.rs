//! Hooks through which a gateway for MQTT, HTTP and WebSocket clients attaches to a node.
//!
//! The `macula-gateway` crate implements [`GatewayHooks`]. The node uses them to include the gateway in its
//! health, metrics, admin API and shutdown.

mod clients;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_proto::{NodeId, UnixMillis};
use prometheus_client::registry::Registry;

pub use self::clients::{
    ClientAction, ClientDetails, ClientReport, ClientRequest, ClientRequestError, ClientSubscription,
    ClientWill,
};
use crate::{BoxFuture, Error};

/// The procedure that gateways use to transfer client sessions and to answer a [`ClientRequest`].
///
/// Any node of a realm may register and call it regardless of the policy, because the gateway authorizes each
/// request itself. Clients may not.
pub const SESSIONS_PROCEDURE: &str = "-_24gateway.sessions";

/// The procedure through which the gateways of a scope upload wills to a server with `fleet.wills`. Like
/// [`SESSIONS_PROCEDURE`], it needs no right in the policy.
pub const WILLS_PROCEDURE: &str = "-_24gateway.wills";

/// The procedure through which a server passes the sessions of a site's board to the one that replaces it. Like
/// [`SESSIONS_PROCEDURE`], it needs no right in the policy.
pub const HANDOVER_PROCEDURE: &str = "-_24gateway.handover";

/// The prefix of all procedures that gateways and plugin hosts use among themselves.
/// Clients, links and plugins cannot call or serve them.
pub const INTERNAL_PROCEDURE_PREFIX: &str = "-_24gateway.";

/// Returns whether a message id is that of a will which a server has published for a site. It has 64 bits in hexadecimal,
/// whereas the will of a gateway's own client has 128.
pub(crate) fn is_site_will_id(id: &[u8]) -> bool {
    id.strip_prefix(b"will-").is_some_and(|digits| digits.len() <= 16)
}

/// The interface of a gateway that serves external clients next to a [`Node`](crate::Node).
pub trait GatewayHooks: Send + Sync + 'static {
    /// Returns the open listeners.
    fn open(&self) -> Vec<GatewayListener>;

    /// Returns the connected clients, and the disconnected ones that have a persistent session.
    fn clients(&self) -> Vec<ClientInfo>;

    /// Returns the approximate time since an MQTT client has last published, if any has.
    fn quiet_for(&self) -> Option<Duration> {
        None
    }

    /// Returns the links to other meshes.
    fn links(&self) -> Vec<MeshLink> {
        Vec::new()
    }

    /// Disconnects all clients of a user, or only `client`, and returns how many there were. If `forgets` is
    /// set, also discards their subscriptions and queued messages.
    fn disconnect(&self, user: &str, client: Option<&str>, forgets: bool) -> usize;

    /// Sends a request to one gateway, or to all gateways of the node's first realm, including this one.
    /// Returns `None` if this gateway is closed or does not support such requests.
    fn request_clients(
        &self,
        _gateway: Option<NodeId>,
        _request: ClientRequest,
    ) -> BoxFuture<'_, Option<ClientReport>> {
        Box::pin(async { None })
    }

    /// Returns the number of sessions whose clients last connected to `gateway`, and of the messages queued in them.
    fn sessions_of(&self, _gateway: NodeId) -> (usize, u64) {
        (0, 0)
    }

    /// Ends those sessions now for all retired gateways, which otherwise happens within seconds.
    fn end_retired_sessions(&self) {}

    /// Returns the current problems, each as a description and a suggested fix.
    fn troubles(&self) -> Vec<(String, String)>;

    /// Returns those of the [`troubles`](Self::troubles) that make the node unhealthy. The others are
    /// warnings.
    fn failures(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Registers the gateway's metrics. Called on every scrape.
    fn register(&self, registry: &mut Registry);

    /// Applies changes of the node's configuration.
    ///
    /// # Errors
    /// Returns a description of the settings that could not be applied. They are retried later.
    fn follow(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Keeps [`follow`](Self::follow) from ending connections and sessions while a change of the
    /// configuration may still be undone. Dropping the returned guard enforces the configuration that is
    /// current then.
    fn defer_revocations(&self) -> Box<dyn Send> {
        Box::new(())
    }

    /// Returns the names of the users that have a password.
    ///
    /// # Errors
    /// [`UserError::Unavailable`] if the users file cannot be read.
    fn users(&self) -> Result<Vec<String>, UserError>;

    /// Sets a user's password, or with `None` removes and disconnects the user. Returns whether the user
    /// existed. May block for about a second.
    ///
    /// # Errors
    /// Returns a [`UserError`], and leaves the users unchanged.
    fn set_user(&self, name: &str, password: Option<&str>) -> Result<bool, UserError>;

    /// Returns each user with its password hashes, as [`set_user_hashes`](Self::set_user_hashes) takes them.
    ///
    /// # Errors
    /// Returns a [`UserError`] if the users cannot be read.
    fn user_hashes(&self) -> Result<Vec<(String, String)>, UserError> {
        Err(UserError::Unavailable("this gateway reveals no password hashes".into()))
    }

    /// Changes several users at once. Each has one or two password hashes, separated by a space, or none to be removed.
    ///
    /// # Errors
    /// Returns a [`UserError`]. The earlier passwords of these users may have become invalid all the same.
    fn set_user_hashes(&self, _users: &[(String, String)]) -> Result<(), UserError> {
        Err(UserError::Unavailable("this gateway accepts no password hashes".into()))
    }

    /// Returns a hash for each of a user's passwords, preferring the `known` ones. Blocks for a fraction of a second.
    ///
    /// # Errors
    /// [`UserError::Invalid`] if the name is invalid, or a password that is given as its hash.
    fn hash_passwords(
        &self,
        _name: &str,
        _passwords: &[String],
        _known: &[String],
    ) -> Result<Vec<String>, UserError> {
        Err(UserError::Unavailable("this gateway cannot hash passwords".into()))
    }

    /// Waits up to `within` until another gateway has the queued messages of each persistent session. Returns a name and
    /// the number of missing messages for each session of which that is not true.
    fn hand_over(&self, _within: Duration) -> BoxFuture<'_, Vec<(String, u64)>> {
        Box::pin(async { Vec::new() })
    }

    /// Carries out a step in passing the persistent sessions of a site's `board` to its successor. Returns the state that results,
    /// or `None` if the board has never listed its sessions to this node.
    ///
    /// # Errors
    /// Fails if a board has not answered, or the disk fails. The step can then be repeated.
    fn hand_over_board(
        &self,
        _board: NodeId,
        _step: HandoverStep,
    ) -> BoxFuture<'_, Result<Option<SessionHandover>, Error>> {
        Box::pin(async { Ok(None) })
    }

    /// Shuts down gracefully by notifying the clients and forwarding their pending messages. The node waits
    /// up to three seconds for this. A site's node adds half of `state.handover_timeout`.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// A step of [`GatewayHooks::hand_over_board`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HandoverStep {
    /// Updates the server's copies of the sessions, if the board is marked for replacement and can be reached. A server also
    /// does that by itself.
    Collect {
        /// Whether the copies include, from now on, the messages on topics that do not leave the site.
        includes_private: bool,
    },
    /// Gives the copies to the new board.
    Deliver {
        /// The new board.
        successor: NodeId,
    },
    /// Stops the flow of messages to the old board, and collects and delivers its sessions once more. Copies that the new
    /// board does not accept then count as missing.
    Finish {
        /// The new board.
        successor: NodeId,
    },
}

/// The messages that wait in the persistent sessions of a board, as its server knows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionHandover {
    /// Number of messages that the server has for the new board.
    pub stored_messages: u64,
    /// Number of messages that only the old board has.
    pub missing_messages: u64,
    /// The part of `missing_messages` whose topics do not leave the site.
    pub private_messages: u64,
    /// Whether the board has accepted no message since, because it has stopped in order or is being retired.
    pub is_final: bool,
}

/// An error from reading or changing the gateway's users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UserError {
    /// The name or password is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The users file cannot be read or written.
    #[error("{0}")]
    Unavailable(String),
}

/// An open listener of the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GatewayListener {
    /// The configuration key that enables it, such as `gateway.mqtt`.
    pub key: &'static str,
    /// The bound address.
    pub addr: SocketAddr,
}

impl GatewayListener {
    /// Creates the description of a listener.
    pub const fn new(key: &'static str, addr: SocketAddr) -> Self {
        Self { key, addr }
    }
}

/// The status of a gateway client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The user name as it appears in the policy, without the `user:` prefix.
    pub user: String,
    /// The identifier that the client chose, such as its MQTT client id.
    pub client: String,
    /// The protocol: `mqtt`, `http` or `websocket`.
    pub protocol: &'static str,
    /// The remote address, or `None` while the client is disconnected.
    pub from: Option<IpAddr>,
    /// Time of the last connect or disconnect.
    pub since: UnixMillis,
    /// Number of messages that the client published.
    pub received: u64,
    /// Number of messages delivered to the client.
    pub sent: u64,
    /// Number of the client's messages that were rejected, for example as too large or forbidden.
    pub refused: u64,
    /// Total time for which reading was paused because the client exceeded its rate limit.
    pub paused: Duration,
    /// Number of messages queued for the client.
    pub queued: u64,
    /// Total size of the queued messages in bytes.
    pub queued_bytes: u64,
    /// Number of messages dropped because the queue was full.
    pub dropped: u64,
    /// Number of subscriptions.
    pub subscriptions: usize,
}

/// The status of a link to another mesh. See docs/reference/links.md.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshLink {
    /// The configured name of an outbound link, or the user name of an inbound one.
    pub name: String,
    /// The target of an outbound link, or the remote address of an inbound one.
    pub with: String,
    /// The reason why the link is down, or `None` if it is up.
    pub trouble: Option<String>,
    /// Whether this is a bridge that is down only because another node runs it. `trouble` names that node.
    pub is_standby: bool,
    /// The problems that do not keep a bridge down, such as topics that its broker refuses.
    pub warning: Option<String>,
    /// Time since the link last went up or down.
    pub since: Duration,
    /// Number of messages sent to the other mesh.
    pub sent: u64,
    /// Number of messages received from the other mesh and published here.
    pub received: u64,
    /// Number of calls in both directions.
    pub calls: u64,
    /// Number of outbound messages that are queued until the link is up.
    pub waiting: u64,
    /// Number of outbound messages dropped because the queue was full or they exceeded the hop limit.
    pub dropped: u64,
    /// Number of inbound messages and calls that were not permitted.
    pub refused: u64,
}

impl MeshLink {
    /// Creates the status of a link that has carried no traffic.
    pub fn new(name: &str, with: &str) -> Self {
        Self { name: name.into(), with: with.into(), ..Self::default() }
    }
}
