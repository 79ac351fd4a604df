//! Nodes that share something.

use std::path::Path;
use std::time::{Duration, Instant};

use macula::{Node, NodeBuilder};

/// How long anything may take before it counts as hung.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// A node that soon notices who is gone, with a folder in `data` if there is one.
pub(crate) fn builder(name: &str, data: Option<&Path>, seed: Option<&Node>) -> NodeBuilder {
    let mut builder = Node::builder()
        .name(name)
        .listen("127.0.0.1:0")
        .set("membership.protocol_period", "100ms")
        .set("membership.suspect_timeout", "400ms");
    if let Some(data) = data {
        builder = builder.data_dir(data.join(name));
    }
    if let Some(seed) = seed {
        builder = builder.seed(&seed.listen_addrs()[0].to_string());
    }
    builder
}

/// Starts the node that [`builder`] describes.
pub(crate) async fn node(name: &str, data: Option<&Path>, seed: Option<&Node>) -> Node {
    builder(name, data, seed).start().await.unwrap()
}

/// Waits until all know each other.
pub(crate) async fn all_know(nodes: &[&Node]) {
    let begun = Instant::now();
    while nodes.iter().any(|node| node.members().len() != nodes.len()) {
        assert!(begun.elapsed() < PATIENCE, "they do not find each other");
        tokio::time::sleep(Duration::from_millis(10)).await; // tidy: allow(sleep): a node tells nobody what others know
    }
}
