//! Exercises every feature once, and checks that each metric records something.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Pending, pending};
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use macula::authorization::Policy;
use macula::coordination::{ConsumerOptions, LockMode};
use macula::mesh::Invite;
use macula::pubsub::SubscribeOptions;
use macula::rpc::RegisterOptions;
use macula::{Call, CallRequest, HandlerError, Node, Publish, Reply, Subscription};
use macula_testkit::{TIMEOUT, wait_for, wait_until};

use crate::support::{builder, wait_for_members};

/// Metrics that only change under faults, floods or attacks, behind NAT or with older peers. The tests of each layer cover
/// them.
const FAULT_METRICS: &str = "
    frames_misplaced health
    transport_fallbacks transport_internet_bytes transport_private transport_relayed_bytes transport_relays transport_reservations
    membership_contested membership_gossip_dropped membership_local_health membership_refutations membership_refuted
    membership_suspects membership_syncs_failed
    dht_clock_behind_seconds dht_contacts_crowded dht_contacts_drawn dht_garbage dht_notifies_lapsed dht_overloads dht_peers_hedged
    dht_requests_failed
    durable_backlogs_full durable_backlogs_parked durable_duplicates durable_malformed durable_missed durable_refused
    group_behind group_refused group_sessions_lost group_store_failures group_voters_silent
    pubsub_announce_failures pubsub_duplicates pubsub_group_handovers pubsub_group_missed pubsub_group_unserved pubsub_resent
    pubsub_retained pubsub_retained_failures pubsub_unresolved pubsub_unsupported pubsub_unwanted
    pubsub_tree_answered pubsub_tree_duplicates pubsub_tree_grafts pubsub_tree_links_lost pubsub_tree_links_refused pubsub_tree_lost
    pubsub_tree_prunes pubsub_tree_slow pubsub_tree_wanted
    rpc_cache_evicted rpc_calls_retried rpc_frames_dropped rpc_handlers_timed_out rpc_provider_overflows
    state_changes_held state_differences state_objects_under_replicated state_refused state_save_failures
    supervisor_tasks_failed
";

/// Labelled metrics, which have no samples until they are first incremented.
const LABELLED_METRICS: &str = "
    transport_frames_sent transport_frames_received transport_handshakes transport_closes
    membership_sent membership_received
    durable_dropped durable_backlog_messages durable_backlog_bytes durable_backlog_age_seconds
    pubsub_dropped pubsub_refused pubsub_filtered pubsub_acknowledgements
    rpc_calls_completed rpc_calls_refused group_queue_entries group_requests refusals_decided supervisor_task_failures supervisor_task_restarts
";

fn words(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Returns the metric names used by the alerts and dashboard in `docs/monitoring`.
fn monitored() -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/monitoring");
    let texts =
        ["alerts.yml", "grafana.json"].map(|file| std::fs::read_to_string(folder.join(file)).unwrap());
    let words = texts.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    let names = words.filter_map(|word| word.strip_prefix("macula_")).filter(|name| *name != "ctl");
    let of = |name: &str| {
        let parts = ["_total", "_bucket", "_sum", "_count"];
        parts.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name).to_owned()
    };
    names.map(of).collect()
}

/// Returns a node's metrics by name, summed over all labels.
fn values(node: &Node) -> BTreeMap<String, f64> {
    let text = node.operator().metrics();
    let mut values = BTreeMap::new();
    let mut name = "";
    for line in text.lines() {
        if let Some(about) = line.strip_prefix("# TYPE macula_") {
            name = about.split(' ').next().unwrap();
            values.entry(name.to_owned()).or_insert(0.0);
        } else if !line.starts_with('#') && !line.contains("_bucket{") {
            let value: f64 = line.rsplit(' ').next().unwrap().parse().unwrap();
            *values.get_mut(name).unwrap() += value.abs();
        }
    }
    values
}

/// Returns the names of all metrics that `nodes` export, and of those that are nonzero on some node.
fn counted(nodes: &[&Node]) -> (BTreeSet<String>, BTreeSet<String>) {
    let values: Vec<_> = nodes.iter().flat_map(|node| values(node)).collect();
    let names = values.iter().map(|(name, _)| name.clone()).collect();
    (names, values.into_iter().filter(|(_, value)| *value > 0.0).map(|(name, _)| name).collect())
}

/// Returns the time series that `node` exports.
fn series(node: &Node) -> BTreeSet<String> {
    let text = node.operator().metrics();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect()
}

/// Repeats an asynchronous `attempt` until it returns `true`.
async fn retry_until(expected: &str, attempt: impl AsyncFn() -> bool) {
    wait_for(expected, async || attempt().await.then_some(()).ok_or(())).await;
}

/// Starts a member of a closed mesh, with limits low enough for the test to reach them.
async fn member(name: &str, dir: &Path, issuer: Option<&Node>) -> Node {
    let mut builder = builder(name, Some(dir), None)
        .set("routing.k", "3")
        .set("routing.refresh_interval", "1s")
        .set("pubsub.max_cache_size", "20")
        .set("pubsub.direct_max", "1");
    if let Some(issuer) = issuer {
        builder = builder.ticket(&issuer.operator().mesh().invite(Invite::new()).await.unwrap().to_string());
    }
    let node = builder.start().await.unwrap();
    if issuer.is_none() {
        node.operator().mesh().create("home", Vec::new()).await.unwrap();
    }
    node
}

/// Exercises pub/sub. Returns a subscription with a backlog, and two that form a broadcast tree.
async fn send_messages(from: &Node, to: &Node, third: &Node) -> [Subscription; 3] {
    let realm = from.realm();
    let filter = SubscribeOptions {
        filter: Some("header.kind == \"x\"".parse().unwrap()),
        ..SubscribeOptions::default()
    };
    let few = SubscribeOptions { queue_messages: NonZeroUsize::MIN, ..SubscribeOptions::default() };
    let _filtered = to.subscribe_in(realm.clone(), "filtered", filter).await.unwrap();
    let slow = to.subscribe_in(realm.clone(), "slow", few).await.unwrap();
    from.publish("filtered", "no").await.unwrap();
    retry_until("a full queue drops messages", async || {
        from.publish("slow", "a").await.unwrap();
        to.operator().subscriptions().iter().any(|subscription| subscription.dropped > 0)
    })
    .await;
    for n in 0..50 {
        from.publish(&format!("few.{n}"), "").await.unwrap();
    }
    let mut taken = to.subscribe("taken").await.unwrap();
    let taking = tokio::spawn(async move { taken.recv().await.map(drop) });
    let sent = from.publish_acknowledged(Publish::new("taken", "b").unwrap(), TIMEOUT).await.unwrap();
    assert!(sent.is_complete(), "{sent:?}");
    taking.await.unwrap().unwrap();
    from.publish_retained(Publish::new("kept", "c").unwrap()).await.unwrap();
    let mut kept = to.subscribe_with_retained(realm, "kept", SubscribeOptions::default()).await.unwrap();
    assert!(kept.recv().await.unwrap().is_retained);
    to.unsubscribe(kept).await.unwrap();

    let [one, other] = [to.subscribe("news").await.unwrap(), third.subscribe("news").await.unwrap()];
    retry_until("a broadcast tree forwards messages", async || {
        from.publish("news", "d").await.unwrap();
        [from, to, third].iter().any(|node| values(node)["pubsub_tree_pushed"] > 0.0)
    })
    .await;
    [slow, one, other]
}

/// Leaves a backlog on `to` for one durable subscription, and deletes that of another.
async fn store_messages(from: &Node, to: &Node) {
    for name in ["archive", "unwanted"] {
        let options = SubscribeOptions::default().durable(name).unwrap();
        drop(to.subscribe_durable(to.realm(), "stored", options).await.unwrap());
    }
    retry_until("both subscriptions have a backlog", async || {
        from.publish("stored", "e").await.unwrap();
        to.operator().backlogs().iter().all(|backlog| backlog.messages > 0)
    })
    .await;
    to.operator().delete_durable(to.realm(), "unwanted").await.unwrap();
}

fn never(_: Call) -> Pending<Result<Reply, HandlerError>> {
    pending()
}

fn panics() -> HandlerError {
    panic!("injected panic")
}

async fn make_calls(from: &Node, to: &Node) {
    let realm = from.realm();
    let fixed = RegisterOptions { cache_for: Some(Duration::from_secs(60)), ..RegisterOptions::default() };
    let one = RegisterOptions { concurrency_max: 1, ..RegisterOptions::default() };
    let fine = |_: Call| async { macula::reply("fine") };
    let _fixed = to.register_in(realm.clone(), "fixed", fixed, fine).await.unwrap();
    let _never = to.register_in(realm, "never", one, never).await.unwrap();
    let _panics = to.register("panics", |_: Call| async { Err(panics()) }).await.unwrap();
    let _fails = to.register("fails", |_: Call| async { Err(HandlerError::new("no")) }).await.unwrap();
    retry_until("a reply is cached", async || {
        from.call("fixed", "").await.unwrap();
        values(from)["rpc_cache_hits"] > 0.0
    })
    .await;
    assert!(from.call("panics", "").await.is_err() && from.call("fails", "").await.is_err());
    let soon = CallRequest::new("never".parse().unwrap()).timeout(Duration::from_millis(300));
    let first = tokio::spawn({
        let from = from.clone();
        let soon = soon.clone();
        async move { from.call_with(soon).await }
    });
    wait_until("the handler runs", || values(to)["rpc_handlers_in_flight"] > 0.0).await;
    assert!(from.call_with(soon).await.is_err(), "the second call should exceed the concurrency limit");
    assert!(first.await.unwrap().is_err(), "the first call should time out");
    // Retry, because the provider may not have released its only handler slot yet.
    retry_until("a handler is cancelled", async || {
        let _dropped = tokio::time::timeout(Duration::from_millis(200), from.call("never", "")).await;
        values(to)["rpc_handlers_cancelled"] > 0.0
    })
    .await;
}

async fn coordinate(one: &Node, other: &Node) {
    one.log("orders").unwrap().append("a chair").await.unwrap();
    let shipping = one.log("orders").unwrap().consumer("shipping").unwrap();
    wait_for("the consumer is created", async || shipping.open(ConsumerOptions::default()).await).await;
    assert_eq!(shipping.pull(1, TIMEOUT).await.unwrap().jobs.len(), 1);
    one.lock("stock").unwrap().try_lock(LockMode::Exclusive).await.unwrap().release().await.unwrap();
    one.election("till").unwrap().campaign("here").await.unwrap();
    let visits = one.state().counter("visits").await.unwrap();
    visits.add(1).await.unwrap();
    let seen = other.state().counter("visits").await.unwrap();
    wait_until("the counter is replicated", || seen.value() == 1).await;
    // Shard metrics are updated once per second.
    wait_until("the shard is reported as complete", || values(one)["state_shards_complete"] > 0.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_is_nonzero_after_a_full_workload() {
    let dir = tempfile::tempdir().unwrap();
    let a = member("a", dir.path(), None).await;
    let b = member("b", dir.path(), Some(&a)).await;
    let c = member("c", dir.path(), Some(&a)).await;
    let lost = member("d", dir.path(), Some(&a)).await;
    let gone = member("e", dir.path(), Some(&a)).await;
    wait_for_members(&[&a, &b, &c, &lost, &gone]).await;
    let ticket = a.operator().mesh().invite(Invite::new()).await.unwrap().to_string();
    a.operator().mesh().withdraw(&ticket).await.unwrap();
    assert!(builder("f", Some(dir.path()), None).ticket(&ticket).start().await.is_err());
    coordinate(&a, &b).await;
    let _waiting = send_messages(&a, &b, &c).await;
    store_messages(&a, &c).await;
    make_calls(&a, &b).await;
    let _registration = b.register("long", never).await.unwrap();
    let long = a.call_with(CallRequest::new("long".parse().unwrap()).timeout(TIMEOUT));
    let in_flight = tokio::spawn(long);
    let rules = "[everybody]\nsubscribe = [\"#\"]\ncall = [\"#\"]\nregister = [\"#\"]\n";
    b.operator().set_policy(Some(Policy::parse("test", rules).unwrap()));
    a.publish("slow", "forbidden").await.unwrap();
    let nodes = [&a, &b, &c, &gone];
    // Sample now, because some gauges may return to zero once nodes leave.
    let (_, mut nonzero) = counted(&nodes);
    drop(lost);
    gone.leave().await.unwrap();
    assert!(b.operator().kill_task("bridge"));

    let exempt = words(FAULT_METRICS);
    let named =
        exempt.iter().cloned().chain(words(LABELLED_METRICS)).chain(monitored()).collect::<BTreeSet<_>>();
    wait_for("every metric is exported and nonzero", async || {
        let (names, more) = counted(&nodes);
        nonzero.extend(more);
        let zeros: BTreeSet<String> = names.difference(&nonzero).cloned().collect();
        let unexpected_zeros: Vec<_> = zeros.difference(&exempt).collect();
        let unknown: Vec<_> = named.difference(&names).collect();
        if unexpected_zeros.is_empty() && unknown.is_empty() {
            return Ok(());
        }
        Err(format!("zero: {unexpected_zeros:?}; missing: {unknown:?}"))
    })
    .await;

    let before = series(&a);
    for n in 0..300 {
        a.publish(&format!("many.{n}"), "").await.unwrap();
    }
    let new: Vec<_> = series(&a).difference(&before).cloned().collect();
    // A few new series are expected, since an outcome or reason label may occur for the first time.
    assert!(new.len() < 30, "the number of series should not grow with topics: {new:?}");
    in_flight.abort();
    for node in nodes {
        node.shutdown().await;
    }
}
