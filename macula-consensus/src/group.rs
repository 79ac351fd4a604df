//! A node's participation in the consensus group of each of its realms.
//!
//! Each part uses only those below it:
//!
//! ```text
//!   Client        session/client.rs    the session and the watches behind the API
//!   Participant   member/run.rs        founds, joins, resumes and leaves the group, and runs the leader task
//!   Requester     wire/client.rs       finds the leader, and retries
//!   Responder     wire/server.rs       answers requests
//!   DiskAudit     member/rollback.rs   detects disks that have gone back in time
//!   Messenger     wire/messenger.rs    sends one request to one node
//!   Agent         member/agent.rs      the local replica, and what is known of the group
//! ```

mod access;
mod admin;
mod api;
mod config;
mod environment;
mod error;
mod injected_bug;
mod leader;
mod member;
mod metrics;
mod peers;
mod service;
mod session;
mod shares;
mod status;
mod wire;

pub use api::capture::CapturedMessage;
pub use api::consumer::{Job, JobBatch, JobReceipt};
pub use api::delegated::{DelegatedLease, LeaseTarget};
pub use api::election::{CallbackId, Election, ElectionChanges, ElectionView};
pub use api::lock::{Lock, LockGuard};
pub use api::log::{HistoryPage, Log, LogPage, LogTail};
pub use api::shares::LogUsage;
pub use config::{CoordinationConfig, Founding};
pub use environment::CoordinationEnvironment;
pub use error::CoordinationError;
#[cfg(feature = "testing")]
pub use injected_bug::CoordinationBug;
pub use member::lineage::{GroupLineage, RivalGroup};
pub use member::recover::Recovered;
pub use metrics::GroupMetrics;
pub use peers::Peers;
pub use service::Coordination;
pub use status::RealmStatus;
pub use wire::message::Manage;

/// Wire types, exposed to the decoder fuzz tests.
#[cfg(feature = "testing")]
pub(crate) mod wire_forms {
    pub(crate) use crate::group::member::compare::{DiskRecord, VoterState};
    pub(crate) use crate::group::member::replica::Replica;
    pub(crate) use crate::group::session::feed::{Interest, change_in, change_out};
    pub(crate) use crate::group::session::query::Query;
    pub(crate) use crate::group::wire::message::{Reply, RequestBody, RequestEnvelope};
}

#[cfg(test)]
#[path = "group/service_test.rs"]
mod tests;

#[deprecated(since = "0.2.0", note = "renamed to `GroupLineage`")]
#[doc(hidden)]
pub use GroupLineage as Kinship;

#[deprecated(since = "0.2.0", note = "renamed to `RivalGroup`")]
#[doc(hidden)]
pub type Foreign = RivalGroup;

#[cfg(feature = "testing")]
#[deprecated(since = "0.2.0", note = "renamed to `CoordinationBug`")]
#[doc(hidden)]
pub use CoordinationBug as Plant;
