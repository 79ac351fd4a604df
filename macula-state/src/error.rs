//! The errors of shared state.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Forbidden, Realm};

use crate::edit::EditError;
use crate::placement::REPLICATION_FACTOR;

/// An error from reading or modifying shared state.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// The policy denied access. Nothing was changed.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The edit was rejected. Nothing was changed.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// The change was applied and is being replicated, but is not on this node's disk.
    #[error("the change was applied, but is not on this node's disk yet: {0}")]
    Unsaved(Arc<str>),
    /// More copies were requested than the object can have. Nothing has changed.
    #[error("nothing has changed: {wanted} copies on other nodes were requested, but {}", too_few(*possible))]
    TooFewKeepers {
        /// Number of other nodes that can store the object on disk.
        possible: usize,
        /// Number of copies requested.
        wanted: usize,
    },
    /// The change was applied, but fewer replicas than requested have persisted it.
    #[error("the change was applied, but only {copies} of {wanted} replicas have persisted it")]
    Copies {
        /// Number of replicas that acknowledged the change.
        copies: usize,
        /// Number of acknowledgements required.
        wanted: usize,
        /// The timeout that applied.
        waited: Duration,
    },
    /// A blob could not be stored, for the given reason. Nothing was changed.
    #[error("{0}")]
    Blob(Arc<str>),
}

pub(super) type Result<T> = std::result::Result<T, StateError>;

fn too_few(possible: usize) -> String {
    match possible {
        0 => "no other reachable node stores shared state on disk (`state.keep`, `node.data_dir`)".into(),
        _ if possible + 1 == REPLICATION_FACTOR => format!("at most {possible} are possible"),
        _ => format!("only {possible} can be stored"),
    }
}

/// The error returned when a node stops or leaves its mesh while it has shared objects or retained values
/// that no other node has confirmed storing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not hand over {objects} of this node's shared objects and retained values: {cause}")]
#[non_exhaustive]
pub struct HandoverError {
    /// Number of objects and retained values, including deletions.
    pub objects: usize,
    /// Why they were not handed over.
    pub cause: HandoverCause,
}

/// The reason for a [`HandoverError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum HandoverCause {
    /// None of the nodes that remain in the mesh stores shared state.
    #[error("no node that stores shared state (`state.keep`) stays in the mesh")]
    NoSuccessor,
    /// The remaining nodes did not answer.
    #[error("the other nodes cannot be reached, or their disks do not accept writes")]
    Unreachable,
    /// The remaining nodes did not accept the objects.
    #[error("the other nodes refused them; check their `state.memory_max`, the policy and this node's clock")]
    Refused,
    /// The transfer was still running at the deadline.
    #[error("the transfer took longer than `state.handover_timeout`")]
    Timeout,
}
