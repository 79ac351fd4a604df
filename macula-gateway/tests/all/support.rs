//! The test fixture: a node with a gateway on loopback.

use std::net::SocketAddr;

use macula::pubsub::{PublicationTime, UnixMillis};
use macula::{Node, NodeBuilder, Publish};
use macula_gateway::WithGateway as _;
use tempfile::TempDir;

/// A running node with a gateway. Test modules add the methods for their protocol.
pub(crate) struct Gateway {
    pub(crate) node: Node,
    /// Address of the first listener, in order of configuration key.
    pub(crate) addr: SocketAddr,
    /// Scratch directory for files that the node reads.
    pub(crate) directory: TempDir,
}

/// Returns a builder for a node that listens on loopback.
pub(crate) fn local_node() -> NodeBuilder {
    Node::builder().listen("127.0.0.1:0")
}

impl Gateway {
    pub(crate) async fn start(builder: NodeBuilder) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), builder).await
    }

    /// Starts a node whose configuration refers to files in `directory`.
    pub(crate) async fn start_in(directory: TempDir, builder: NodeBuilder) -> Self {
        let node = builder.gateway().start().await.unwrap();
        let addr = node.operator().gateway().unwrap().open()[0].addr;
        Self { node, addr, directory }
    }

    /// Starts a node with an HTTP listener and additional configuration `settings`.
    pub(crate) async fn http(settings: &[(&str, &str)]) -> Self {
        let builder = local_node().set("gateway.http", "0");
        Self::start(settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value))).await
    }

    /// Starts a mesh of two nodes with HTTP listeners.
    pub(crate) async fn http_pair() -> [Self; 2] {
        let a = Self::http(&[]).await;
        let b = Self::http(&[]).await;
        b.join(&a).await;
        [a, b]
    }

    /// Starts a node with an MQTT listener.
    pub(crate) async fn mqtt() -> Self {
        Self::start(local_node().set("gateway.mqtt", "0")).await
    }

    pub(crate) fn port(&self) -> u16 {
        self.addr.port()
    }

    pub(crate) async fn join(&self, seed: &Self) {
        self.node.join(&seed.node.listen_addrs()[0].to_string()).await.unwrap();
    }

    /// Changes a configuration key and waits until the gateway has applied it.
    pub(crate) async fn set(&self, key: &str, value: &str) {
        self.node.operator().set_config(key, value).unwrap();
        self.node.operator().gateway().unwrap().follow().await.unwrap();
    }
}

/// The time of [`old_reading`].
pub(crate) const OLD_TIME: PublicationTime = PublicationTime::uncertain(UnixMillis(1_500));

pub(crate) fn old_reading(topic: &str) -> Publish {
    Publish::new(topic, "21.5").unwrap().time(Some(OLD_TIME))
}
