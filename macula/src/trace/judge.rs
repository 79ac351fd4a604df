//! Why something did not arrive, from all that is known about it. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_proto::{NodeId, Realm};
use macula_pubsub::{CopyOutcome, Filter, FollowedCopy, KnownSubscriber, MissReason, Pattern, Payload};
use macula_rpc::{Attempt, CallError, Cause, Reply};

use super::exchange::Question;
use super::{TraceCause, TraceOutcome, TraceReason, TracedAnswer, TracedEntry, TracedNode, reasons};

/// Most reasons that are told of one kind.
const OF_A_KIND_MAX: usize = 3;

/// What is known.
pub(super) struct Evidence<'a> {
    pub(super) question: &'a Question,
    pub(super) around: &'a Around,
    /// How to call a node in a sentence.
    pub(super) name_of: &'a dyn Fn(&NodeId) -> String,
}

/// The mesh around.
pub(super) struct Around {
    /// Members that have died, and how long ago; the latest first.
    pub(super) dead: Vec<(NodeId, Duration)>,
    /// Why this node is in no mesh, if it is in none.
    pub(super) alone: Option<String>,
    /// How many nodes were asked, this one included.
    pub(super) asked: usize,
    /// Those of this node.
    pub(super) realms: Vec<Realm>,
}

/// How it ended, and why.
#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) outcome: TraceOutcome,
    pub(super) summary: String,
    pub(super) reasons: Vec<TraceReason>,
}

/// What became of a call, with its provider.
type Called = Result<(NodeId, Reply), CallError>;

/// This node itself may not do it.
pub(super) fn refused(question: &Question, refusal: &str) -> Verdict {
    let reasons = vec![reasons::refused(question, &format!("this node's policy forbids it: {refusal}"))];
    Verdict { outcome: TraceOutcome::Lost, summary: "this node may not do that".into(), reasons }
}

/// This node is not in the realm.
pub(super) fn outside(question: &Question, realms: &[Realm]) -> Verdict {
    let summary = format!("this node is not in realm `{}`", question.realm);
    Verdict { outcome: TraceOutcome::Lost, summary, reasons: vec![reasons::outside(question, realms)] }
}

/// Says of each entry why it gets nothing, if that is so.
pub(super) fn mark(question: &Question, payload: Option<&Payload>, nodes: &mut [TracedNode]) {
    for node in nodes {
        let is_refused = matches!(node.answer, TracedAnswer::Refused(_));
        for entry in &mut node.entries {
            entry.is_barred |= is_refused;
            entry.cause = cause_of(question, payload, entry);
        }
    }
}

/// Who does not answer a question would not answer to anything else.
pub(super) fn mark_silent(nodes: &mut [TracedNode]) {
    for node in nodes.iter_mut().filter(|node| matches!(node.answer, TracedAnswer::Silent(_))) {
        node.entries.iter_mut().for_each(|entry| entry.cause = entry.cause.or(Some(TraceCause::Dead)));
    }
}

/// Says of each entry why it got nothing, where that was found out by sending something.
pub(super) fn mark_missed(nodes: &mut [TracedNode], copies: &[FollowedCopy], reasons: &[TraceReason]) {
    let of = |id: NodeId| copies.iter().filter(move |copy| copy.node == Some(id));
    let is_missed = |node: &&mut TracedNode| {
        let was_taken = of(node.id).any(|copy| copy.outcome == CopyOutcome::Taken);
        !was_taken && of(node.id).next().is_some()
    };
    for node in nodes.iter_mut().filter(is_missed) {
        let reason = reasons.iter().find(|reason| reason.node == Some(node.id));
        let cause = reason.map_or(TraceCause::Other, |reason| reason.cause);
        node.entries.iter_mut().for_each(|entry| entry.cause = entry.cause.or(Some(cause)));
    }
}

fn cause_of(question: &Question, payload: Option<&Payload>, entry: &TracedEntry) -> Option<TraceCause> {
    let is_of_name = entry.name.parse::<Pattern>().is_ok_and(|pattern| pattern.matches(&question.name));
    let filter = entry.filter.as_ref().and_then(|filter| filter.parse::<Filter>().ok());
    let is_unwanted = filter.zip(payload).is_some_and(|(filter, payload)| !filter.accepts(payload));
    let causes = [
        (!is_of_name, TraceCause::Name),
        (entry.realm != question.realm, TraceCause::Realm),
        (entry.is_barred, TraceCause::Right),
        (is_unwanted, TraceCause::Filter),
        (entry.is_full, TraceCause::Full),
    ];
    causes.into_iter().find(|(is_so, _)| *is_so).map(|(_, cause)| cause)
}

/// The entries of that very name and realm.
fn matching(nodes: &[TracedNode]) -> impl Iterator<Item = (&TracedNode, &TracedEntry)> {
    let entries = nodes.iter().flat_map(|node| node.entries.iter().map(move |entry| (node, entry)));
    entries.filter(|(_, entry)| !matches!(entry.cause, Some(TraceCause::Name | TraceCause::Realm)))
}

/// Whether somebody else than onlookers has to do with what a node got. Whoever does not tell may have reasons to take it.
pub(super) fn is_wanted(nodes: &[TracedNode], id: NodeId, was_taken: bool) -> bool {
    let may_take = |entry: &TracedEntry| matches!(entry.cause, None | Some(TraceCause::Full));
    nodes.iter().all(|node| node.id != id || node.answer != TracedAnswer::Told)
        || matching(nodes).any(|(node, entry)| node.id == id && (!was_taken || may_take(entry)))
}

/// About a message. `copies` are `None` if nothing was sent.
pub(super) fn message(
    evidence: &Evidence<'_>,
    nodes: &[TracedNode],
    known: &[KnownSubscriber],
    copies: Option<&[FollowedCopy]>,
) -> Verdict {
    let taken = |copy: &&FollowedCopy| copy.outcome == CopyOutcome::Taken;
    let takers: BTreeSet<NodeId> = match copies {
        Some(copies) => copies.iter().filter(taken).filter_map(|copy| copy.node).collect(),
        None => matching(nodes).filter(|(_, entry)| entry.cause.is_none()).map(|(node, _)| node.id).collect(),
    };
    let mut reasons: Vec<TraceReason> = known.iter().filter_map(|known| barred(evidence, known)).collect();
    for (node, entry) in matching(nodes) {
        // What arrived was not kept from it by a queue.
        let cause = entry.cause.filter(|cause| *cause != TraceCause::Full || !takers.contains(&node.id));
        reasons.extend(cause.map(|cause| kept(evidence, node, entry, cause)));
    }
    for copy in copies.unwrap_or_default().iter().filter(|copy| !taken(copy)) {
        let is_told = copy.node.is_some() && reasons.iter().any(|reason| reason.node == copy.node);
        if !is_told {
            reasons.extend(missed(evidence, nodes, copy));
        }
    }
    let is_wanted = !known.is_empty() || matching(nodes).next().is_some();
    reasons.sort_by_key(|reason| reason.cause);
    if takers.is_empty() && reasons.is_empty() {
        reasons = instead(evidence, nodes);
    }
    let outcome = match (takers.len(), reasons.is_empty()) {
        (0, _) if is_wanted => TraceOutcome::Lost,
        (0, _) => TraceOutcome::Nobody,
        (_, true) => TraceOutcome::Arrived,
        (_, false) => TraceOutcome::Partly,
    };
    let took = if copies.is_some() { "took it" } else { "would get it" };
    let count = match takers.len() {
        1 => format!("1 node {took}"),
        many => format!("{many} nodes {took}"),
    };
    let summary = match outcome {
        TraceOutcome::Arrived => count,
        TraceOutcome::Partly => format!("{count}, but not everybody who subscribes"),
        TraceOutcome::Lost => format!("nobody {took}, though somebody subscribes"),
        TraceOutcome::Nobody => "nobody subscribes to it".into(),
    };
    Verdict { outcome, summary, reasons }
}

/// Why something of that very name gets nothing.
fn kept(evidence: &Evidence<'_>, node: &TracedNode, entry: &TracedEntry, cause: TraceCause) -> TraceReason {
    match (&node.answer, cause) {
        (TracedAnswer::Refused(why), TraceCause::Right) => reasons::refused_by(evidence, node.id, why),
        (TracedAnswer::Silent(why), TraceCause::Dead) => reasons::unreachable(evidence, node.id, why),
        _ => reasons::kept(evidence, node.id, entry, cause),
    }
}

/// A subscriber that this node does not send to.
fn barred(evidence: &Evidence<'_>, known: &KnownSubscriber) -> Option<TraceReason> {
    if known.is_gone {
        return Some(reasons::unreachable(evidence, known.node, "it is dead, or has left the mesh"));
    }
    let forbidden = known.forbidden.as_ref()?;
    let mend = "allow it in the policy, as in `subscribe = [\"home.#\"]`; docs/POLICY.md shows how";
    Some(TraceReason::new(TraceCause::Right, forbidden.to_string(), mend).at(known.node))
}

/// Why a copy was not taken. `None`: nobody there wants it.
fn missed(evidence: &Evidence<'_>, nodes: &[TracedNode], copy: &FollowedCopy) -> Option<TraceReason> {
    let Some(id) = copy.node else {
        let group = copy.group.as_ref().map(ToString::to_string).unwrap_or_default();
        let text = format!("no member of queue group `{group}` was reached, or had room");
        let mend = "see whether the group's members run, and keep up";
        return Some(TraceReason::new(TraceCause::Full, text, mend));
    };
    let node = nodes.iter().find(|node| node.id == id);
    let waiting = node.into_iter().flat_map(|node| &node.entries).map(|entry| entry.waiting).max();
    let has_answered = node.is_some_and(|node| node.answer == TracedAnswer::Told);
    let who = (evidence.name_of)(&id);
    Some(match copy.outcome {
        CopyOutcome::Missed(MissReason::Silent) if has_answered => {
            reasons::unfinished(evidence, id, waiting.unwrap_or_default())
        }
        CopyOutcome::Missed(MissReason::Refused) => {
            reasons::refused(evidence.question, &format!("the policy of {who} forbids it")).at(id)
        }
        CopyOutcome::Missed(why @ (MissReason::Silent | MissReason::Unreachable)) => {
            reasons::unreachable(evidence, id, &why.to_string())
        }
        CopyOutcome::Missed(why @ (MissReason::Lagged | MissReason::Full)) => {
            let mend = "its program has to keep up: `macula_ctl subscriptions` at its node shows its queues";
            TraceReason::new(TraceCause::Full, format!("{who} did not take it: {why}"), mend).at(id)
        }
        CopyOutcome::Missed(why) => {
            let text = format!("{who} did not take it: {why}");
            TraceReason::new(TraceCause::Other, text, "try it again").at(id)
        }
        _ => return None,
    })
}

/// What there is instead, where nobody has that name.
fn instead(evidence: &Evidence<'_>, nodes: &[TracedNode]) -> Vec<TraceReason> {
    let around = evidence.around;
    let mut reasons: Vec<TraceReason> = around.alone.iter().map(|why| reasons::alone(why)).collect();
    let mut seen = BTreeSet::new();
    for cause in [TraceCause::Realm, TraceCause::Name] {
        let entries = nodes.iter().flat_map(|node| node.entries.iter().map(move |entry| (node.id, entry)));
        let of_cause = entries.filter(|(_, entry)| entry.cause == Some(cause));
        let new = of_cause.filter(|(_, entry)| seen.insert((&entry.realm, &entry.name)));
        reasons.extend(new.take(OF_A_KIND_MAX).map(|(node, entry)| match cause {
            TraceCause::Realm => reasons::other_realm(evidence, node, entry),
            _ => reasons::other_name(evidence, node, entry),
        }));
    }
    let dead = around.dead.iter().take(OF_A_KIND_MAX);
    reasons.extend(dead.map(|(node, ago)| reasons::died(evidence, *node, *ago)));
    let (silent, others): (Vec<_>, Vec<_>) =
        untold(evidence, nodes).into_iter().partition(|reason| reason.cause == TraceCause::Dead);
    reasons.extend(silent);
    if reasons.is_empty() {
        reasons.push(reasons::nobody(evidence));
    }
    reasons.extend(others);
    reasons
}

/// Nodes that may have the name, and do not say so.
fn untold(evidence: &Evidence<'_>, nodes: &[TracedNode]) -> Vec<TraceReason> {
    let why = |node: &TracedNode| match &node.answer {
        TracedAnswer::Refused(why) => Some(reasons::kept_secret(evidence, node.id, why)),
        TracedAnswer::Silent(why) => Some(reasons::silent(evidence, node.id, why)),
        TracedAnswer::Told | TracedAnswer::TooOld | TracedAnswer::Busy => None,
    };
    let mut reasons: Vec<_> = nodes.iter().filter_map(why).take(OF_A_KIND_MAX).collect();
    let count = |answer| nodes.iter().filter(|node| node.answer == answer).count();
    let old = count(TracedAnswer::TooOld);
    let busy = count(TracedAnswer::Busy);
    reasons.extend((old > 0).then(|| reasons::too_old(old)));
    reasons.extend((busy > 0).then(|| reasons::busy(busy)));
    reasons
}

/// About a call. `called` is `None` if none was made.
pub(super) fn call(
    evidence: &Evidence<'_>,
    nodes: &[TracedNode],
    providers: &[NodeId],
    called: Option<&Called>,
) -> Verdict {
    let (summary, mut reasons) = match called {
        Some(Ok((provider, _))) => {
            let summary = format!("{} answered", (evidence.name_of)(provider));
            return Verdict { outcome: TraceOutcome::Arrived, summary, reasons: Vec::new() };
        }
        Some(Err(error)) => (format!("no answer: {error}"), failed(evidence, nodes, error)),
        None => {
            let (able, others): (Vec<_>, Vec<_>) =
                matching(nodes).partition(|(_, entry)| entry.cause.is_none());
            let summary = match (able.len(), others.len()) {
                (1, 0) => "1 node would answer".into(),
                (many, 0) => format!("{many} nodes would answer"),
                (some, others) => format!("{some} of {} nodes that offer it would answer", some + others),
            };
            if !able.is_empty() {
                return Verdict { outcome: TraceOutcome::Arrived, summary, reasons: Vec::new() };
            }
            let why =
                |(node, entry): (&TracedNode, &TracedEntry)| Some(kept(evidence, node, entry, entry.cause?));
            (summary, others.into_iter().filter_map(why).collect())
        }
    };
    let is_offered = !providers.is_empty() || matching(nodes).next().is_some();
    reasons.sort_by_key(|reason| reason.cause);
    if reasons.is_empty() {
        reasons = instead(evidence, nodes);
    }
    match is_offered {
        true => Verdict { outcome: TraceOutcome::Lost, summary, reasons },
        false => Verdict { outcome: TraceOutcome::Nobody, summary: "nobody offers it".into(), reasons },
    }
}

/// Why a call failed; nothing if nobody offers the procedure.
fn failed(evidence: &Evidence<'_>, nodes: &[TracedNode], error: &CallError) -> Vec<TraceReason> {
    match error {
        CallError::UnknownProcedure { .. } => Vec::new(),
        CallError::Forbidden { provider, text } => {
            vec![reasons::refused_by(evidence, *provider, text)]
        }
        CallError::Overloaded { causes, .. } | CallError::NoProviderReachable { causes, .. } => {
            causes.iter().map(|attempt| not_taken(evidence, nodes, attempt)).collect()
        }
        CallError::Lost { provider, cause } => vec![reasons::unreachable(evidence, *provider, cause)],
        CallError::Deadline { .. } => {
            let silent = matching(nodes).filter(|(node, _)| matches!(node.answer, TracedAnswer::Silent(_)));
            let mut reasons: Vec<_> = silent
                .map(|(node, _)| reasons::unreachable(evidence, node.id, "no answer in time"))
                .collect();
            if reasons.is_empty() {
                reasons.push(reasons::slow(error.to_string()));
            }
            reasons
        }
        CallError::Handler(_) | CallError::HandlerPanic { .. } | CallError::ReplyTooLarge { .. } => {
            vec![reasons::handler(error.to_string())]
        }
        other => vec![TraceReason::new(TraceCause::Other, other.to_string(), "try it again")],
    }
}

/// Why one provider did not take a call.
fn not_taken(evidence: &Evidence<'_>, nodes: &[TracedNode], attempt: &Attempt) -> TraceReason {
    let id = attempt.provider;
    let is_it = |node: &TracedNode| node.id == id && node.answer == TracedAnswer::Told;
    let entry = matching(nodes).find(|(node, _)| is_it(node)).map(|(_, entry)| entry);
    match (&attempt.cause, entry) {
        (Cause::Overloaded, Some(entry)) => reasons::kept(evidence, id, entry, TraceCause::Full),
        (Cause::Forbidden(text), _) => reasons::refused_by(evidence, id, text),
        (Cause::Overloaded, None) => {
            let mend = "offer it at more nodes, or let more calls run at once (`serve --concurrency`)";
            TraceReason::new(TraceCause::Full, attempt.to_string(), mend).at(id)
        }
        (cause, _) => reasons::unreachable(evidence, id, &cause.to_string()),
    }
}

/// The provider that a failed call was at last, if it is known.
pub(super) const fn provider_of(error: &CallError) -> Option<NodeId> {
    match error {
        CallError::Forbidden { provider, .. }
        | CallError::Lost { provider, .. }
        | CallError::Protocol { provider, .. } => Some(*provider),
        _ => None,
    }
}

#[cfg(test)]
#[path = "judge_test.rs"]
mod tests;
