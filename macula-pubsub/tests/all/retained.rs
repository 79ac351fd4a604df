//! Retained values in the directory.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Announced, Directory, DirectoryError, Found, MemoryDirectory, Watch};
use macula_proto::{Access, Action, AllowAll, Forbidden, Gate, Key, UnixMillis, Unwatched};
use macula_pubsub::{
    Payload, PubSub, PubSubConfig, PublishOptions, RETAINED_BYTES_MAX, RetainError, Retained, RetainedReport,
    SubscribeError, SubscribeOptions, Subscription,
};

use macula_transport::{TokioClock, Transport};
use tokio_util::sync::CancellationToken;

use crate::mesh::{Mesh, Node, let_pass, name, next, publish, realm};

async fn retain(node: &Node, topic: &str, n: u32) -> Retained {
    let payload = Payload::new(n.to_string()).header("n", n.to_string());
    node.publish_retained(&realm(), &name(topic), payload, PublishOptions::default()).await.unwrap()
}

async fn subscribe(node: &Node, pattern: &str, options: SubscribeOptions) -> Subscription {
    node.subscribe_with_retained(&realm(), pattern.parse().unwrap(), options).await.unwrap()
}

fn numbers(subscription: &mut Subscription) -> Vec<(String, u32, bool)> {
    let mine = std::iter::from_fn(|| subscription.try_recv());
    mine.map(|message| {
        let number = std::str::from_utf8(&message.payload).unwrap().parse().unwrap();
        (message.topic.to_string(), number, message.is_retained)
    })
    .collect()
}

fn retained_entry(topic: &str, n: u32) -> (String, u32, bool) {
    (topic.to_owned(), n, true)
}

#[tokio::test(start_paused = true)]
async fn late_subscriber_gets_last_value_then_live_messages() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    for n in 1..4 {
        assert!(retain(&anna, "home.light", n).await.holders > 0);
    }
    publish(&anna, "home.light", 4).await;
    let mut light = subscribe(&bert, "home.light", SubscribeOptions::default()).await;
    assert_eq!(light.retained(), RetainedReport { queued: 1, ..RetainedReport::default() });
    let first = next(&mut light).await;
    assert_eq!((&first.payload[..], first.is_retained, first.publisher), (&b"3"[..], true, mesh.id(1)));
    assert_eq!(first.headers.get("n").unwrap(), "3");
    publish(&anna, "home.light", 5).await;
    let second = next(&mut light).await;
    assert_eq!((&second.payload[..], second.is_retained), (&b"5"[..], false));
    assert_eq!((anna.metrics().retained.get(), bert.metrics().retained_delivered.get()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_pattern_gets_the_last_value_of_each_of_its_topics() {
    let mut mesh = Mesh::new();
    let [anna, bert, cleo] = mesh.nodes();
    for (topic, n) in [("a.b", 1), ("a.c.d.e.f", 2), ("b", 3), ("a", 4)] {
        retain(&anna, topic, n).await;
    }
    retain(&bert, "a.b", 5).await;
    let find = async |pattern: &str| {
        let mut subscription = subscribe(&cleo, pattern, SubscribeOptions::default()).await;
        let mut found = numbers(&mut subscription);
        found.sort();
        found
    };
    assert_eq!(
        find("a.#").await,
        [retained_entry("a", 4), retained_entry("a.b", 5), retained_entry("a.c.d.e.f", 2)]
    );
    assert_eq!(find("*.b").await, [retained_entry("a.b", 5)]);
    assert_eq!(find("a.c.d.e.*").await, [retained_entry("a.c.d.e.f", 2)]);
    assert_eq!(find("#").await.len(), 4);
    assert_eq!(find("c.#").await, []);
    let shown = cleo.retained(&realm(), &"a.b".parse().unwrap()).await.unwrap();
    assert_eq!((shown.values.len(), shown.values[0].publisher, shown.failed), (1, mesh.id(2), 0));
}

#[tokio::test(start_paused = true)]
async fn value_of_dead_publisher_can_be_replaced_and_cleared() {
    let mut mesh = Mesh::new();
    // The nodes' clocks are skewed.
    let [late, early] = [u64::MAX / 2, 5].map(|unix| Arc::new(TokioClock::starting_at(UnixMillis(unix))));
    mesh.clock = late;
    let lost = mesh.node(1);
    retain(&lost, "t", 1).await;
    mesh.network.crash(mesh.id(1));
    mesh.clock = early;
    let bert = mesh.node(2);
    let cleo = mesh.node(3);
    retain(&bert, "t", 2).await;
    assert_eq!(found(&cleo, "#").await, ["t=2"]);
    let clear = async |node: &Node| node.clear_retained(&realm(), &name("t")).await.unwrap();
    assert!(clear(&bert).await, "clears its own value, which hides the other");
    assert_eq!(found(&cleo, "t").await, [""; 0]);
    retain(&bert, "t", 3).await;
    assert!(clear(&cleo).await, "clears another node's value");
    assert!(!clear(&cleo).await);
    // Announcing the old value again after a restart has no effect.
    mesh.network.crash(mesh.id(2));
    mesh.network.crash(mesh.id(3));
    let bert = mesh.node(2);
    let cleo = mesh.node(3);
    retain(&cleo, "other", 4).await;
    retain(&bert, "other", 5).await;
    bert.replay().await.unwrap();
    assert_eq!(found(&cleo, "#").await, ["other=5"]);
    retain(&cleo, "t", 6).await;
    assert_eq!(found(&bert, "#").await, ["other=5", "t=6"]);
}

/// A directory that stores a record immediately but responds a second later, so that a retained value is
/// visible before its live message is published.
#[derive(Clone)]
struct SlowDirectory(MemoryDirectory);

impl Directory for SlowDirectory {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.0.announce(key, value).await
    }

    async fn announce_lasting(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        let announced = self.0.announce_lasting(key, value).await;
        let_pass(Duration::from_secs(1)).await;
        announced
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        self.0.withdraw(key).await
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        self.0.find(key).await
    }

    fn watch(&self, key: Key) -> Watch {
        self.0.watch(key)
    }
}

#[tokio::test(start_paused = true)]
async fn value_published_during_subscribe_is_delivered_once() {
    let mut mesh = Mesh::new();
    let transport = mesh.network.node(1);
    let directory = SlowDirectory(mesh.directory.directory_of(transport.local()));
    let gate = Arc::new(AllowAll);
    let liveness = Arc::new(Unwatched);
    let clock = Arc::new(TokioClock::default());
    let anna = PubSub::new(transport, directory, gate, liveness, clock, 9, PubSubConfig::default());
    let bert = mesh.node(2);
    for (at, pattern) in [(0, "t.0"), (1, "t.1.#"), (2, "t.2"), (3, "t.3.#")] {
        let topic = format!("t.{at}");
        let publishing = async {
            let payload = Payload::new("1");
            anna.publish_retained(&realm(), &name(&topic), payload, PublishOptions::default()).await.unwrap();
            // A later message that is not retained.
            anna.publish(&realm(), &name(&topic), Payload::new("2")).await.unwrap();
        };
        let subscribing = async {
            // Subscribe either before the value is stored, or between storing and publishing.
            let_pass(Duration::from_millis(if at < 2 { 0 } else { 500 })).await;
            subscribe(&bert, pattern, SubscribeOptions::default()).await
        };
        let ((), mut subscription) = tokio::join!(publishing, subscribing);
        let_pass(Duration::from_secs(1)).await;
        let got: Vec<u32> = numbers(&mut subscription).into_iter().map(|(_, n, _)| n).collect();
        assert_eq!(got, [1, 2], "{pattern}");
    }
}

#[tokio::test(start_paused = true)]
async fn filters_and_queue_limits_apply_to_retained_values() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    for n in 1..=5 {
        retain(&anna, &format!("t.{n}"), n).await;
    }
    let options = SubscribeOptions::default().filter("header.n >= 3").unwrap();
    let mut some = subscribe(&bert, "t.*", options).await;
    assert_eq!(
        numbers(&mut some),
        [retained_entry("t.3", 3), retained_entry("t.4", 4), retained_entry("t.5", 5)]
    );
    let options = SubscribeOptions { queue_messages: NonZeroUsize::new(2).unwrap(), ..Default::default() };
    let few = subscribe(&bert, "t.*", options).await;
    assert_eq!(few.retained(), RetainedReport { queued: 2, lost: 3, failed: 0 });
    assert_eq!(few.lagged(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_value_outlives_its_publisher() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    retain(&anna, "t", 1).await;
    mesh.stop(1);
    drop(anna);
    let mut late = subscribe(&bert, "t", SubscribeOptions::default()).await;
    assert_eq!(numbers(&mut late), [retained_entry("t", 1)]);
}

/// The directory of a restarted node. Like the real directory, it can only withdraw records announced since
/// the restart.
#[derive(Clone)]
struct RestartedDirectory {
    directory: MemoryDirectory,
    announced: Arc<Mutex<BTreeSet<Key>>>,
    is_cut_off: Arc<AtomicBool>,
}

impl Directory for RestartedDirectory {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.announced.lock().unwrap().insert(key);
        self.directory.announce(key, value).await
    }

    async fn announce_lasting(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.announce(key, value).await
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        if self.announced.lock().unwrap().remove(&key) {
            self.directory.withdraw(key).await?;
        }
        Ok(())
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Err(DirectoryError::Unreachable { asked: 1, waited: Duration::from_secs(1) });
        }
        self.directory.find(key).await
    }

    fn watch(&self, key: Key) -> Watch {
        self.directory.watch(key)
    }
}

/// Starts node 1, retains values on `topics`, and restarts the node.
async fn restarted(
    mesh: &mut Mesh,
    topics: &[&str],
) -> (PubSub<impl Transport, RestartedDirectory>, RestartedDirectory) {
    let before = mesh.node(1);
    for topic in topics {
        for n in 1..4 {
            retain(&before, topic, n).await;
        }
    }
    mesh.network.crash(mesh.id(1));
    let transport = mesh.network.node(1);
    let directory = mesh.directory.directory_of(transport.local());
    let directory = RestartedDirectory { directory, announced: Arc::default(), is_cut_off: Arc::default() };
    let gate = Arc::new(AllowAll);
    let liveness = Arc::new(Unwatched);
    let clock = Arc::new(TokioClock::default());
    let config = PubSubConfig::default();
    (PubSub::new(transport, directory.clone(), gate, liveness, clock, 9, config), directory)
}

async fn found(node: &Node, pattern: &str) -> Vec<String> {
    let found = node.retained(&realm(), &pattern.parse().unwrap()).await.unwrap();
    let shown = |value: &macula_pubsub::RetainedMessage| {
        format!("{}={}", value.topic, std::str::from_utf8(&value.payload.bytes).unwrap())
    };
    found.values.iter().map(shown).collect()
}

#[tokio::test(start_paused = true)]
async fn restarted_publisher_recovers_its_values() {
    let mut mesh = Mesh::new();
    let bert = mesh.node(2);
    // Enough topics for an index with several shards.
    let long: Vec<String> = (0..9).map(|n| format!("long.{}{n}", "x".repeat(240))).collect();
    let topics: Vec<&str> = ["fr.one", "fr.two"].into_iter().chain(long.iter().map(String::as_str)).collect();
    let (anna, directory) = restarted(&mut mesh, &topics).await;
    let retain = async |topic: &str, value: &'static str| {
        anna.publish_retained(&realm(), &name(topic), Payload::new(value), PublishOptions::default()).await
    };
    assert!(anna.clear_retained(&realm(), &name("fr.one")).await.unwrap());
    assert!(!anna.clear_retained(&realm(), &name("fr.one")).await.unwrap());
    assert_eq!(found(&bert, "fr.one").await, [""; 0]);
    retain("fr.three", "new").await.unwrap();
    assert_eq!(found(&bert, "fr.#").await, ["fr.three=new", "fr.two=3"]);
    retain("fr.two", "newer").await.unwrap();
    assert_eq!(found(&bert, "fr.#").await, ["fr.three=new", "fr.two=newer"]);
    assert_eq!(anna.metrics().retained.get(), 11);

    let key = macula_pubsub::retained_at(&realm(), &name(&long[0]));
    assert!(!directory.announced.lock().unwrap().contains(&key));
    tokio::spawn(async move { anna.run(CancellationToken::new()).await });
    let_pass(Duration::from_secs(1)).await;
    assert!(directory.announced.lock().unwrap().contains(&key), "the restarted publisher announces it again");
    assert_eq!(found(&bert, "#").await.len(), 11);
}

#[tokio::test(start_paused = true)]
async fn failed_recovery_does_not_lose_values() {
    let mut mesh = Mesh::new();
    let bert = mesh.node(2);
    let (anna, directory) = restarted(&mut mesh, &["a", "b"]).await;
    let retain = async || {
        anna.publish_retained(&realm(), &name("c"), Payload::new("3"), PublishOptions::default()).await
    };
    directory.is_cut_off.store(true, Ordering::Relaxed);
    assert!(matches!(retain().await, Err(RetainError::Earlier(DirectoryError::Unreachable { .. }))));
    assert!(anna.clear_retained(&realm(), &name("a")).await.is_err());
    assert_eq!(
        (found(&bert, "#").await, anna.metrics().published.get()),
        (vec!["a=3".into(), "b=3".into()], 0)
    );
    directory.is_cut_off.store(false, Ordering::Relaxed);
    retain().await.unwrap();
    assert_eq!(found(&bert, "#").await, ["a=3", "b=3", "c=3"]);
}

#[tokio::test(start_paused = true)]
async fn oversized_values_and_group_subscriptions_are_refused() {
    let mut mesh = Mesh::new();
    let [anna] = mesh.nodes();
    for bytes in [RETAINED_BYTES_MAX - 4, RETAINED_BYTES_MAX + 1] {
        let payload = Payload::new(vec![0; bytes]);
        let refused = anna.publish_retained(&realm(), &name("t"), payload, PublishOptions::default()).await;
        assert!(
            matches!(refused, Err(RetainError::TooLarge(len)) if len > RETAINED_BYTES_MAX),
            "{refused:?}"
        );
    }
    assert_eq!(anna.metrics().published.get(), 0);
    let options = SubscribeOptions::default().group("workers").unwrap();
    let refused = anna.subscribe_with_retained(&realm(), "t".parse().unwrap(), options).await;
    assert_eq!(refused.err(), Some(SubscribeError::RetainedInGroup));
}

/// A gate that lets only the given node publish.
struct OnlyFirst(macula_proto::NodeId);

impl Gate for OnlyFirst {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Publish(_) if access.peer != self.0 => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn values_of_unauthorized_publishers_are_skipped() {
    let mut mesh = Mesh::new();
    let [anna, bert] = mesh.nodes();
    mesh.gate = Arc::new(OnlyFirst(mesh.id(1)));
    let cleo = mesh.node(3);
    retain(&anna, "t.a", 1).await;
    retain(&bert, "t.b", 2).await;
    retain(&bert, "t.a", 3).await;
    for pattern in ["t.a", "t.*"] {
        let mut subscription = subscribe(&cleo, pattern, SubscribeOptions::default()).await;
        assert_eq!(numbers(&mut subscription), [retained_entry("t.a", 1)], "{pattern}");
    }
    assert!(cleo.metrics().retained_failures.get() == 0);
    assert!(
        !cleo.clear_retained(&realm(), &name("t.a")).await.unwrap(),
        "clearing another node's value requires permission to publish"
    );
    assert_eq!(found(&anna, "t.a").await, ["t.a=3"], "a node without a policy trusts every publisher");
}
