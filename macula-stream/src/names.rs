//! The subscription names that other components own, and the commands that resolve their backlogs.

use macula_proto::{Name, NodeId};
use macula_pubsub::Group;

/// Name of the subscription that holds the messages for a proxy's persistent sessions.
pub const GATEWAY_SUBSCRIPTION: &str = "gateway-sessions";

/// Prefix of a capture's subscription, which is followed by the name of its log. A log has one capture in the whole
/// mesh, so a new one inherits the backlogs of those that have stopped.
pub const CAPTURE_PREFIX: &str = "_capture.";

/// Prefix of the subscriptions of links and bridges, which drop their oldest messages by default.
pub const LINK_PREFIX: &str = "macula-link.";

/// Prefix of the queue for the messages that match no pattern of a subscription, which is followed by its name.
pub(crate) const UNCLAIMED_PREFIX: &str = "_unclaimed.";

/// Name of the queue in which a new node keeps its messages until it knows the subscriptions of its mesh.
pub const UNROUTED_QUEUE: &str = "_unrouted";

/// Name of the same queue for the other nodes of a scope.
pub(crate) const UNROUTED_SCOPE_QUEUE: &str = "_unrouted.scope";

/// Returns the advice for an operator whose backlog `name` of node `owner` does not drain. `realm` is the flag that
/// selects its realm, if one is needed.
pub(crate) fn remedy(name: &str, owner: &NodeId, realm: &str) -> String {
    let owner = owner.short();
    if let Some(log) = name.strip_prefix(CAPTURE_PREFIX) {
        format!(
            "restore its node and its log's quorum, or end it with `macula_ctl log stop-capture {log}{realm}`"
        )
    } else if name.starts_with(UNROUTED_QUEUE) {
        "connect this node to its mesh".into()
    } else if name == GATEWAY_SUBSCRIPTION {
        format!("start that gateway, or retire it with `macula_ctl outbox discard {owner}`")
    } else if name.starts_with(LINK_PREFIX) {
        format!(
            "restore the link, or delete its queue with `macula_ctl durable delete {name} --owner {owner}{realm}`"
        )
    } else {
        format!(
            "start its consumer, or delete it with `macula_ctl durable delete {name} --owner {owner}{realm}`"
        )
    }
}

/// Returns the name under which operators see a group's backlog, or `None` if it would be invalid.
pub(crate) fn backlog_name(group: &Group) -> Option<Name> {
    format!("group.{group}").parse().ok()
}
