//! Nodes do everything once, and each of their metrics counts something.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Pending, pending};
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::{Duration, Instant};

use macula::authorization::Policy;
use macula::mesh::Invite;
use macula::{
    Call, CallRequest, HandlerError, LockMode, Node, Publish, RegisterOptions, Reply, SubscribeOptions,
    Subscription,
};

use crate::mesh::{PATIENCE, all_know, builder};

/// What only faults, floods, intruders and nodes of older releases bring about: the tests of the layers do.
const OF_TROUBLE: &str = "
    frames_misplaced health
    membership_contested membership_gossip_dropped membership_local_health membership_refutations membership_refuted
    membership_suspects membership_syncs_failed
    dht_clock_behind_seconds dht_contacts_crowded dht_contacts_drawn dht_garbage dht_notifies_lapsed dht_overloads dht_peers_hedged
    dht_requests_failed
    group_behind group_refused group_sessions_lost group_store_failures group_voters_silent
    pubsub_announce_failures pubsub_duplicates pubsub_group_handovers pubsub_group_missed pubsub_group_unserved pubsub_resent
    pubsub_retained pubsub_retained_failures pubsub_unresolved pubsub_unwanted
    pubsub_tree_answered pubsub_tree_duplicates pubsub_tree_grafts pubsub_tree_links_lost pubsub_tree_links_refused pubsub_tree_lost
    pubsub_tree_prunes pubsub_tree_slow pubsub_tree_wanted
    rpc_cache_evicted rpc_calls_retried rpc_frames_dropped rpc_handlers_timed_out rpc_provider_overflows
    state_changes_held state_differences state_objects_under_replicated state_refused state_save_failures
    supervisor_tasks_failed
";

/// Those that are not shown before they have counted something.
const BY_LABEL: &str = "
    transport_frames_sent transport_frames_received transport_handshakes transport_closes
    membership_sent membership_received
    pubsub_dropped pubsub_refused pubsub_filtered pubsub_acknowledgements
    rpc_calls_completed rpc_calls_refused group_requests refusals_decided supervisor_task_failures supervisor_task_restarts
";

fn words(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// The metrics that the files of docs/monitoring name.
fn shown() -> BTreeSet<String> {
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

/// The values of a node's metrics, by name; those of one name are added up.
fn values(node: &Node) -> BTreeMap<String, f64> {
    let text = node.metrics();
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

/// The metrics that these nodes show, and those of which one of them has counted something.
fn counted(nodes: &[&Node]) -> (BTreeSet<String>, BTreeSet<String>) {
    let values: Vec<_> = nodes.iter().flat_map(|node| values(node)).collect();
    let names = values.iter().map(|(name, _)| name.clone()).collect();
    (names, values.into_iter().filter(|(_, value)| *value > 0.0).map(|(name, _)| name).collect())
}

/// The time series that a node shows.
fn series(node: &Node) -> BTreeSet<String> {
    let text = node.metrics();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect()
}

async fn until(what: &str, is: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is().await {
        assert!(Instant::now() < deadline, "still not so: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await; // tidy: allow(sleep): a node tells nobody what it has counted
    }
}

/// A node of a closed mesh, with small tables, so that they fill.
async fn member(name: &str, place: &Path, issuer: Option<&Node>) -> Node {
    let mut builder = builder(name, Some(place), None)
        .set("routing.k", "3")
        .set("routing.refresh_interval", "1s")
        .set("pubsub.max_cache_size", "20")
        .set("pubsub.direct_max", "1");
    if let Some(issuer) = issuer {
        builder = builder.ticket(&issuer.mesh().invite(Invite::new()).await.unwrap().to_string());
    }
    let node = builder.start().await.unwrap();
    if issuer.is_none() {
        node.mesh().create("home", Vec::new()).await.unwrap();
    }
    node
}

/// Returns a subscription in which messages wait, and those of a topic that has a tree.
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
    until("a full queue drops messages", async || {
        from.publish("slow", "a").await.unwrap();
        to.subscriptions().iter().any(|subscription| subscription.dropped > 0)
    })
    .await;
    for n in 0..50 {
        from.publish(&format!("few.{n}"), "").await.unwrap();
    }
    let mut taken = to.subscribe("taken").await.unwrap();
    let taking = tokio::spawn(async move { taken.recv().await.map(drop) });
    let sent = from.publish_acknowledged(Publish::new("taken", "b").unwrap(), PATIENCE).await.unwrap();
    assert!(sent.is_complete(), "{sent:?}");
    taking.await.unwrap().unwrap();
    from.publish_retained(Publish::new("kept", "c").unwrap()).await.unwrap();
    let mut kept = to.subscribe_with_retained(realm, "kept", SubscribeOptions::default()).await.unwrap();
    assert!(kept.recv().await.unwrap().is_retained);
    to.unsubscribe(kept).await.unwrap();

    let [one, other] = [to.subscribe("news").await.unwrap(), third.subscribe("news").await.unwrap()];
    until("a tree passes messages on", async || {
        from.publish("news", "d").await.unwrap();
        [from, to, third].iter().any(|node| values(node)["pubsub_tree_pushed"] > 0.0)
    })
    .await;
    [slow, one, other]
}

fn never(_: Call) -> Pending<Result<Reply, HandlerError>> {
    pending()
}

fn panics() -> HandlerError {
    panic!("as was asked for")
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
    until("an answer is kept", async || {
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
    until("the handler runs", async || values(to)["rpc_handlers_in_flight"] > 0.0).await;
    assert!(from.call_with(soon).await.is_err(), "there is room for one");
    assert!(first.await.unwrap().is_err(), "its time is over");
    // The provider may still have to notice that its only place is free.
    until("a handler is stopped", async || {
        let _dropped = tokio::time::timeout(Duration::from_millis(200), from.call("never", "")).await;
        values(to)["rpc_handlers_cancelled"] > 0.0
    })
    .await;
}

async fn coordinate(one: &Node, other: &Node) {
    one.log("orders").unwrap().append("a chair").await.unwrap();
    one.lock("stock").unwrap().try_lock(LockMode::Exclusive).await.unwrap().release().await.unwrap();
    one.election("till").unwrap().campaign("here").await.unwrap();
    let visits = one.state().counter("visits").await.unwrap();
    visits.add(1).await.unwrap();
    let seen = other.state().counter("visits").await.unwrap();
    until("the other one counts with it", async || seen.value() == 1).await;
    // A member's share of the state is looked at once a second.
    until("it is counted", async || values(one)["state_shards_complete"] > 0.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_metric_counts_something_once_nodes_have_done_everything() {
    let place = tempfile::tempdir().unwrap();
    let a = member("a", place.path(), None).await;
    let b = member("b", place.path(), Some(&a)).await;
    let c = member("c", place.path(), Some(&a)).await;
    let lost = member("d", place.path(), Some(&a)).await;
    let gone = member("e", place.path(), Some(&a)).await;
    all_know(&[&a, &b, &c, &lost, &gone]).await;
    let ticket = a.mesh().invite(Invite::new()).await.unwrap().to_string();
    a.mesh().withdraw(&ticket).await.unwrap();
    assert!(builder("f", Some(place.path()), None).ticket(&ticket).start().await.is_err());
    coordinate(&a, &b).await;
    let _waiting = send_messages(&a, &b, &c).await;
    make_calls(&a, &b).await;
    let _offer = b.register("long", never).await.unwrap();
    let long = a.call_with(CallRequest::new("long".parse().unwrap()).timeout(PATIENCE));
    let under_way = tokio::spawn(long);
    let rules = "[everybody]\nsubscribe = [\"#\"]\ncall = [\"#\"]\nregister = [\"#\"]\n";
    b.set_policy(Some(Policy::parse("test", rules).unwrap()));
    a.publish("slow", "forbidden").await.unwrap();
    let nodes = [&a, &b, &c, &gone];
    // Some show what is so at the moment, as that there is a leader.
    let (_, mut counting) = counted(&nodes);
    drop(lost);
    gone.leave().await.unwrap();
    assert!(b.kill_task("bridge"));

    let excused = words(OF_TROUBLE);
    let named = excused.iter().cloned().chain(words(BY_LABEL)).chain(shown()).collect::<BTreeSet<_>>();
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let (names, more) = counted(&nodes);
        counting.extend(more);
        let silent: BTreeSet<String> = names.difference(&counting).cloned().collect();
        let unexcused: Vec<_> = silent.difference(&excused).collect();
        let unknown: Vec<_> = named.difference(&names).collect();
        if unexcused.is_empty() && unknown.is_empty() {
            break;
        }
        assert!(Instant::now() < deadline, "zero: {unexcused:?}; not there: {unknown:?}");
        tokio::time::sleep(Duration::from_millis(50)).await; // tidy: allow(sleep): as above
    }

    let before = series(&a);
    for n in 0..300 {
        a.publish(&format!("many.{n}"), "").await.unwrap();
    }
    let new: Vec<_> = series(&a).difference(&before).cloned().collect();
    // An outcome or a reason may have occurred for the first time.
    assert!(new.len() < 30, "topics make series: {new:?}");
    under_way.abort();
    for node in nodes {
        node.shutdown().await;
    }
}
