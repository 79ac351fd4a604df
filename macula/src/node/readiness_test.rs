use super::MessageKind::{Exported, Internal, LocalFirst, Retained, Stored, Unscoped};
use super::Status::{Awaited, Known, Overdue};
use super::*;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));

const KINDS: [MessageKind; 7] = [
    LocalFirst,
    Stored,
    Retained { works_offline: true },
    Retained { works_offline: false },
    Internal,
    Exported,
    Unscoped,
];

fn states() -> impl Iterator<Item = Readiness> {
    (0..3_usize.pow(5)).map(|number| {
        let [policy, site, first_attempt, mesh, subscriptions] =
            [0, 1, 2, 3, 4].map(|digit| [Known, Awaited, Overdue][number / 3_usize.pow(digit) % 3]);
        Readiness { policy, site, first_attempt, mesh, subscriptions }
    })
}

#[test]
fn no_message_is_recorded_without_the_policy() {
    for state in states() {
        assert_eq!(state.decide(Operation::Record) == Decision::Now, state.policy == Known, "{state:?}");
    }
}

#[test]
fn no_message_is_acknowledged_while_only_memory_keeps_it_for_unknown_subscriptions() {
    for (state, kind) in states().flat_map(|state| KINDS.map(|kind| (state, kind))) {
        let is_sent = state.decide(Operation::Send { kind, timeout: TIMEOUT }) == Decision::Now;
        assert!(!is_sent || state.subscriptions == Known, "{state:?}, {kind:?}");
    }
}

#[test]
fn a_message_that_is_not_stored_needs_its_mesh_or_its_site() {
    for state in states() {
        let is_sent = |kind| state.decide(Operation::Send { kind, timeout: TIMEOUT }) == Decision::Now;
        assert!(!is_sent(Unscoped) || state.mesh == Known, "{state:?}");
        assert!(!is_sent(Retained { works_offline: false }) || state.mesh == Known, "{state:?}");
        assert!(!is_sent(Exported) || state.first_attempt == Known, "{state:?}");
    }
}

#[test]
fn local_work_waits_for_the_uplink_only_while_the_node_starts() {
    for state in states().filter(|state| state.subscriptions == Known) {
        for kind in [LocalFirst, Stored, Retained { works_offline: true }, Internal] {
            let decision = state.decide(Operation::Send { kind, timeout: TIMEOUT });
            assert!(
                matches!(decision, Decision::Now | Decision::WaitUntil(_, OFFLINE_AFTER)),
                "{state:?}, {kind:?}"
            );
        }
    }
}
