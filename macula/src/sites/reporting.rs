//! Publishes a node's administrative changes and its health, if `fleet.report` is set.

use std::time::Duration;

use macula_config::ConfigDifference;
use macula_membership::EventError;
use macula_proto::erase::boxed;
use macula_proto::spelling::canonical;
use macula_pubsub::{MissHandler, Payload};
use macula_transport::tasks::spawn_blocking;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::undelivered;
use crate::diagnostics::{NodeEvents, Verdict};
use crate::{Error, Node, Publish, WeakNode};

/// The events that make up the audit trail.
const AUDITED: &[&str] = &[
    "board_decided",
    "board_moved",
    "board_outbox_lost",
    "board_sessions_lost",
    "clone_adopted",
    "clone_refused",
    "config_changed",
    "config_changed_locally",
    "config_rolled_back",
    "durable_changed",
    "fleet_applied",
    "group_change_requested",
    "node_certified",
    "node_readmitted",
    "node_revoked",
    "node_started",
    "plugin_deployed",
    "policy_deployed",
    "remote_change",
    "service_connected",
    "settings_changed",
    "site_renamed",
    "site_retired",
    "user_changed",
];

/// Interval between evaluations of the node's health, and between attempts to publish.
const INTERVAL: Duration = Duration::from_secs(15);

/// Time for which a message waits for its subscribers. The outbox has it by then.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The topic level that takes the place of a scope's name for a node without one.
const UNSCOPED: &str = "$server";

pub(super) fn start(node: &Node) {
    if node.operator().config().fleet.report {
        let audit = boxed(publish_audit_trail(node.downgrade(), node.operator().events()));
        let health = boxed(publish_health(node.downgrade()));
        let operator = node.operator();
        let difference = operator.data_dir().and_then(|it| ConfigDifference::find(it, &operator.config()));
        let config = boxed(publish_config(node.downgrade(), difference));
        for task in [audit, health, config] {
            node.inner.runtime.spawn(boxed(node.closed().run_until_cancelled_owned(task)));
        }
    }
}

/// Returns the pattern that matches the reports of all sites about their health.
pub(super) fn health_pattern(node: &Node) -> String {
    format!("{}.*.{}", canonical(&node.operator().config().scope.prefix), canonical("$fleet/health"))
}

async fn publish_audit_trail(node: WeakNode, mut events: NodeEvents) {
    loop {
        let entry = match events.recv().await {
            Ok(event) if AUDITED.contains(&event.name) => {
                let mut entry = json!({ "event": event.name, "fields": {} });
                for (name, value) in &event.fields {
                    entry["fields"][name] = value.as_str().into();
                }
                entry
            }
            Ok(event) if event.name == "peer_refused" => {
                node.upgrade().iter().for_each(|node| undelivered::on_peer_refused(node, &event));
                continue;
            }
            Err(EventError::Closed) => return,
            Ok(_) => continue,
            Err(_) => json!({ "event": "events_missed" }),
        };
        let Some(running) = node.upgrade() else { return };
        // The log keeps few events, so the next one must not wait for the uplink.
        tokio::spawn(boxed(
            running.closed().run_until_cancelled_owned(boxed(publish_entry(node.clone(), entry))),
        ));
    }
}

/// Adds the values that have changed since the previous start to the audit trail.
async fn publish_config(node: WeakNode, difference: Option<ConfigDifference>) {
    let Some(difference) = difference else { return };
    if !difference.changed.is_empty() {
        publish_entry(node, json!({ "event": "config_changed_at_start", "fields": difference.changed }))
            .await;
    }
    let _ = spawn_blocking(move || difference.record()).await;
}

async fn publish_entry(node: WeakNode, mut entry: Value) {
    entry["node"] = node.upgrade().map(|node| node.node_id().to_string()).into();
    while let Err(error) = publish(&node, "audit", &entry).await {
        tracing::debug!(%error, "could not publish an entry of the audit trail; retrying");
        sleep(INTERVAL).await;
    }
}

async fn publish_health(node: WeakNode) {
    let mut published = None;
    loop {
        sleep(INTERVAL).await;
        let Some(checks) = node.upgrade().map(|node| node.health_now().checks) else { return };
        let mut problems = json!({});
        for check in checks.iter().filter(|check| check.verdict != Verdict::Ok) {
            problems[check.name] =
                if check.verdict == Verdict::Warning { "warning" } else { "failure" }.into();
        }
        if published.as_ref() != Some(&problems) && publish(&node, "health", &problems).await.is_ok() {
            published = Some(problems);
        }
    }
}

async fn publish(node: &WeakNode, subject: &str, content: &Value) -> Result<(), Error> {
    let node = node.upgrade().ok_or(Error::Closed)?;
    let site = match node.operator().scope() {
        Some(scope) => scope.prefix().to_string(),
        None => format!("{}.{}", canonical(&node.operator().config().scope.prefix), canonical(UNSCOPED)),
    };
    let topic = format!("{site}.{}.{subject}", canonical("$fleet")).parse()?;
    let payload = Payload::new(content.to_string()).content_type("application/json");
    // The outbox must get the message even if the node has never reached its mesh.
    let message = Publish::to(topic, payload).local_first(MissHandler::new(|_, _| {}));
    node.publish_acknowledged(message, ACK_TIMEOUT).await.map(drop)
}
