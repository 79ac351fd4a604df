//! Shared state: values that every node may change at any moment, without a quorum.
//!
//! ```text
//!   SharedObject ── edit ──▶ Replica ──┬──▶ StateStore: the change is on this node's disk when `edit` returns
//!        ▲                             ├──▶ the five keepers of the object ──▶ whoever has it open
//!        └──────── watch ──────────────┴──◀ what they changed
//! ```
//!
//! Replicas that have got the same changes are equal, in whatever order these came: see [`Kind`] for what each kind of object makes of
//! changes at the same time. Everything is pure but for `service`, `sending`, `saving` and `store`.

mod access;
mod actor;
mod author;
mod buckets;
mod codec;
mod compare;
mod context;
mod copies;
mod counter;
mod edit;
mod expiries;
mod find;
mod follow;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod generation;
mod handover;
mod holdings;
mod intake;
mod keepers;
mod listing;
#[cfg(any(test, feature = "testing"))]
mod machine;
mod message;
mod metrics;
mod object;
mod outbox;
mod part;
mod pull;
mod register;
mod replica;
mod rows;
mod saving;
mod sealed;
mod sending;
mod service;
mod stamp;
mod status;
mod store;
mod wall_clock;

pub use edit::{DEPTH_MAX, ELEMENT_BYTES_MAX, Edit, EditError, FIELD_BYTES_MAX, VALUE_BYTES_MAX, View};
pub use handover::{HandoverCause, HandoverError};
pub use keepers::{KEEPERS, Keeper};
pub use listing::ObjectInfo;
#[cfg(any(test, feature = "testing"))]
pub use machine::{StateDisk, StateMachine};
pub use metrics::StateMetrics;
pub use object::{Kind, KindError, ObjectId};
pub use sealed::{Proofs, SealedValue, Written};
pub use service::{SharedObject, SharedState, StateConfig, StateEnvironment, StateError, StatePeers};
pub use status::StateStatus;
pub use store::StateStore;
