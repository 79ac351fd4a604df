use std::time::Duration;

use super::*;
use crate::probe::runtime::{SLOW_AFTER, STUCK_AFTER};

fn healthy() -> HealthFacts {
    HealthFacts {
        uptime: Duration::from_secs(60),
        is_shutting_down: false,
        task_count: 5,
        failed_tasks: Vec::new(),
        layers: LayerTasks::default(),
        duplicate: None,
        listen_addr: "192.0.2.1:4000".parse().unwrap(),
        has_listen_addr: true,
        mesh: MeshFacts { members: 3, has_joined: true, has_left: false, join_failure: None },
        contacts: 2,
        settled_members: 2,
        bucket_size: 20,
        node_delay: Duration::ZERO,
        handler_delay: None,
        topic_cache_size: 100,
        is_topic_cache_thrashing: false,
        outdated_subscribers: Vec::new(),
        outdated_publishers: Vec::new(),
        is_procedure_cache_thrashing: false,
        descriptor_shortage: None,
        policy_error: None,
        components: Vec::new(),
        listener_certificates: Vec::new(),
        certificate: CertificateFacts { health: Health::Healthy, is_refused: false },
    }
}

/// Returns the severity of one check. Also asserts that every finding has advice if and only if it is a
/// problem.
fn severity(facts: &HealthFacts, check: &str) -> Severity {
    let findings = evaluate(facts).findings;
    assert!(findings.iter().all(|finding| finding.advice.is_some() == finding.is_problem()), "{findings:?}");
    findings.iter().find(|finding| finding.subject == check).unwrap().severity
}

fn live_and_ready(facts: &HealthFacts) -> (bool, bool) {
    let evaluation = evaluate(facts);
    (evaluation.not_live.is_none(), evaluation.not_ready.is_none())
}

#[test]
fn healthy_node_is_live_and_ready() {
    assert_eq!(Health::from_findings(&evaluate(&healthy()).findings), Health::Healthy);
    assert_eq!(live_and_ready(&healthy()), (true, true));
}

#[test]
fn most_severe_finding_determines_health() {
    let fine = Finding::ok("rpc", "fine");
    let slow = Finding::warning("mesh", "slow", "wait");
    let down = Finding::failure("disk", "down", "buy one");
    assert_eq!(Health::from_findings(std::slice::from_ref(&fine)), Health::Healthy);
    assert_eq!(
        Health::from_findings(&[fine.clone(), slow.clone(), slow.clone()]),
        Health::Degraded("slow; wait".into())
    );
    assert_eq!(Health::from_findings(&[slow, fine, down]), Health::Unhealthy("down; buy one".into()));
}

#[test]
fn routing_table_must_hold_members_up_to_bucket_size() {
    for (contacts, settled_members, expected) in [
        (0, 0, Severity::Ok),
        (4, 4, Severity::Ok),
        (20, 1_000, Severity::Ok),
        (3, 4, Severity::Warning),
        (19, 1_000, Severity::Warning),
        (0, 1, Severity::Failure),
    ] {
        let facts = HealthFacts { contacts, settled_members, ..healthy() };
        assert_eq!(severity(&facts, name::ROUTING_TABLE), expected, "{contacts} of {settled_members}");
        assert_eq!(live_and_ready(&facts), (true, expected != Severity::Failure));
    }
}

#[test]
fn restarting_task_warns_and_failed_task_fails() {
    for (rpc, expected) in [
        (TaskCondition::Running, Severity::Ok),
        (TaskCondition::Restarting(Some("killed".into())), Severity::Warning),
        (TaskCondition::Failed(Some("killed".into())), Severity::Failure),
        (TaskCondition::Stopped, Severity::Warning),
    ] {
        let facts = HealthFacts { layers: LayerTasks { rpc, ..LayerTasks::default() }, ..healthy() };
        assert_eq!(severity(&facts, name::RPC), expected, "{:?}", facts.layers);
    }
}

#[test]
fn blocked_runtime_warns_and_then_fails_liveness() {
    for (delay, expected) in [
        (Duration::from_secs(1), Severity::Ok),
        (SLOW_AFTER, Severity::Warning),
        (STUCK_AFTER, Severity::Failure),
    ] {
        let node = HealthFacts { node_delay: delay, ..healthy() };
        assert_eq!([name::PUBSUB, name::RPC].map(|check| severity(&node, check)), [expected; 2]);
        let handlers = HealthFacts { handler_delay: Some(delay), ..healthy() };
        assert_eq!(
            [name::PUBSUB, name::RPC].map(|check| severity(&handlers, check)),
            [Severity::Ok, expected]
        );
        let is_live = expected != Severity::Failure;
        assert_eq!(live_and_ready(&handlers), (is_live, is_live));
    }
}

#[test]
fn join_failure_warns_only_after_grace_period() {
    let mesh =
        MeshFacts { members: 1, has_joined: false, has_left: false, join_failure: Some("timeout".into()) };
    let facts = HealthFacts { mesh, ..healthy() };
    assert_eq!(severity(&facts, name::MESH), Severity::Warning);
    let just_started = HealthFacts { uptime: Duration::from_secs(1), ..facts };
    assert_eq!(severity(&just_started, name::MESH), Severity::Ok);
    assert_eq!(live_and_ready(&just_started), (true, false));
}

#[test]
fn lost_contact_replaces_the_member_count() {
    let facts = HealthFacts { components: vec![lost_contact(Duration::from_secs(55), None)], ..healthy() };
    let mut findings = evaluate(&facts).findings;
    findings.retain(|finding| finding.subject == name::MESH);
    assert_eq!(findings, facts.components);
    assert_eq!(findings[0].message, "this node lost contact with all members 55 s ago");
    assert_eq!(live_and_ready(&facts), (true, true));
}

#[test]
fn refused_certificate_is_reported_before_its_symptoms() {
    let certificate = CertificateFacts { health: Health::Unhealthy("revoked".into()), is_refused: true };
    let evaluation = evaluate(&HealthFacts { certificate, contacts: 0, ..healthy() });
    assert_eq!(worst(&evaluation.findings).unwrap().subject, name::CERTIFICATE);
    assert!(evaluation.not_ready.unwrap().starts_with("revoked"));
}

#[test]
fn failed_group_does_not_affect_readiness() {
    let facts =
        HealthFacts { components: vec![Finding::failure(name::GROUP, "stopped", "restart")], ..healthy() };
    assert_eq!(severity(&facts, name::GROUP), Severity::Failure);
    assert_eq!(live_and_ready(&facts), (true, true));
}

#[test]
fn shared_state_warns_about_replicas_and_memory() {
    let sound = || StateFacts { objects: 1, replica_nodes: 2, bytes_max: 1_000, ..StateFacts::default() };
    let under_replicated =
        |secs| StateFacts { under_replicated: 1, under_replicated_for: Duration::from_secs(secs), ..sound() };
    for (state, is_alone, is_problem) in [
        (sound(), false, false),
        (StateFacts { replica_nodes: 0, ..sound() }, true, false),
        (StateFacts { replica_nodes: 0, ..sound() }, false, true),
        (under_replicated(4), false, false),
        (under_replicated(5), false, true),
        (StateFacts { bytes: 899, ..sound() }, false, false),
        (StateFacts { bytes: 900, ..sound() }, false, true),
        (StateFacts { large_bytes: 899, large_bytes_max: 1_000, ..sound() }, false, false),
        (StateFacts { large_bytes: 900, large_bytes_max: 1_000, ..sound() }, false, true),
        (StateFacts { large_under_replicated: 1, ..sound() }, false, true),
        (StateFacts { outdated: vec!["shed".into()], ..sound() }, false, true),
    ] {
        let finding = shared_state(std::slice::from_ref(&state), is_alone);
        assert_eq!(finding.is_problem(), is_problem, "{state:?}");
    }
}

#[test]
fn outdated_subscribers_are_named() {
    let facts = HealthFacts { outdated_subscribers: vec![("shed".into(), 3)], ..healthy() };
    assert_eq!(severity(&facts, name::PUBSUB), Severity::Warning);
    let health = Health::from_findings(&evaluate(&facts).findings);
    assert!(matches!(&health, Health::Degraded(why) if why.contains("shed has missed 3")), "{health:?}");
}

#[test]
fn outdated_publishers_are_named() {
    let facts = HealthFacts { outdated_publishers: vec!["shed".into()], ..healthy() };
    let health = Health::from_findings(&evaluate(&facts).findings);
    assert!(matches!(&health, Health::Degraded(why) if why.contains("messages from shed")), "{health:?}");
}
