//! Prometheus metrics.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::Backlog;
use crate::drop_reason::DropReason;

macro_rules! metrics {
    ($($visibility:vis $name:ident: $metric:ty = $help:literal;)*) => {
        /// Durable delivery metrics for one node. Gauges are updated every second.
        #[derive(Clone, Debug, Default)]
        #[non_exhaustive]
        pub struct DurableMetrics {
            $(#[doc = $help] $visibility $name: $metric,)*
        }

        impl DurableMetrics {
            /// Registers all metrics in `registry`, with the prefix `durable_`.
            pub fn register(&self, registry: &mut Registry) {
                let registry = registry.sub_registry_with_prefix("durable");
                $(registry.register(stringify!($name), $help, self.$name.clone());)*
            }
        }
    };
}

metrics! {
    pub stored: Counter = "Messages of this node that were stored for durable subscriptions";
    pub refused: Counter = "Acknowledged publishes that failed because the message could not be stored";
    pub forwarded: Counter = "Messages that a subscribing node has acknowledged";
    pub forwarded_bytes: Counter = "Bytes sent to subscribing nodes, after compression";
    pub received: Counter = "Messages from other nodes that were stored";
    pub duplicates: Counter = "Messages that were skipped because the subscription already had them";
    pub missed: Counter = "Messages for this node's subscriptions that their publishers dropped or lost";
    pub malformed: Counter = "Invalid messages and subscription lists from peers";
    dropped: Family<ReasonLabel, Counter> = "Messages dropped by this node, by reason";
    backlog_messages: Family<QueueLabel, Gauge> = "Queued messages, in the outbox or in local subscriptions";
    backlog_bytes: Family<QueueLabel, Gauge> = "Queued bytes, in the outbox or in local subscriptions";
    backlog_age_seconds: Family<QueueLabel, Gauge> = "Age of the oldest queued message";
    pub backlogs_full: Gauge = "Subscriptions for which this node cannot store new messages";
    pub backlogs_parked: Gauge = "Backlogs with messages that cannot be delivered until an operator acts";
    pub log_bytes: Gauge = "Size of the log of durable messages";
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct QueueLabel {
    queue: &'static str,
}

impl DurableMetrics {
    pub(crate) fn count_dropped(&self, reason: DropReason, messages: u64) {
        self.dropped.get_or_create(&ReasonLabel { reason: reason.as_str() }).inc_by(messages);
    }

    pub(crate) fn observe(&self, backlogs: &[Backlog], log_bytes: u64) {
        for (queue, is_local) in [("outbox", false), ("subscriptions", true)] {
            let label = QueueLabel { queue };
            let queues = || backlogs.iter().filter(|backlog| backlog.is_local == is_local);
            let messages: u64 = queues().map(|backlog| backlog.messages).sum();
            let bytes: u64 = queues().map(|backlog| backlog.bytes).sum();
            let age = queues().filter_map(|backlog| backlog.age).max().unwrap_or_default();
            self.backlog_messages.get_or_create(&label).set(messages as i64);
            self.backlog_bytes.get_or_create(&label).set(bytes as i64);
            self.backlog_age_seconds.get_or_create(&label).set(age.as_secs() as i64);
        }
        self.backlogs_full.set(backlogs.iter().filter(|backlog| backlog.is_full).count() as i64);
        let is_parked = |backlog: &&Backlog| backlog.parked.is_some() && backlog.messages > 0;
        self.backlogs_parked.set(backlogs.iter().filter(is_parked).count() as i64);
        self.log_bytes.set(log_bytes as i64);
    }
}
