//! Health reports, network checks, events and metrics.
//!
//! A running node provides them through [`Operator`](crate::Operator). A [`MeshInspector`] examines a mesh
//! without joining it, and [`trace`](crate::trace) follows a single message or call.

mod checkup;
pub(crate) mod events;
pub(crate) mod health;
mod inspector;
mod metrics;

pub use macula_proto::Severity;

pub use self::checkup::{Check, Subject, Verdict};
pub use self::events::{Layer, NodeEvent, NodeEvents, UnknownLayer};
pub use self::health::{Health, HealthCheck, HealthReport};
pub use self::inspector::MeshInspector;
pub use self::metrics::MetricsFormat;
