//! A brokerless mesh for applications at the edge. Nodes discover each other, detect failures, publish and
//! subscribe, call procedures, share state, and coordinate through elections, locks and logs, all over one
//! encrypted UDP port.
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
//!   │ transport        │ QUIC, mutual TLS 1.3, one UDP port      │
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
//!     # let place = tempfile::tempdir()?;
//!     # let data = place.path();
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

mod answer;
pub mod authorization;
mod boot_clock;
pub mod bootstrap;
mod builder;
mod calls;
mod check;
mod checkup;
pub mod config;
#[cfg_attr(not(feature = "coordination"), path = "no_coordination.rs")]
mod coordination;
mod core;
mod credentials;
pub mod data_dir;
pub mod descriptors;
mod dial;
mod doors;
mod error;
mod events;
mod followed;
mod health;
mod join;
pub mod layers;
mod life;
pub mod mesh;
mod message;
mod metrics;
#[cfg(feature = "msgpack")]
mod msgpack;
mod names;
mod nearby;
mod news;
mod node;
mod payload;
mod realm_keys;
mod reconfigure;
mod refusals;
mod router;
mod shutdown;
#[cfg_attr(not(feature = "otel"), path = "no_spans.rs")]
mod spans;
mod started;
#[cfg(feature = "coordination")]
mod state;
pub mod supervisor;
mod tags;
#[cfg(feature = "otel")]
pub mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
mod thread;
mod topics;
pub mod trace;
mod visitor;

pub use answer::Answer;
pub use builder::NodeBuilder;
pub use calls::Caller;
pub use check::Findings;
pub use checkup::{Check, Subject, Verdict};
pub use config::{Config, ConfigError, ConfigErrors};
#[cfg(feature = "coordination")]
pub use coordination::{
    CoordinationError, Election, ElectionChanges, FOUNDING_ADVICE, Lock, LockGuard, Log, LogPage, LogTail,
};
pub use doors::{ClientInfo, Doors, MeshLink, OpenDoor, SESSIONS_PROCEDURE, UserError};
pub use error::{Error, JoinError, StartError};
pub use events::{Layer, NodeEvent, NodeEvents, UnknownLayer};
pub use health::{Health, HealthCheck, HealthReport};
pub use join::{Joined, REJOIN_ADVICE};
pub use life::WeakNode;
pub use macula_dht::kademlia::{BucketSnapshot, Known, LookupTrace, StepOutcome, TableSnapshot};
pub use macula_dht::{DirectoryError, Found, Record};
pub use macula_membership::{Event, EventError, Incarnation, Member, MemberState, Tags};
#[cfg(feature = "coordination")]
pub use macula_platform::objects::limits::APPEND_BYTES_MAX;
#[cfg(feature = "coordination")]
pub use macula_platform::{
    CallbackId, CandidateInfo, Edit, EditError, ElectionInfo, ElectionName, ElectionView, Epoch, FenceError,
    FencedStore, Fences, FencingToken, FileFences, Foreign, GroupId, GroupStatus, HandoverCause,
    HandoverError, Kind, KindError, Kinship, Leader, LockInfo, LockMode, LockName, LogEntry, LogInfo,
    LogName, LogOffset, LogRecovery, Manage, MemoryFences, ObjectId, ObjectInfo, RealmStatus, Recovered,
    Refusal, RequestInfo, Retention, SessionId, SessionInfo, Standing, StateError, StateStatus, View,
    VoterId,
};
pub use macula_proto::limits::PAYLOAD_BYTES_MAX;
pub use macula_proto::{
    Access, Action, AllowAll, Contact, Forbidden, Gate, Key, Name, NameError, NodeId, Object, Realm,
    RealmError, Severity,
};
pub use macula_pubsub::tree::LinkInfo;
pub use macula_pubsub::{
    Acknowledged, Envelope, Feed, FeedHandle, FeedInterest, Filter, FilterError, Group, GroupError, Headers,
    LagPolicy, MESSAGE_ID, Message, MissReason, Missed, Pattern, PatternError, Payload, PublishError,
    PublishOptions, Published, RetainError, Retained, RetainedFound, RetainedMessage, RetainedReport,
    RouteInfo, SilentNode, SubscribeError, SubscribeOptions, Subscription, SubscriptionInfo, TreeInfo, Trie,
};
pub use macula_rpc::{
    Attempt, Caching, Call, CallError, CallRequest, CallerGone, Cause, Handler, HandlerError, PartError,
    PartSender, ProviderInfo, RegisterError, RegisterOptions, Registration, RegistrationInfo, Reply,
    RequestParts, ResultStream, Strategy,
};
pub use macula_transport::{BindError, PeerInfo, TransportError, file, tls_files};
pub use message::{Decode, Publish, Publisher, reply};
pub use metrics::MetricsFormat;
#[cfg(feature = "msgpack")]
pub use msgpack::MsgPack;
pub use names::EventReceiver;
pub use node::Node;
pub use payload::{CodecError, FromPayload, IntoEntry, IntoPayload, Json, Protobuf};
pub use reconfigure::ConfigChange;
#[cfg(feature = "coordination")]
pub use state::{Changes, Counter, Map, Register, Set, Shared, State, Values};
pub use tags::{NAME_TAG, claimed_name, configured_tags};
pub use visitor::Visitor;

/// Runs the examples in docs/LIBRARY.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/LIBRARY.md")]
struct LibraryPage;

/// Runs the examples in README.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

/// Runs the examples in docs/POLICY.md as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/POLICY.md")]
struct PolicyPage;

/// Runs the examples in the guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/1-getting-started.md")]
#[doc = include_str!("../../docs/guide/5-api.md")]
struct GuidePages;
