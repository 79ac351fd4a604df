//! The errors of a node, which wrap those of its layers.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use macula_dht::DirectoryError;
pub use macula_discovery::JoinError;
#[cfg(feature = "coordination")]
use macula_platform::{CoordinationError, StateError, StoreError};
use macula_proto::Realm;
pub use macula_proto::{NameError, RealmError};
use macula_pubsub::{FilterError, GroupError, PatternError, PublishError, RetainError, SubscribeError};
use macula_rpc::{CallError, RegisterError};
use macula_stream::DurableError;
use macula_transport::IdentityError;
pub use macula_transport::{BindError, TransportError};
use macula_trust::MeshError;

use crate::config::{ConfigError, ConfigErrors};
use crate::data_dir::DataDirError;
use crate::payload::CodecError;

/// An error from an operation of a [`Node`](crate::Node). Most variants wrap the error of one layer.
///
/// After a shutdown, any operation can fail with [`Closed`](Self::Closed) or its layer's equivalent, such as
/// [`PublishError::Closed`]. The documentation of each method does not repeat this.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use macula::rpc::CallError;
/// use macula::Error;
///
/// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
/// assert!(matches!(node.publish("home..kitchen", "on").await, Err(Error::Name(_))));
/// match node.call("shop.order", "three apples").await {
///     Ok(_) => println!("ordered"),
///     Err(Error::Call(CallError::UnknownProcedure { .. })) => println!("no shop is open"),
///     Err(Error::Call(error)) if error.may_have_run() => println!("check before retrying: {error}"),
///     Err(error) => println!("not ordered: {error}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // Caller errors.
    /// The name of a topic, procedure, election, lock, log or shared object is not a valid
    /// [`Name`](crate::Name).
    #[error(transparent)]
    Name(#[from] NameError),
    /// A subscription pattern is invalid.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// A subscription filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// The name of a queue group is invalid.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// A realm name is invalid.
    #[error(transparent)]
    Realm(#[from] RealmError),
    /// A value cannot be encoded, or a payload cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),

    /// This node has not joined a mesh in time, so it cannot reach other nodes. It keeps trying.
    #[error("this node has not joined a mesh within {waited:?}{}", because(cause.as_deref()))]
    NotJoined {
        /// How long the operation waited.
        waited: Duration,
        /// The error of the last join attempt, if one has completed.
        cause: Option<Box<JoinError>>,
    },

    // Errors of the layers.
    /// Joining failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Publishing failed.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// A value could not be retained.
    #[error(transparent)]
    Retain(#[from] RetainError),
    /// Subscribing failed.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    /// Registering failed.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// A call failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A directory lookup failed.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// An operation on an election, a lock or a log failed.
    ///
    /// Any of them can fail with [`NoGroup`](CoordinationError::NoGroup) or
    /// [`Unavailable`](CoordinationError::Unavailable) if the realm's group does not respond in time: 10 s
    /// for most operations. It can also fail with [`Forbidden`](CoordinationError::Forbidden) if the policy
    /// forbids it, or with [`Left`](CoordinationError::Left) after [`Node::leave`](crate::Node::leave).
    #[cfg(feature = "coordination")]
    #[error(transparent)]
    Coordination(#[from] CoordinationError),
    /// Shared state could not be opened or changed, or a change is on fewer disks than requested. The
    /// [`StateError`] says whether the change was made.
    #[cfg(feature = "coordination")]
    #[error(transparent)]
    State(#[from] StateError),

    /// A node could not enter a closed mesh, or could not admit others.
    #[error(transparent)]
    Mesh(#[from] MeshError),

    /// The node is shut down, or shutting down.
    #[error("this node is shut down")]
    Closed,
    /// A durable subscription failed, or a message could not be stored for one.
    #[error(transparent)]
    Durable(#[from] DurableError),
}

// Some causes are an `io::Error`, which is not unwind safe. They are never mutated, so a panic cannot leave
// them inconsistent.
impl std::panic::UnwindSafe for Error {}
impl std::panic::RefUnwindSafe for Error {}

fn because(cause: Option<&JoinError>) -> String {
    cause.map(|cause| format!(": {cause}")).unwrap_or_default()
}

/// An error from starting a node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigErrors),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The identity cannot be read or created.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node could not enter its closed mesh.
    #[error(transparent)]
    Mesh(#[from] MeshError),
    /// A setting does not match the node's identity: the id that its key should have, or the realms that its
    /// certificate names.
    #[error(transparent)]
    Setting(#[from] ConfigError),
    /// A membership setting is out of range.
    #[error(transparent)]
    Membership(#[from] macula_membership::ConfigError),
    /// A configured file cannot be read.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        cause: io::Error,
    },
    /// The store for elections, locks and logs cannot be opened.
    #[cfg(feature = "coordination")]
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The socket cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// No port of the default range is free.
    #[error("no UDP port from {} to {} is free", first.port(), last.port())]
    NoPort {
        /// The first address that was tried.
        first: SocketAddr,
        /// The last address that was tried.
        last: SocketAddr,
    },
    /// An action given to [`NodeBuilder::on_start`](crate::NodeBuilder::on_start) failed.
    #[error("{0}")]
    OnStart(Box<dyn std::error::Error + Send + Sync>),
    /// The system could not create the node's thread or event loop.
    #[error("cannot start the node's thread: {0}")]
    Thread(io::Error),
    /// A custom layer cannot be created, or cannot enforce a security setting.
    #[error(transparent)]
    Layer(#[from] crate::layers::LayerError),
    /// Saved values may have caused this error. The next start leaves them out, so the program should try again.
    #[error("{0}; the next start leaves out the saved values that may have caused this")]
    SavedConfig(Box<Self>),
}

impl StartError {
    /// Returns whether another process is using the node's data directory or port.
    pub const fn is_in_use(&self) -> bool {
        matches!(
            self,
            Self::DataDir(DataDirError::InUse { .. }) | Self::Bind(BindError::InUse(_)) | Self::NoPort { .. }
        )
    }
}

#[cfg(test)]
#[path = "error_test.rs"]
mod tests;
