//! Finds the sites of release 0.3.0 that escape a `deny_connect` rule through the dots in their names.

use std::collections::BTreeSet;

use macula_proto::spelling::push_level;
use macula_proto::{NodeId, Realm};
use macula_trust::policy::{NodeGate, Principal, Request, Right};

/// Keeps the `sites` that are denied to one of `callers`, unless their names are split into segments.
pub(super) fn retain_escaping(
    sites: &mut BTreeSet<String>,
    gate: &NodeGate,
    realm: &Realm,
    mut callers: Vec<NodeId>,
) {
    let is_denied = |caller: &NodeId, services: &str| {
        let decision = gate.explain(&Principal::Node(*caller), realm, Request::To(Right::Connect, services));
        !decision.is_allowed && !decision.rules.is_empty()
    };
    callers.retain(|caller| is_denied(caller, "#"));
    sites.retain(|name| {
        let mut segment = String::new();
        push_level(name, &mut segment);
        name.contains('.')
            && callers
                .iter()
                .any(|it| is_denied(it, &format!("{segment}.*")) && !is_denied(it, &format!("{name}.*")))
    });
}
