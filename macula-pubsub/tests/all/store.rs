//! Retained values in a `LastValues` store, including meshes with directory-only members.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::DirectoryError;
use macula_proto::{
    Access, Action, Domain, Forbidden, Gate, Name, NodeId, Realm, SecretKey, UnixMillis, seal, wire,
};
use macula_pubsub::{
    FoundValue, LastValues, Payload, PublishOptions, RetainError, Retained, STORED_PAYLOAD_BYTES_MAX,
    StoreFuture, StoredValue, StoredValues, SubscribeOptions, Subscription, ValueVersion, retained_at,
};
use macula_transport::TokioClock;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::mesh::{Mesh, Node, let_pass, name, next, publish, realm};

/// A store shared by all nodes of a mesh, with simulated latency.
#[derive(Default)]
struct Store {
    values: Mutex<BTreeMap<Name, StoredValue>>,
    uses_directory: AtomicBool,
    left: Mutex<Vec<wire::Signed>>,
    /// Latest timestamp that the publisher accepts. Later ones count as being in the future.
    horizon: Mutex<Option<UnixMillis>>,
    /// Whether the other replicas also refuse timestamps later than `horizon`.
    refuses_ahead: AtomicBool,
    /// Whether the publisher is cut off from all other replicas.
    is_cut_off: AtomicBool,
}

impl Store {
    fn put(&self, topic: &Name, value: StoredValue) {
        let mut values = self.values.lock().unwrap();
        if values.get(topic).is_none_or(|there| there.mark < value.mark || self.is_ahead(there.mark.at)) {
            values.insert(topic.clone(), value);
        }
    }

    fn found(&self, wanted: impl Fn(&Name) -> bool) -> StoredValues {
        let values = self.values.lock().unwrap();
        let found = |(topic, value): (&Name, &StoredValue)| FoundValue {
            topic: topic.clone(),
            bytes: value.bytes.clone(),
            is_proven: false,
        };
        StoredValues {
            values: values.iter().filter(|(topic, _)| wanted(topic)).map(found).collect(),
            failed: 0,
        }
    }
}

impl LastValues for Store {
    fn keep<'a>(
        &'a self,
        _realm: &'a Realm,
        topic: &'a Name,
        value: StoredValue,
    ) -> StoreFuture<'a, Result<usize, DirectoryError>> {
        Box::pin(async move {
            let_pass(Duration::from_millis(3)).await;
            let is_refused = self.refuses_ahead.load(Relaxed) && self.is_ahead(value.mark.at);
            self.put(topic, value);
            let_pass(Duration::from_millis(3)).await;
            Ok(if is_refused || self.is_cut_off.load(Relaxed) { 1 } else { 5 })
        })
    }

    fn is_ahead(&self, at: UnixMillis) -> bool {
        self.horizon.lock().unwrap().is_some_and(|horizon| at > horizon)
    }

    fn has_other_replicas(&self, _realm: &Realm, _topic: &Name) -> bool {
        !self.is_cut_off.load(Relaxed)
    }

    fn is_cut_off(&self, _realm: &Realm) -> bool {
        self.is_cut_off.load(Relaxed)
    }

    fn last<'a>(&'a self, _realm: &'a Realm, topic: &'a Name) -> StoreFuture<'a, StoredValues> {
        self.find(_realm, topic.as_str(), true)
    }

    fn find<'a>(
        &'a self,
        _realm: &'a Realm,
        prefix: &'a str,
        _with_over: bool,
    ) -> StoreFuture<'a, StoredValues> {
        Box::pin(async move {
            let_pass(Duration::from_millis(2)).await;
            let found = self.found(|topic| topic.as_str().starts_with(prefix));
            let_pass(Duration::from_millis(2)).await;
            found
        })
    }

    fn has_older_members(&self) -> bool {
        self.uses_directory.load(Relaxed)
    }

    fn directory_records(&self) -> StoreFuture<'_, Vec<wire::Signed>> {
        Box::pin(async { self.left.lock().unwrap().clone() })
    }
}

/// Creates a mesh whose nodes share a store.
fn mesh() -> (Mesh, Arc<Store>) {
    let mut mesh = Mesh::new();
    let store = Arc::new(Store::default());
    let values: Arc<dyn LastValues> = store.clone();
    (mesh.has_trees, mesh.values) = (true, Some(values));
    (mesh, store)
}

async fn retain(node: &Node, topic: &str, value: &str) -> Retained {
    let payload = Payload::new(value.to_owned());
    node.publish_retained(&realm(), &name(topic), payload, PublishOptions::default()).await.unwrap()
}

async fn subscribe(node: &Node, pattern: &str, queue: usize) -> Subscription {
    let options =
        SubscribeOptions { queue_messages: NonZeroUsize::new(queue).unwrap(), ..SubscribeOptions::default() };
    node.subscribe_with_retained(&realm(), pattern.parse().unwrap(), options).await.unwrap()
}

async fn found(node: &Node, pattern: &str) -> Vec<String> {
    let found = node.retained(&realm(), &pattern.parse().unwrap()).await.unwrap();
    let shown = |value: &macula_pubsub::RetainedMessage| {
        format!("{}={}", value.topic, String::from_utf8_lossy(&value.payload.bytes))
    };
    found.values.iter().map(shown).collect()
}

#[tokio::test(start_paused = true)]
async fn stored_values_come_first_regardless_of_queue_limits() {
    let (mut mesh, _) = mesh();
    let [anna, bert] = mesh.nodes();
    let of = async |bytes| {
        anna.publish_retained(&realm(), &name("large"), Payload::new(vec![7; bytes]), options()).await
    };
    assert_eq!(of(STORED_PAYLOAD_BYTES_MAX).await.unwrap().holders, 5);
    assert_eq!(
        of(STORED_PAYLOAD_BYTES_MAX + 1).await,
        Err(RetainError::TooLarge(STORED_PAYLOAD_BYTES_MAX + 1))
    );
    for n in 0..200 {
        retain(&anna, &format!("many.{n}"), "1").await;
    }
    let mut all = subscribe(&bert, "#", 3).await;
    assert_eq!((all.retained().queued, all.retained().lost), (201, 0));
    publish(&anna, "many.7", 2).await;
    for _ in 0..201 {
        assert!(next(&mut all).await.is_retained);
    }
    let last = next(&mut all).await;
    assert_eq!((&last.payload[..], last.is_retained, last.publisher), (&b"2"[..], false, mesh.id(1)));
}

fn options() -> PublishOptions {
    PublishOptions::default()
}

#[tokio::test(start_paused = true)]
async fn values_expire_and_clear_despite_clock_skew() {
    let (mut mesh, _) = mesh();
    let [late, early] = [1 << 41, 5].map(|unix| Arc::new(TokioClock::starting_at(UnixMillis(unix))));
    mesh.clock = late;
    let anna = mesh.node(1);
    let lifetime = Duration::from_secs(60);
    anna.publish_retained_for(&realm(), &name("t.short"), Payload::new("1"), options(), lifetime)
        .await
        .unwrap();
    retain(&anna, "t.long", "2").await;
    assert_eq!(found(&anna, "t.*").await, ["t.long=2", "t.short=1"]);
    let_pass(lifetime).await;
    assert_eq!(found(&anna, "t.*").await, ["t.long=2"]);
    assert_eq!(found(&anna, "t.short").await, [""; 0]);

    mesh.clock = early;
    let bert = mesh.node(2);
    retain(&bert, "t.long", "3").await;
    assert_eq!(found(&anna, "#").await, ["t.long=3"], "the later publish wins");
    assert!(bert.clear_retained(&realm(), &name("t.long")).await.unwrap());
    assert!(!anna.clear_retained(&realm(), &name("t.long")).await.unwrap());
    assert_eq!(found(&anna, "#").await, [""; 0]);
    retain(&bert, "t.long", "4").await;
    assert_eq!(found(&anna, "t.long").await, ["t.long=4"]);
}

#[tokio::test(start_paused = true)]
async fn lifetime_starts_now_despite_previous_publishers_fast_clock() {
    let (mut mesh, _) = mesh();
    let [ahead, right] =
        [(1 << 41) + 7_200_000, 1 << 41].map(|unix| TokioClock::starting_at(UnixMillis(unix)));
    mesh.clock = Arc::new(ahead);
    let anna = mesh.node(1);
    mesh.clock = Arc::new(right);
    let bert = mesh.node(2);
    retain(&anna, "t", "1").await;
    let lifetime = Duration::from_secs(60);
    bert.publish_retained_for(&realm(), &name("t"), Payload::new("2"), options(), lifetime).await.unwrap();
    assert_eq!(found(&bert, "t").await, ["t=2"]);
    let_pass(lifetime).await;
    assert_eq!(found(&bert, "t").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_value_inherits_a_future_time_only_if_other_replicas_accept_it() {
    const DAY_MS: u64 = 86_400_000;
    let (mut mesh, store) = mesh();
    let topic = name("t");
    mesh.clock = Arc::new(TokioClock::starting_at(UnixMillis((1 << 41) + 365 * DAY_MS)));
    retain(&mesh.node(1), "t", "1").await;
    mesh.clock = Arc::new(TokioClock::starting_at(UnixMillis(1 << 41)));
    let bert = mesh.node(2);
    *store.horizon.lock().unwrap() = Some(UnixMillis((1 << 41) + DAY_MS));
    let is_ahead = || store.is_ahead(store.values.lock().unwrap()[&topic].mark.at);

    retain(&bert, "t", "2").await;
    assert!(is_ahead(), "the publisher's clock is the wrong one");
    store.is_cut_off.store(true, Relaxed);
    retain(&bert, "t", "alone").await;
    assert!(is_ahead(), "no replica has refused the time");
    assert_eq!(found(&bert, "t").await, ["t=alone"]);
    store.is_cut_off.store(false, Relaxed);
    store.refuses_ahead.store(true, Relaxed);
    retain(&bert, "t", "3").await;
    assert!(!is_ahead());
    assert_eq!(found(&bert, "t").await, ["t=3"]);
}

#[tokio::test(start_paused = true)]
async fn cut_off_node_supersedes_values_that_it_cannot_see() {
    let (mut mesh, store) = mesh();
    mesh.clock = Arc::new(TokioClock::starting_at(UnixMillis(1 << 41)));
    let [anna, bert] = mesh.nodes();
    retain(&anna, "t", "1").await;
    let unseen = store.values.lock().unwrap().remove(&name("t")).unwrap();
    store.is_cut_off.store(true, Relaxed);
    assert!(!bert.clear_retained(&realm(), &name("t")).await.unwrap());
    let lifetime = Duration::from_secs(60);
    bert.publish_retained_for(&realm(), &name("u"), Payload::new("2"), options(), lifetime).await.unwrap();
    for topic in ["t", "u"] {
        let bytes = store.values.lock().unwrap()[&name(topic)].bytes.clone();
        let signed = wire::KeptValue::decode(bytes).unwrap().value.unwrap();
        let body = wire::Retained::decode(signed.body).unwrap();
        assert_eq!(body.gone_unix_ms, 0, "{topic} may have a predecessor");
    }

    store.is_cut_off.store(false, Relaxed);
    store.put(&name("t"), unseen);
    assert_eq!(found(&anna, "t").await, [""; 0]);
}

/// A concurrent subscriber gets the last value, followed by each later one exactly once.
#[tokio::test(start_paused = true)]
async fn subscribing_during_publishes_has_no_gaps_or_duplicates() {
    const LAST: u32 = 300;
    let (mut mesh, _) = mesh();
    let [anna, bert] = mesh.nodes();
    let publishing = tokio::spawn(async move {
        for n in 1..=LAST {
            retain(&anna, "news", &n.to_string()).await;
        }
    });
    let mut random = StdRng::seed_from_u64(7);
    let mut subscribers = Vec::new();
    for _ in 0..60 {
        let bert = bert.clone();
        let pause = random.random_range(0..3_000);
        subscribers.push(tokio::spawn(async move {
            let_pass(Duration::from_millis(pause)).await;
            let mut news = subscribe(&bert, "news.#", 2_000).await;
            let mut got: Vec<u32> = Vec::new();
            while got.last() != Some(&LAST) {
                got.push(String::from_utf8_lossy(&next(&mut news).await.payload).parse().unwrap());
            }
            got
        }));
    }
    publishing.await.unwrap();
    for subscriber in subscribers {
        let got = subscriber.await.unwrap();
        assert_eq!(got, (got[0]..=LAST).collect::<Vec<_>>());
    }
}

/// A gate that lets only one node publish.
struct Only(NodeId);

impl Gate for Only {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        match access.action {
            Action::Publish(_) if access.peer != self.0 => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_values_signed_by_authorized_publishers_are_returned() {
    let (mut mesh, store) = mesh();
    let [anna, bert] = mesh.nodes();
    retain(&anna, "t", "1").await;
    let first = store.values.lock().unwrap()[&name("t")].clone();
    retain(&anna, "t", "2").await;
    assert_eq!(found(&bert, "t").await, ["t=2"]);
    // Insert a value under the wrong topic, and another value that was tampered with.
    store.put(&name("other"), first.clone());
    let mut changed = first.bytes.to_vec();
    let at = changed.len() / 2;
    changed[at] ^= 1;
    let later = ValueVersion { at: UnixMillis(u64::MAX), ..first.mark };
    store.put(&name("t"), StoredValue { bytes: changed.into(), mark: later });
    assert_eq!(found(&bert, "#").await, [""; 0]);

    mesh.gate = Arc::new(Only(mesh.id(1)));
    let cleo = mesh.node(3);
    retain(&bert, "of.bert", "3").await;
    retain(&anna, "of.anna", "4").await;
    assert_eq!(found(&cleo, "of.#").await, ["of.anna=4"]);
    assert!(!cleo.clear_retained(&realm(), &name("of.anna")).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn values_are_shared_with_legacy_members() {
    let (mut mesh, store) = mesh();
    let anna = mesh.node(1);
    retain(&anna, "before", "1").await;
    mesh.values = None;
    let old = mesh.node(9);
    store.uses_directory.store(true, Relaxed);
    let_pass(Duration::from_secs(3)).await;
    assert_eq!(found(&old, "#").await, ["before=1"], "the value is announced once a legacy member joins");

    retain(&old, "t", "2").await;
    assert_eq!(found(&anna, "#").await, ["before=1", "t=2"]);
    retain(&anna, "t", "3").await;
    assert_eq!((found(&anna, "t").await, found(&old, "t").await), (vec!["t=3".into()], vec!["t=3".into()]));
    retain(&old, "t", "4").await;
    assert_eq!(found(&anna, "#").await, ["before=1", "t=4"]);
    assert!(anna.clear_retained(&realm(), &name("t")).await.unwrap());
    assert_eq!((found(&anna, "t").await, found(&old, "t").await), (vec![], vec![]));
    // A value that is too large for legacy members also hides the previous value from them.
    retain(&old, "large", "5").await;
    retain(&anna, "large", &"6".repeat(2_000)).await;
    assert_eq!(found(&old, "large").await, [""; 0]);
    assert_eq!(found(&anna, "large").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn cleared_value_is_hidden_from_later_legacy_members() {
    let (mut mesh, store) = mesh();
    let anna = mesh.node(1);
    store.uses_directory.store(true, Relaxed);
    retain(&anna, "t", "1").await;
    store.uses_directory.store(false, Relaxed);
    let_pass(Duration::from_mins(1)).await;
    assert!(anna.clear_retained(&realm(), &name("t")).await.unwrap());
    let_pass(Duration::from_secs(1)).await;
    mesh.values = None;
    assert_eq!(found(&mesh.node(9), "#").await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn superseded_value_does_not_return_with_legacy_members() {
    let (mut mesh, store) = mesh();
    let [anna, bert] = mesh.nodes();
    for topic in ["cleared", "replaced", "stands"] {
        retain(&anna, topic, "1").await;
    }
    assert!(bert.clear_retained(&realm(), &name("cleared")).await.unwrap());
    retain(&bert, "replaced", "2").await;
    // Simulate the store having deleted the tombstone.
    store.values.lock().unwrap().remove(&name("cleared"));
    store.uses_directory.store(true, Relaxed);
    let_pass(Duration::from_secs(3)).await;
    mesh.values = None;
    let old = mesh.node(9);
    for node in [&anna, &old] {
        assert_eq!(found(node, "#").await, ["replaced=2", "stands=1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn value_records_when_it_can_be_deleted() {
    let (mut mesh, store) = mesh();
    let anna = mesh.node(1);
    let said = || {
        let kept = store.values.lock().unwrap()[&name("t")].bytes.clone();
        let signed = wire::KeptValue::decode(kept).unwrap().value.unwrap();
        wire::Retained::decode(signed.body).unwrap()
    };
    let retain_for = async |seconds| {
        let lifetime = Duration::from_secs(seconds);
        anna.publish_retained_for(&realm(), &name("t"), Payload::new("1"), options(), lifetime)
            .await
            .unwrap();
        said()
    };
    let long = retain_for(600).await;
    assert_eq!(long.gone_unix_ms, long.expires_unix_ms);
    let short = retain_for(60).await;
    assert!(short.expires_unix_ms < long.expires_unix_ms);
    assert_eq!(short.gone_unix_ms, long.expires_unix_ms);
    assert!(anna.clear_retained(&realm(), &name("t")).await.unwrap());
    assert_eq!(said().gone_unix_ms, long.expires_unix_ms);
    retain(&anna, "t", "for ever").await;
    assert_eq!((said().gone_unix_ms, retain_for(60).await.gone_unix_ms), (0, 0));
}

/// Builds the directory record of a publisher without shared state.
fn announced(by: u8, topic: &str, value: &str, at: u64) -> wire::Signed {
    let retained = wire::Retained {
        topic: topic.into(),
        epoch: 1,
        sequence: at,
        payload: Bytes::copy_from_slice(value.as_bytes()),
        ..wire::Retained::default()
    };
    let record = wire::DhtRecord {
        key: Bytes::copy_from_slice(retained_at(&realm(), &name(topic)).as_bytes()),
        value: retained.encode_to_vec().into(),
        sequence: at,
        lasting: true,
        ..wire::DhtRecord::default()
    };
    seal(&SecretKey::from_seed([by; 32]), Domain::RECORD, record.encode_to_vec().into())
}

#[tokio::test(start_paused = true)]
async fn legacy_records_are_migrated() {
    let (mut mesh, store) = mesh();
    let [anna, bert] = mesh.nodes();
    store.uses_directory.store(true, Relaxed);
    let_pass(Duration::from_secs(3)).await;
    retain(&anna, "mine", "new").await;
    let records = [(8, "t", "older", 5), (9, "t", "newer", 6), (9, "mine", "old", 7)];
    *store.left.lock().unwrap() =
        records.map(|(by, topic, value, at)| announced(by, topic, value, at)).to_vec();
    store.uses_directory.store(false, Relaxed);
    let_pass(Duration::from_mins(1)).await;
    assert_eq!(found(&bert, "#").await, ["mine=new", "t=newer"]);
    let shown = bert.retained(&realm(), &"t".parse().unwrap()).await.unwrap();
    assert_eq!(
        shown.values[0].publisher,
        SecretKey::from_seed([9; 32]).node_id(),
        "the original signer is preserved"
    );
}
