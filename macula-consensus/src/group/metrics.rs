//! Metrics for this node's requests to groups.

use std::time::Duration;

use macula_transport::DurationHistogram;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};

use crate::group::error::CoordinationError;
use crate::objects::{QueueOperation, Request};

/// Request metrics of one node, summed over its realms.
#[derive(Clone, Debug, Default)]
pub struct GroupMetrics {
    requests: Family<RequestLabels, Counter>,
    queue_entries: Family<EntryLabels, Counter>,
    /// Time until a request completed or timed out.
    pub request_seconds: DurationHistogram,
    /// Requests that the group refused.
    pub refused: Counter,
    /// Sessions that this node lost, along with their locks and elections.
    pub sessions_lost: Counter,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    request: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EntryLabels {
    event: &'static str,
}

impl GroupMetrics {
    /// Registers the metrics under the prefix of `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let Self { requests, queue_entries, request_seconds, refused, sessions_lost } = self;
        let about = "Requests sent to groups, by type and outcome";
        registry.register("requests", about, requests.clone());
        let about = "Log entries that this node captured or consumed, by event";
        registry.register("queue_entries", about, queue_entries.clone());
        let about = "Time until a group request completed or timed out";
        registry.register_with_unit("request", about, Unit::Seconds, request_seconds.clone());
        registry.register("refused", "Requests that a group refused", refused.clone());
        let about = "Sessions of this node that were lost, with its locks and elections";
        registry.register("sessions_lost", about, sessions_lost.clone());
    }

    /// Counts entries of a capture or a consumer.
    pub(crate) fn count_entries(&self, event: &'static str, count: u64) {
        self.queue_entries.get_or_create(&EntryLabels { event }).inc_by(count);
    }

    /// Records a completed or failed request.
    pub(crate) fn record(&self, request: &'static str, took: Duration, error: Option<&CoordinationError>) {
        let outcome = match error {
            None => "answered",
            Some(CoordinationError::NoGroup { .. }) => "no_group",
            Some(CoordinationError::Unavailable { .. }) => "unavailable",
            Some(CoordinationError::Forbidden(_)) => "forbidden",
            Some(_) => "failed",
        };
        self.requests.get_or_create(&RequestLabels { request, outcome }).inc();
        self.request_seconds.observe(took);
    }
}

/// Returns the metric label of a request.
pub(crate) const fn name(request: &Request) -> &'static str {
    match request {
        Request::OpenSession { .. } => "open_session",
        Request::CloseSession { .. } => "close_session",
        Request::Campaign { .. } => "campaign",
        Request::Resign { .. } => "resign",
        Request::Acquire { .. } => "acquire",
        Request::Release { .. } => "release",
        Request::Withdraw { .. } => "withdraw",
        Request::OpenWriter { .. } => "open_writer",
        Request::Append { .. } | Request::AppendFenced { .. } => "append",
        Request::Retain { .. } => "retain",
        Request::DropLog { .. } => "drop_log",
        Request::Queue { operation, .. } => match operation {
            QueueOperation::OpenCapture { .. } => "open_capture",
            QueueOperation::Capture { .. } => "capture",
            QueueOperation::CloseCapture { .. } => "close_capture",
            QueueOperation::OpenConsumer { .. } => "open_consumer",
            QueueOperation::DropConsumer { .. } => "drop_consumer",
            QueueOperation::Pull { .. } | QueueOperation::PullAround { .. } => "pull",
            QueueOperation::ShareBySite { .. } => "share_log",
            QueueOperation::DeleteSite { .. } => "delete_site",
            QueueOperation::Evict { .. } => "evict",
            QueueOperation::Settle { .. } => "settle",
            QueueOperation::DeadLetter { .. } => "dead_letter",
        },
    }
}
