//! Backlogs under a changing policy, and at a node's departure.

use std::time::Duration;

use macula::authorization::Policy;
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::{Delivery, DropReason, DurableOptions, DurableSubscription, Parked, WhenFull};
use macula::{Error, Node};
use macula_testkit::{in_time, wait_until};

use crate::support::{node, wait_for_members};

const ALL: &str = "[everybody]\npublish = [\"#\"]\nsubscribe = [\"home.#\"]\ndurable = [\"#\"]\n";

fn set_policy(node: &Node, text: &str) {
    node.operator().set_policy(Some(Policy::parse("test", text).unwrap()));
}

fn archive() -> DurableOptions {
    SubscribeOptions::default().durable("archive").unwrap()
}

async fn next(subscription: &mut DurableSubscription) -> String {
    match in_time("a delivery", subscription.recv()).await.unwrap() {
        Delivery::Message(message) => message.topic.to_string(),
        Delivery::Gap(gap) => format!("gap of {}", gap.messages),
    }
}

/// Waits until a new node's only backlog is that of `archive`. While it joins, it keeps its messages in `_unrouted`.
async fn wait_for_archive(node: &Node) {
    let is_known = || matches!(&node.operator().backlogs()[..], [only] if only.name == "archive");
    wait_until("the node knows the subscriptions of its mesh", is_known).await;
}

async fn has_warning(node: &Node, text: &str) -> bool {
    node.operator().health_report().await.checks.iter().any(|check| check.message.contains(text))
}

#[tokio::test]
async fn a_deny_rule_applies_to_each_message_when_it_is_stored_and_when_it_is_read() {
    for (section, options) in [("all_nodes", archive()), ("user.anna", archive().for_user("anna"))] {
        let data = tempfile::tempdir().unwrap();
        let node = node("a", Some(data.path()), None).await;
        let denying = format!("{ALL}[{section}]\ndeny_subscribe = [\"home.before\", \"home.during\"]\n");
        set_policy(&node, ALL);
        drop(node.subscribe_durable(node.realm(), "home.#", options.clone()).await.unwrap());
        node.publish("home.before", "").await.unwrap();
        set_policy(&node, &denying);
        node.publish("home.meter", "").await.unwrap();
        node.publish("home.during", "").await.unwrap();
        node.publish("home.last", "").await.unwrap();

        let mut consumer = node.subscribe_durable(node.realm(), "home.#", options).await.unwrap();
        assert_eq!([next(&mut consumer).await, next(&mut consumer).await], ["gap of 1", "home.meter"]);
        set_policy(&node, ALL);
        assert_eq!(next(&mut consumer).await, "home.last", "`home.during` was never stored");
        assert!(has_warning(&node, "1 message was lost").await);
        assert_eq!(node.operator().clear_losses()[0].reason, DropReason::Forbidden);
        assert!(!has_warning(&node, "lost").await);

        let wider = node.subscribe_durable(node.realm(), "#", archive()).await;
        assert!(matches!(wider, Err(Error::Durable(_))), "allow rules must cover a new pattern");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn the_last_node_to_stop_reports_its_own_backlogs() {
    let data = tempfile::tempdir().unwrap();
    let cloud = node("cloud", Some(data.path()), None).await;
    let site = node("site", Some(data.path()), Some(&cloud)).await;
    wait_for_members(&[&cloud, &site]).await;
    drop(cloud.subscribe_durable(cloud.realm(), "home.#", archive()).await.unwrap());
    cloud.publish("home.meter", "").await.unwrap();
    site.shutdown().await;
    wait_until("the site has left", || cloud.members().len() == 1).await;
    cloud.shutdown().await;
    assert_eq!(cloud.operator().undelivered()[0].messages, 1);
}

#[tokio::test]
async fn a_local_backlog_is_found_by_realm_and_name() {
    let data = tempfile::tempdir().unwrap();
    let cloud = node("cloud", Some(data.path()), None).await;
    let site = node("site", Some(data.path()), Some(&cloud)).await;
    wait_for_members(&[&cloud, &site]).await;
    drop(cloud.subscribe_durable(cloud.realm(), "home.#", archive()).await.unwrap());
    wait_for_archive(&site).await;
    cloud.publish("home.meter", "").await.unwrap();
    let messages =
        |node: &Node, realm, name| node.operator().local_backlog(&realm, name).map(|it| it.messages);
    assert_eq!(messages(&cloud, cloud.realm(), "archive"), Some(1));
    assert_eq!(messages(&cloud, cloud.realm(), "other"), None);
    assert_eq!(messages(&cloud, "other".parse().unwrap(), "archive"), None);
    assert_eq!(site.operator().backlogs().len(), 1);
    assert_eq!(messages(&site, site.realm(), "archive"), None);
    site.shutdown().await;
    cloud.shutdown().await;
}

#[tokio::test]
async fn a_consumer_can_keep_the_limits_of_its_subscription() {
    let data = tempfile::tempdir().unwrap();
    let node = node("a", Some(data.path()), None).await;
    let limits_after = async |options| {
        drop(node.subscribe_durable(node.realm(), "home.#", options).await.unwrap());
        let backlog = node.operator().backlogs().remove(0);
        (backlog.expiry, backlog.when_full, backlog.bytes_max)
    };
    let defaults = limits_after(archive()).await;
    let day = Duration::from_secs(86_400);
    let own = archive().expiry(day).when_full(WhenFull::DropOldest).backlog_bytes_max(1 << 20);
    assert_eq!(limits_after(own).await, (day, WhenFull::DropOldest, 1 << 20));
    let mut keeping = archive().expiry(2 * day);
    keeping.keeps_limits = true;
    assert_eq!(limits_after(keeping).await, (2 * day, WhenFull::DropOldest, 1 << 20));
    assert_eq!(limits_after(archive()).await, defaults);
    node.shutdown().await;
}

#[tokio::test]
async fn a_wrong_policy_on_either_side_parks_the_backlog() {
    let data = tempfile::tempdir().unwrap();
    let cloud = node("cloud", Some(data.path()), None).await;
    let site = node("site", Some(data.path()), Some(&cloud)).await;
    wait_for_members(&[&cloud, &site]).await;
    drop(cloud.subscribe_durable(cloud.realm(), "home.#", archive()).await.unwrap());
    wait_for_archive(&site).await;

    set_policy(&cloud, "[everybody]\nsubscribe = [\"#\"]\ndurable = [\"#\"]\npublish = [\"other\"]\n");
    site.publish("home.meter", "").await.unwrap();
    set_policy(&site, "[everybody]\npublish = [\"#\"]\n");
    assert_eq!(site.operator().backlogs()[0].parked, Some(Parked::Forbidden));
    assert!(has_warning(&site, "is parked with 1 message").await);

    site.leave().await.unwrap();
    let undelivered = site.operator().undelivered();
    assert_eq!((undelivered[0].owner, undelivered[0].messages), (cloud.node_id(), 1));

    [&cloud, &site].into_iter().for_each(|node| set_policy(node, ALL));
    site.join(&crate::support::addr_of(&cloud)).await.unwrap();
    let mut consumer = cloud.subscribe_durable(cloud.realm(), "home.#", archive()).await.unwrap();
    assert_eq!(next(&mut consumer).await, "home.meter");
    wait_until("the outbox is empty", || site.operator().undelivered().is_empty()).await;
    site.shutdown().await;
    cloud.shutdown().await;
}

#[tokio::test]
async fn a_read_from_disk_outlives_cancelled_calls() {
    let data = tempfile::tempdir().unwrap();
    let topics = ["home.hall", "home.attic", "home.cellar"];
    let first = node("a", Some(data.path()), None).await;
    drop(first.durable_subscription("archive", "home.#").await.unwrap());
    for topic in topics {
        first.publish(topic, "").await.unwrap();
    }
    first.shutdown().await;

    let node = node("a", Some(data.path()), None).await;
    let mut consumer = node.durable_subscription("archive", "home.#").await.unwrap();
    for topic in topics {
        // Each call is polled only once, which is too short for a read from the disk.
        let once = async || futures_util::FutureExt::now_or_never(consumer.recv()).ok_or("not yet");
        let delivery = macula_testkit::wait_for("a message", once).await.unwrap();
        let Delivery::Message(mut message) = delivery else { panic!("{delivery:?}") };
        assert_eq!(message.topic.as_str(), topic);
        message.acknowledge();
    }
    node.shutdown().await;
}
