//! Health reports, network checks, events and metrics.
//!
//! A running node provides them through [`Operator`]. A [`MeshInspector`] examines a mesh
//! without joining it, and [`trace`](crate::trace) follows a single message or call.
//!
//! Health is evaluated on request: this module collects facts about tasks, threads, the mesh, groups and the
//! disk, and `macula-diagnostics` turns them into findings. Layers update their counters as they work,
//! whereas the gauges for health, groups and queues are computed when metrics are scraped.

mod checkup;
mod health;
mod inspector;
mod metrics;

pub use macula_diagnostics::events::{Layer, NodeEvent, NodeEvents, UnknownLayer};
pub use macula_proto::Severity;
pub use macula_transport::disk_writes;

pub use macula_diagnostics::text::{expiry_forecast, fill_forecast};

#[doc(hidden)]
pub use self::health::set_history_checks;
#[doc(hidden)]
pub use macula_diagnostics::{Finding, health::name::HISTORY as HISTORY_CHECK, text::count};

pub use self::checkup::{Check, Subject, Verdict};
pub use self::health::{Health, HealthCheck, HealthReport};
pub use self::inspector::MeshInspector;
pub use self::metrics::MetricsFormat;
pub use macula_diagnostics::usage::{LinkTraffic, Usage};

use crate::Operator;
pub use crate::node::start_check::check_restart;

impl Operator<'_> {
    /// Returns a receiver of the last 150 events of each [`Layer`], followed by all future events.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let mut events = node.operator().events();
    /// let _rooms = node.subscribe("home.*").await?;
    /// let event = loop {
    ///     let event = events.recv().await?;
    ///     if event.name == "subscription_added" {
    ///         break event;
    ///     }
    /// };
    /// assert!(event.fields.contains(&("pattern", "home.*".into())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(self) -> NodeEvents {
        self.node.inner.core.feed.subscribe(self.node.closed())
    }

    /// Returns the node's traffic and disk writes per day. They are updated once a minute, and absent during the first
    /// minute and with a custom transport.
    pub fn usage(self) -> Option<Usage> {
        self.node.inner.usage.latest()
    }

    /// Returns the counter for the traffic of a gateway's links and bridges.
    pub fn link_traffic(self) -> LinkTraffic {
        self.node.inner.usage.links.clone()
    }
}
