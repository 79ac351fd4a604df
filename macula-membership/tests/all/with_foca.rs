//! Runs the conformance suite against the third-party `foca` crate and compares it with this implementation.

mod cluster;
mod compared;
#[path = "../../../macula/examples/custom_layers/foca_membership.rs"]
mod foca_membership;
#[path = "../../../macula/examples/custom_layers/foca_peer.rs"]
mod foca_peer;

use cluster::FocaCluster;

mod conforms {
    use macula_membership::{
        membership_conformance, membership_healing_conformance, membership_suspicion_conformance,
    };

    use super::*;

    membership_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(1) }
    membership_suspicion_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(2) }
    membership_healing_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(3) }
}
