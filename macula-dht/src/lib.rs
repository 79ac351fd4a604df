//! A distributed directory in which nodes announce, find and watch small signed records under 256-bit keys.
//!
//! ```text
//!     announce · withdraw · find · watch              (the Directory trait)
//!        ┌───────────┴────────────┐
//!   MemoryDirectory            Kademlia ──────► streams of a Transport
//!   shared map, for tests      ├ kademlia::Node     sans-IO state machine
//!   and single processes       └ KademliaDriver     task that performs the I/O
//! ```
//!
//! Write code that is generic over `D: Directory`. Tests can use a [`MemoryDirectoryNetwork`], and real nodes
//! use `Kademlia` from the [`kademlia`] module (a default feature). The [`conformance`] suite (feature
//! `testing`) checks other implementations. Code that manages many changing records can use an [`Announcer`]
//! to keep them announced and a [`WatchCache`] to limit the number of watches.
//!
//! ```
//! use macula_dht::{Directory, MemoryDirectoryNetwork};
//! use macula_proto::{Key, NodeId, Realm};
//!
//! async fn announce_lamp<D: Directory>(directory: &D, key: Key) -> Result<(), macula_dht::DirectoryError> {
//!     let announced = directory.announce(key, "in the kitchen".into()).await?;
//!     println!("held by {} nodes, {} watchers know", announced.holders, announced.watchers_told);
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), macula_dht::DirectoryError> {
//! let network = MemoryDirectoryNetwork::default();
//! let lamp = network.directory(NodeId::from_bytes([1; 32]));
//! let switch = network.directory(NodeId::from_bytes([2; 32]));
//! let key = Key::derive("example", &Realm::default(), "lamps");
//!
//! let watch = switch.watch(key);
//! watch.ready().await?;
//! announce_lamp(&lamp, key).await?;
//! assert_eq!(watch.current().records[0].value, "in the kitchen");
//! # Ok(())
//! # }
//! ```
//!
//! # Running over a network
//! `cargo run -p macula-dht --example dht_alone` runs `Kademlia` over QUIC. The example in the [`kademlia`]
//! module uses the in-memory network, which requires the `testing` feature of macula-transport.
//!
//! All layers share one transport. Each frame names its service, and a stream belongs to the service of its
//! first frame. To run a `macula_membership::Swim` next to the directory, dispatch streams like this:
//!
//! ```text
//! async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
//!     match first.kind().service() {
//!         Service::Directory => self.directory.on_stream(from, first, tx, rx).await,
//!         Service::Membership => self.swim.on_stream(from, first, tx, rx).await,
//!         _ => {} // dropping the stream notifies the peer
//!     }
//! }
//! ```
//!
//! This crate must not interpret keys or values, or track membership. The caller derives the keys and reports
//! members that join or die.

#![warn(missing_debug_implementations)]

mod announcer;
#[cfg(feature = "testing")]
pub mod conformance;
mod directory;
#[cfg(feature = "kademlia")]
pub mod kademlia;
mod memory;
#[cfg(feature = "kademlia")]
mod mirrored;
mod watch_cache;

pub use announcer::{Announcer, Records};
pub use directory::{
    Announced, Directory, DirectoryError, Found, Record, VALUE_BYTES_MAX, Watch, WatchSource,
};
#[cfg(feature = "kademlia")]
pub use kademlia::{Kademlia, KademliaConfig, KademliaDriver};
pub use memory::{MemoryDirectory, MemoryDirectoryNetwork};
#[cfg(feature = "kademlia")]
pub use mirrored::MirroredDirectory;
pub use watch_cache::{Cached, WatchCache};
