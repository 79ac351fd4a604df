//! The short path for messages that repeat their topic's previous header.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Access, Forbidden, Gate};
use macula_pubsub::{Payload, PublishError, PublishOptions};
use proptest::prelude::*;

use crate::mesh::{Mesh, Node, let_pass, name, next, realm, subscribe};

const CONTENT: Bytes = Bytes::from_static(b"reading");

fn repeats(node: &Node) -> bool {
    node.begin_repeated(&realm(), "t", &CONTENT, "").is_some()
}

async fn open_short_path(node: &Node) {
    for number in 0..3 {
        let payload = Payload::new(number.to_string());
        node.begin_to::<Box<dyn Error>>(&realm(), "t", payload, PublishOptions::default())
            .unwrap()
            .end()
            .await
            .unwrap();
    }
    assert!(repeats(node));
}

#[derive(Default)]
struct ClosableGate(AtomicBool);

impl Gate for ClosableGate {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        if self.0.load(Relaxed) { Err(access.forbidden()) } else { Ok(()) }
    }

    fn generation(&self) -> u64 {
        1 + u64::from(self.0.load(Relaxed))
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_applies_to_the_next_message() {
    let mut mesh = Mesh::new();
    let gate = Arc::new(ClosableGate::default());
    mesh.gate = gate.clone();
    let [anna, bert] = mesh.nodes();
    let _subscription = subscribe(&bert, "t").await;
    open_short_path(&anna).await;
    gate.0.store(true, Relaxed);
    assert!(!repeats(&anna));
    let refused = anna.publish(&realm(), &name("t"), Payload::default()).await;
    assert!(matches!(refused, Err(PublishError::Forbidden(_))));
    assert!(!repeats(&anna));
}

#[tokio::test(start_paused = true)]
async fn a_lower_size_limit_and_a_shutdown_apply_to_the_next_message() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    let _subscription = subscribe(&bert, "t").await;
    open_short_path(&anna).await;
    anna.set_payload_bytes_max(CONTENT.len() - 1);
    assert!(!repeats(&anna));
    anna.set_payload_bytes_max(CONTENT.len());
    assert!(repeats(&anna));
    mesh.stop(1);
    let_pass(Duration::from_secs(1)).await;
    assert!(!repeats(&anna));
}

#[derive(Clone, Debug)]
enum Step {
    Publish { content_type: &'static str },
    PublishWithHeader,
    ToggleSubscription { node: usize },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => Just(Step::Publish { content_type: "" }),
        1 => Just(Step::Publish { content_type: "text/plain" }),
        1 => Just(Step::PublishWithHeader),
        2 => (0_usize..3).prop_map(|node| Step::ToggleSubscription { node }),
    ]
}

async fn run(steps: Vec<Step>) {
    let mut mesh = Mesh::new();
    let nodes: [Node; 3] = mesh.nodes();
    let anna = &nodes[0];
    let mut subscriptions = [None, Some(subscribe(&nodes[1], "t").await), None];
    let mut sequence = 0;
    for step in steps {
        let payload = Payload::new(sequence.to_string());
        let (payload, repeated) = match step {
            Step::Publish { content_type } => {
                let repeated = anna.begin_repeated(&realm(), "t", &payload.bytes, content_type);
                (payload.content_type(content_type), repeated)
            }
            Step::PublishWithHeader => (payload.header("unit", "C"), None),
            Step::ToggleSubscription { node } => {
                // A new subscription would get the messages that are still on their way to the previous one.
                let_pass(Duration::from_millis(10)).await;
                if subscriptions[node].take().is_none() {
                    subscriptions[node] = Some(subscribe(&nodes[node], "t").await);
                }
                continue;
            }
        };
        let general = || {
            anna.begin_to::<Box<dyn Error>>(&realm(), "t", payload.clone(), PublishOptions::default())
                .unwrap()
        };
        repeated.unwrap_or_else(general).end().await.unwrap();
        sequence += 1;
        for subscription in subscriptions.iter_mut().flatten() {
            let message = next(subscription).await;
            assert_eq!((message.sequence, &message.payload), (sequence, &payload.bytes));
            assert_eq!((&message.content_type, &message.headers), (&payload.content_type, &payload.headers));
        }
    }
    assert_eq!(anna.metrics().published.get(), sequence);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn subscribers_cannot_tell_the_paths_apart(steps in prop::collection::vec(step(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(run(steps));
    }
}
