//! Metrics of task supervision.

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The label that identifies a task.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TaskLabel {
    /// The task's name.
    pub task: Arc<str>,
}

/// Counters and gauges of a [`Supervisor`](super::Supervisor).
#[derive(Clone, Debug, Default)]
pub struct SupervisorMetrics {
    /// Failures, by task.
    pub failures: Family<TaskLabel, Counter>,
    /// Restarts, by task.
    pub restarts: Family<TaskLabel, Counter>,
    /// Number of tasks that are running or restarting.
    pub running: Gauge,
    /// Number of tasks that exceeded their restart limit.
    pub failed: Gauge,
}

impl SupervisorMetrics {
    /// Creates a task's counters at zero, because rate queries would otherwise miss the first increment.
    pub(super) fn init_counters(&self, task: &Arc<str>) {
        let label = TaskLabel { task: task.clone() };
        for counters in [&self.failures, &self.restarts] {
            drop(counters.get_or_create(&label));
        }
    }

    /// Adds the metrics to a registry.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("supervisor");
        registry.register("task_failures", "Failures of tasks", self.failures.clone());
        registry.register("task_restarts", "Restarts of tasks", self.restarts.clone());
        registry.register("tasks_running", "Tasks that are running or restarting", self.running.clone());
        registry.register("tasks_failed", "Tasks that exceeded their restart limit", self.failed.clone());
    }
}
