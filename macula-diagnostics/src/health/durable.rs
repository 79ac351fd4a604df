//! The health check of durable subscriptions and the outbox.

use std::time::Duration;

use macula_proto::NodeId;

use super::{HealthFinding, name};
use crate::Finding;
use crate::text::count;

/// Age above which a backlog for another node is reported.
const OUTBOX_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Status of the messages that a node holds for one durable subscription.
#[derive(Clone, Debug, Default)]
pub struct BacklogFacts {
    /// The subscription's name.
    pub name: String,
    /// The subscribing node, or `None` for this node.
    pub owner: Option<NodeId>,
    /// Number of queued messages.
    pub messages: u64,
    /// Age of the oldest queued message, or zero if there is none.
    pub age: Duration,
    /// Whether new messages are being refused.
    pub is_full: bool,
}

/// Reports the most severe problem, or else the number of queued messages. Returns `None` if the node knows no
/// durable subscription and its disk works.
pub fn durable_delivery(backlogs: &[BacklogFacts], disk_error: Option<&str>) -> Option<HealthFinding> {
    if let Some(error) = disk_error {
        let message = format!("durable messages cannot be stored on this node's disk: {error}");
        let advice = "check that the disk is writable and has free space";
        return Some(Finding::failure(name::DURABLE, message, advice));
    }
    if let Some(full) = backlogs.iter().find(|backlog| backlog.is_full) {
        let message =
            format!("the backlog of {} is full, so new messages are refused or dropped", describe(full));
        let advice = "start its node and its consumer, delete it, or raise `durable.backlog_bytes_max` and \
                      `durable.bytes_max`; `macula_ctl durable list --all` shows all backlogs";
        return Some(Finding::warning(name::DURABLE, message, advice));
    }
    let oldest = backlogs.iter().filter(|backlog| backlog.owner.is_some()).max_by_key(|backlog| backlog.age);
    if let Some(old) = oldest.filter(|backlog| backlog.age > OUTBOX_AGE_MAX) {
        let hours = count(old.age.as_secs() / 3_600, "hour", "hours");
        let message = format!("messages for {} have been in the outbox for more than {hours}", describe(old));
        let advice = "start or reconnect that node; if it is gone for good, use `macula_ctl outbox discard`";
        return Some(Finding::warning(name::DURABLE, message, advice));
    }
    if backlogs.is_empty() {
        return None;
    }
    let messages: u64 = backlogs.iter().map(|backlog| backlog.messages).sum();
    let messages = count(messages, "message", "messages");
    let subscriptions = count(backlogs.len(), "durable subscription", "durable subscriptions");
    Some(Finding::ok(name::DURABLE, format!("{messages} queued for {subscriptions}")))
}

fn describe(backlog: &BacklogFacts) -> String {
    match backlog.owner {
        Some(owner) => format!("durable subscription `{}` on node {}", backlog.name, owner.short()),
        None => format!("durable subscription `{}` on this node", backlog.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Severity;

    #[test]
    fn disk_errors_fail_and_full_or_old_backlogs_warn() {
        let severity = |backlog: BacklogFacts| durable_delivery(&[backlog], None).unwrap().severity;
        let owner: Option<NodeId> = Some("a".repeat(52).parse().unwrap());
        let age = OUTBOX_AGE_MAX * 2;
        assert_eq!(durable_delivery(&[], None), None);
        assert_eq!(durable_delivery(&[], Some("no space")).unwrap().severity, Severity::Failure);
        assert_eq!(severity(BacklogFacts { is_full: true, ..BacklogFacts::default() }), Severity::Warning);
        assert_eq!(severity(BacklogFacts { owner, age, ..BacklogFacts::default() }), Severity::Warning);
        assert_eq!(severity(BacklogFacts { owner, ..BacklogFacts::default() }), Severity::Ok);
        assert_eq!(severity(BacklogFacts { age, ..BacklogFacts::default() }), Severity::Ok, "it is local");
    }
}
