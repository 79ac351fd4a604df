//! The individual health checks.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::facts::{
    DuplicateIdentity, HealthFacts, ListenerCertificate, ListenerCertificateStatus, TaskCondition,
};
use super::{Health, HealthFinding, name};
use crate::Finding;
use crate::checkup::network::REJOIN_ADVICE;
use crate::probe::runtime::{SLOW_AFTER, STUCK_AFTER};
use crate::text::{count, list};

/// Time after startup during which a failure to join is not reported.
const JOIN_GRACE_PERIOD: Duration = Duration::from_secs(10);

const RESTART_ADVICE: &str = "restart the node; its log says why the task failed";

/// Runs all checks. The order matters, because the first of the most severe findings summarizes the node's
/// health.
pub(super) fn all(facts: &HealthFacts) -> Vec<HealthFinding> {
    let is_of_policy = |finding: &&HealthFinding| finding.subject == name::POLICY;
    let is_of_identity = |finding: &&HealthFinding| {
        finding.subject == name::IDENTITY && (facts.duplicate.is_none() || finding.is_failure())
    };
    let mut findings = vec![
        tasks(facts),
        facts
            .components
            .iter()
            .find(is_of_identity)
            .cloned()
            .unwrap_or_else(|| identity(facts.duplicate.as_ref())),
        listener(facts),
        membership(facts),
        routing_table(facts),
        pubsub(facts),
        rpc(facts),
        mesh(facts),
        files(facts.descriptor_shortage.as_deref()),
        facts
            .components
            .iter()
            .find(is_of_policy)
            .cloned()
            .unwrap_or_else(|| policy(facts.policy_error.as_deref())),
    ];
    let is_additional =
        |finding: &&HealthFinding| ![name::IDENTITY, name::MESH, name::POLICY].contains(&finding.subject);
    findings.extend(facts.components.iter().filter(is_additional).cloned());
    findings.extend(facts.listener_certificates.iter().map(listener_certificate));
    // A node whose certificate is refused loses contact with all members, which fails other checks too. List
    // the certificate first so that it is reported as the cause.
    let position = if facts.certificate.is_refused { 0 } else { findings.len() };
    findings.insert(position, certificate(&facts.certificate.health));
    findings
}

fn tasks(facts: &HealthFacts) -> HealthFinding {
    if facts.failed_tasks.is_empty() {
        return Finding::ok(name::TASKS, format!("{} tasks", facts.task_count));
    }
    let message = format!("tasks that failed too often and stay down: {}", facts.failed_tasks.join(", "));
    Finding::failure(name::TASKS, message, RESTART_ADVICE)
}

fn identity(duplicate: Option<&DuplicateIdentity>) -> HealthFinding {
    match duplicate {
        None => Finding::ok(name::IDENTITY, "no other process uses this node's key"),
        Some(DuplicateIdentity::Standby { original, key_file }) => {
            let message = format!(
                "another process uses this node's key, at {original}, and started first, so this one stands \
                 by"
            );
            let key = key_file.as_ref().map_or("its key file".into(), |key| key.display().to_string());
            let advice = format!(
                "if this machine is a copy of the other one, stop the node here, remove {key}, and start it \
                 again to generate a new key. In a closed mesh, it needs an empty data directory and a new ticket, \
                 and a fleet's board needs `macula_ctl fleet reset`"
            );
            Finding::failure(name::IDENTITY, message, advice)
        }
        Some(DuplicateIdentity::Active { addrs }) => {
            let addrs: Vec<_> = addrs.iter().map(SocketAddr::to_string).collect();
            let message = format!(
                "another process uses this node's key, at {}: other members see only one of the two",
                addrs.join(", ")
            );
            Finding::warning(name::IDENTITY, message, "stop one of them, and give it a key of its own")
        }
    }
}

fn listener(facts: &HealthFacts) -> HealthFinding {
    if let Some(problem) = task_problem(name::LISTENER, &facts.layers.transport) {
        return problem;
    }
    let addr = facts.listen_addr;
    if facts.has_listen_addr {
        return Finding::ok(name::LISTENER, format!("listens on {addr}"));
    }
    let message = format!("listens on {addr}, but this machine no longer has that address");
    let wildcard = if addr.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let advice = format!(
        "start the node with `--listen {wildcard}:{}`, so that it keeps working when the address changes",
        addr.port()
    );
    Finding::warning(name::LISTENER, message, advice)
}

fn membership(facts: &HealthFacts) -> HealthFinding {
    task_problem(name::MEMBERSHIP, &facts.layers.membership)
        .unwrap_or_else(|| Finding::ok(name::MEMBERSHIP, "failure detection is running"))
}

/// Checks that the routing table has at least `min(settled_members, bucket_size)` contacts.
fn routing_table(facts: &HealthFacts) -> HealthFinding {
    if let Some(problem) = task_problem(name::ROUTING_TABLE, &facts.layers.directory) {
        return problem;
    }
    let expected = facts.settled_members.min(facts.bucket_size);
    let contacts = count(facts.contacts, "contact", "contacts");
    if facts.contacts >= expected {
        return Finding::ok(name::ROUTING_TABLE, contacts);
    }
    let message = format!("{contacts}, but there should be {expected}");
    let advice = "`macula_ctl check` shows which nodes cannot be reached. If the nodes share one public \
                  subnet, raise `routing.subnet_max`";
    match facts.contacts {
        0 => Finding::failure(name::ROUTING_TABLE, message, advice),
        _ => Finding::warning(name::ROUTING_TABLE, message, advice),
    }
}

fn pubsub(facts: &HealthFacts) -> HealthFinding {
    if let Some(problem) = layer_problem(name::PUBSUB, &facts.layers.pubsub, facts.node_delay) {
        return problem;
    }
    if facts.is_topic_cache_thrashing {
        let message = format!(
            "the cache of {} topics is thrashing, so many messages wait for a directory lookup",
            facts.topic_cache_size
        );
        let advice = "move ids from topic names into headers or payloads, or raise `pubsub.max_cache_size`";
        return Finding::warning(name::PUBSUB, message, advice);
    }
    if !facts.outdated_subscribers.is_empty() {
        let describe = |(node, missed): &(String, u64)| format!("{node} has missed {missed}");
        let nodes: Vec<String> = facts.outdated_subscribers.iter().map(describe).collect();
        let message = format!(
            "older releases cannot receive messages with long topics or large payloads: {}",
            list(&nodes)
        );
        return Finding::warning(name::PUBSUB, message, "upgrade these nodes");
    }
    if !facts.outdated_publishers.is_empty() {
        let message = format!(
            "this node has more queue groups than older releases can find, so the groups may miss or duplicate \
             messages from {}",
            list(&facts.outdated_publishers)
        );
        return Finding::warning(name::PUBSUB, message, "upgrade these nodes");
    }
    Finding::ok(name::PUBSUB, "responding")
}

fn rpc(facts: &HealthFacts) -> HealthFinding {
    if let Some(problem) = layer_problem(name::RPC, &facts.layers.rpc, facts.node_delay) {
        return problem;
    }
    let runtime = "the runtime of the procedure handlers";
    let advice = "change the application to run blocking work in `tokio::task::spawn_blocking`";
    if let Some(problem) = facts.handler_delay.and_then(|delay| blocked(name::RPC, runtime, delay, advice)) {
        return problem;
    }
    if facts.is_procedure_cache_thrashing {
        let message = "the cache of procedures is thrashing, so many calls wait for a directory lookup";
        return Finding::warning(name::RPC, message, "move ids from procedure names into the arguments");
    }
    Finding::ok(name::RPC, "responding")
}

fn mesh(facts: &HealthFacts) -> HealthFinding {
    let mesh = &facts.mesh;
    if mesh.has_left {
        return Finding::warning(name::MESH, "this node has left the mesh", REJOIN_ADVICE);
    }
    if let Some(finding) = facts.components.iter().find(|finding| finding.subject == name::MESH) {
        return finding.clone();
    }
    if mesh.members > 1 {
        return Finding::ok(name::MESH, format!("{} members", mesh.members));
    }
    match &mesh.join_failure {
        Some(failure) if facts.uptime > JOIN_GRACE_PERIOD => {
            let advice = "run `macula_ctl check` to find the cause; the node keeps retrying";
            Finding::warning(name::MESH, format!("no other member can be reached: {failure}"), advice)
        }
        _ => Finding::ok(name::MESH, "no other member is known"),
    }
}

/// Warns that the node has heard from no member for `silence`. Pass the result in
/// [`HealthFacts::components`].
pub fn lost_contact(silence: Duration, join_failure: Option<&str>) -> HealthFinding {
    let ago = match silence.as_secs() {
        secs @ 0..120 => format!("{secs} s"),
        secs @ 120..7_200 => format!("{} min", secs / 60),
        secs => format!("{} h", secs / 3_600),
    };
    let cause = join_failure.map(|failure| format!(": {failure}")).unwrap_or_default();
    let advice = "check this node's uplink, and then whether the other members are running; the node keeps \
                  retrying";
    Finding::warning(name::MESH, format!("this node lost contact with all members {ago} ago{cause}"), advice)
}

fn files(shortage: Option<&str>) -> HealthFinding {
    let Some(shortage) = shortage else { return Finding::ok(name::FILES, "the process can open more files") };
    let advice = "`macula_ctl subscriptions` and `macula_ctl registrations` list its clients";
    Finding::warning(name::FILES, shortage, advice)
}

fn policy(error: Option<&str>) -> HealthFinding {
    let Some(error) = error else { return Finding::ok(name::POLICY, "the configured policy is in effect") };
    let message = format!("the policy changed, but cannot be used, so the old one stays in force: {error}");
    Finding::warning(
        name::POLICY,
        message,
        "correct the file: `macula_ctl authz check FILE` lists its errors",
    )
}

fn listener_certificate(certificate: &ListenerCertificate) -> HealthFinding {
    let subject = format!("the certificate in `{}`", certificate.key);
    match &certificate.status {
        ListenerCertificateStatus::Valid => {
            Finding::ok(name::PORT_CERTIFICATE, format!("{subject} is valid"))
        }
        ListenerCertificateStatus::Unusable(error) => {
            let advice = "correct the files; the node reloads them when they change";
            Finding::warning(name::PORT_CERTIFICATE, format!("{subject} cannot be used: {error}"), advice)
        }
        ListenerCertificateStatus::BadDates(warning) => {
            let advice = "replace the certificate; the node reloads the file when it changes";
            Finding::warning(name::PORT_CERTIFICATE, format!("{subject}: {warning}"), advice)
        }
    }
}

fn certificate(health: &Health) -> HealthFinding {
    let advice = "`macula_ctl cert show` has details, and docs/reference/mesh.md explains how to get a new certificate";
    match health {
        Health::Healthy => Finding::ok(name::CERTIFICATE, "peers accept it"),
        Health::Degraded(reason) => Finding::warning(name::CERTIFICATE, reason, advice),
        Health::Unhealthy(reason) => Finding::failure(name::CERTIFICATE, reason, advice),
    }
}

/// Warns if the disk that holds the data directory is full.
pub fn disk(data_dir: Option<&Path>, is_full: bool) -> HealthFinding {
    let Some(data_dir) = data_dir else { return Finding::ok(name::DISK, "the node has no data directory") };
    let disk = describe_disk(data_dir);
    if is_full {
        let message = format!("{disk} is full: no new data can be saved");
        return Finding::warning(name::DISK, message, "free some space there");
    }
    Finding::ok(name::DISK, format!("{disk} has free space"))
}

/// Describes a disk by the path of the data directory, which operators recognize more easily than a device
/// name.
pub(super) fn describe_disk(data_dir: &Path) -> String {
    format!("the disk with {}", data_dir.display())
}

/// Reports a layer whose task is not running, or is starved because the node's thread is blocked.
fn layer_problem(check: &'static str, task: &TaskCondition, node_delay: Duration) -> Option<HealthFinding> {
    let advice = "find out what is keeping the CPU busy. With `NodeBuilder::on_this_runtime`, the \
                  application's own tasks must not block";
    task_problem(check, task).or_else(|| blocked(check, "the node's thread", node_delay, advice))
}

fn task_problem(check: &'static str, task: &TaskCondition) -> Option<HealthFinding> {
    let suffix =
        |cause: &Option<String>| cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
    Some(match task {
        TaskCondition::Running => return None,
        TaskCondition::Restarting(cause) => {
            let message = format!("its task failed, and is being restarted{}", suffix(cause));
            Finding::warning(check, message, "see the node's log for details")
        }
        TaskCondition::Failed(cause) => {
            let message = format!("its task failed too often and stays down{}", suffix(cause));
            Finding::failure(check, message, RESTART_ADVICE)
        }
        TaskCondition::Stopped => {
            Finding::warning(check, "its task has stopped", "restart the node, unless it is shutting down")
        }
    })
}

/// Reports a runtime on which a probe task has been waiting for too long.
fn blocked(check: &'static str, runtime: &str, delay: Duration, advice: &str) -> Option<HealthFinding> {
    if delay < SLOW_AFTER {
        return None;
    }
    let message = format!("not responding: {runtime} has been blocked for {} s", delay.as_secs());
    Some(if delay < STUCK_AFTER {
        Finding::warning(check, message, advice)
    } else {
        Finding::failure(check, message, advice)
    })
}
