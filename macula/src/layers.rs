//! Custom transport, membership and directory implementations.
//!
//! By default a [`Node`](crate::Node) runs on QUIC, SWIM and Kademlia. Each can be replaced independently:
//!
//! | layer | builder method | traits to implement |
//! |---|---|---|
//! | transport | [`NodeBuilder::transport`](crate::NodeBuilder::transport) | [`Transport`], [`HangUp`] |
//! | membership | [`NodeBuilder::membership`](crate::NodeBuilder::membership) | [`Membership`], [`MembershipLayer`] |
//! | directory | [`NodeBuilder::directory`](crate::NodeBuilder::directory) | [`Directory`], [`DirectoryLayer`] |
//!
//! All nodes of a mesh must use the same implementations. The example `custom_layers` replaces all three.
//!
//! ```
//! use macula::layers::{MemoryDirectoryNetwork, Transport as _};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let records = MemoryDirectoryNetwork::default();
//! let node = macula::Node::builder()
//!     .listen("127.0.0.1:0")
//!     .directory(move |context| Ok(records.directory_of(context.transport.local())))
//!     .start()
//!     .await?;
//! let _rooms = node.subscribe("home.*").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Limitations
//! - Closed meshes need all three default layers. With a custom one, a configured certificate, authority or
//!   ticket fails at start with [`LayerError::Certificates`], and [`Mesh`](crate::mesh::Mesh) operations
//!   return an error. A [policy](crate::authorization::Policy) is still enforced on messages and calls.
//! - With a custom transport, the `quic` settings have no effect, and the network checks that need QUIC are
//!   skipped.
//! - With a custom directory, the routing table and lookup traces are empty.
//! - With a membership that has no tags, `node.tags` is rejected, members have no names, and every member is
//!   assumed to store shared state.
//! - A custom layer's metrics are not exported unless the application adds them.

mod directory;
mod membership;
mod reject;

use std::fmt;
use std::sync::Arc;

pub use macula_dht::{Directory, MemoryDirectory, MemoryDirectoryNetwork};
pub(crate) use macula_membership::AnyMembership;
pub use macula_membership::Membership;
use macula_proto::{Clock, Gate, NodeId, Signer};
pub(crate) use macula_transport::reject_stream;
pub use macula_transport::{AddressBook, AnyRx, AnyTransport, AnyTx, HangUp, Identity, Transport};

pub(crate) use self::directory::AnyDirectory;
pub use self::directory::DirectoryLayer;
pub use self::membership::MembershipLayer;
pub(crate) use self::membership::custom_membership;
pub(crate) use self::reject::RejectAll;
use crate::config::Config;

/// The error type of the functions that create custom layers.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The inputs for creating a custom transport.
#[derive(Debug)]
#[non_exhaustive]
pub struct TransportContext<'a> {
    /// The node's key. The transport must authenticate with it.
    pub identity: &'a Identity,
    /// The addresses of other nodes, which the node keeps up to date. The transport uses them to dial by id.
    pub book: &'a Arc<AddressBook>,
    /// The node's configuration, including its listen address and realms.
    pub config: &'a Config,
}

/// The inputs for creating a custom membership or directory.
#[derive(Clone)]
#[non_exhaustive]
pub struct LayerContext {
    /// The node's transport. The node serves it and forwards inbound traffic to the layer.
    pub transport: AnyTransport,
    /// Signs with the node's key.
    pub signer: Arc<dyn Signer>,
    /// The node's clock, for timestamps such as [`Member::since`](macula_membership::Member::since).
    pub clock: Arc<dyn Clock>,
    /// The node's access control.
    pub gate: Arc<dyn Gate>,
    /// A seed for the layer's random number generator.
    pub seed: u64,
}

impl fmt::Debug for LayerContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LayerContext").field("transport", &self.transport).finish_non_exhaustive()
    }
}

/// An error from starting a node with a custom layer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LayerError {
    /// The function that creates the layer failed.
    #[error("cannot create the custom {layer}: {cause}")]
    Create {
        /// `transport`, `membership` or `directory`.
        layer: &'static str,
        /// The function's error.
        cause: BoxError,
    },
    /// The node is set up for a closed mesh, which a custom layer cannot enforce.
    #[error(
        "a custom {layer} cannot enforce certificates, which {setting} requires: use the default {layer} instead"
    )]
    Certificates {
        /// `transport`, `membership` or `directory`.
        layer: &'static str,
        /// The setting or stored state that requires certificates.
        setting: String,
    },
    /// The layer does not use the node's key.
    #[error("the custom {layer} has the id {found}, but the node has {expected}: create it from the context")]
    WrongId {
        /// `transport` or `membership`.
        layer: &'static str,
        /// The node's id.
        expected: Box<NodeId>,
        /// The id that the layer reports.
        found: Box<NodeId>,
    },
}

type TransportFactory = Box<dyn FnOnce(TransportContext<'_>) -> Result<AnyTransport, BoxError> + Send + Sync>;
type Factory<L> = Box<dyn FnOnce(LayerContext) -> Result<L, BoxError> + Send + Sync>;

/// The functions that create a node's custom layers. `None` selects the default implementation.
#[derive(Default)]
pub(crate) struct CustomLayers {
    pub(crate) transport: Option<TransportFactory>,
    pub(crate) membership: Option<Factory<AnyMembership>>,
    pub(crate) directory: Option<Factory<AnyDirectory>>,
}

impl CustomLayers {
    /// Returns the name of the lowest custom layer, if there is one.
    pub(crate) fn lowest(&self) -> Option<&'static str> {
        let transport = self.transport.as_ref().map(|_| "transport");
        let membership = self.membership.as_ref().map(|_| "membership");
        transport.or(membership).or(self.directory.as_ref().map(|_| "directory"))
    }
}

/// Checks that a custom layer reports the node's id.
pub(crate) fn check_id(layer: &'static str, expected: NodeId, found: NodeId) -> Result<(), LayerError> {
    if found == expected {
        return Ok(());
    }
    Err(LayerError::WrongId { layer, expected: Box::new(expected), found: Box::new(found) })
}
