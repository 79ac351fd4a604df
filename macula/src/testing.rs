//! Test doubles for a node's network, clock and disk, and fault injection.
//!
//! ```
//! use macula::testing::{Injected, MemoryUdp};
//! use macula::{Decode, Node};
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let network = MemoryUdp::default();
//! let node = || {
//!     let injected = Injected { network: Some(network.clone()), ..Injected::default() };
//!     Node::builder().listen("127.0.0.1:0").injected(injected)
//! };
//! let kitchen = node().start().await?;
//! let hall = node().seed(&kitchen.listen_addrs()[0].to_string()).start().await?;
//! hall.joined().await?;
//! let mut rooms = kitchen.subscribe("home.*").await?;
//! hall.publish("home.hall", "19").await?;
//! assert_eq!(rooms.recv().await.expect("both nodes are running").text()?, "19");
//! # Ok(()) }
//! ```

#[doc(hidden)]
pub mod fuzzing;

use std::sync::Arc;

pub use macula_platform::node::NodeStore;
pub use macula_platform::{Plant, RedbStore, StoreError, StoreMetrics, StoreOptions};
pub use macula_proto::{Clock, Timestamp, UnixMillis};
pub use macula_transport::memory::{Faults, MemoryNetwork};
pub use macula_transport::{Bottleneck, LineFaults, MemoryUdp, Router};

/// A function that opens the store of a node's groups.
pub type OpenStore = Box<dyn FnOnce(StoreOptions, StoreMetrics) -> Result<RedbStore, StoreError> + Send>;

/// Test doubles for [`NodeBuilder::injected`](crate::NodeBuilder::injected). The default replaces nothing.
#[derive(Default)]
pub struct Injected {
    /// Faults to apply to outgoing packets.
    pub line_faults: Option<LineFaults>,
    /// An in-memory UDP network. Nodes on it bind no port and can reach only each other.
    pub network: Option<MemoryUdp>,
    /// The clock that measures leases.
    pub boot_clock: Option<Arc<dyn Clock>>,
    /// The store of the node's groups.
    pub store: Option<OpenStore>,
    /// A deliberate bug, to verify that a test detects it.
    pub plant: Option<Plant>,
}

impl std::fmt::Debug for Injected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Injected").field("plant", &self.plant).finish_non_exhaustive()
    }
}
