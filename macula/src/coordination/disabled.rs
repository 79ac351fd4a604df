//! The health checks and metrics of builds without the `coordination` feature.

use macula_diagnostics::health::HealthFinding;
use prometheus_client::registry::Registry;

use crate::Node;

impl Node {
    pub(crate) const fn register_groups(&self, _registry: &mut Registry) {}

    pub(crate) fn platform_checks(&self) -> Vec<HealthFinding> {
        vec![self.check_disk_space()]
    }
}
