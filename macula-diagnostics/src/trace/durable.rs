//! The part of a message trace that concerns durable subscriptions.
//!
//! A traced message is never stored, so the result for these subscriptions is a prediction.

use macula_proto::NodeId;

use super::evaluate::Conclusion;
use super::reasons::Evidence;
use super::{TraceCause, TraceFinding, TraceOutcome, TraceSubject};
use crate::Finding;
use crate::text::count;

/// A durable subscription whose pattern matches the traced topic.
#[derive(Clone, Debug)]
pub struct TracedDurable {
    /// The subscription's name.
    pub name: String,
    /// The subscribing node.
    pub owner: NodeId,
    /// Whether the subscription's filter rejects the message.
    pub is_filtered: bool,
    /// Whether this node has no room for the subscription's messages.
    pub is_full: bool,
}

/// Adds the durable subscriptions to the conclusion about the live ones.
pub(super) fn include(evidence: &Evidence<'_>, durable: &[TracedDurable], live: Conclusion) -> Conclusion {
    if durable.is_empty() {
        return live;
    }
    let obstacles: Vec<TraceFinding> = durable.iter().filter_map(|it| obstacle(evidence, it)).collect();
    let storing = durable.len() - obstacles.len();
    let stored =
        format!("{} would store it", count(storing, "durable subscription", "durable subscriptions"));
    let (summary, mut findings) = match live.outcome {
        TraceOutcome::Nobody => (stored, Vec::new()),
        _ => (format!("{}; {stored}", live.summary), live.findings),
    };
    findings.extend(obstacles);
    let is_received = storing > 0 || matches!(live.outcome, TraceOutcome::Arrived | TraceOutcome::Partly);
    let outcome = match (is_received, findings.is_empty()) {
        (true, true) => TraceOutcome::Arrived,
        (true, false) => TraceOutcome::Partly,
        (false, _) => TraceOutcome::Lost,
    };
    Conclusion { outcome, summary, findings }
}

/// Returns the reason why a subscription would not store the message, if there is one.
fn obstacle(evidence: &Evidence<'_>, durable: &TracedDurable) -> Option<TraceFinding> {
    let subscription =
        format!("durable subscription `{}` on {}", durable.name, (evidence.describe)(&durable.owner));
    let (cause, message, advice) = if durable.is_filtered {
        let advice = "change the message or the filter, which `macula_ctl durable list --all` shows";
        (TraceCause::Filter, format!("the filter of {subscription} rejects the message"), advice)
    } else if durable.is_full {
        let advice = "start its node and its consumer, delete it, or raise `durable.backlog_bytes_max`";
        (TraceCause::Full, format!("the backlog of {subscription} is full"), advice)
    } else {
        return None;
    };
    Some(Finding::failure(
        TraceSubject { cause, node: Some(durable.owner), alternative: None },
        message,
        advice,
    ))
}
