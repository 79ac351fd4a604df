//! Backlogs for queue groups with persistent members.

use std::future::ready;
use std::time::Duration;

use macula_proto::{Name, Realm};
use macula_pubsub::{Group, Pattern, Payload};
use macula_stream::Outgoing;
use macula_testkit::in_time;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::mesh::{Mesh, Node, backlog, id, next, publish, subscribe};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a group for the topics below `prefix`. Its name is as long as those that proxies use.
fn group(prefix: &str) -> (Group, Pattern) {
    (format!("{prefix:x<39}").parse().unwrap(), format!("{prefix}.#").parse().unwrap())
}

/// Returns the number of messages in a group's backlog, if it has one.
fn queued(node: &Node, prefix: &str) -> Option<u64> {
    backlog(node, &format!("group.{}", group(prefix).0)).map(|backlog| backlog.messages)
}

/// Stores a message for the persistent groups of `topic`, as if no member had acknowledged it.
async fn store(node: &Node, topic: &str) {
    store_payload(node, topic, &Payload::new("job")).await;
}

async fn store_payload(node: &Node, topic: &str, payload: &Payload) {
    let realm = Realm::default();
    let topic: Name = topic.parse().unwrap();
    let groups: Vec<Group> = node.persistent_groups(&realm, &topic).into_keys().collect();
    let message = Outgoing {
        realm: &realm,
        topic: &topic,
        payload,
        is_retained: false,
        is_acknowledged: true,
        exemption: None,
    };
    node.store_for_groups(message, &groups, MINUTE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_of_many_groups_has_its_own_backlog_which_survives_a_power_cut() {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    let realm = Realm::default();
    let groups: Vec<_> = (0..2_000).map(|n| group(&format!("g{n}"))).collect();
    proxy.set_proxy_groups(&realm, &groups).await.unwrap();
    let matching = publisher.persistent_groups(&realm, &"g7.a".parse().unwrap());
    assert_eq!(Vec::from_iter(matching), [(group("g7").0, id(1))]);
    assert!(!publisher.may_match(&realm, "g7.a", false) && !publisher.may_match(&realm, "other", true));

    mesh.cut_power(1).await;
    store(&publisher, "g7.a").await;
    store(&publisher, "g8.a").await;
    mesh.cut_power(2).await;
    let publisher = mesh.start(2);
    store(&publisher, "g8.b").await;

    let (sender, mut taken) = mpsc::channel(16);
    let redelivering = publisher.redeliver(move |message| {
        ready(message.group == group("g8").0 && sender.try_send(message.topic.to_string()).is_ok())
    });
    let _ = timeout(2 * MINUTE, redelivering).await;
    for topic in ["g8.a", "g8.b"] {
        assert_eq!(in_time("a message", taken.recv()).await.unwrap(), topic);
    }
    assert!(taken.try_recv().is_err());
    assert_eq!(queued(&publisher, "g7"), Some(1));
    assert_eq!(queued(&publisher, "g8"), None);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_dropped_when_no_proxy_announces_its_group() {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    proxy.set_proxy_groups(&Realm::default(), &[group("jobs")]).await.unwrap();
    store(&publisher, "jobs.a").await;
    assert_eq!(queued(&publisher, "jobs"), Some(1));

    proxy.set_proxy_groups(&Realm::default(), &[]).await.unwrap();
    let _ = timeout(MINUTE, publisher.redeliver(|_| ready(false))).await;
    assert_eq!(queued(&publisher, "jobs"), None);
}

#[tokio::test(start_paused = true)]
async fn a_declined_message_does_not_block_later_ones_that_are_on_disk() {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    proxy.set_proxy_groups(&Realm::default(), &[group("jobs")]).await.unwrap();
    // This message fills one read from the disk, so the next one needs another.
    store_payload(&publisher, "jobs.declined", &Payload::new(vec![0_u8; 300 * 1024])).await;
    store(&publisher, "jobs.later").await;
    mesh.cut_power(2).await;
    let publisher = mesh.start(2);

    let (sender, mut taken) = mpsc::channel(16);
    let redelivering = publisher.redeliver(move |message| {
        ready(message.topic.as_str() != "jobs.declined" && sender.try_send(message.topic.to_string()).is_ok())
    });
    let _ = timeout(MINUTE, redelivering).await;
    assert_eq!(taken.try_recv().unwrap(), "jobs.later");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_was_idle_survives_a_short_absence_of_its_group() {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    proxy.set_proxy_groups(&Realm::default(), &[group("jobs")]).await.unwrap();
    store(&publisher, "jobs.taken").await;

    let redelivering = publisher.redeliver(|message| async move {
        let is_taken = message.topic.as_str() == "jobs.taken";
        if !is_taken {
            sleep(Duration::from_secs(5)).await;
        }
        is_taken
    });
    let leaving = async {
        sleep(Duration::from_secs(28)).await;
        store(&publisher, "jobs.waiting").await;
        proxy.set_proxy_groups(&Realm::default(), &[]).await.unwrap();
    };
    let (_, ()) = tokio::join!(timeout(Duration::from_secs(45), redelivering), leaving);
    assert_eq!(queued(&publisher, "jobs"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn subscription_with_the_name_of_a_group_backlog_does_not_take_it() {
    let mut mesh = Mesh::new(1);
    let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
    mesh.connect(1, 2).await;
    proxy.set_proxy_groups(&Realm::default(), &[group("jobs")]).await.unwrap();
    store(&publisher, "jobs.a").await;

    let mut namesake = subscribe(&publisher, &format!("group.{}", group("jobs").0), "news").await;
    publish(&publisher, "news", "first").await.unwrap();
    assert_eq!(next(&mut namesake).await, "first");

    let (sender, mut taken) = mpsc::channel(16);
    let redelivering =
        publisher.redeliver(move |message| ready(sender.try_send(message.topic.to_string()).is_ok()));
    let _ = timeout(MINUTE, redelivering).await;
    assert_eq!(taken.try_recv().unwrap(), "jobs.a");
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_does_not_repeat_a_backlog_after_a_message_that_has_bypassed_it() {
    for seed in 0..8 {
        let mut mesh = Mesh::new(seed);
        let [proxy, publisher] = [1, 2].map(|n| mesh.start(n));
        mesh.connect(1, 2).await;
        proxy.set_proxy_groups(&Realm::default(), &[group("lamp")]).await.unwrap();
        store(&publisher, "lamp.on").await;
        let _ = timeout(Duration::from_millis(100), publisher.redeliver(|_| ready(true))).await;
        assert_eq!(queued(&publisher, "lamp"), Some(0));

        publish(&publisher, "lamp.off", "").await.unwrap();
        mesh.cut_power(2).await;
        assert_eq!(queued(&mesh.start(2), "lamp"), Some(0), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_proxy_learns_which_messages_a_power_cut_would_repeat() {
    let mut mesh = Mesh::new(1);
    let node = mesh.start(1);
    node.set_proxy_patterns(&Realm::default(), &["lamp".parse().unwrap()]).await.unwrap();
    let mut subscription = node.attach_proxy(&Realm::default()).unwrap();
    assert_eq!(node.repeatable_proxy_sequence(), 0);
    // Nothing takes the message, so it is synced.
    publish(&node, "lamp", "on").await.unwrap();
    assert_eq!(next(&mut subscription).await, "on");
    assert_eq!(node.repeatable_proxy_sequence(), 1);
    subscription.commit().await.unwrap();
    assert_eq!(node.repeatable_proxy_sequence(), 0);
}
