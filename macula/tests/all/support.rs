//! Starts nodes on the loopback interface and connects them into meshes.

use std::path::Path;

use macula::{Node, NodeBuilder};
use macula_testkit::wait_until;

/// Returns a builder for a node with default settings on an ephemeral loopback port.
pub(crate) fn loopback() -> NodeBuilder {
    Node::builder().listen("127.0.0.1:0")
}

/// Returns a builder for a node with fast failure detection.
///
/// If `data` is given, the node stores its state in the subdirectory `name`.
pub(crate) fn builder(name: &str, data: Option<&Path>, seed: Option<&Node>) -> NodeBuilder {
    let mut builder = loopback()
        .name(name)
        .set("membership.protocol_period", "100ms")
        .set("membership.suspect_timeout", "400ms");
    if let Some(data) = data {
        builder = builder.data_dir(data.join(name));
    }
    if let Some(seed) = seed {
        builder = builder.seed(&addr_of(seed));
    }
    builder
}

/// Starts a node from [`builder`].
pub(crate) async fn node(name: &str, data: Option<&Path>, seed: Option<&Node>) -> Node {
    builder(name, data, seed).start().await.unwrap()
}

/// Returns the address through which other nodes can join `node`.
pub(crate) fn addr_of(node: &Node) -> String {
    node.listen_addrs()[0].to_string()
}

/// Waits until each of `nodes` sees as many members as there are nodes.
pub(crate) async fn wait_for_members(nodes: &[&Node]) {
    let is_complete = |node: &&Node| node.members().len() == nodes.len();
    wait_until("all nodes see each other", || nodes.iter().all(is_complete)).await;
}
