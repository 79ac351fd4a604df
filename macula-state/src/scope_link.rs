//! The state of the link between a scope's realm and that of its mesh.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::UnixMillis;
use parking_lot::Mutex;

use crate::boundary::ScopeBoundary;
use crate::object::ObjectId;
use crate::register::Register;

pub(crate) struct ScopeLink {
    pub(crate) boundary: Arc<dyn ScopeBoundary>,
    /// Locked before any replica, and held while values cross.
    pub(crate) own_writes: Mutex<OwnWrites>,
    pub(crate) reviewed: Mutex<Option<Review>>,
}

/// The conditions under which all values were last examined.
#[derive(Clone, Copy)]
pub(crate) struct Review {
    /// The gate's generation.
    pub(crate) generation: u64,
    /// Number of the scope's patterns that the gate allowed.
    pub(crate) allowed: usize,
    /// Whether the replicas had answered in this run.
    pub(crate) has_had_answer: bool,
}

/// The latest write to each register, if it is blind or has a lifetime.
#[derive(Default)]
pub(crate) struct OwnWrites {
    pub(crate) writes: BTreeMap<ObjectId, OwnWrite>,
    /// The registers whose blind writes are from earlier runs.
    pub(crate) inherited: std::collections::BTreeSet<ObjectId>,
    pub(crate) has_had_answer: bool,
    /// Number of consecutive ticks at which this node had the values of the replicas.
    pub(crate) answered_ticks: u32,
    pub(crate) has_blind: bool,
    /// The sum of the time's steps at the last sweep.
    pub(crate) steps_ms: i64,
    /// Number of ticks in this run.
    pub(crate) ticks: u64,
}

pub(crate) struct OwnWrite {
    pub(crate) register: Register,
    /// Whether the register is one of the mesh that the scope shares.
    pub(crate) is_shared: bool,
    /// Whether another member of the scope may have an older value that this node lacks.
    pub(crate) is_early: bool,
    pub(crate) is_blind: bool,
    /// The time of the write, when the sum of the time's steps was `steps_ms`.
    pub(crate) at: UnixMillis,
    pub(crate) steps_ms: i64,
}

impl OwnWrites {
    pub(crate) fn is_blind(&self, id: &ObjectId) -> bool {
        self.writes.get(id).is_some_and(|write| write.is_blind) || self.inherited.contains(id)
    }
}
