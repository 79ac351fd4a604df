//! What may be wrong with a node's part in shared state.

use std::time::Duration;

use macula_platform::StateStatus;
use macula_proto::Realm;

use crate::Node;
use crate::checkup::judge::count;
use crate::health::{HealthCheck, STATE};

/// Replicas are missing for a moment whenever a keeper comes or goes. This is the time after which that is a warning.
const UNDER_REPLICATED_MAX: Duration = Duration::from_secs(5);

impl Node {
    /// How the shared state of the node's realms is.
    pub(crate) fn state_check(&self) -> HealthCheck {
        let is_alone = self.members().len() < 2;
        let of = |realm: &Realm| self.state_in(realm.clone()).status().ok();
        let realms = self.realms();
        let trouble = realms.iter().find_map(|realm| trouble(realm, &of(realm)?, is_alone));
        trouble.unwrap_or_else(|| {
            let objects: usize = realms.iter().filter_map(of).map(|status| status.objects).sum();
            HealthCheck::ok(STATE, format!("{} here", count(objects, "object", "objects")))
        })
    }
}

fn trouble(realm: &Realm, status: &StateStatus, is_alone: bool) -> Option<HealthCheck> {
    if let Some(cause) = &status.trouble {
        let found = format!("shared state does not get to this node's disk: {cause}");
        return Some(HealthCheck::warning(
            STATE,
            found,
            "see whether that disk has room and can be written to",
        ));
    }
    if status.objects > 0 && status.keepers == 0 && !is_alone {
        let found =
            format!("no node keeps the shared state of realm `{realm}`, so what this one changes stays here");
        return Some(HealthCheck::warning(STATE, found, "set `state.keep` on some"));
    }
    if status.under_replicated > 0 && status.under_replicated_for >= UNDER_REPLICATED_MAX {
        let found = format!(
            "too few replicas of {} in realm `{realm}`: {} instead of {}",
            count(status.under_replicated, "object", "objects"),
            status.replicas,
            status.replicas_wanted
        );
        let fix = "start the failed nodes again or add others, before you stop any more; `macula_ctl check` finds unreachable ones";
        return Some(HealthCheck::warning(STATE, found, fix));
    }
    // Somebody should know before things are refused.
    (status.bytes >= status.bytes_max / 10 * 9).then(|| {
        let found = format!(
            "the shared state of realm `{realm}` takes {} % of the {} MiB that this node has for it, and more is refused",
            status.bytes.saturating_mul(100) / status.bytes_max,
            status.bytes_max >> 20
        );
        HealthCheck::warning(STATE, found, "delete some, or raise `state.memory_max`")
    })
}
