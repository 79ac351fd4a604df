//! The backlogs for a node that has lost its disk, and is rebuilt with the same or a new id.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::Realm;
use macula_pubsub::{Scope, ScopeRules};
use macula_stream::{DropReason, DurableError, GATEWAY_SUBSCRIPTION, Parked, RenamedSite};
use macula_testkit::wait_until;
use tokio::time::sleep;

use crate::mesh::{Mesh, Node, backlog, id, next, publish, subscribe};

const SITE: u16 = 1;
const OLD: u16 = 2;
const NEW: u16 = 3;

/// Starts a site and the old server. Both servers have the same name.
async fn fleet() -> (Mesh, Node, Node) {
    let mut mesh = Mesh::new(1);
    mesh.servers = [(OLD, "cloud"), (NEW, "cloud")].into();
    let site = mesh.start(SITE);
    let old = mesh.start(OLD);
    mesh.connect(OLD, SITE).await;
    (mesh, site, old)
}

async fn lose_old_server(mesh: &mut Mesh, topics: &[&str]) {
    mesh.cut_power(OLD).await;
    mesh.disks.remove(&OLD);
    for topic in topics {
        publish(mesh.node(SITE), topic, topic).await.unwrap();
    }
}

async fn rebuild(mesh: &mut Mesh, n: u16) -> Node {
    let new = mesh.start(n);
    mesh.connect(n, SITE).await;
    new
}

#[tokio::test(start_paused = true)]
async fn a_rebuilt_server_inherits_the_subscriptions_that_it_has_too() {
    let (mut mesh, site, old) = fleet().await;
    for name in ["archive", "other", "narrowed"] {
        subscribe(&old, name, "meter.#").await;
    }
    lose_old_server(&mut mesh, &["meter.a"]).await;
    let new = rebuild(&mut mesh, NEW).await;
    let mut archive = subscribe(&new, "archive", "meter.#").await;
    subscribe(&new, "narrowed", "meter.b").await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(next(&mut archive).await, "meter.a");
    let waiting = site.backlogs().into_iter().filter(|it| it.owner == id(OLD) && it.messages == 1);
    assert_eq!(waiting.map(|it| it.name).collect::<Vec<_>>(), ["narrowed", "other"]);
    assert_eq!(backlog(&new, "other").unwrap().owner_name.as_deref(), Some("cloud"));
}

#[tokio::test(start_paused = true)]
async fn a_server_with_the_same_name_keeps_its_subscription_during_an_outage() {
    let (mut mesh, site, old) = fleet().await;
    subscribe(&old, "archive", "meter.#").await;
    let new = rebuild(&mut mesh, NEW).await;
    subscribe(&new, "archive", "meter.#").await;
    sleep(Duration::from_secs(90)).await;
    lose_old_server(&mut mesh, &["meter.a"]).await;
    sleep(Duration::from_secs(30)).await;
    mesh.cut_power(NEW).await;
    rebuild(&mut mesh, NEW).await;
    sleep(Duration::from_secs(30)).await;
    assert!(
        site.backlogs().iter().any(|it| it.owner == id(OLD) && it.messages == 1 && it.moved_to.is_none())
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_with_its_old_key_gets_the_parked_backlog() {
    let (mut mesh, site, old) = fleet().await;
    subscribe(&old, "archive", "meter.#").await;
    lose_old_server(&mut mesh, &["meter.a"]).await;
    let new = rebuild(&mut mesh, OLD).await;
    sleep(Duration::from_secs(60)).await;
    let parked = backlog(&site, "archive").unwrap();
    assert_eq!((parked.messages, parked.parked), (1, Some(Parked::Unknown)));
    assert_eq!(next(&mut subscribe(&new, "archive", "meter.#").await).await, "meter.a");
}

#[tokio::test(start_paused = true)]
async fn the_messages_for_lost_sessions_are_copied_to_the_rebuilt_gateway() {
    let (mut mesh, site, old) = fleet().await;
    let realm = Realm::default();
    let name = GATEWAY_SUBSCRIPTION.parse().unwrap();
    old.set_proxy_patterns(&realm, &["meter.#".parse().unwrap()]).await.unwrap();
    lose_old_server(&mut mesh, &["meter.a", "meter.b"]).await;
    let new = rebuild(&mut mesh, NEW).await;
    assert!(new.take_over(&realm, id(OLD), &name).await.is_err(), "no client has subscribed");

    new.set_proxy_patterns(&realm, &["meter.b".parse().unwrap()]).await.unwrap();
    let mut sessions = new.attach_proxy(&realm).unwrap();
    new.take_over(&realm, id(OLD), &name).await.unwrap();
    assert_eq!(next(&mut sessions).await, "meter.b");
    let is_forwarded = || site.backlogs().iter().map(|it| it.messages).sum::<u64>() == 2;
    wait_until("the acknowledgement of the copy", is_forwarded).await;
    assert!(site.backlogs().iter().any(|it| it.messages == 2), "other clients may still return");

    site.discard(&realm, id(OLD), &name).await.unwrap();
    assert!(site.backlogs().iter().all(|it| it.messages == 0));
    publish(&site, "meter.b", "later").await.unwrap();
    assert_eq!(next(&mut sessions).await, "later");
}

#[tokio::test(start_paused = true)]
async fn a_restored_gateway_keeps_the_messages_of_forgotten_sessions_until_they_are_claimed() {
    for had_sessions in [true, false] {
        let (mut mesh, site, old) = fleet().await;
        let realm = Realm::default();
        let patterns = ["alarm", "meter.a", "meter.b"].map(|it| it.parse().unwrap());
        if had_sessions {
            old.set_proxy_patterns(&realm, &patterns[..1]).await.unwrap();
        }
        let backup = mesh.disks[&OLD].after_power_cut(&mut mesh.rng);
        old.set_proxy_patterns(&realm, &patterns).await.unwrap();
        lose_old_server(&mut mesh, &["meter.a", "alarm", "meter.b"]).await;
        mesh.disks.insert(OLD, backup);
        let restored = rebuild(&mut mesh, OLD).await;
        restored.set_proxy_patterns(&realm, &patterns[..1]).await.unwrap();
        assert_eq!(next(&mut restored.attach_proxy(&realm).unwrap()).await, "alarm");
        wait_until("the site is drained", || site.backlogs().iter().all(|it| it.messages == 0)).await;
        restored.sync().await.unwrap();
        mesh.cut_power(OLD).await;

        let restored = rebuild(&mut mesh, OLD).await;
        let unclaimed =
            || backlog(&restored, "_unclaimed.gateway-sessions").map(|it| (it.messages, it.parked));
        assert_eq!(unclaimed(), Some((2, Some(Parked::Unclaimed))));
        let mut sessions = restored.attach_proxy(&realm).unwrap();
        // Two clients have had the first pattern.
        for (pattern, left) in [(1, Some(1)), (2, None), (1, None)] {
            restored.claim_for_proxy(&realm, &patterns[pattern..=pattern], true);
            assert_eq!(next(&mut sessions).await, patterns[pattern].as_str());
            wait_until("the claim is counted", || unclaimed().map(|it| it.0) == left).await;
        }
        assert!(restored.losses().is_empty() && site.losses().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_subscription_gets_its_later_pattern_s_messages_once_and_the_rest_expires() {
    let (mut mesh, _site, old) = fleet().await;
    let mut limits = mesh.limits;
    limits.expiry = Duration::from_secs(300);
    old.set_limits(limits);
    subscribe(&old, "archive", "alarm").await;
    let backup = mesh.disks[&OLD].after_power_cut(&mut mesh.rng);
    subscribe(&old, "archive", "meter.#").await;
    lose_old_server(&mut mesh, &["meter.a", "meter.b"]).await;
    mesh.disks.insert(OLD, backup);
    let restored = rebuild(&mut mesh, OLD).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(next(&mut subscribe(&restored, "archive", "meter.a").await).await, "meter.a");

    let archive = subscribe(&restored, "archive", "meter.a").await;
    sleep(2 * limits.expiry).await;
    let losses = Vec::from_iter(restored.losses().iter().map(|it| (it.reason, it.messages)));
    assert_eq!((archive.queued(), losses), (0, vec![(DropReason::Expired, 1)]));
}

#[tokio::test(start_paused = true)]
async fn a_running_gateway_keeps_its_backlog() {
    let (mut mesh, _site, old) = fleet().await;
    let realm = Realm::default();
    let new = rebuild(&mut mesh, NEW).await;
    for gateway in [&old, &new] {
        gateway.set_proxy_patterns(&realm, &["meter.#".parse().unwrap()]).await.unwrap();
    }
    let moved = new.take_over(&realm, id(OLD), &GATEWAY_SUBSCRIPTION.parse().unwrap()).await;
    assert_eq!(moved, Err(DurableError::NotMovable));
}

#[tokio::test(start_paused = true)]
async fn a_new_board_collects_for_the_old_one_s_clients_until_the_expiry() {
    const SERVER: u16 = 1;
    let realm = Realm::default();
    let van = |member| {
        let mut rules = ScopeRules::default();
        rules.import = vec!["lamp".parse().unwrap(), "valve".parse().unwrap()];
        let scope = Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", rules).unwrap();
        scope.meet(id(member));
        Some(Arc::new(scope))
    };
    let patterns = ["sites.van.lamp", "sites.van.valve"].map(|it| it.parse().unwrap());
    let mut mesh = Mesh::new(1);
    mesh.limits.expiry = Duration::from_hours(25);
    let server = mesh.start(SERVER);
    mesh.scope = van(OLD);
    rebuild(&mut mesh, OLD).await.set_proxy_patterns(&realm, &patterns).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    mesh.cut_power(OLD).await;
    mesh.scope = van(NEW);
    let new = rebuild(&mut mesh, NEW).await;
    new.set_proxy_patterns(&realm, &patterns[..1]).await.unwrap();
    server.assign(&realm, id(OLD), &GATEWAY_SUBSCRIPTION.parse().unwrap(), id(NEW)).await.unwrap();
    let mut sessions = new.attach_proxy(&realm).unwrap();
    sleep(Duration::from_mins(61)).await;
    new.claim_for_proxy(&realm, &patterns[..1], true);
    // A claim also copies the messages that arrive meanwhile, which a gateway detects as duplicates.
    new.claims_granted().await;
    for pattern in &patterns {
        publish(&server, pattern.as_str(), pattern.as_str()).await.unwrap();
        assert_eq!(next(&mut sessions).await, pattern.as_str());
    }
    mesh.cut_power(SERVER).await;

    sleep(Duration::from_hours(23)).await;
    new.claim_for_proxy(&realm, &patterns, true);
    assert_eq!(next(&mut sessions).await, "sites.van.valve", "the lamp has had its commands");
    sleep(Duration::from_hours(1)).await;
    assert!(!new.is_replacement(&realm) && new.losses().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_older_card_gets_a_backlog_that_arrives_ahead_of_its_sites_new_name() {
    let realm = Realm::default();
    let named = |name| {
        let mut rules = ScopeRules::default();
        rules.import = vec!["#".parse().unwrap()];
        let scope = Scope::new(Realm::default(), &"sites".parse().unwrap(), name, rules).unwrap();
        scope.meet(id(OLD));
        Some(Arc::new(scope))
    };
    let mut mesh = Mesh::new(1);
    let server = mesh.start(SITE);
    let mut cards = Vec::new();
    for name in ["van", "bus"] {
        mesh.scope = named(name);
        let pattern = format!("sites.{name}.lamp").parse().unwrap();
        rebuild(&mut mesh, OLD).await.set_proxy_patterns(&realm, &[pattern]).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        cards.push(mesh.disks[&OLD].after_power_cut(&mut mesh.rng));
        mesh.cut_power(OLD).await;
    }
    publish(&server, "sites.bus.lamp", "on").await.unwrap();

    mesh.disks.insert(OLD, cards.remove(0));
    mesh.scope = named("van");
    let clone = rebuild(&mut mesh, OLD).await;
    let mut sessions = clone.attach_proxy(&realm).unwrap();
    sleep(Duration::from_secs(10)).await;
    let mut site = RenamedSite::default();
    site.nodes = vec![id(OLD)];
    site.prefixes = ["sites.bus", "sites.van"].map(|it| it.parse().unwrap()).into();
    clone.set_renamed_sites(vec![site]);
    assert_eq!(next(&mut sessions).await, "on");
}

#[tokio::test(start_paused = true)]
async fn a_third_board_gets_the_backlog_that_the_second_had_yet_to_take_over() {
    const THIRD: u16 = 4;
    let realm = Realm::default();
    let name = GATEWAY_SUBSCRIPTION.parse().unwrap();
    let mut mesh = Mesh::new(1);
    let server = mesh.start(SITE);
    let mut board = None;
    for (number, command) in [(OLD, "first"), (NEW, "second"), (THIRD, "third")] {
        let started = rebuild(&mut mesh, number).await;
        started.set_proxy_patterns(&realm, &["lamp".parse().unwrap()]).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        if number == THIRD {
            board = Some(started);
        } else {
            mesh.cut_power(number).await;
            publish(&server, "lamp", command).await.unwrap();
        }
    }
    server.assign(&realm, id(OLD), &name, id(NEW)).await.unwrap();
    server.assign(&realm, id(NEW), &name, id(THIRD)).await.unwrap();
    let mut sessions = board.as_ref().unwrap().attach_proxy(&realm).unwrap();
    assert_eq!([next(&mut sessions).await, next(&mut sessions).await], ["first", "second"]);
}
