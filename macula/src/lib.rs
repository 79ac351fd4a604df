//! A brokerless mesh for applications at the edge. Nodes discover each other, detect failures, publish and
//! subscribe, call procedures, share state, and coordinate through elections, locks and logs. They use QUIC, with a
//! tunnel over TCP where UDP is blocked. [Durable subscriptions](Node::durable_subscription) outlast outages.
//!
//! [`Node`] is the entry point. The crate root has the types that most applications need, the modules have
//! the rest, and [`Node::operator`] gives access to monitoring and administration.
//!
//! ```text
//!                 your application
//!                        │ Node
//!   ┌────────────────────▼───────────────────────────────────────┐
//!   │ configuration, supervision, shutdown, typed payloads       │  this crate
//!   ├──────────────────┬─────────────────────────────────────────┤
//!   │ platform         │ elections, locks, logs, shared state    │
//!   │ pubsub, rpc      │ topics and procedures                   │
//!   │ membership, dht  │ failure detection and the directory     │
//!   │ transport        │ QUIC, mutual TLS 1.3, fallback to TCP   │
//!   └──────────────────┴─────────────────────────────────────────┘
//! ```
//!
//! # Publish and subscribe
//! ```
//! use macula::Decode;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
//!     let mut rooms = node.subscribe("home.*").await?;
//!     node.publish("home.kitchen", "21.5").await?;
//!     let message = rooms.recv().await.expect("the node is running");
//!     assert_eq!((message.topic.as_str(), message.text()?), ("home.kitchen", "21.5".to_owned()));
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Calls
//! ```
//! use macula::{Call, Decode, Json, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = Node::builder().listen("127.0.0.1:0").start().await?;
//!     let add = |call: Call| async move {
//!         let Json((a, b)) = call.decode::<Json<(i64, i64)>>()?;
//!         macula::reply(Json(a + b))
//!     };
//!     let _offer = node.register("math.add", add).await?;
//!     let Json(sum) = node.call("math.add", Json((1, 2))).await?.decode::<Json<i64>>()?;
//!     assert_eq!(sum, 3);
//!     Ok(())
//! }
//! ```
//!
//! # Two nodes
//! ```
//! use macula::{Decode, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let a = Node::builder().listen("127.0.0.1:0").start().await?;
//!     let b = Node::builder().listen("127.0.0.1:0").start().await?;
//!     b.join(&a.listen_addrs()[0].to_string()).await?;
//!     let mut rooms = b.subscribe("home.#").await?;
//!     let published = a.publish("home.kitchen.light", "on").await?;
//!     assert_eq!(published.peers, 1);
//!     assert_eq!(rooms.recv().await.expect("the node is running").text()?, "on");
//!     Ok(())
//! }
//! ```
//!
//! See [`Node`] for the differences between `arrived`, `joined` and `join`.
//!
//! # Elections, locks and logs
//! A Raft group stores these on disk, so only nodes with a data directory can vote. With three such nodes,
//! the group survives the loss of any one. With none, the data lives in the memory of the founding node,
//! which logs a warning.
//! ```
//! use std::time::Duration;
//! use macula::{Decode, Json, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     # let dir = tempfile::tempdir()?;
//!     # let data = dir.path();
//!     let node = Node::builder().listen("127.0.0.1:0").data_dir(data).start().await?;
//!     node.election("matchmaking")?.campaign("10.0.0.7:9000").await?;
//!     let guard = node.lock("inventory")?.acquire(Duration::from_secs(5)).await?;
//!     let orders = node.log("orders")?;
//!     let offset = orders.append(Json(("chair", 4))).await?;
//!     guard.release().await?;
//!     let Json((what, count)) = orders.read(offset).await?.entries[0].decode::<Json<(String, u32)>>()?;
//!     assert_eq!((what.as_str(), count), ("chair", 4));
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Administration
//! `macula_ctl` can manage an application's node once it has opened its admin socket with
//! `NodeBuilder::admin()`, from the `macula-console` crate. A [`MeshInspector`](diagnostics::MeshInspector)
//! examines a mesh without joining it.
//!
//! # Custom layers
//! The transport, membership and directory can be replaced. See [`layers`].
//!
//! This crate must not depend on HTML, HTTP or terminals.

#![warn(missing_debug_implementations)]

pub mod admin;
pub mod authorization;
#[cfg(feature = "backup")]
pub mod backup;
pub mod bootstrap;
pub mod config;
#[cfg(feature = "coordination")]
pub mod coordination;
#[cfg(not(feature = "coordination"))]
#[path = "coordination/disabled.rs"]
mod coordination;
mod deprecated;
pub mod diagnostics;
pub mod error;
pub mod forward;
pub mod gateway;
pub mod layers;
pub mod membership;
pub mod mesh;
pub mod network;
mod node;
pub mod payload;
pub mod plugin;
pub mod pubsub;
pub mod rpc;
pub mod sites;
#[cfg(feature = "coordination")]
pub mod state;
mod sys;
#[cfg(feature = "testing")]
pub mod testing;
pub mod trace;

/// The node's data directory and admin socket path. See [`layout`](data_dir::layout) for its entries.
pub mod data_dir {
    #[allow(deprecated)]
    pub use macula_config::data_dir::Places;
    pub use macula_config::data_dir::{
        BaseDirs, DataDir, DataDirError, SOCKET_PATH_BYTES_MAX, create_private, upgrade,
    };
    pub use macula_files::last_good::{Mirrored, MirroredFile};
    pub use macula_files::{checksummed, layout};
    pub use macula_transport::file;
}

/// Detection of file descriptor exhaustion, which stops a process from accepting connections and opening
/// files.
pub mod descriptors {
    pub use macula_diagnostics::probe::descriptors::{is_shortage, shortage};
}

/// The distributed directory in which subscriptions and procedures are announced.
///
/// Nodes use it automatically. [`Operator::lookup`] and [`Operator::routing_table`] inspect it.
pub mod directory {
    pub use macula_dht::kademlia::{BucketSnapshot, LookupTrace, StepOutcome, TableEntry, TableSnapshot};
    pub use macula_dht::{DirectoryError, Found, Record};
    pub use macula_proto::Key;
}

/// Tunnels over WebSocket, which a node opens and accepts by itself where UDP is blocked.
///
/// An HTTP server can accept them for the node with [`Operator::accept_tunnel`] and
/// [`serve_upgraded`](tunnel::serve_upgraded).
#[cfg(feature = "tunnel")]
pub mod tunnel {
    pub use macula_transport::Tunnel;
    pub use macula_transport::websocket::{Proxy, ProxyError, TUNNEL_PATH, connect_tcp, serve_upgraded};

    pub use crate::node::wiring::tunnel::TunnelRefusal;
}

#[doc(inline)]
pub use config::Config;
#[cfg(feature = "coordination")]
#[doc(inline)]
pub use coordination::{Election, Lock, Log};
pub use deprecated::*;
#[doc(inline)]
pub use error::{Error, StartError};
#[doc(inline)]
pub use macula_diagnostics::supervisor;
#[cfg(feature = "otel")]
pub use macula_diagnostics::telemetry;
pub use macula_proto::{Name, NodeId, Realm};
#[doc(hidden)]
pub use macula_transport::tasks;
#[doc(inline)]
pub use membership::Member;
pub use node::answer::Answer;
pub use node::builder::NodeBuilder;
pub use node::lifetime::WeakNode;
pub use node::{Node, Operator};
#[cfg(feature = "msgpack")]
#[doc(inline)]
pub use payload::MsgPack;
#[doc(inline)]
pub use payload::{Decode, Json, Protobuf, reply};
#[doc(inline)]
pub use pubsub::{Message, Publish, Subscription};
#[doc(inline)]
pub use rpc::{Call, CallRequest, HandlerError, Registration, Reply};
#[cfg(feature = "coordination")]
#[doc(inline)]
pub use state::State;

use macula_proto::erase::BoxFuture;

/// Runs the examples in docs/reference/library.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/library.md")]
struct LibraryPage;

/// Runs the examples in README.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

/// Runs the examples in docs/reference/policy.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/policy.md")]
struct PolicyPage;

/// Runs the examples in the guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/start/rust-program.md")]
#[doc = include_str!("../../docs/reference/api.md")]
struct GuidePages;
