use std::time::Duration;

use macula_proto::Name;

use super::*;
use crate::trace::query::TargetKind;
use crate::trace::reasons::MeshSnapshot;

const LOCAL: u8 = 1;
const OTHER: u8 = 2;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn entry(realm: &str, name: &str) -> TracedEntry {
    TracedEntry::new(realm.parse().unwrap(), name.into(), false)
}

fn node(n: u8, answer: TracedAnswer, entries: Vec<TracedEntry>) -> TracedNode {
    TracedNode { id: id(n), rtt: None, answer, entries, is_cut: false }
}

fn target(kind: TargetKind, name: &str) -> TraceTarget {
    TraceTarget { realm: "home".parse().unwrap(), name: name.parse::<Name>().unwrap(), kind }
}

/// Evaluates a call, or a dry run of a message with the content `21.5` and no headers.
fn evaluate(
    target: &TraceTarget,
    mut nodes: Vec<TracedNode>,
    mesh: &MeshSnapshot,
    result: Option<&CallResult>,
) -> Conclusion {
    let payload = Payload::new("21.5");
    assign_causes(target, Some(&payload), &mut nodes);
    let evidence = Evidence { target, mesh, describe: &|id| format!("node {}", id.as_bytes()[0]) };
    match target.kind {
        TargetKind::Topic => message(&evidence, &nodes, &[], None),
        TargetKind::Procedure => call(&evidence, &nodes, &[], result),
    }
}

fn mesh() -> MeshSnapshot {
    let realms = vec!["home".parse().unwrap(), "shop".parse().unwrap()];
    MeshSnapshot { dead: Vec::new(), isolation: None, queried: 3, realms }
}

fn causes(conclusion: &Conclusion) -> Vec<TraceCause> {
    conclusion.findings.iter().map(|finding| finding.subject.cause).collect()
}

#[test]
fn each_cause_has_message_and_advice() {
    let topic = "home.kitchen.temp";
    let filtered =
        TracedEntry { filter: Some(r#"header.kind == "order""#.into()), ..entry("home", "home.#") };
    let full = TracedEntry { is_full: true, waiting: 1_024, lost: 7, ..entry("home", topic) };
    let cases = [
        (TracedAnswer::Told, entry("home", topic), TraceOutcome::Arrived, None, ""),
        (
            TracedAnswer::Told,
            filtered,
            TraceOutcome::Lost,
            Some(TraceCause::Filter),
            r#"`header.kind == "order"`"#,
        ),
        (TracedAnswer::Told, full, TraceOutcome::Lost, Some(TraceCause::Full), "1024 messages wait"),
        (
            TracedAnswer::Told,
            entry("shop", topic),
            TraceOutcome::Nobody,
            Some(TraceCause::Realm),
            "realm `shop`",
        ),
        (
            TracedAnswer::Told,
            entry("home", "home.kitchen.temperature"),
            TraceOutcome::Nobody,
            Some(TraceCause::Name),
            "`home.kitchen.temperature`, which is not `home.kitchen.temp`",
        ),
        (
            TracedAnswer::Refused("no".into()),
            entry("home", topic),
            TraceOutcome::Lost,
            Some(TraceCause::Right),
            "no",
        ),
    ];
    for (answer, entry, outcome, cause, text) in cases {
        let nodes = vec![node(LOCAL, TracedAnswer::Told, Vec::new()), node(OTHER, answer, vec![entry])];
        let conclusion = evaluate(&target(TargetKind::Topic, topic), nodes, &mesh(), None);
        assert_eq!(
            (conclusion.outcome, causes(&conclusion).first().copied()),
            (outcome, cause),
            "{conclusion:?}"
        );
        let is_explained = |finding: &TraceFinding| {
            finding.message.contains(text) && finding.advice.as_ref().is_some_and(|advice| !advice.is_empty())
        };
        assert!(conclusion.findings.iter().all(is_explained), "{conclusion:?}");
    }
}

#[test]
fn unmatched_name_reports_dead_members_and_isolation() {
    let traced = target(TargetKind::Topic, "home.kitchen");
    let nodes = || vec![node(LOCAL, TracedAnswer::Told, Vec::new())];
    let conclusion = evaluate(&traced, nodes(), &mesh(), None);
    assert_eq!(causes(&conclusion), [TraceCause::Nobody]);
    let dead = vec![(id(OTHER), Duration::from_secs(12))];
    let conclusion = evaluate(&traced, nodes(), &MeshSnapshot { dead, ..mesh() }, None);
    assert_eq!(causes(&conclusion), [TraceCause::Dead]);
    assert!(conclusion.findings[0].message.contains("dead for 12 s"), "{conclusion:?}");
    let conclusion =
        evaluate(&traced, nodes(), &MeshSnapshot { isolation: Some("alone".into()), ..mesh() }, None);
    assert_eq!(causes(&conclusion), [TraceCause::Alone]);
}

#[test]
fn unanswered_query_alone_is_not_a_delivery_failure() {
    let traced = target(TargetKind::Topic, "home.kitchen");
    let nodes = vec![node(OTHER, TracedAnswer::TooOld, vec![entry("home", "home.*")])];
    assert_eq!(evaluate(&traced, nodes, &mesh(), None).outcome, TraceOutcome::Arrived);
    let without = |answer| evaluate(&traced, vec![node(OTHER, answer, Vec::new())], &mesh(), None);
    assert_eq!(causes(&without(TracedAnswer::TooOld)), [TraceCause::Nobody, TraceCause::Other]);
    assert_eq!(causes(&without(TracedAnswer::Busy)), [TraceCause::Nobody, TraceCause::Other]);
    assert_eq!(causes(&without(TracedAnswer::Refused("no".into()))), [TraceCause::Nobody, TraceCause::Right]);
    assert_eq!(causes(&without(TracedAnswer::Silent("no answer".into()))), [TraceCause::Dead]);
}

#[test]
fn dry_run_treats_unresponsive_node_as_dead() {
    let traced = target(TargetKind::Topic, "home.kitchen");
    let silent = TracedAnswer::Silent("no answer".into());
    let mut nodes = vec![node(OTHER, silent, vec![entry("home", "home.*")])];
    mark_unresponsive(&mut nodes);
    let evidence = Evidence { target: &traced, mesh: &mesh(), describe: &|_| "it".into() };
    let conclusion = message(&evidence, &nodes, &[], None);
    assert_eq!((conclusion.outcome, causes(&conclusion)), (TraceOutcome::Lost, vec![TraceCause::Dead]));
}

#[test]
fn failed_call_is_explained() {
    let traced = target(TargetKind::Procedure, "math.add");
    let realm = traced.realm.clone();
    let procedure = traced.name.clone();
    let offers = |name: &str| vec![node(OTHER, TracedAnswer::Told, vec![entry("home", name)])];
    let unknown = Err(CallError::UnknownProcedure { realm, procedure: procedure.clone() });
    let conclusion = evaluate(&traced, offers("math.ad"), &mesh(), Some(&unknown));
    assert_eq!((conclusion.outcome, causes(&conclusion)), (TraceOutcome::Nobody, vec![TraceCause::Name]));
    assert_eq!(conclusion.findings[0].subject.alternative.as_deref(), Some("math.ad"));

    let panicked = Err(CallError::HandlerPanic { text: "oh".into() });
    let conclusion = evaluate(&traced, offers("math.add"), &mesh(), Some(&panicked));
    assert_eq!((conclusion.outcome, causes(&conclusion)), (TraceOutcome::Lost, vec![TraceCause::Handler]));

    let attempts = vec![Attempt { provider: id(OTHER), cause: Cause::Overloaded }];
    let busy = Err(CallError::Overloaded { procedure, causes: attempts });
    let conclusion = evaluate(&traced, offers("math.add"), &mesh(), Some(&busy));
    assert_eq!(causes(&conclusion), [TraceCause::Full]);
    let reply = Ok((id(OTHER), Reply::new("3")));
    assert_eq!(evaluate(&traced, offers("math.add"), &mesh(), Some(&reply)).summary, "node 2 answered");
}

#[test]
fn dry_run_call_counts_all_providers() {
    let traced = target(TargetKind::Procedure, "math.add");
    let provider = |n, answer| node(n, answer, vec![entry("home", "math.add")]);
    let silent = || provider(3, TracedAnswer::Silent("no answer".into()));
    let dry = |mut nodes: Vec<TracedNode>| {
        mark_unresponsive(&mut nodes);
        let evidence = Evidence { target: &traced, mesh: &mesh(), describe: &|_| "it".into() };
        call(&evidence, &nodes, &[], None)
    };
    let conclusion = dry(vec![provider(1, TracedAnswer::Told), provider(2, TracedAnswer::TooOld), silent()]);
    let summary = "2 of 3 nodes that offer it would answer";
    assert_eq!((conclusion.outcome, &*conclusion.summary), (TraceOutcome::Arrived, summary));
    let conclusion = dry(vec![silent()]);
    assert_eq!((conclusion.outcome, causes(&conclusion)), (TraceOutcome::Lost, vec![TraceCause::Dead]));
}
