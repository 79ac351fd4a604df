use std::fmt::{Debug, Write as _};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata};

use super::*;
use crate::NodeBuilder;
use crate::diagnostics::Health;

/// A subscriber that records the warnings of one thread.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }
    fn new_span(&self, _span: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _span: &Id, _values: &Record<'_>) {}
    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}
    fn event(&self, event: &Event<'_>) {
        struct Text(String);
        impl Visit for Text {
            fn record_debug(&mut self, _field: &Field, value: &dyn Debug) {
                write!(self.0, "{value:?} ").expect("writing to a string cannot fail");
            }
        }
        let mut text = Text(String::new());
        event.record(&mut text);
        self.0.lock().push(text.0);
    }
    fn enter(&self, _span: &Id) {}
    fn exit(&self, _span: &Id) {}
}

/// Uses an election, a lock and a log, and returns the logged warnings.
fn warnings(node: &Node) -> Vec<String> {
    let recorder = Warnings::default();
    tracing::subscriber::with_default(recorder.clone(), || {
        drop(node.election("matchmaking").unwrap().campaign("a"));
        drop(node.lock("inventory").unwrap().try_lock(crate::coordination::LockMode::Shared));
        drop(node.log("orders").unwrap().append("b"));
    });
    std::mem::take(&mut recorder.0.lock())
}

async fn start(builder: NodeBuilder) -> Node {
    builder.listen("127.0.0.1:0").start().await.unwrap()
}

fn health_message(node: &Node) -> String {
    match node.operator().health() {
        Health::Degraded(why) => why,
        health => format!("{health:?}"),
    }
}

#[tokio::test]
async fn coordination_without_data_dir_warns() {
    let founder = start(Node::builder()).await;
    let client = start(Node::builder().seed(&founder.listen_addrs()[0].to_string())).await;
    client.joined().await.unwrap();
    assert!(!founder.operator().can_vote());
    assert_eq!(founder.operator().health(), Health::Healthy, "coordination is not in use yet");
    let logged = warnings(&founder);
    assert!(
        logged.len() == 1 && logged[0].contains("NodeBuilder::data_dir"),
        "expected one warning: {logged:?}"
    );

    founder.log("orders").unwrap().append("one").await.unwrap();
    client.log("orders").unwrap().append("two").await.unwrap();
    let lost = health_message(&founder);
    let few = health_message(&client);
    assert!(lost.contains("memory") && lost.contains("node.data_dir"), "{lost}");
    assert!(few.contains("1 of 3 voters") && few.contains("node.data_dir"), "{few}");
    client.shutdown().await;
    founder.shutdown().await;
}

#[tokio::test]
async fn durable_or_ineligible_node_does_not_warn() {
    let dir = tempfile::tempdir().unwrap();
    let durable = start(Node::builder().data_dir(dir.path())).await;
    let chosen = start(Node::builder().set("platform.eligible", "false")).await;
    assert!(durable.operator().can_vote() && !chosen.operator().can_vote());
    for node in [durable, chosen] {
        node.log("orders").unwrap().append("one").await.unwrap();
        assert_eq!((warnings(&node), node.operator().health()), (Vec::new(), Health::Healthy));
        node.shutdown().await;
    }
}
