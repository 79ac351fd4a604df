//! Placeholders, deny rules and subscriptions that the policy allows in part.

use macula::authorization::Policy;
use macula::pubsub::Payload;
use macula::{NodeBuilder, Publish};
use macula_testkit::TIMEOUT;

use super::probe::Connect;
use crate::support::{Gateway, local_node};

const GRANTED: u8 = 1;
const NOT_AUTHORIZED: u8 = 0x87;

/// Gives each client its own topics, and the nodes everything.
const DEVICES: &str = "[all_nodes]\npublish = ['#']\nsubscribe = ['#']\ndurable = ['#']\n[all_users]\nsubscribe = ['jobs/{client}/#']\n";

fn builder(policy: &str) -> NodeBuilder {
    local_node().set("gateway.mqtt", "0").policy(Policy::parse("test", policy).unwrap())
}

async fn publish(gateway: &Gateway, topic: &str) {
    let message = Publish::to(topic.parse().unwrap(), Payload::new("x"));
    gateway.node.publish_acknowledged(message, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_broad_subscription_gets_only_the_allowed_live_and_retained_messages() {
    let gateway = Gateway::start(builder(DEVICES)).await;
    for topic in ["jobs.a.old", "jobs.b.old"] {
        gateway.node.publish_retained(Publish::new(topic, "x").unwrap()).await.unwrap();
    }

    let mut b = Connect::new("b").to(&gateway).await;
    assert_eq!(b.try_subscribe("jobs/a/#").await, NOT_AUTHORIZED);
    assert_eq!(b.try_subscribe("jobs/+/+").await, GRANTED);
    assert_eq!(b.topic().await, "jobs/b/old");
    publish(&gateway, "jobs.a.new").await;
    publish(&gateway, "jobs.b.new").await;
    assert_eq!(b.topic().await, "jobs/b/new");

    gateway.set("gateway.filter_subscriptions", "false").await;
    assert_eq!(b.try_subscribe("#").await, NOT_AUTHORIZED);
}

#[tokio::test]
async fn a_forbidden_subscription_can_be_acknowledged_without_taking_effect() {
    let gateway =
        Gateway::start(builder(DEVICES).set("gateway.acknowledge_forbidden_subscriptions", "true")).await;
    gateway.node.publish_retained(Publish::new("jobs.a.old", "x").unwrap()).await.unwrap();
    let mut b = Connect::new("b").to(&gateway).await;
    for filter in ["jobs/a/#", "$share/workers/jobs/a/#", "$SYS/#", "jobs/b/#"] {
        assert_eq!(b.try_subscribe(filter).await, GRANTED, "{filter}");
    }
    let published = gateway.node.publish("jobs.a.new", "x").await.unwrap();
    assert_eq!(published.local, 0, "the gateway has not subscribed");
    publish(&gateway, "jobs.b.new").await;
    assert_eq!(b.topic().await, "jobs/b/new");

    gateway.set("gateway.filter_subscriptions", "false").await;
    assert_eq!(b.try_subscribe("jobs/#").await, NOT_AUTHORIZED);
}

#[tokio::test]
async fn a_stored_session_keeps_its_client_id_and_queues_only_allowed_messages() {
    let directory = tempfile::tempdir().unwrap();
    let start = || Gateway::start(builder(DEVICES).data_dir(directory.path()));
    let gateway = start().await;
    let mut b = Connect::new("b").persistent(86_400).to(&gateway).await;
    assert_eq!(b.try_subscribe("#").await, GRANTED);
    b.send(0xE0, &[]).await;
    assert_eq!(b.packet().await, None);
    gateway.node.shutdown().await;

    let gateway = start().await;
    // Signing in waits until the stored sessions have subscribed.
    let _other = Connect::new("other").to(&gateway).await;
    publish(&gateway, "jobs.a.new").await;
    publish(&gateway, "jobs.b.new").await;
    let clients = gateway.node.operator().gateway().unwrap().clients();
    assert_eq!(clients.iter().map(|client| client.queued).sum::<u64>(), 1);
    assert_eq!(Connect::new("b").persistent(86_400).to(&gateway).await.topic().await, "jobs/b/new");
}

#[tokio::test]
async fn a_shared_subscription_gives_each_message_to_a_member_that_may_read_it() {
    let here = Gateway::start(builder(DEVICES)).await;
    let there = Gateway::start(builder(DEVICES)).await;
    there.join(&here).await;
    let mut members = Vec::new();
    for (id, gateway) in [("a", &here), ("b", &here), ("c", &there)] {
        let mut member = Connect::new(id).to(gateway).await;
        assert_eq!(member.try_subscribe("$share/workers/jobs/#").await, GRANTED);
        members.push((id, member));
    }
    for (id, member) in &mut members {
        for _ in 0..4 {
            publish(&here, &format!("jobs.{id}.reliable")).await;
            assert_eq!(member.topic().await, format!("jobs/{id}/reliable"));
            here.node.publish(&format!("jobs.{id}.plain"), "x").await.unwrap();
            assert_eq!(member.topic().await, format!("jobs/{id}/plain"));
        }
    }
}

#[tokio::test]
async fn a_node_that_may_read_only_a_part_serves_a_broad_subscription() {
    let policy =
        "[everybody]\npublish = ['#']\nsubscribe = ['#']\n[all_nodes]\ndeny_subscribe = ['secret.#']\n";
    let here = Gateway::start(builder(policy)).await;
    let there = Gateway::start(builder(policy)).await;
    there.join(&here).await;
    let refusal = here.node.subscribe("#").await.err().unwrap().to_string();
    assert!(refusal.contains("a rule in [all_nodes] denies it"), "{refusal}");

    let mut client = Connect::new("a").to(&here).await;
    assert_eq!(client.try_subscribe("secret/#").await, NOT_AUTHORIZED);
    assert_eq!(client.try_subscribe("#").await, GRANTED);
    for gateway in [&here, &there] {
        let published = gateway.node.publish("secret.code", "x").await.unwrap();
        assert_eq!((published.peers, published.local), (0, 0));
        publish(gateway, "public.news").await;
        assert_eq!(client.topic().await, "public/news");
    }
}
