//! The names that belong to one node or to the operators, even if a policy grants them to all nodes.
//!
//! Every node needs rules for these names to run plugins. A policy can neither grant read access alone nor refer to a
//! node's own id, and earlier releases would reject one that did.

use macula_proto::NodeId;

const PLUGIN_OBJECTS: &str = "-_24plugins.";
const PLUGIN_STATUS: &str = "status.";
const PLUGIN_LOGS: &str = "-_24gateway.plugin-logs.";

/// Returns whether `node` must be an operator or a replica to change a shared object.
pub(super) fn is_foreign_object(name: &str, node: NodeId) -> bool {
    let is_own = |rest: &str| rest.strip_prefix(PLUGIN_STATUS).is_some_and(|id| id == node.to_string());
    name.strip_prefix(PLUGIN_OBJECTS).is_some_and(|rest| !is_own(rest))
}

/// Returns whether a procedure is reserved for another node than `node`.
pub(super) fn is_foreign_procedure(name: &str, node: NodeId) -> bool {
    name.strip_prefix(PLUGIN_LOGS).is_some_and(|id| id != node.to_string())
}
