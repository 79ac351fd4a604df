//! The dependencies of the coordination service.

use std::sync::Arc;

use macula_proto::{Clock, Gate};

use super::peers::Peers;

/// The dependencies of [`Coordination`](crate::group::service::Coordination).
pub struct CoordinationEnvironment<T, S> {
    /// Transport to other nodes.
    pub transport: T,
    /// Storage for group replicas.
    pub store: Arc<S>,
    /// Source of peers and their liveness.
    pub peers: Arc<dyn Peers>,
    /// Clock for leases. It must advance during suspend, or an expired lease could appear valid on resume.
    pub clock: Arc<dyn Clock>,
    /// Access policy.
    pub gate: Arc<dyn Gate>,
    /// Seed for all randomness. Must differ on every start.
    pub seed: u64,
}

macula_proto::opaque_debug!(CoordinationEnvironment<T, S>);
