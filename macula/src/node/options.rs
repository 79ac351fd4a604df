//! The settings of a node that are not part of its configuration.

use std::sync::Arc;

use macula_config::policy::Policy;
use macula_proto::{AllowAll, Gate};

use crate::layers::CustomLayers;

/// Startup options that are not part of the configuration.
pub(crate) struct StartOptions {
    /// Whether the node uses its data directory.
    pub(crate) is_persistent: bool,
    pub(crate) gate: Arc<dyn Gate>,
    /// Overrides the configured policy.
    pub(crate) policy: Option<Policy>,
    /// Whether the node runs on the caller's runtime instead of its own thread.
    pub(crate) on_caller_runtime: bool,
    /// Whether to behave like version 0.1.0, which has no shared state and stores retained values in the
    /// directory.
    #[cfg_attr(not(feature = "coordination"), allow(dead_code, reason = "only coordination uses it"))]
    pub(crate) emulates_first_release: bool,
    pub(crate) layers: CustomLayers,
    /// A simulated machine, which stands in for the real one.
    pub(crate) machine: Option<macula_config::Machine>,
    #[cfg(feature = "testing")]
    pub(crate) injected: crate::testing::Injected,
}

impl StartOptions {
    pub(crate) fn persistent() -> Self {
        Self {
            is_persistent: true,
            gate: Arc::new(AllowAll),
            policy: None,
            on_caller_runtime: false,
            emulates_first_release: false,
            layers: CustomLayers::default(),
            machine: None,
            #[cfg(feature = "testing")]
            injected: Default::default(),
        }
    }
}
