//! Sessions that go from gateway to gateway.

use super::*;
use crate::router::{Origin, Routed};
use crate::session::Incoming;

impl Gateway {
    /// So many in one mesh, once all know of each other.
    async fn many(count: usize) -> Vec<Self> {
        let mut gateways = vec![Self::new().await];
        while gateways.len() < count {
            gateways.push(Self::beside(&gateways[0]).await);
        }
        until(|| gateways.iter().all(|gateway| gateway.sessions.copies().others() == count - 1)).await;
        gateways
    }

    /// Whether it knows of anna's session.
    fn knows(&self, id: &str) -> bool {
        self.sessions.known(&SessionName { user: "anna".into(), id: id.into() }).is_some()
    }

    /// How much of anna's session waits there; `None`: it has no copy that lacks nothing.
    fn copied(&self, id: &str) -> Option<usize> {
        let session = self.sessions.known(&SessionName { user: "anna".into(), id: id.into() })?;
        let state = session.state.lock();
        state.copy.is_whole_copy().then(|| state.queue.len())
    }
}

/// Waits until a session with so many messages is at as many gateways as it should.
async fn until_copied(gateways: &[Gateway], id: &str, messages: usize) {
    let copies = 2.min(gateways.len() - 1);
    until(|| gateways.iter().filter(|gateway| gateway.copied(id) == Some(messages)).count() >= copies).await;
}

#[tokio::test]
async fn a_client_goes_on_at_gateways_that_never_heard_of_it() {
    let mut gateways = Gateway::many(5).await;
    let (mut anna, _) = gateways[0].attach("a", lasting()).await;
    anna.subscribe(wanted("home.#", Quality::AtLeastOnce)).await.unwrap();
    let mut home = 0;
    for round in 0..4 {
        until_copied(&gateways, "a", round.min(1)).await;
        for n in 0..2 {
            let reached =
                gateways[0].publish("home.door", &format!("{round} {n}"), Quality::AtLeastOnce).await;
            assert_eq!(reached.missed, 0);
        }
        // Its last gateway is gone without a word of the session, and the next one has no copy, if there is such a one.
        std::mem::forget(anna);
        gateways.remove(home).node.shutdown().await;
        home = gateways.iter().position(|gateway| !gateway.knows("a")).unwrap_or(0);
        let (next_anna, resumed) = gateways[home].attach("a", lasting()).await;
        anna = next_anna;
        assert!(resumed.was_there, "round {round}");
        let earlier = (round > 0).then(|| format!("{} 1", round - 1));
        let expected: Vec<String> =
            earlier.into_iter().chain((0..2).map(|n| format!("{round} {n}"))).collect();
        let deliveries = next(&anna, expected.len()).await;
        assert_eq!(texts(&deliveries), expected, "round {round}");
        let last = deliveries.len() - 1;
        deliveries[..last].iter().for_each(|delivery| assert!(anna.taken(delivery.number)));
    }
}

#[tokio::test]
async fn a_gateway_that_comes_later_gets_what_waits() {
    let here = Gateway::new().await;
    let (anna, _) = here.attach("a", lasting()).await;
    anna.subscribe(wanted("home.#", Quality::AtLeastOnce)).await.unwrap();
    drop(anna);
    for n in 0..3 {
        here.publish("home.door", &n.to_string(), Quality::AtLeastOnce).await;
    }
    let there = Gateway::beside(&here).await;
    until(|| there.copied("a") == Some(3)).await;
    here.node.shutdown().await;
    let (anna, resumed) = there.attach("a", lasting()).await;
    assert!(resumed.was_there);
    assert_eq!(texts(&next(&anna, 3).await), ["0", "1", "2"]);
}

#[tokio::test]
async fn a_session_that_moves_leaves_its_groups_behind() {
    let gateways = Gateway::many(2).await;
    let [here, there] = &gateways[..] else { unreachable!("two") };
    let (anna, _) = here.attach("a", lasting()).await;
    let shared = Wanted { group: Some("workers".into()), ..wanted("jobs.#", Quality::AtLeastOnce) };
    anna.subscribe(shared).await.unwrap();
    until(|| there.copied("a") == Some(0)).await;
    let (anna, _) = there.attach("a", lasting()).await;
    for n in 0..10 {
        here.publish("jobs.new", &n.to_string(), Quality::AtLeastOnce).await;
    }
    let mut all = texts(&next(&anna, 10).await).iter().map(ToString::to_string).collect::<Vec<_>>();
    all.sort_unstable();
    assert_eq!(all, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

#[tokio::test]
async fn a_clean_start_ends_the_connection_of_its_name_at_any_gateway() {
    let gateways = Gateway::many(5).await;
    for (at, next) in gateways.iter().enumerate().skip(1) {
        let id = format!("device{at}");
        let clean = || SessionOptions { starts_clean: true, ..lasting() };
        let (earlier, _) = gateways[0].attach(&id, clean()).await;
        until_copied(&gateways, &id, 0).await;
        let _later = next.attach(&id, clean()).await;
        until(|| earlier.displaced().is_cancelled()).await;
    }
}

#[tokio::test]
async fn disk_and_copy_follow_each_change_of_a_subscription() {
    let dir = tempfile::tempdir().unwrap();
    let here = Gateway::at(dir.path()).await;
    let there = Gateway::beside(&here).await;
    let (anna, _) = here.attach("a", lasting()).await;
    for n in 0..20 {
        anna.subscribe(wanted(&format!("room.{n}"), Quality::AtLeastOnce)).await.unwrap();
    }
    for n in 2..20 {
        assert!(anna.unsubscribe(&format!("room.{n}").parse().unwrap(), None));
    }
    anna.subscribe(wanted("room.1", Quality::ExactlyOnce)).await.unwrap();
    let subscriptions = |gateway: &Gateway| {
        let session = gateway.sessions.known(&SessionName { user: "anna".into(), id: "a".into() })?;
        Some(session.state.lock().record().subscriptions)
    };
    let expected = subscriptions(&here);
    assert_eq!(expected.as_ref().map(Vec::len), Some(2));
    until(|| subscriptions(&there) == expected && there.copied("a") == Some(0)).await;
    for topic in ["room.0", "room.1", "room.2"] {
        here.publish(topic, topic, Quality::AtLeastOnce).await;
    }
    until(|| there.copied("a") == Some(2)).await;

    // The connection does not end first, which would tell of the whole session.
    std::mem::forget(anna);
    here.sessions.close().await;
    let next_dir = tempfile::tempdir().unwrap();
    std::fs::copy(dir.path().join("gateway.redb"), next_dir.path().join("gateway.redb")).unwrap();
    assert_eq!(subscriptions(&Gateway::at(next_dir.path()).await), expected);
}

#[tokio::test]
async fn a_session_that_is_over_leaves_no_subscription_on_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::at(dir.path()).await;
    for id in ["a", "b"] {
        let (anna, _) = gateway.attach(id, lasting()).await;
        anna.subscribe(wanted(id, Quality::AtLeastOnce)).await.unwrap();
    }
    assert_eq!(gateway.sessions.end("anna", Some("a")), 1);
    gateway.stop().await;
    let (_store, loaded) = Store::open(dir.path()).unwrap();
    let wanted = loaded.iter().flat_map(|loaded| loaded.record.subscriptions());
    assert_eq!(wanted.map(|wanted| wanted.pattern.to_string()).collect::<Vec<_>>(), ["b"]);
}

#[tokio::test]
async fn a_message_that_only_a_copy_has_reaches_the_client() {
    let gateways = Gateway::many(2).await;
    let [here, there] = &gateways[..] else { unreachable!("two") };
    let (anna, _) = here.attach("a", lasting()).await;
    anna.subscribe(wanted("home.#", Quality::ExactlyOnce)).await.unwrap();
    until(|| there.has_copy("a") && there.copied("a") == Some(0)).await;
    // As if the home had been too slow for its publisher.
    let origin = Origin { publisher: there.node.node_id(), epoch: 1, sequence: 1 };
    let message = Arc::new(Routed::new("home.door".parse().unwrap(), Payload::new("open"), origin));
    let copy = there.sessions.known(&SessionName { user: "anna".into(), id: "a".into() }).unwrap();
    copy.inherit(Incoming {
        message,
        quality: Quality::ExactlyOnce,
        retain: false,
        identifiers: Arc::default(),
    });
    there.sessions.compare(copy);
    until(|| anna.session.state.lock().queue.len() == 1).await;
    assert_eq!(texts(&next(&anna, 1).await), ["open"]);
}
