//! Evaluation of the facts that a trace collected. Performs no I/O.

use std::collections::BTreeSet;

use macula_proto::{NodeId, Realm};
use macula_pubsub::{CopyOutcome, Filter, KnownSubscriber, MissReason, Pattern, Payload, TracedCopy};
use macula_rpc::{Attempt, CallError, Cause, Reply};

use super::query::TraceTarget;
use super::reasons::{self, Evidence};
use super::{TraceCause, TraceFinding, TraceOutcome, TracedAnswer, TracedEntry, TracedNode};
use crate::text::count;

/// Maximum number of explanations of each kind to report when the traced name has no match.
const CANDIDATES_MAX: usize = 3;

#[derive(Debug)]
pub(super) struct Conclusion {
    pub(super) outcome: TraceOutcome,
    pub(super) summary: String,
    pub(super) findings: Vec<TraceFinding>,
}

/// The result of a call: the provider that answered and its reply, or the error.
pub(super) type CallResult = Result<(NodeId, Reply), CallError>;

pub(super) fn forbidden_locally(target: &TraceTarget, refusal: &str) -> Conclusion {
    let findings = vec![reasons::forbidden(target, &format!("this node's policy forbids it: {refusal}"))];
    Conclusion {
        outcome: TraceOutcome::Lost,
        summary: "this node is not allowed to do that".into(),
        findings,
    }
}

impl Conclusion {
    /// Puts an outage first among the reasons, if it can explain them: nothing was found, or a node did not answer.
    pub(super) fn blame_outage(&mut self, outage: &str, advice: &str) {
        let is_unanswered = self.findings.iter().any(|finding| finding.subject.cause == TraceCause::Dead);
        if self.outcome == TraceOutcome::Nobody || is_unanswered {
            self.findings.retain(|finding| finding.subject.cause != TraceCause::Alone);
            self.findings.insert(0, reasons::cut_off(outage, advice));
        }
    }
}

pub(super) fn not_in_realm(target: &TraceTarget, realms: &[Realm]) -> Conclusion {
    let summary = format!("this node is not in realm `{}`", target.realm);
    Conclusion { outcome: TraceOutcome::Lost, summary, findings: vec![reasons::not_in_realm(target, realms)] }
}

/// Sets the `cause` of each entry that would not receive the message or call.
pub(super) fn assign_causes(target: &TraceTarget, payload: Option<&Payload>, nodes: &mut [TracedNode]) {
    for node in nodes {
        let is_refused = matches!(node.answer, TracedAnswer::Refused(_));
        for entry in &mut node.entries {
            entry.is_barred |= is_refused;
            entry.cause = cause_of(target, payload, entry);
        }
    }
}

fn cause_of(target: &TraceTarget, payload: Option<&Payload>, entry: &TracedEntry) -> Option<TraceCause> {
    let is_match = entry.name.parse::<Pattern>().is_ok_and(|pattern| pattern.matches(&target.name));
    let filter = entry.filter.as_ref().and_then(|filter| filter.parse::<Filter>().ok());
    let is_filtered = filter.zip(payload).is_some_and(|(filter, payload)| !filter.accepts(payload));
    let causes = [
        (!is_match, TraceCause::Name),
        (entry.realm != target.realm, TraceCause::Realm),
        (entry.is_barred, TraceCause::Right),
        (is_filtered, TraceCause::Filter),
        (entry.is_full, TraceCause::Full),
    ];
    causes.into_iter().find(|(applies, _)| *applies).map(|(_, cause)| cause)
}

/// Marks the entries of nodes that did not answer the query, assuming that a message or call would fail too.
pub(super) fn mark_unresponsive(nodes: &mut [TracedNode]) {
    for node in nodes.iter_mut().filter(|node| matches!(node.answer, TracedAnswer::Silent(_))) {
        set_default_cause(node, TraceCause::Dead);
    }
}

/// Marks the entries of nodes to which every attempted delivery failed.
pub(super) fn mark_undelivered(
    nodes: &mut [TracedNode],
    deliveries: &[TracedCopy],
    findings: &[TraceFinding],
) {
    for node in nodes {
        let id = Some(node.id);
        let mut attempts = deliveries.iter().filter(|delivery| delivery.node == id).peekable();
        if attempts.peek().is_some() && attempts.all(|delivery| delivery.outcome != CopyOutcome::Taken) {
            let finding = findings.iter().find(|finding| finding.subject.node == id);
            set_default_cause(node, finding.map_or(TraceCause::Other, |finding| finding.subject.cause));
        }
    }
}

fn set_default_cause(node: &mut TracedNode, cause: TraceCause) {
    for entry in &mut node.entries {
        entry.cause.get_or_insert(cause);
    }
}

/// Returns the entries that match both the name and the realm.
fn matching(nodes: &[TracedNode]) -> impl Iterator<Item = (&TracedNode, &TracedEntry)> {
    let entries = nodes.iter().flat_map(|node| node.entries.iter().map(move |entry| (node, entry)));
    entries.filter(|(_, entry)| !matches!(entry.cause, Some(TraceCause::Name | TraceCause::Realm)))
}

/// Returns whether a delivery to node `id` should appear in the trace, which omits hidden subscriptions.
///
/// A node that did not report its subscriptions is assumed to have a visible one. If the node accepted the
/// message although none of its visible subscriptions could have, the recipient must be a hidden
/// subscription.
pub(super) fn is_relevant(nodes: &[TracedNode], id: NodeId, was_accepted: bool) -> bool {
    let could_accept = |entry: &TracedEntry| matches!(entry.cause, None | Some(TraceCause::Full));
    nodes.iter().all(|node| node.id != id || node.answer != TracedAnswer::Told)
        || matching(nodes).any(|(node, entry)| node.id == id && (!was_accepted || could_accept(entry)))
}

/// Evaluates a message trace. `deliveries` is `None` for a dry run.
pub(super) fn message(
    evidence: &Evidence<'_>,
    nodes: &[TracedNode],
    subscribers: &[KnownSubscriber],
    deliveries: Option<&[TracedCopy]>,
) -> Conclusion {
    let is_accepted = |delivery: &&TracedCopy| delivery.outcome == CopyOutcome::Taken;
    let recipients: BTreeSet<NodeId> = match deliveries {
        Some(deliveries) => {
            deliveries.iter().filter(is_accepted).filter_map(|delivery| delivery.node).collect()
        }
        None => matching(nodes).filter(|(_, entry)| entry.cause.is_none()).map(|(node, _)| node.id).collect(),
    };

    let mut findings: Vec<_> =
        subscribers.iter().filter_map(|subscriber| skipped(evidence, subscriber)).collect();
    for (node, entry) in matching(nodes) {
        // Ignore a queue that was full during the query if the node accepted the message anyway.
        let cause = entry.cause.filter(|cause| *cause != TraceCause::Full || !recipients.contains(&node.id));
        findings.extend(cause.map(|cause| blocked(evidence, node, entry, cause)));
    }
    for delivery in deliveries.unwrap_or_default().iter().filter(|delivery| !is_accepted(delivery)) {
        let is_explained =
            delivery.node.is_some() && findings.iter().any(|finding| finding.subject.node == delivery.node);
        if !is_explained {
            findings.extend(failed_delivery(evidence, nodes, delivery));
        }
    }
    macula_proto::sort::by_key(&mut findings, |finding| finding.subject.cause);
    if recipients.is_empty() && findings.is_empty() {
        findings = explain_no_match(evidence, nodes);
    }

    let has_subscribers = !subscribers.is_empty() || matching(nodes).next().is_some();
    let outcome = match (recipients.len(), findings.is_empty()) {
        (0, _) if has_subscribers => TraceOutcome::Lost,
        (0, _) => TraceOutcome::Nobody,
        (_, true) => TraceOutcome::Arrived,
        (_, false) => TraceOutcome::Partly,
    };
    let received = if deliveries.is_some() { "received it" } else { "would get it" };
    let recipients = count(recipients.len(), "node", "nodes");
    let summary = match outcome {
        TraceOutcome::Arrived => format!("{recipients} {received}"),
        TraceOutcome::Partly => format!("{recipients} {received}, but not all subscribers"),
        TraceOutcome::Lost => format!("no node {received}, although there are subscribers"),
        TraceOutcome::Nobody => "no node subscribes to it".into(),
    };
    Conclusion { outcome, summary, findings }
}

/// Explains why a matching entry does not receive the message or call.
fn blocked(
    evidence: &Evidence<'_>,
    node: &TracedNode,
    entry: &TracedEntry,
    cause: TraceCause,
) -> TraceFinding {
    match (&node.answer, cause) {
        (TracedAnswer::Refused(refusal), TraceCause::Right) => {
            reasons::forbidden_by(evidence, node.id, refusal)
        }
        (TracedAnswer::Silent(error), TraceCause::Dead) => reasons::unreachable(evidence, node.id, error),
        _ => reasons::blocked_entry(evidence, node.id, entry, cause),
    }
}

/// Returns the reason that this node skips `subscriber` when publishing, or `None` if it is not skipped.
fn skipped(evidence: &Evidence<'_>, subscriber: &KnownSubscriber) -> Option<TraceFinding> {
    if subscriber.is_gone {
        return Some(reasons::unreachable(evidence, subscriber.node, "it is dead, or has left the mesh"));
    }
    Some(reasons::subscriber_forbidden(subscriber.node, subscriber.forbidden.as_ref()?.to_string()))
}

/// Explains a delivery that was not accepted. Returns `None` if it was merely filtered out.
fn failed_delivery(
    evidence: &Evidence<'_>,
    nodes: &[TracedNode],
    delivery: &TracedCopy,
) -> Option<TraceFinding> {
    let Some(id) = delivery.node else {
        let group = delivery.group.as_ref().map(ToString::to_string).unwrap_or_default();
        return Some(reasons::group_unavailable(&group));
    };
    let CopyOutcome::Missed(reason) = delivery.outcome else { return None };
    let responsive = nodes.iter().find(|node| node.id == id).filter(|node| node.answer == TracedAnswer::Told);
    Some(match (reason, responsive) {
        (MissReason::Silent, Some(node)) => {
            let waiting = node.entries.iter().map(|entry| entry.waiting).max();
            reasons::unacknowledged(evidence, id, waiting.unwrap_or_default())
        }
        (MissReason::Silent | MissReason::Unreachable, _) => {
            reasons::unreachable(evidence, id, &reason.to_string())
        }
        _ => reasons::not_accepted(evidence, id, reason),
    })
}

/// Lists possible explanations for a name that has no subscriber or provider.
fn explain_no_match(evidence: &Evidence<'_>, nodes: &[TracedNode]) -> Vec<TraceFinding> {
    let mesh = evidence.mesh;
    let mut findings: Vec<_> = mesh.isolation.iter().map(|reason| reasons::isolated(reason)).collect();
    let mut seen = BTreeSet::new();
    for cause in [TraceCause::Realm, TraceCause::Name] {
        let entries = nodes.iter().flat_map(|node| node.entries.iter().map(move |entry| (node.id, entry)));
        let candidates = entries
            .filter(|(_, entry)| entry.cause == Some(cause) && seen.insert((&entry.realm, &entry.name)));
        findings.extend(candidates.take(CANDIDATES_MAX).map(|(node, entry)| match cause {
            TraceCause::Realm => reasons::other_realm(evidence, node, entry),
            _ => reasons::similar_name(evidence, node, entry),
        }));
    }
    let dead = mesh.dead.iter().take(CANDIDATES_MAX);
    findings.extend(dead.map(|(node, ago)| reasons::dead(evidence, *node, *ago)));
    let (unresponsive, others): (Vec<_>, Vec<_>) = unanswered(evidence, nodes)
        .into_iter()
        .partition(|finding| finding.subject.cause == TraceCause::Dead);
    findings.extend(unresponsive);
    if findings.is_empty() {
        findings.push(reasons::no_match(evidence));
    }
    findings.extend(others);
    findings
}

/// Reports the nodes that did not list their entries, and so might have a match.
fn unanswered(evidence: &Evidence<'_>, nodes: &[TracedNode]) -> Vec<TraceFinding> {
    let explain = |node: &TracedNode| match &node.answer {
        TracedAnswer::Refused(refusal) => Some(reasons::query_refused(evidence, node.id, refusal)),
        TracedAnswer::Silent(error) => Some(reasons::query_failed(evidence, node.id, error)),
        TracedAnswer::Told | TracedAnswer::TooOld | TracedAnswer::Busy => None,
    };
    let mut findings: Vec<_> = nodes.iter().filter_map(explain).take(CANDIDATES_MAX).collect();
    let with_answer = |answer| nodes.iter().filter(|node| node.answer == answer).count();
    let too_old = with_answer(TracedAnswer::TooOld);
    let busy = with_answer(TracedAnswer::Busy);
    findings.extend((too_old > 0).then(|| reasons::too_old(too_old)));
    findings.extend((busy > 0).then(|| reasons::busy(busy)));
    findings
}

/// Evaluates a call trace. `result` is `None` for a dry run.
pub(super) fn call(
    evidence: &Evidence<'_>,
    nodes: &[TracedNode],
    providers: &[NodeId],
    result: Option<&CallResult>,
) -> Conclusion {
    let (summary, mut findings) = match result {
        Some(Ok((provider, _))) => {
            let summary = format!("{} answered", (evidence.describe)(provider));
            return Conclusion { outcome: TraceOutcome::Arrived, summary, findings: Vec::new() };
        }
        Some(Err(error)) => (format!("no answer: {error}"), failed_call(evidence, nodes, error)),
        None => {
            let (available, unavailable): (Vec<_>, Vec<_>) =
                matching(nodes).partition(|(_, entry)| entry.cause.is_none());
            let summary = match (available.len(), unavailable.len()) {
                (all, 0) => format!("{} would answer", count(all, "node", "nodes")),
                (some, others) => format!("{some} of {} nodes that offer it would answer", some + others),
            };
            if !available.is_empty() {
                return Conclusion { outcome: TraceOutcome::Arrived, summary, findings: Vec::new() };
            }
            let findings = unavailable
                .into_iter()
                .filter_map(|(node, entry)| Some(blocked(evidence, node, entry, entry.cause?)));
            (summary, findings.collect())
        }
    };
    macula_proto::sort::by_key(&mut findings, |finding| finding.subject.cause);
    if findings.is_empty() {
        findings = explain_no_match(evidence, nodes);
    }
    if providers.is_empty() && matching(nodes).next().is_none() {
        return Conclusion { outcome: TraceOutcome::Nobody, summary: "no node offers it".into(), findings };
    }
    Conclusion { outcome: TraceOutcome::Lost, summary, findings }
}

/// Explains a call's error. Returns no findings if the procedure has no provider.
fn failed_call(evidence: &Evidence<'_>, nodes: &[TracedNode], error: &CallError) -> Vec<TraceFinding> {
    match error {
        CallError::UnknownProcedure { .. } => Vec::new(),
        CallError::Forbidden { provider, text } => vec![reasons::forbidden_by(evidence, *provider, text)],
        CallError::Overloaded { causes, .. } | CallError::NoProviderReachable { causes, .. } => {
            causes.iter().map(|attempt| failed_attempt(evidence, nodes, attempt)).collect()
        }
        CallError::Lost { provider, cause } => vec![reasons::unreachable(evidence, *provider, cause)],
        CallError::Deadline { .. } => {
            let mut findings: Vec<_> = matching(nodes)
                .filter(|(node, _)| matches!(node.answer, TracedAnswer::Silent(_)))
                .map(|(node, _)| reasons::unreachable(evidence, node.id, "no answer in time"))
                .collect();
            if findings.is_empty() {
                findings.push(reasons::handler_timed_out(error.to_string()));
            }
            findings
        }
        CallError::Handler(_) | CallError::HandlerPanic { .. } | CallError::ReplyTooLarge { .. } => {
            vec![reasons::handler_failed(error.to_string())]
        }
        other => vec![reasons::other(other.to_string())],
    }
}

/// Explains why one provider did not accept a call.
fn failed_attempt(evidence: &Evidence<'_>, nodes: &[TracedNode], attempt: &Attempt) -> TraceFinding {
    let id = attempt.provider;
    let reported = matching(nodes).find(|(node, _)| node.id == id && node.answer == TracedAnswer::Told);
    match (&attempt.cause, reported) {
        (Cause::Overloaded, Some((_, entry))) => {
            reasons::blocked_entry(evidence, id, entry, TraceCause::Full)
        }
        (Cause::Overloaded, None) => reasons::provider_overloaded(id, attempt.to_string()),
        (Cause::Forbidden(refusal), _) => reasons::forbidden_by(evidence, id, refusal),
        (cause, _) => reasons::unreachable(evidence, id, &cause.to_string()),
    }
}

#[cfg(test)]
#[path = "evaluate_test.rs"]
mod tests;
