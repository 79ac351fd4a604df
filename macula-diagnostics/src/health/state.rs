//! The health check of shared state.

use std::time::Duration;

use macula_files::sys::DiskBytes;
use macula_proto::Realm;

use super::{HealthFinding, name};
use crate::Finding;
use crate::text::{count, list};

/// How long under-replication is tolerated. It occurs briefly whenever a replica node joins or leaves.
const UNDER_REPLICATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Status of one realm's shared state on a node.
#[derive(Clone, Debug, Default)]
pub struct StateFacts {
    /// The realm.
    pub realm: Realm,
    /// The error that prevents the state from being persisted, if any.
    pub disk_error: Option<String>,
    /// Number of objects on this node.
    pub objects: usize,
    /// Number of reachable nodes that store replicas, including this one if it does.
    pub replica_nodes: usize,
    /// Number of objects with fewer than `replicas_wanted` replicas.
    pub under_replicated: usize,
    /// How long `under_replicated` has been above zero.
    pub under_replicated_for: Duration,
    /// Lowest number of confirmed replicas among the objects that this node stores.
    pub replicas: usize,
    /// Target number of replicas per object.
    pub replicas_wanted: usize,
    /// Approximate memory use, in bytes.
    pub bytes: usize,
    /// Limit for `bytes`. Must not be zero.
    pub bytes_max: usize,
    /// Total size of the large retained values on this node, in bytes.
    pub large_bytes: DiskBytes,
    /// Limit for `large_bytes`.
    pub large_bytes_max: DiskBytes,
    /// Number of large retained values that this node fails to fetch, or to copy to a node that should have them.
    pub large_under_replicated: usize,
    /// Names of the nodes whose release is too old for some of the retained values.
    pub outdated: Vec<String>,
}

/// Reports the first problem in any realm, or else the total number of objects.
///
/// `is_alone` says whether the node is the only member, in which case it is not expected to have replicas.
pub fn shared_state(realms: &[StateFacts], is_alone: bool) -> HealthFinding {
    let find = |state: &StateFacts| problem(state, is_alone).or_else(|| large_value_problem(state));
    realms.iter().find_map(find).unwrap_or_else(|| {
        let objects: usize = realms.iter().map(|state| state.objects).sum();
        Finding::ok(name::STATE, format!("{} on this node", count(objects, "object", "objects")))
    })
}

fn problem(state: &StateFacts, is_alone: bool) -> Option<HealthFinding> {
    let realm = &state.realm;
    if let Some(error) = &state.disk_error {
        let message = format!("shared state cannot be saved to this node's disk: {error}");
        return Some(Finding::warning(
            name::STATE,
            message,
            "check that the disk is writable and has free space",
        ));
    }
    if state.objects > 0 && state.replica_nodes == 0 && !is_alone {
        let message = format!(
            "no node stores the shared state of realm `{realm}`, so local changes are not replicated"
        );
        return Some(Finding::warning(name::STATE, message, "set `state.keep` on some nodes"));
    }
    if state.under_replicated > 0 && state.under_replicated_for >= UNDER_REPLICATION_GRACE_PERIOD {
        let message = format!(
            "too few replicas of {} in realm `{realm}`: {} instead of {}",
            count(state.under_replicated, "object", "objects"),
            state.replicas,
            state.replicas_wanted
        );
        let advice = "reconnect, restart or replace the unreachable nodes before you stop any more; \
                      `macula_ctl check` finds them";
        return Some(Finding::warning(name::STATE, message, advice));
    }
    // Warn at 90 %, so that the operator can act before writes are rejected.
    (state.bytes >= state.bytes_max / 10 * 9).then(|| {
        let message = format!(
            "the shared state of realm `{realm}` takes {} % of the {} MiB limit on this node; writes beyond \
             the limit are refused",
            (state.bytes as u64).saturating_mul(100) / state.bytes_max as u64,
            state.bytes_max >> 20
        );
        Finding::warning(name::STATE, message, "delete some objects, or raise `state.memory_max`")
    })
}

fn large_value_problem(state: &StateFacts) -> Option<HealthFinding> {
    let realm = &state.realm;
    if state.large_bytes > 0 && state.large_bytes >= state.large_bytes_max / 10 * 9 {
        let message = format!(
            "the large retained values of realm `{realm}` take {} of {} MiB on this node; values beyond the \
             limit are refused",
            state.large_bytes >> 20,
            state.large_bytes_max >> 20
        );
        let advice = "clear some values, or raise `state.disk_max` (without a data directory, also \
                      `state.memory_max`)";
        return Some(Finding::warning(name::STATE, message, advice));
    }
    if state.large_under_replicated > 0 {
        let message = format!(
            "too few copies of {} in realm `{realm}`",
            count(state.large_under_replicated, "large retained value", "large retained values")
        );
        let advice = "reconnect the unreachable nodes, and check the free disk space and `state.disk_max` of \
                      each node; publish a value again if no node has it any more";
        return Some(Finding::warning(name::STATE, message, advice));
    }
    (!state.outdated.is_empty()).then(|| {
        let message = format!(
            "older releases miss the retained values in realm `{realm}` that exceed 64 KiB or have long topics: {}",
            list(&state.outdated)
        );
        Finding::warning(name::STATE, message, "upgrade these nodes")
    })
}
