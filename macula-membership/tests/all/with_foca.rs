//! Runs the conformance suite against the third-party `foca` crate and compares it with this implementation.

mod adapter;
mod cluster;
mod compared;
mod peer;

use cluster::FocaCluster;

mod conforms {
    use super::*;
    use macula_membership::{
        membership_conformance, membership_healing_conformance, membership_suspicion_conformance,
    };

    membership_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(1) }
    membership_suspicion_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(2) }
    membership_healing_conformance! { #[tokio::test(start_paused = true)] FocaCluster::new(3) }
}
