//! Adds the effect of scopes to the trace of a message.

use macula_diagnostics::Finding;
use macula_diagnostics::trace::{Trace, TraceCause, TraceOutcome, TraceReason, TraceSubject, TracedAnswer};
use macula_proto::spelling::to_mqtt;
use macula_pubsub::Scope;

use crate::Node;
use crate::node::wiring::scope::NOT_IMPORTED;

pub(super) fn explain(node: &Node, trace: &mut Trace) {
    let mut reasons =
        Vec::from_iter(node.operator().scope().and_then(|scope| reason_in_own_scope(scope, trace)));
    let is_boundary =
        |answer: &TracedAnswer| matches!(answer, TracedAnswer::Refused(why) if why.contains(NOT_IMPORTED));
    for id in trace.nodes.iter().filter(|node| is_boundary(&node.answer)).map(|node| node.id) {
        trace.reasons.retain(|reason| reason.node != Some(id));
        let subject = TraceSubject { cause: TraceCause::Scope, node: Some(id), alternative: None };
        let message =
            format!("the topic belongs to the scope of node {}, which does not import it", id.short());
        let advice = "add it to `scope.import` there, without the prefix; to see whether it is exported, trace it there";
        reasons.push(Finding::failure(subject, message, advice).into());
    }
    if !reasons.is_empty() {
        trace.reasons.retain(|reason| !matches!(reason.cause, TraceCause::Alone | TraceCause::Nobody));
        if trace.outcome == TraceOutcome::Arrived {
            trace.summary = format!("{}; {}", trace.summary, reasons[0].text);
        } else {
            trace.reasons.splice(..0, reasons);
        }
    }
}

fn reason_in_own_scope(scope: &Scope, trace: &Trace) -> Option<TraceReason> {
    let name = scope.name();
    let mut subject = TraceSubject { cause: TraceCause::Scope, node: None, alternative: None };
    if trace.realm != *scope.realm() {
        return None;
    }
    if let Some(local) = scope.local_name(trace.name.as_str()).map(to_mqtt) {
        let message = format!("`{local}` is not exported, so it stays in the scope `{name}`");
        let advice = "add it to `scope.export`, and restart the node";
        return (!scope.may_leave(&trace.realm, &trace.name))
            .then(|| Finding::failure(subject, message, advice).into());
    }
    let mesh_name = scope.mesh_name(&trace.name).ok().filter(|it| *it != trace.name)?;
    let fate = match scope.may_leave(&trace.realm, &mesh_name) {
        true => "exported",
        false => "not exported, because `scope.export` does not list it",
    };
    let shown = to_mqtt(mesh_name.as_str());
    let message =
        format!("for the clients in the scope `{name}`, this topic stands for `{shown}`, which is {fate}");
    subject.alternative = Some(mesh_name.to_string());
    Some(
        Finding::failure(subject, message, format!("use `{shown}`: commands and programs need the prefix"))
            .into(),
    )
}
