//! Export of a node's metrics in the OpenMetrics and Prometheus text formats.

use std::fmt::Write as _;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::Node;
use crate::Operator;
use crate::diagnostics::Verdict;

/// The output format of [`Operator::metrics_as`](Operator::metrics_as).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MetricsFormat {
    /// The OpenMetrics text format, version 1.0.0.
    #[default]
    OpenMetrics,
    /// The older text format of Prometheus, version 0.0.4, which more tools read.
    Prometheus,
}

/// Metrics.
impl Operator<'_> {
    /// Returns all metrics in the OpenMetrics text format. docs/reference/monitoring.md describes them.
    ///
    /// Counters that are labelled by reason, such as `transport_refusals`, list a reason only after it has
    /// occurred. Packets that are not valid QUIC or cannot be decrypted are discarded without being counted.
    pub fn metrics(self) -> String {
        self.metrics_as(MetricsFormat::OpenMetrics)
    }

    /// Returns all metrics in the given format.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), macula::Error> {
    /// # let node = macula::Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    /// node.publish("home.kitchen", "warm").await?;
    /// let metrics = node.operator().metrics_as(macula::diagnostics::MetricsFormat::Prometheus);
    /// assert!(metrics.contains("\nmacula_pubsub_published_total 1\n"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn metrics_as(self, format: MetricsFormat) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode_registry(&mut text, &self.node.inner.registry);
        for registry in self.node.inner.app_metrics.lock().values() {
            let _ = encode_registry(&mut text, registry);
        }
        let _ = encode(&mut text, &self.node.scrape_gauges());
        match format {
            MetricsFormat::OpenMetrics => text,
            MetricsFormat::Prometheus => to_prometheus(&text),
        }
    }

    /// Adds application metrics to those of the node, with the prefix `macula_{part}`. Replaces any that were
    /// added for the same `part`.
    ///
    /// ```
    /// use prometheus_client::metrics::counter::Counter;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), macula::Error> {
    /// # let node = macula::Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    /// let orders: Counter = Counter::default();
    /// node.operator().add_metrics("shop", |registry| registry.register("orders", "Orders", orders.clone()));
    /// orders.inc();
    /// assert!(node.operator().metrics().contains("\nmacula_shop_orders_total 1\n"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn add_metrics(self, part: &str, register: impl FnOnce(&mut Registry)) {
        let mut registry = Registry::with_prefix(format!("macula_{part}"));
        register(&mut registry);
        self.node.inner.app_metrics.lock().insert(part.to_owned(), registry);
    }
}

impl Node {
    /// Computes the gauges that are evaluated only on a scrape.
    fn scrape_gauges(&self) -> Registry {
        let mut registry = Registry::with_prefix("macula");
        let build = [("version", env!("CARGO_PKG_VERSION").to_owned()), ("node", self.name())];
        registry.register("build", "Version and name of the node", Info::new(build.to_vec()));
        let start = Gauge::<f64, AtomicU64>::default();
        start.set(self.inner.started.unix().0 as f64 / 1_000.0);
        registry.register_with_unit(
            "start_time",
            "Start time of the node since the Unix epoch",
            Unit::Seconds,
            start,
        );
        let report = self.health_now();
        let ready: Gauge = Gauge::default();
        ready.set(report.is_ready().into());
        registry.register("ready", "Whether the node is ready for work: 1 or 0", ready);
        let checks = Family::<CheckLabel, Gauge>::default();
        for check in &report.checks {
            let value = match check.verdict {
                Verdict::Ok => 0,
                Verdict::Warning => 1,
                Verdict::Failure => 2,
            };
            checks.get_or_create(&CheckLabel { check: check.name }).set(value);
        }
        registry.register("health", "Result of each health check: 0 ok, 1 warning, 2 failed", checks);
        let queued: Gauge = Gauge::default();
        queued
            .set(self.operator().subscriptions().iter().map(|subscription| subscription.queued as i64).sum());
        registry.register("pubsub_queued", "Messages queued for this node's subscribers", queued);
        self.register_groups(&mut registry);
        self.register_sites(&mut registry);
        if let Some(gateway) = self.operator().gateway() {
            gateway.register(&mut registry);
        }
        if let Some(plugins) = self.operator().plugins() {
            plugins.register(&mut registry);
        }
        registry
    }
}

/// The label that identifies a health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CheckLabel {
    check: &'static str,
}

/// Converts OpenMetrics text to the Prometheus format, which has no `# UNIT` lines and includes the `_total`
/// suffix in `# HELP` and `# TYPE`.
fn to_prometheus(open: &str) -> String {
    let mut text = String::with_capacity(open.len());
    let mut help = None;
    for line in open.lines() {
        if let Some(about) = line.strip_prefix("# HELP ") {
            help = about.split_once(' ');
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|about| about.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                kind => ("", kind),
            };
            let about = help.take().filter(|(of, _)| *of == name).map_or("", |(_, about)| about);
            // Writing to a string cannot fail.
            let _ = writeln!(text, "# HELP {name}{suffix} {about}\n# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
#[path = "metrics_test.rs"]
mod tests;
