use macula_proto::Name;

use super::*;
use crate::trace::exchange::TracedKind;

const ME: u8 = 1;
const OTHER: u8 = 2;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn entry(realm: &str, name: &str) -> TracedEntry {
    TracedEntry {
        realm: realm.parse().unwrap(),
        name: name.into(),
        is_procedure: false,
        description: String::new(),
        filter: None,
        group: None,
        waiting: 0,
        lost: 0,
        is_full: false,
        is_barred: false,
        cause: None,
    }
}

fn node(n: u8, answer: TracedAnswer, entries: Vec<TracedEntry>) -> TracedNode {
    TracedNode { id: id(n), rtt: None, answer, entries, is_cut: false }
}

fn question(of: TracedKind, name: &str) -> Question {
    Question { realm: "home".parse().unwrap(), name: name.parse::<Name>().unwrap(), of }
}

/// What is said of `nodes` about a message that has no headers and `21.5` for its content, or a call.
fn judged(
    question: &Question,
    mut nodes: Vec<TracedNode>,
    around: &Around,
    called: Option<&Called>,
) -> Verdict {
    let payload = Payload::new("21.5");
    mark(question, Some(&payload), &mut nodes);
    let evidence = Evidence { question, around, name_of: &|id| format!("node {}", id.as_bytes()[0]) };
    match question.of {
        TracedKind::Topic => message(&evidence, &nodes, &[], None),
        TracedKind::Procedure => call(&evidence, &nodes, &[], called),
    }
}

fn around() -> Around {
    let realms = vec!["home".parse().unwrap(), "shop".parse().unwrap()];
    Around { dead: Vec::new(), alone: None, asked: 3, realms }
}

fn causes(verdict: &Verdict) -> Vec<TraceCause> {
    verdict.reasons.iter().map(|reason| reason.cause).collect()
}

#[test]
fn each_reason_is_told_with_what_to_do_about_it() {
    let here = "home.kitchen.temp";
    let filtered =
        TracedEntry { filter: Some(r#"header.kind == "order""#.into()), ..entry("home", "home.#") };
    let full = TracedEntry { is_full: true, waiting: 1_024, lost: 7, ..entry("home", here) };
    let cases = [
        (TracedAnswer::Told, entry("home", here), TraceOutcome::Arrived, None, ""),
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
            entry("shop", here),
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
            entry("home", here),
            TraceOutcome::Lost,
            Some(TraceCause::Right),
            "no",
        ),
    ];
    for (answer, entry, outcome, cause, text) in cases {
        let nodes = vec![node(ME, TracedAnswer::Told, Vec::new()), node(OTHER, answer, vec![entry])];
        let verdict = judged(&question(TracedKind::Topic, here), nodes, &around(), None);
        assert_eq!((verdict.outcome, causes(&verdict).first().copied()), (outcome, cause), "{verdict:?}");
        let is_told = |reason: &TraceReason| reason.text.contains(text) && !reason.mend.is_empty();
        assert!(verdict.reasons.iter().all(is_told), "{verdict:?}");
    }
}

#[test]
fn where_nobody_has_the_name_the_dead_and_being_alone_are_told() {
    let asked = question(TracedKind::Topic, "home.kitchen");
    let nodes = || vec![node(ME, TracedAnswer::Told, Vec::new())];
    let verdict = judged(&asked, nodes(), &around(), None);
    assert_eq!(causes(&verdict), [TraceCause::Nobody]);
    let dead = vec![(id(OTHER), Duration::from_secs(12))];
    let verdict = judged(&asked, nodes(), &Around { dead, ..around() }, None);
    assert_eq!(causes(&verdict), [TraceCause::Dead]);
    assert!(verdict.reasons[0].text.contains("dead for 12 s"), "{verdict:?}");
    let verdict = judged(&asked, nodes(), &Around { alone: Some("alone".into()), ..around() }, None);
    assert_eq!(causes(&verdict), [TraceCause::Alone]);
}

#[test]
fn a_subscriber_that_cannot_tell_is_no_reason_by_itself() {
    let asked = question(TracedKind::Topic, "home.kitchen");
    let nodes = vec![node(OTHER, TracedAnswer::TooOld, vec![entry("home", "home.*")])];
    assert_eq!(judged(&asked, nodes, &around(), None).outcome, TraceOutcome::Arrived);
    let without = |answer| judged(&asked, vec![node(OTHER, answer, Vec::new())], &around(), None);
    assert_eq!(causes(&without(TracedAnswer::TooOld)), [TraceCause::Nobody, TraceCause::Other]);
    assert_eq!(causes(&without(TracedAnswer::Busy)), [TraceCause::Nobody, TraceCause::Other]);
    assert_eq!(causes(&without(TracedAnswer::Refused("no".into()))), [TraceCause::Nobody, TraceCause::Right]);
    assert_eq!(causes(&without(TracedAnswer::Silent("no answer".into()))), [TraceCause::Dead]);
}

#[test]
fn who_does_not_answer_would_not_get_it() {
    let asked = question(TracedKind::Topic, "home.kitchen");
    let silent = TracedAnswer::Silent("no answer".into());
    let mut nodes = vec![node(OTHER, silent, vec![entry("home", "home.*")])];
    mark_silent(&mut nodes);
    let evidence = Evidence { question: &asked, around: &around(), name_of: &|_| "it".into() };
    let verdict = message(&evidence, &nodes, &[], None);
    assert_eq!((verdict.outcome, causes(&verdict)), (TraceOutcome::Lost, vec![TraceCause::Dead]));
}

#[test]
fn a_failed_call_has_its_reason() {
    let asked = question(TracedKind::Procedure, "math.add");
    let realm = asked.realm.clone();
    let procedure = asked.name.clone();
    let offers = |name: &str| vec![node(OTHER, TracedAnswer::Told, vec![entry("home", name)])];
    let unknown = Err(CallError::UnknownProcedure { realm, procedure: procedure.clone() });
    let verdict = judged(&asked, offers("math.ad"), &around(), Some(&unknown));
    assert_eq!((verdict.outcome, causes(&verdict)), (TraceOutcome::Nobody, vec![TraceCause::Name]));
    assert_eq!(verdict.reasons[0].instead.as_deref(), Some("math.ad"));

    let panicked = Err(CallError::HandlerPanic { text: "oh".into() });
    let verdict = judged(&asked, offers("math.add"), &around(), Some(&panicked));
    assert_eq!((verdict.outcome, causes(&verdict)), (TraceOutcome::Lost, vec![TraceCause::Handler]));

    let causes_of_it = vec![Attempt { provider: id(OTHER), cause: Cause::Overloaded }];
    let busy = Err(CallError::Overloaded { procedure, causes: causes_of_it });
    let verdict = judged(&asked, offers("math.add"), &around(), Some(&busy));
    assert_eq!(causes(&verdict), [TraceCause::Full]);
    let reply = Ok((id(OTHER), Reply::new("3")));
    assert_eq!(judged(&asked, offers("math.add"), &around(), Some(&reply)).summary, "node 2 answered");
}

#[test]
fn a_dry_call_counts_all_who_offer_the_procedure() {
    let asked = question(TracedKind::Procedure, "math.add");
    let of = |n, answer| node(n, answer, vec![entry("home", "math.add")]);
    let silent = || of(3, TracedAnswer::Silent("no answer".into()));
    let dry = |mut nodes: Vec<TracedNode>| {
        mark_silent(&mut nodes);
        let evidence = Evidence { question: &asked, around: &around(), name_of: &|_| "it".into() };
        call(&evidence, &nodes, &[], None)
    };
    let verdict = dry(vec![of(1, TracedAnswer::Told), of(2, TracedAnswer::TooOld), silent()]);
    let told = "2 of 3 nodes that offer it would answer";
    assert_eq!((verdict.outcome, &*verdict.summary), (TraceOutcome::Arrived, told));
    let verdict = dry(vec![silent()]);
    assert_eq!((verdict.outcome, causes(&verdict)), (TraceOutcome::Lost, vec![TraceCause::Dead]));
}
