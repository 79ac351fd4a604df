//! Shared state: delta CRDTs that every node can modify at any time, without a quorum.
//!
//! ```text
//!   SharedObject ── edit ──▶ Replica ──┬──▶ StateStore (durable by the time `edit` returns)
//!        ▲                             ├──▶ the object's five replicas ──▶ nodes that have it open
//!        └──────── watch ──────────────┴──◀ remote updates
//! ```
//!
//! Replicas that have received the same deltas are equal, regardless of delivery order. [`Kind`] describes
//! how each type of object resolves concurrent updates. The replication logic is a state machine without I/O,
//! which the `service`, `outbound`, `persistence` and `store` modules connect to the network and the disk.
//!
//! `examples/state_alone.rs` uses the crate on its own.
//!
//! This crate must not know about sockets, pub/sub, calls or Raft.

#![warn(missing_debug_implementations)]

mod access;
mod actor;
mod anti_entropy;
mod author;
mod authorship;
mod backoff;
mod blob_index;
mod blob_maintenance;
mod blob_postponement;
mod blob_store;
mod blob_transfer;
mod blobs;
mod boundary;
mod buckets;
mod cache;
mod codec;
mod content;
mod context;
mod counter;
mod delivered_blobs;
mod deprecated;
mod edit;
mod error;
mod expiries;
mod follow;
mod forgotten_writes;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod generation;
mod handover;
mod inbound;
mod limits;
mod listing;
#[cfg(any(test, feature = "testing"))]
mod machine;
mod mesh_time;
mod message;
mod metric_deltas;
mod metrics;
mod now;
mod object;
mod object_table;
mod outbound;
mod outbox;
mod outdated;
mod packed;
mod patches;
mod peer_queues;
mod persistence;
mod placement;
mod pull;
mod register;
mod replica;
mod resync;
mod row;
mod rows;
mod rows_delta;
mod saved;
mod saves;
mod scope;
mod scope_link;
mod sealed;
mod search;
mod selection;
mod service;
mod shard;
mod signing;
mod site_shares;
mod spares;
mod stamp;
mod status;
mod store;
#[doc(hidden)]
pub mod volunteers;
mod wall_clock;
mod watch;
mod write_acks;
mod written_registers;

pub use blob_store::BlobRef;
pub use boundary::ScopeBoundary;
pub use content::{Kind, KindError};
#[allow(deprecated, reason = "the old names must keep resolving")]
pub use deprecated::{KEEPERS, Keeper};
pub use edit::{Edit, EditError, View};
pub use error::{HandoverCause, HandoverError, StateError};
pub use limits::{DEPTH_MAX, ELEMENT_BYTES_MAX, FIELD_BYTES_MAX, VALUE_BYTES_MAX};
pub use listing::{ObjectInfo, ObjectList};
#[cfg(any(test, feature = "testing"))]
pub use machine::{StateDisk, StateMachine};
pub use metrics::{SiteUsage, StateMetrics, StateStatus};
pub use object::ObjectId;
pub use placement::{REPLICATION_FACTOR, ReplicaNode};
pub use sealed::{Proofs, SealedValue, Written};
pub use service::{CopyCheck, SharedObject, SharedState, StateConfig, StateEnvironment, StatePeers};
pub use store::StateStore;
