//! Tests of sessions on a real node.

use std::path::Path;

use macula::Publish;
use macula::authorization::Policy;
use macula::pubsub::{Payload, Turn};
use macula_gateway_clients::publish::{Ingress, Outgoing, PublishFailure, Reached, Will, publish};
use macula_gateway_clients::users::Rights;
use macula_mqtt::QoS;
use tokio::time::{Instant, timeout};

use super::*;
use crate::delivery::{Delivery, SendRetained, Subscription};
use crate::exchanges::{Begun, Exchange};
use crate::session::{Attached, Next, Promise, Resumed, SessionOptions, SubscribeError};

#[path = "moving_test.rs"]
mod moving;

/// A gateway's sessions, without listeners.
struct Gateway {
    node: Node,
    sessions: Sessions,
}

impl Gateway {
    async fn new() -> Self {
        Self::over(Node::builder().listen("127.0.0.1:0").start().await.unwrap())
    }

    async fn at(data_dir: &Path) -> Self {
        Self::over(Node::builder().listen("127.0.0.1:0").data_dir(data_dir).start().await.unwrap())
    }

    fn over(node: Node) -> Self {
        let sessions = Sessions::open(&node, Quotas::new(&node.operator().config().gateway));
        sessions.replication().begin();
        Self { node, sessions }
    }

    fn rights(&self) -> Arc<Rights> {
        Arc::new(Rights::new(&self.node, "anna"))
    }

    async fn attach(&self, id: &str, options: SessionOptions) -> (Attached, Resumed) {
        let name = SessionName { user: "anna".into(), id: id.into() };
        self.sessions.attach_with(&self.rights(), name, options).await
    }

    async fn publish(&self, topic: &str, payload: &str, qos: QoS) -> Reached {
        publish(&self.node, &self.rights(), outgoing(topic, payload, qos), Ingress::Request).await.unwrap()
    }

    async fn stop(self) {
        self.sessions.host().close().await;
        self.node.shutdown().await;
    }
}

fn outgoing(topic: &str, payload: &str, qos: QoS) -> Outgoing {
    let topic = topic.parse().unwrap();
    let payload = Payload::new(payload.to_owned());
    Outgoing { topic, payload, retain: false, lifetime: None, qos, session: None, turn: Turn::default() }
}

fn brief() -> SessionOptions {
    SessionOptions {
        starts_clean: false,
        expires_after: Duration::ZERO,
        promise: Promise::Queued,
        in_flight_max: 100,
        will: None,
    }
}

fn persistent() -> SessionOptions {
    SessionOptions { expires_after: Duration::from_secs(3_600), promise: Promise::Written, ..brief() }
}

fn wanted(pattern: &str, qos: QoS) -> Subscription {
    Subscription {
        pattern: pattern.parse().unwrap(),
        group: None,
        qos,
        raises_qos: false,
        no_local: false,
        retained: SendRetained::Always,
        keeps_retain_flag: false,
        identifier: None,
    }
}

fn exchange(begun: Option<Begun>) -> Exchange {
    match begun {
        Some(Begun::Publish(exchange)) => exchange,
        other => panic!("{other:?}"),
    }
}

async fn next(attached: &Attached, count: usize) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while deliveries.len() < count {
        let more = attached.next(&mut deliveries, count);
        let more = timeout(Duration::from_secs(20), more).await;
        assert!(more.expect("a delivery") > 0, "the session ended");
    }
    deliveries
}

fn texts(deliveries: &[Delivery]) -> Vec<&str> {
    deliveries.iter().map(|delivery| std::str::from_utf8(&delivery.message.payload.bytes).unwrap()).collect()
}

#[tokio::test]
async fn a_persistent_group_that_cannot_be_announced_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(directory.path()).await;
    let shared = |number: usize| Subscription {
        group: Some("workers".into()),
        ..wanted(&vec![format!("{number:0124}"); 40].join("."), QoS::AtLeastOnce)
    };
    let (first, _) = gateway.attach("first", persistent()).await;
    let fitting = crate::router::GROUPS_BYTES_MAX / first.session.announced_bytes(&shared(0)).unwrap();
    futures_util::future::try_join_all((0..fitting).map(|number| first.subscribe(shared(number))))
        .await
        .unwrap();
    assert!(first.subscribe(shared(fitting)).await.is_err());
    assert_eq!(first.subscriptions(|_| true).len(), fitting);

    // Further members and groups without a persistent member need no space.
    let (second, _) = gateway.attach("second", persistent()).await;
    second.subscribe(shared(0)).await.unwrap();
    let (third, _) = gateway.attach("third", brief()).await;
    third.subscribe(shared(fitting)).await.unwrap();

    assert!(first.unsubscribe(&shared(1).pattern, shared(1).group.as_ref()));
    first.subscribe(shared(fitting)).await.unwrap();
    assert_eq!(gateway.sessions.inbox().warnings(), []);
    gateway.stop().await;
}

#[tokio::test]
async fn an_ordinary_session_allocates_no_optional_state() {
    let gateway = Gateway::new().await;
    let (anna, _) = gateway.attach("a", brief()).await;
    anna.subscribe(wanted("lamp", QoS::AtLeastOnce)).await.unwrap();
    gateway.publish("lamp", "on", QoS::AtLeastOnce).await;
    assert!(anna.acknowledge(next(&anna, 1).await[0].number));

    let mut state = anna.session.state.lock();
    assert!(state.starts.allocated().is_none());
    assert!(state.deferred.allocated().is_none());
    assert!(state.pending.allocated().is_none());
}

#[tokio::test]
async fn unreleased_packets_wake_a_connection_that_waits_for_deliveries() {
    let gateway = Gateway::new().await;
    let (anna, _) = gateway.attach("a", brief()).await;
    let mut deliveries = Vec::new();
    let mut waiting = std::pin::pin!(anna.next_or_unreleased(&mut deliveries, 1));
    assert!(futures_util::FutureExt::now_or_never(waiting.as_mut()).is_none());
    gateway.sessions.on_unreleased(&anna.session.name, vec![7]);
    let found = macula_testkit::in_time("the packet identifier", waiting).await;
    assert!(matches!(found, Next::Unreleased(packets) if packets == [7]));
}

#[tokio::test]
async fn a_message_comes_once_with_the_highest_quality_and_all_identifiers() {
    let gateway = Gateway::new().await;
    let (anna, resumed) = gateway.attach("a", brief()).await;
    assert_eq!(resumed, Resumed::default());
    for (pattern, qos, identifier) in
        [("home.#", QoS::AtMostOnce, 1), ("home.*.light", QoS::AtLeastOnce, 2), ("#", QoS::AtMostOnce, 3)]
    {
        anna.subscribe(Subscription { identifier: Some(identifier), ..wanted(pattern, qos) }).await.unwrap();
    }
    gateway.publish("-_24SYS.load", "hidden", QoS::AtMostOnce).await;
    let reached = gateway.publish("home.kitchen.light", "on", QoS::AtLeastOnce).await;
    assert_eq!(reached, Reached { recipients: 1, ..Reached::default() });
    gateway.publish("home.door", "open", QoS::ExactlyOnce).await;
    let deliveries = next(&anna, 2).await;
    let seen: Vec<_> = deliveries.iter().map(|delivery| (delivery.qos, &delivery.identifiers[..])).collect();
    assert_eq!(seen, [(QoS::AtLeastOnce, &[1, 2, 3][..]), (QoS::AtMostOnce, &[1, 3])]);
    assert_eq!(texts(&deliveries), ["on", "open"]);
    assert!(anna.unsubscribe(&"home.#".parse().unwrap(), None));
    gateway.publish("home.garden.light", "off", QoS::AtMostOnce).await;
    assert_eq!(next(&anna, 1).await[0].identifiers[..], [2, 3]);
}

#[tokio::test]
async fn retained_values_come_first_and_nothing_comes_twice() {
    let gateway = Gateway::new().await;
    for n in 0..20 {
        let retained = Publish::new(&format!("home.{n}"), format!("value {n}")).unwrap();
        gateway.node.publish_retained(retained).await.unwrap();
    }
    let (anna, _) = gateway.attach("a", brief()).await;
    anna.subscribe(wanted("home.*", QoS::AtMostOnce)).await.unwrap();
    gateway.publish("home.3", "later", QoS::AtMostOnce).await;
    let deliveries = next(&anna, 21).await;
    assert!(deliveries[..20].iter().all(|delivery| delivery.retain) && !deliveries[20].retain);
    assert_eq!(texts(&deliveries)[20], "later");
    // A value published during the lookup arrives either as a retained value or as a live message.
    let publishing = async {
        for n in 0..50 {
            let retained = Publish::new("office.door", n.to_string()).unwrap();
            gateway.node.publish_retained(retained).await.unwrap();
        }
    };
    let subscribing = anna.subscribe(wanted("office.#", QoS::AtMostOnce));
    let ((), subscribed) = tokio::join!(publishing, subscribing);
    subscribed.unwrap();
    let mut seen: Vec<u32> = Vec::new();
    while seen.last() != Some(&49) {
        seen.extend(texts(&next(&anna, 1).await).iter().map(|text| text.parse::<u32>().unwrap()));
    }
    assert!(seen.is_sorted_by(|one, next| one < next), "{seen:?}");
}

#[tokio::test]
async fn a_new_connection_resumes_the_session_and_displaces_the_old_one() {
    let gateway = Gateway::new().await;
    let (first, _) = gateway.attach("a", persistent()).await;
    first.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    for n in 0..3 {
        gateway.publish("home.door", &n.to_string(), QoS::ExactlyOnce).await;
    }
    let deliveries = next(&first, 3).await;
    assert!(first.received(deliveries[0].number).await);
    let (second, resumed) = gateway.attach("a", persistent()).await;
    assert_eq!(resumed, Resumed { was_there: true, received: vec![deliveries[0].number] });
    assert!(!first.is_current());
    assert_eq!(first.next(&mut Vec::new(), 1).await, 0);
    let again = next(&second, 2).await;
    assert!(again.iter().all(|delivery| delivery.repeated));
    assert_eq!((texts(&again), again[0].packet()), (vec!["1", "2"], deliveries[1].packet()));
    drop((first, second));
    gateway.publish("home.door", "3", QoS::AtLeastOnce).await;
    let (third, _) = gateway.attach("a", persistent()).await;
    assert_eq!(texts(&next(&third, 3).await), ["1", "2", "3"]);
    let clean = SessionOptions { starts_clean: true, ..persistent() };
    assert!(!gateway.attach("a", clean).await.1.was_there);
}

#[tokio::test]
async fn a_subscription_is_not_acknowledged_after_the_store_has_closed() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(dir.path()).await;
    let (anna, _) = gateway.attach("a", persistent()).await;
    gateway.sessions.host().close().await;
    tokio::time::pause();
    let subscribing = anna.subscribe(wanted("home.#", QoS::AtLeastOnce));
    assert!(timeout(Duration::from_secs(60), subscribing).await.is_err());
}

#[tokio::test]
async fn a_message_that_makes_room_for_another_is_not_acknowledged_before_a_write() {
    macula_gateway_clients::clock::simulate();
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(dir.path()).await;
    let (anna, _) = gateway.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::AtLeastOnce)).await.unwrap();
    drop(anna);
    gateway.publish("home.door", "", QoS::AtLeastOnce).await;
    let store = gateway.sessions.host().store().unwrap();
    store.remove_headroom();
    tokio::time::pause();
    let started_at = Instant::now();
    let payload = "x".repeat(50_000);
    let burst = (0..8).map(|_| Box::pin(gateway.publish("home.door", &payload, QoS::AtLeastOnce)));
    futures_util::future::select_all(burst).await;
    assert!(Instant::now() > started_at, "the store writes only after a delay");
}

#[tokio::test]
async fn acknowledged_messages_of_a_persistent_session_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(dir.path()).await;
    let (anna, _) = gateway.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    let [published, unanswered, released] = [7, 8, 9].map(|packet| exchange(anna.begin(packet, false)));
    anna.published(&published);
    assert!(anna.released(9).await);
    anna.persisted().await;
    let publishing = gateway.publish("home.door", "0", QoS::ExactlyOnce);
    let (_, deliveries) = tokio::join!(publishing, next(&anna, 1));
    anna.received(deliveries[0].number).await;
    drop(anna);
    for n in 1..4 {
        let reached = gateway.publish("home.door", &n.to_string(), QoS::AtLeastOnce).await;
        assert_eq!(reached, Reached { recipients: 1, ..Reached::default() });
    }
    gateway.stop().await;

    // The first node's own directory stays locked as long as this process lives.
    let next_dir = tempfile::tempdir().unwrap();
    std::fs::copy(dir.path().join("gateway.redb"), next_dir.path().join("gateway.redb")).unwrap();
    let gateway = Gateway::at(next_dir.path()).await;
    let (anna, resumed) = gateway.attach("a", persistent()).await;
    assert_eq!(resumed, Resumed { was_there: true, received: vec![deliveries[0].number] });
    assert_eq!(anna.begin(7, true), Some(Begun::Known), "it was published before");
    assert_eq!(
        exchange(anna.begin(8, true)).id(0),
        unanswered.id(0),
        "nobody knows whether it was published"
    );
    assert_ne!(exchange(anna.begin(9, true)).id(0), released.id(0), "that is another message");
    let deliveries = next(&anna, 3).await;
    assert_eq!(texts(&deliveries), ["1", "2", "3"]);
    deliveries.iter().for_each(|delivery| assert!(anna.acknowledge(delivery.number)));
    // The subscription is restored too.
    while gateway.publish("home.door", "4", QoS::AtLeastOnce).await.recipients == 0 {}
    assert_eq!(texts(&next(&anna, 1).await), ["4"]);
    gateway.stop().await;
}

#[tokio::test]
async fn a_republished_message_is_delivered_once_even_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(dir.path()).await;
    let (anna, _) = gateway.attach("a", persistent()).await;
    anna.subscribe(wanted("home.#", QoS::ExactlyOnce)).await.unwrap();
    let publish = async |gateway: &Gateway, id: &str| {
        let mut message = outgoing("home.door", id, QoS::ExactlyOnce);
        message.payload = message.payload.id(id);
        publish(&gateway.node, &gateway.rights(), message, Ingress::Request).await.unwrap()
    };
    for id in ["taken", "taken", "waits"] {
        assert_eq!(publish(&gateway, id).await, Reached { recipients: 1, ..Reached::default() });
    }
    let deliveries = next(&anna, 2).await;
    assert_eq!(texts(&deliveries), ["taken", "waits"]);
    assert!(anna.received(deliveries[0].number).await && anna.acknowledge(deliveries[0].number));
    anna.persisted().await;
    drop(anna);
    gateway.stop().await;

    let next_dir = tempfile::tempdir().unwrap();
    std::fs::copy(dir.path().join("gateway.redb"), next_dir.path().join("gateway.redb")).unwrap();
    let gateway = Gateway::at(next_dir.path()).await;
    let (anna, _) = gateway.attach("a", persistent()).await;
    while publish(&gateway, "taken").await.recipients == 0 {}
    for id in ["waits", "new"] {
        assert_eq!(publish(&gateway, id).await, Reached { recipients: 1, ..Reached::default() });
    }
    assert_eq!(texts(&next(&anna, 2).await), ["waits", "new"]);
    gateway.stop().await;
}

#[tokio::test]
async fn a_shared_subscription_gives_each_message_to_one_member() {
    let gateway = Gateway::new().await;
    let mut members = Vec::new();
    for id in ["a", "b"] {
        let (member, _) = gateway.attach(id, brief()).await;
        let shared = Subscription { group: Some("workers".into()), ..wanted("jobs.#", QoS::AtLeastOnce) };
        member.subscribe(shared).await.unwrap();
        members.push(member);
    }
    for n in 0..10 {
        gateway.publish("jobs.new", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let some = next(&members[0], 5).await;
    let others = next(&members[1], 5).await;
    let mut all = [texts(&some), texts(&others)].concat();
    all.sort_unstable();
    assert_eq!(all, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

#[tokio::test]
async fn a_will_is_published_only_after_an_unexpected_disconnect() {
    let gateway = Gateway::new().await;
    let (watcher, _) = gateway.attach("w", brief()).await;
    watcher.subscribe(wanted("status.*", QoS::AtMostOnce)).await.unwrap();
    let will = |text, delay| {
        Some(Will { message: outgoing("status.a", text, QoS::AtMostOnce), delay, is_inherited: false })
    };
    let (lost, _) =
        gateway.attach("a", SessionOptions { will: will("lost", Duration::ZERO), ..brief() }).await;
    drop(lost);
    assert_eq!(texts(&next(&watcher, 1).await), ["lost"]);
    let (leaves, _) =
        gateway.attach("a", SessionOptions { will: will("no", Duration::ZERO), ..brief() }).await;
    leaves.drop_will();
    drop(leaves);
    let late = SessionOptions { will: will("no", Duration::from_secs(60)), ..persistent() };
    drop(gateway.attach("a", late).await);
    // Reconnecting in time cancels the will. Ending the session publishes it regardless of its delay.
    let late = SessionOptions { will: will("ended", Duration::from_secs(60)), ..persistent() };
    drop(gateway.attach("a", late).await);
    assert_eq!(gateway.sessions.end("anna", Some("a")), 1);
    assert_eq!(texts(&next(&watcher, 1).await), ["ended"]);
}

#[tokio::test]
async fn a_retained_will_stays_in_the_record_until_it_is_published_once() {
    let gateway = Gateway::new().await;
    let (watcher, _) = gateway.attach("w", brief()).await;
    watcher.subscribe(wanted("status.*", QoS::AtMostOnce)).await.unwrap();
    for text in ["first", "second"] {
        let message = Outgoing { retain: true, ..outgoing("status.a", text, QoS::AtMostOnce) };
        let will = Some(Will { message, delay: Duration::ZERO, is_inherited: false });
        let session = gateway.attach("a", SessionOptions { will, ..brief() }).await.0.session();
        assert!(session.upgrade().unwrap().state.lock().record().will.is_some());
    }
    assert_eq!(texts(&next(&watcher, 2).await), ["first", "second"]);
    gateway.sessions.wills().wills_are_out().await;
    assert_eq!(gateway.sessions.all().len(), 1);
}

#[tokio::test]
async fn no_local_filters_out_the_sessions_own_messages() {
    let gateway = Gateway::new().await;
    let (anna, _) = gateway.attach("a", brief()).await;
    anna.subscribe(Subscription { no_local: true, ..wanted("home.#", QoS::AtMostOnce) }).await.unwrap();
    for (text, session) in [("own", Some(anna.session() as _)), ("of others", None)] {
        let message = Outgoing { session, ..outgoing("home.door", text, QoS::AtMostOnce) };
        publish(&gateway.node, &gateway.rights(), message, Ingress::Request).await.unwrap();
    }
    assert_eq!(texts(&next(&anna, 1).await), ["of others"]);
}

#[tokio::test]
async fn forbidden_subscriptions_are_ended_and_refused() {
    let gateway = Gateway::new().await;
    let (anna, _) = gateway.attach("a", brief()).await;
    anna.subscribe(wanted("home.#", QoS::AtMostOnce)).await.unwrap();
    let policy = format!(
        "[node.{}]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n[user.anna]\nsubscribe = [\"garden.#\"]\n",
        gateway.node.node_id()
    );
    gateway.node.operator().set_policy(Some(Policy::parse("test", &policy).unwrap()));
    gateway.sessions.recheck();
    assert_eq!(gateway.sessions.host().list()[0].subscriptions, 0);
    let subscribed = anna.subscribe(wanted("home.#", QoS::AtMostOnce)).await;
    assert!(matches!(subscribed, Err(SubscribeError::Forbidden(_))));
    anna.subscribe(wanted("garden.#", QoS::AtMostOnce)).await.unwrap();
    let message = outgoing("garden.gate", "open", QoS::AtMostOnce);
    let published = publish(&gateway.node, &gateway.rights(), message, Ingress::Request).await;
    assert!(matches!(published, Err(PublishFailure::Forbidden(_))));
}

#[tokio::test]
async fn a_frozen_client_that_is_not_stored_neither_delays_nor_fails_publishers() {
    for promise in [Promise::Queued, Promise::Confirmed] {
        let node = Node::builder().listen("127.0.0.1:0").set("gateway.queue_messages_max", "10");
        let gateway = Gateway::over(node.start().await.unwrap());
        let (anna, _) = gateway.attach("a", SessionOptions { promise, ..brief() }).await;
        anna.subscribe(wanted("home.#", QoS::AtLeastOnce)).await.unwrap();
        gateway.publish("home.door", "first", QoS::AtMostOnce).await;
        next(&anna, 1).await;
        for _ in 0..25 {
            assert_eq!(gateway.publish("home.door", "open", QoS::AtLeastOnce).await.missed, 0);
        }
        assert_eq!(gateway.sessions.host().dropped(), 15);
    }
}

#[tokio::test]
async fn publishers_do_not_wait_for_an_offline_client() {
    let gateway = Gateway::new().await;
    let options =
        || SessionOptions { promise: Promise::Confirmed, expires_after: Duration::from_secs(60), ..brief() };
    let (anna, _) = gateway.attach("a", options()).await;
    anna.subscribe(wanted("home.#", QoS::AtLeastOnce)).await.unwrap();
    drop(anna);
    let publishing = gateway.publish("home.door", "open", QoS::AtLeastOnce);
    let reached = timeout(Duration::from_secs(5), publishing).await.expect("publishing does not block");
    assert_eq!(reached.missed, 0);
    let (anna, resumed) = gateway.attach("a", options()).await;
    assert!(resumed.was_there);
    assert_eq!(texts(&next(&anna, 1).await), ["open"]);
}

#[tokio::test]
async fn a_message_that_the_router_drops_is_refused_and_its_subscribers_are_disconnected() {
    let gateway = Gateway::new().await;
    let (affected, _) = gateway.attach("affected", brief()).await;
    affected.reconnect_on_loss();
    affected.subscribe(wanted("alarm", QoS::AtLeastOnce)).await.unwrap();
    let (unaffected, _) = gateway.attach("unaffected", brief()).await;
    unaffected.reconnect_on_loss();
    unaffected.subscribe(wanted("bulk", QoS::AtMostOnce)).await.unwrap();
    // Resolve both routes, so that the messages below are queued before the router runs again.
    gateway.node.arrived().await;
    gateway.publish("alarm", "first", QoS::AtLeastOnce).await;
    gateway.publish("bulk", "first", QoS::AtLeastOnce).await;
    let first = next(&affected, 1).await;
    affected.acknowledge(first[0].number);

    let rights = gateway.rights();
    let alarm = gateway.sessions.host().publish(&rights, outgoing("alarm", "lost", QoS::AtLeastOnce));
    let flood = async {
        let payload = Payload::new(vec![0_u8; 1024 * 1024]);
        for _ in 0..300 {
            // Awaiting it would yield to the router.
            let message = Publish::to("bulk".parse().unwrap(), payload.clone());
            futures_util::FutureExt::now_or_never(gateway.node.publish_with(message));
        }
    };
    let (refused, ()) = tokio::task::unconstrained(async { tokio::join!(alarm, flood) }).await;
    assert!(matches!(refused, Err(PublishFailure::Overloaded)), "{refused:?}");
    assert_eq!(gateway.sessions.router().lost(), 1);
    assert_eq!(macula_testkit::in_time("the disconnect", affected.next(&mut Vec::new(), 1)).await, 0);
    assert_eq!(next(&unaffected, 1).await.len(), 1);
}

#[tokio::test]
async fn a_retained_value_does_not_replace_any_message_for_a_persistent_session() {
    let gateway = Gateway::new().await;
    let mut observer = gateway.node.subscribe("meter").await.unwrap();
    for payload in ["1", "2"] {
        let mut message = Outgoing { retain: true, ..outgoing("meter", payload, QoS::AtMostOnce) };
        message.payload =
            message.payload.id(payload).header(macula_gateway_clients::message::QOS_HEADER, "2");
        publish(&gateway.node, &gateway.rights(), message, Ingress::Request).await.unwrap();
    }
    let (anna, _) = gateway.attach("a", persistent()).await;
    anna.subscribe(wanted("meter", QoS::AtLeastOnce)).await.unwrap();
    assert_eq!(texts(&next(&anna, 1).await), ["2"]);

    for expected in ["1", "2"] {
        let late = observer.recv().await.unwrap();
        let message = Arc::new(macula_gateway_clients::message::Routed::received(&late).0);
        let incoming = crate::delivery::Incoming {
            message,
            qos: QoS::AtLeastOnce,
            retain: false,
            identifiers: Arc::default(),
        };
        anna.session.state.lock().take(incoming, &late);
        assert_eq!(texts(&next(&anna, 1).await), [expected]);
    }
}
