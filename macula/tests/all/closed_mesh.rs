//! Closed meshes through the public API: enrolment, renewal, rotation and revocation.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use macula::authorization::Policy;
use macula::diagnostics::Health;
use macula::mesh::Invite;
use macula::pubsub::SubscribeOptions;
use macula::{Call, Config, Decode, Node, NodeBuilder, Subscription};
use macula_proto::{Clock as _, Signer as _, SystemClock, UnixMillis};
use macula_testkit::{in_time, reserve_addr, wait_until};
use macula_transport::{Authority, Claims, Identity, certificates_pem};

use crate::support::{addr_of, loopback};

fn builder(dir: &Path, name: &str) -> NodeBuilder {
    loopback().name(name).data_dir(dir.join(name))
}

/// Like [`builder`], but reserves the port so that the node can later restart at the same address.
fn restartable(dir: &Path, name: &str) -> NodeBuilder {
    builder(dir, name).listen(&reserve_addr().to_string())
}

/// Starts a node on a reserved port and creates a mesh whose certificates are valid for `lifetime`.
async fn issuer(dir: &Path, lifetime: &str) -> Node {
    let node = restartable(dir, "issuer").set("security.certificate_life", lifetime).start().await.unwrap();
    node.operator().mesh().create("home", Vec::new()).await.unwrap();
    node
}

async fn invited(dir: &Path, name: &str, by: &Node, invite: Invite, lifetime: &str) -> Node {
    let ticket = by.operator().mesh().invite(invite).await.unwrap().to_string();
    let builder = restartable(dir, name).ticket(&ticket).set("security.certificate_life", lifetime);
    let node = builder.start().await.unwrap();
    node.joined().await.unwrap();
    node
}

/// Receives consecutive numbers until the end marker. Returns the missing numbers, and the count of messages
/// dropped because the subscriber lagged.
async fn missing(mut messages: Subscription, last: Arc<AtomicBool>) -> (Vec<u64>, u64) {
    let mut next = 0;
    let mut missing = Vec::new();
    loop {
        let message = in_time("the next message", messages.recv()).await.expect("the node is running");
        if message.text().unwrap() == "end" {
            assert!(last.load(Relaxed), "the end marker arrived before it was sent");
            return (missing, messages.lagged());
        }
        let number: u64 = message.text().unwrap().parse().unwrap();
        missing.extend(next..number);
        next = number + 1;
    }
}

/// For 50 nodes, run `MESH_NODES=50 cargo nextest run -p macula closing_a_busy_mesh`.
#[tokio::test(flavor = "multi_thread")]
async fn closing_a_busy_mesh_loses_no_message() {
    let count = std::env::var("MESH_NODES").map_or(6, |nodes| nodes.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let first = builder(dir.path(), "first").start().await.unwrap();
    let entry = addr_of(&first);
    let mut others = Vec::new();
    let mut receivers = Vec::new();
    let is_finished = Arc::new(AtomicBool::new(false));
    for at in 1..count {
        let node = builder(dir.path(), &format!("n{at}")).seed(&entry).start().await.unwrap();
        node.joined().await.unwrap();
        receivers.push(tokio::spawn(missing(node.subscribe("numbers").await.unwrap(), is_finished.clone())));
        others.push(node);
    }
    wait_until("all nodes have joined", || first.members().len() == count).await;

    let publisher = first.clone();
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let publishing = tokio::spawn(async move {
        let mut number = 0u64;
        while !stopped.load(Relaxed) {
            let published = publisher.publish("numbers", number.to_string()).await.unwrap();
            assert_eq!(published.peers, count - 1, "{number}: {published:?}");
            number += 1;
            // tidy: allow(sleep): limits the publish rate
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        number
    });
    let strangers = first.operator().mesh().create("home", Vec::new()).await.unwrap();
    assert_eq!(strangers.len(), count - 1);
    let ticket = first.operator().mesh().invite(Invite::new().count(count as u32)).await.unwrap().to_string();
    for node in &others {
        assert!(first.operator().mesh().close(false).await.is_err(), "a member has no certificate yet");
        node.operator().mesh().join(&ticket).await.unwrap();
    }
    wait_until("all nodes have certificates", || {
        first.operator().mesh().info().unwrap().strangers.is_empty()
    })
    .await;
    first.operator().mesh().close(false).await.unwrap();
    wait_until("all nodes see the mesh as closed", || {
        others.iter().all(|node| node.operator().mesh().info().unwrap().is_closed)
    })
    .await;
    // Connections made before the mesh was closed are replaced within seconds.
    // tidy: allow(sleep): keeps publishing over the new connections
    tokio::time::sleep(Duration::from_secs(1)).await;
    stop.store(true, Relaxed);
    let sent = publishing.await.unwrap();
    is_finished.store(true, Relaxed);
    first.publish("numbers", "end").await.unwrap();
    for receiver in receivers {
        assert_eq!(receiver.await.unwrap(), (Vec::new(), 0), "{sent} messages were sent");
    }
    let stranger = loopback().start().await.unwrap();
    assert!(stranger.join(&entry).await.is_err());
    eprintln!("{count} nodes, {sent} messages to each");
}

/// For 100 nodes, run `MESH_NODES=100 cargo nextest run -p macula concurrent_enrolments`.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_enrolments_all_succeed() {
    let count: u32 = std::env::var("MESH_NODES").map_or(12, |nodes| nodes.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1d").await;
    let ticket = first.operator().mesh().invite(Invite::new().count(count)).await.unwrap().to_string();
    let mut starting = tokio::task::JoinSet::new();
    for at in 0..count {
        let builder = builder(dir.path(), &format!("n{at}")).ticket(&ticket);
        starting.spawn(async move { builder.start().await.unwrap() });
    }
    let _nodes = starting.join_all().await;
    wait_until("all nodes have joined", || first.members().len() == 1 + count as usize).await;
    assert_eq!(
        first.operator().mesh().invitations()[0].used.len(),
        count as usize,
        "each use should be counted once"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_when_the_issuer_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "3s").await;
    let second = invited(dir.path(), "second", &first, Invite::new().authority(), "3s").await;
    let member = invited(dir.path(), "member", &first, Invite::new().role("sensor"), "3s").await;
    let expires = || member.operator().mesh().certificate().unwrap().expires;
    let before = expires();
    first.shutdown().await;
    wait_until("the second issuer has renewed the certificate", || expires().0 > before.0 + 3_000).await;
    assert_eq!(member.operator().mesh().certificate().unwrap().roles, ["sensor"]);
    assert!(
        second.operator().mesh().info().unwrap().holds_key
            && !member.operator().mesh().info().unwrap().holds_key
    );
    assert_eq!(member.members().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn mesh_created_offline_announces_that_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("first").display().to_string();
    let config = Config::builder().set("node.data_dir", data).set("node.address", "127.0.0.1:0").build();
    let config = config.unwrap();
    macula::mesh::create(&config, "home", &[]).unwrap();
    let node = Node::start(config).await.unwrap();
    wait_until("the CA certificate and the closing statement are known", || {
        node.operator().metrics().contains("macula_notices_known 2\n")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_expired_certificate_rejoins() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "2s").await;
    let member = invited(dir.path(), "member", &first, Invite::new(), "2s").await;
    let ends = Instant::now() + Duration::from_secs(3);
    member.shutdown().await;
    drop(member);
    wait_until("the certificate has expired", || Instant::now() > ends).await;
    // Restart without the ticket. The node finds the issuer from its saved state.
    let member = builder(dir.path(), "member").start().await.unwrap();
    member.joined().await.unwrap();
    wait_until("both nodes see each other", || first.members().len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_node_renews_at_a_rebuilt_server() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "2s").await;
    let member = invited(dir.path(), "member", &first, Invite::new(), "2s").await;
    let key = first.operator().mesh().export(true).await.unwrap();
    let addr = addr_of(&first);
    for node in [member, first] {
        node.shutdown().await;
    }
    let ends = Instant::now() + Duration::from_secs(3);
    wait_until("the certificate has expired", || Instant::now() > ends).await;
    let rebuilt = builder(dir.path(), "rebuilt").listen(&addr).start().await.unwrap();
    rebuilt.operator().mesh().import(&key).await.unwrap();
    let _member = builder(dir.path(), "member").start().await.unwrap();
    wait_until("the member has rejoined", || rebuilt.members().len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_is_replaced_while_the_mesh_runs() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1h").await;
    let second = invited(dir.path(), "second", &first, Invite::new().authority(), "1h").await;
    let member = invited(dir.path(), "member", &first, Invite::new(), "1h").await;
    let before = first.operator().mesh().info().unwrap().fingerprint;
    first.operator().mesh().rotate().await.unwrap();
    assert!(first.operator().mesh().rotate().await.is_err(), "only one rotation may be in progress");
    wait_until("all nodes have new certificates", || first.operator().mesh().outdated().is_empty()).await;
    first.operator().mesh().retire_former().await.unwrap();
    wait_until("all nodes use the new authority", || {
        let info = [&second, &member].map(|node| node.operator().mesh().info().unwrap());
        info.iter().all(|info| info.fingerprint != before && info.is_closed)
    })
    .await;
    // The second issuer has received the new key.
    let late = invited(dir.path(), "late", &second, Invite::new(), "1h").await;
    wait_until("all nodes see each other", || late.members().len() == 4 && first.members().len() == 4).await;
    let backup = first.operator().mesh().export(true).await.unwrap();
    assert!(member.operator().mesh().export(true).await.is_err());
    member.operator().mesh().import(&backup).await.unwrap();
    assert!(member.operator().mesh().info().unwrap().holds_key);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_admitted_by_isolated_issuer_rejoins_after_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1h").await;
    let for_second = first.operator().mesh().invite(Invite::new().authority()).await.unwrap().to_string();
    let second = restartable(dir.path(), "second").ticket(&for_second).start().await.unwrap();
    second.joined().await.unwrap();
    let [first_at, second_at] = [&first, &second].map(addr_of);
    first.shutdown().await;
    let for_late = second.operator().mesh().invite(Invite::new().role("sensor")).await.unwrap().to_string();
    let late = builder(dir.path(), "late").ticket(&for_late).start().await.unwrap();
    late.joined().await.unwrap();
    late.shutdown().await;
    second.shutdown().await;

    let first = builder(dir.path(), "issuer").listen(&first_at).start().await.unwrap();
    first.operator().mesh().rotate().await.unwrap();
    first.operator().mesh().retire_former().await.unwrap();
    let second = builder(dir.path(), "second").listen(&second_at).ticket(&for_second);
    let _second = second.start().await.unwrap();
    wait_until("the second issuer has rejoined", || first.members().len() == 2).await;
    let late = builder(dir.path(), "late").ticket(&for_late).start().await.unwrap();
    wait_until("the node admitted by the second issuer has rejoined", || first.members().len() == 3).await;
    assert_eq!(late.operator().mesh().certificate().unwrap().roles, ["sensor"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leaked_key_is_useless_after_emergency_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1h").await;
    let holder = Invite::new().role("sensor").authority();
    let second = invited(dir.path(), "second", &first, holder, "1h").await;
    let asleep = invited(dir.path(), "asleep", &first, Invite::new(), "1h").await;
    let entry = addr_of(&first);
    asleep.shutdown().await;
    drop(asleep);
    let copy = first.operator().mesh().export(true).await.unwrap();
    first.operator().mesh().rotate_at_once().await.unwrap();
    wait_until("the former authority is retired", || {
        !first.operator().mesh().info().unwrap().believes_former
    })
    .await;
    wait_until("the second issuer has dropped its key", || {
        !second.operator().mesh().info().unwrap().holds_key
    })
    .await;
    assert_eq!(second.operator().mesh().certificate().unwrap().roles, ["sensor"]);
    assert!(!dir.path().join("second/mesh/authority.key").exists());

    let data = dir.path().join("copy").display().to_string();
    let config = Config::builder().set("node.data_dir", data).set("node.address", "127.0.0.1:0").build();
    let config = config.unwrap();
    macula::mesh::import(&config, &copy).unwrap();
    let with_copy = Node::start(config).await.unwrap();
    assert!(with_copy.join(&entry).await.is_err(), "certificates from the old key are refused");

    let _asleep = builder(dir.path(), "asleep").start().await.unwrap();
    wait_until("the offline node has rejoined without a ticket", || first.members().len() == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_determines_realms() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1h").await;
    let realm = "factory".parse().unwrap();
    let invite = || Invite::new().realm("default".parse().unwrap()).realm("factory".parse().unwrap());
    let member = invited(dir.path(), "member", &first, invite(), "1h").await;
    assert!(member.operator().realms().contains(&realm) && member.operator().realms().len() == 2);
    let ticket = first.operator().mesh().invite(invite()).await.unwrap().to_string();
    let other = builder(dir.path(), "other").ticket(&ticket).realm("office").start().await;
    let refusal = other.unwrap_err().to_string();
    assert!(
        refusal.contains("this node's certificate is valid only for these realms: default, factory"),
        "{refusal}"
    );
    let without_dir = loopback().ticket(&ticket).start().await;
    assert!(without_dir.unwrap_err().to_string().contains("needs a data directory"));
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_drops_announcements_and_new_ticket_readmits() {
    let dir = tempfile::tempdir().unwrap();
    let first = issuer(dir.path(), "1d").await;
    let second = invited(dir.path(), "second", &first, Invite::new(), "1d").await;
    let third = invited(dir.path(), "third", &first, Invite::new(), "1d").await;
    wait_until("all nodes have joined", || [&first, &second].iter().all(|node| node.members().len() == 3))
        .await;
    let _rooms = third.subscribe("home.*").await.unwrap();
    let _registration = third.register("who", |_: Call| async { macula::reply("third") }).await.unwrap();
    assert_eq!(second.publish("home.kitchen", "1").await.unwrap().peers, 1);
    assert_eq!(second.operator().providers("who").await.unwrap().len(), 1);

    assert!(
        !first.operator().mesh().revoke(third.node_id()).await.unwrap(),
        "the revoked node should not hold the CA key"
    );
    wait_until("the revoked node is removed", || {
        [&first, &second].iter().all(|node| node.members().len() == 2)
    })
    .await;
    assert_eq!(second.publish("home.kitchen", "2").await.unwrap().peers, 0);
    assert_eq!(second.operator().providers("who").await.unwrap().len(), 0);
    wait_until(
        "the node reports its revocation",
        || matches!(third.operator().health(), Health::Unhealthy(why) if why.contains("revoked")),
    )
    .await;

    let ticket = first.operator().mesh().invite(Invite::new()).await.unwrap().to_string();
    third.operator().mesh().join(&ticket).await.unwrap();
    wait_until("the node has rejoined", || second.members().len() == 3).await;
    assert!(first.operator().mesh().revoked().is_empty());
}

/// Stops a node and returns its address.
async fn stop(node: Node) -> String {
    let addr = addr_of(&node);
    node.shutdown().await;
    addr
}

async fn ticket_for(issuer: &Node, invite: Invite) -> String {
    issuer.operator().mesh().invite(invite).await.unwrap().to_string()
}

fn roles(node: &Node) -> Vec<String> {
    node.operator().mesh().certificate().unwrap().roles
}

/// Copies the identity of the node `van` without leaving a sign of the copy, as cloning its card does.
fn clone_van(dir: &Path) {
    std::fs::create_dir_all(dir.join("clone/mesh")).unwrap();
    for file in
        ["node.key", "node.name", "mesh/node.pem", "mesh/authorities.pem", "mesh/closed", "mesh/ticket"]
    {
        std::fs::copy(dir.join("van").join(file), dir.join("clone").join(file)).unwrap();
    }
}

fn assert_taken_for_copy(error: &dyn std::error::Error) {
    assert!(error.to_string().contains("may be a copy"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_of_a_running_node_redeems_no_ticket() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let server = issuer(dir, "30d").await;
    let van = invited(dir, "van", &server, Invite::new().role("sensor"), "30d").await;
    // tidy: allow(sleep): of two processes that start within half a second, either may count as the original
    tokio::time::sleep(Duration::from_secs(1)).await;
    clone_van(dir);
    let clone = || builder(dir, "clone").name("van");
    let ticket = ticket_for(&server, Invite::new().scope("shop")).await;
    assert_taken_for_copy(&clone().ticket(&ticket).start().await.unwrap_err());
    let clone = clone().start().await.unwrap();
    assert_taken_for_copy(&clone.operator().mesh().join(&ticket).await.unwrap_err());

    van.operator().mesh().renew().await.unwrap();
    assert_eq!(roles(&van), ["sensor"]);
    assert_eq!(roles(&builder(dir, "shop").ticket(&ticket).start().await.unwrap()), ["scope.shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_does_not_move_an_offline_node_out_of_its_scope() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let server = issuer(dir, "30d").await;
    stop(invited(dir, "van", &server, Invite::new().scope("van"), "30d").await).await;
    clone_van(dir);
    let promotion = ticket_for(&server, Invite::new().scope("van").role("operator")).await;
    assert_taken_for_copy(&builder(dir, "clone").ticket(&promotion).start().await.unwrap_err());
    let clone = || builder(dir, "clone").name("van");
    let ticket = ticket_for(&server, Invite::new().scope("shop")).await;
    assert_taken_for_copy(&clone().ticket(&ticket).start().await.unwrap_err());

    // Nothing tells this command from a deliberate move.
    let clone = clone().start().await.unwrap();
    clone.operator().mesh().join(&ticket).await.unwrap();
    stop(clone).await;
    let van = builder(dir, "van").seed(&addr_of(&server)).start().await.unwrap();
    wait_until("the van has joined", || van.members().len() == 2).await;
    let error = van.operator().mesh().renew().await.unwrap_err().to_string();
    assert!(error.contains("a copy of this node"), "{error}");
    assert_eq!(roles(&van), ["scope.van"]);
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn copied_files_change_their_roles_only_after_a_confirmation() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let server = issuer(dir, "30d").await;
    stop(invited(dir, "van", &server, Invite::new(), "30d").await).await;
    std::fs::write(dir.join("van/node.key.stamp"), "1").unwrap();
    let ticket = ticket_for(&server, Invite::new().role("operator")).await;
    assert_taken_for_copy(&builder(dir, "van").ticket(&ticket).start().await.unwrap_err());

    let copy = builder(dir, "van").seed(&addr_of(&server)).start().await.unwrap();
    wait_until("a member has admitted the copy", || copy.operator().copy_warning().is_none()).await;
    assert_taken_for_copy(&copy.operator().mesh().join(&ticket).await.unwrap_err());
    copy.operator().resume_after_restore().await.unwrap();
    copy.operator().mesh().join(&ticket).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_redeems_a_new_ticket_but_no_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let server = issuer(dir, "30d").await;
    let roles_with = async |ticket: &str| {
        let barn = builder(dir, "barn").ticket(ticket).start().await.unwrap();
        let roles = roles(&barn);
        barn.shutdown().await;
        roles
    };
    let first = ticket_for(&server, Invite::new().role("sensor")).await;
    let second = ticket_for(&server, Invite::new().scope("barn")).await;
    assert_eq!(roles_with(&first).await, ["sensor"]);
    assert_eq!(roles_with(&second).await, ["scope.barn"]);
    assert_eq!(roles_with(&first).await, ["scope.barn"]);
    let list = dir.join("barn/mesh/superseded");
    std::fs::remove_file(&list).unwrap();
    assert_eq!(roles_with(&first).await, ["scope.barn"]);
    assert!(list.exists(), "the next start should not wait for the issuer");
    assert_eq!(roles_with(&ticket_for(&server, Invite::new()).await).await, ["scope.barn"]);
}

/// Gives a stopped node a certificate issued by a clock that is off by `days`.
fn misdate(dir: &Path, name: &str, backup: &str, days: i64) {
    let authority = Authority::from_pem(backup.as_bytes(), backup.as_bytes()).unwrap();
    let path = dir.join(name).join("mesh/node.pem");
    let own = Identity::load(&path, dir.join(name).join("node.key")).unwrap();
    let date =
        |days: i64| UnixMillis(SystemClock::default().unix().0.saturating_add_signed(days * 86_400_000));
    let claims = Claims::of(&own.chain()[0]).unwrap();
    let certificate = authority.certify(&own.secret().public_key(), &claims, date(days), date(days + 30));
    std::fs::write(path, certificates_pem(&[certificate.unwrap()])).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_from_a_wrong_clock_are_replaced() {
    for days in [365, -365] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let first = issuer(dir, "30d").await;
        let member = invited(dir, "member", &first, Invite::new().role("sensor"), "30d").await;
        let backup = first.operator().mesh().export(true).await.unwrap();
        stop(member).await;
        let addr = stop(first).await;
        for name in ["issuer", "member"] {
            misdate(dir, name, &backup, days);
        }
        let first = builder(dir, "issuer").listen(&addr).start().await.unwrap();
        let member = builder(dir, "member").start().await.unwrap();
        wait_until("both nodes have rejoined", || first.members().len() == 2).await;
        assert_eq!(member.operator().mesh().certificate().unwrap().roles, ["sensor"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ticket_readmits_a_node_whose_revocation_is_postdated() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let addr = stop(issuer(dir, "30d").await).await;
    // Simulate an issuer that once signed a certificate while its clock was far ahead.
    let far_ahead = "4000000000000\n";
    std::fs::write(dir.join("issuer/mesh/issued"), far_ahead).unwrap();
    let first = builder(dir, "issuer").listen(&addr).start().await.unwrap();
    let old = first.operator().mesh().invite(Invite::new()).await.unwrap().to_string();
    let unused = first.operator().mesh().invite(Invite::new()).await.unwrap().to_string();
    let member = builder(dir, "member").ticket(&format!("> “{old}”.")).start().await.unwrap();
    member.joined().await.unwrap();
    member.operator().mesh().join(&old).await.unwrap();
    first.operator().mesh().revoke(member.node_id()).await.unwrap();
    wait_until(
        "the node reports its revocation",
        || matches!(member.operator().health(), Health::Unhealthy(why) if why.contains("revoked")),
    )
    .await;
    for ticket in [&old, &unused] {
        let refusal = member.operator().mesh().join(ticket).await.unwrap_err().to_string();
        assert!(refusal.contains("revoked and needs a new ticket"), "{refusal}");
    }
    let new = first.operator().mesh().invite(Invite::new()).await.unwrap().to_string();
    member.operator().mesh().join(&new).await.unwrap();
    wait_until("the node has rejoined", || first.members().len() == 2).await;
    assert!(member.operator().mesh().certificate().unwrap().expires.0 < 4_000_000_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_with_own_issuer_catches_up_with_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let first = issuer(dir, "30d").await;
    let second = invited(dir, "second", &first, Invite::new().authority(), "30d").await;
    let member = invited(dir, "member", &first, Invite::new(), "30d").await;
    wait_until("all nodes have joined", || [&second, &member].iter().all(|node| node.members().len() == 3))
        .await;
    stop(member).await;
    let second_addr = stop(second).await;
    first.operator().mesh().rotate().await.unwrap();
    let rotated = first.operator().mesh().info().unwrap().fingerprint;
    let first_addr = stop(first).await;

    let second = builder(dir, "second").listen(&second_addr).seed(&first_addr).start().await.unwrap();
    let member = builder(dir, "member").seed(&second_addr).start().await.unwrap();
    wait_until("the other partition has formed", || member.members().len() == 2).await;
    let first = builder(dir, "issuer").listen(&first_addr).seed(&second_addr).start().await.unwrap();
    let all = [&first, &second, &member];
    let is_merged = |node: &&Node| {
        node.members().len() == 3 && node.operator().mesh().info().unwrap().fingerprint == rotated
    };
    wait_until("the partitions have merged", || all.iter().all(is_merged)).await;
    wait_until("all nodes have new certificates", || first.operator().mesh().outdated().is_empty()).await;
}

#[tokio::test]
async fn misplaced_ticket_is_rejected_and_redacted() {
    let ticket = format!("macula1{}", "qx7hrw3nkd5zmvt2".repeat(6));
    let wrapped = format!("> {}\n> {}", &ticket[..50], &ticket[50..]);
    let as_host = format!("{}.example", &ticket[..50]);
    let mut errors = Vec::new();
    for key in ["bootstrap.seeds", "node.name", "node.data_dir", "node.tags", "log.level", &ticket] {
        for value in [&ticket, &wrapped, &as_host, &format!("invite={ticket}")] {
            errors.push(Config::builder().set(key, value).build().unwrap_err().to_string());
        }
    }
    let unquoted = format!("[bootstrap]\nticket = {ticket}\n");
    errors.push(Config::builder().text("macula.toml", &unquoted).build().unwrap_err().to_string());
    let node = loopback().start().await.unwrap();
    for value in [&ticket, &wrapped, &as_host] {
        errors.push(node.join(value).await.unwrap_err().to_string());
    }
    for error in errors {
        assert!(error.contains("ticket") && !error.contains("hrw3"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deployed_policy_reaches_offline_and_new_nodes_without_its_signer() {
    const POLICY: &str = "[role.authority]\nadmin = \"operator\"\n[everybody]\npublish = [\"home.#\"]\n";
    let dir = tempfile::tempdir().unwrap();
    let server = issuer(dir.path(), "30d").await;
    let carrier = invited(dir.path(), "carrier", &server, Invite::default(), "30d").await;
    let van = invited(dir.path(), "van", &server, Invite::default(), "30d").await;
    van.shutdown().await;
    server.operator().deploy_policy(POLICY, false).await.unwrap();

    let new = invited(dir.path(), "new", &server, Invite::default(), "30d").await;
    new.operator().set_config("security.policy_from_mesh", "true").unwrap();
    let enforcing = || server.operator().policy_deployment().unwrap().enforced_by;
    wait_until("the new node enforces it", || enforcing() == [new.node_id()]).await;
    wait_until("the carrier has it", || carrier.operator().policy_deployment().is_some()).await;
    assert!(carrier.operator().policy().policy.is_none(), "it has not opted in");
    new.shutdown().await;
    server.shutdown().await;

    let following = || builder(dir.path(), "van").set("security.policy_from_mesh", "true");
    let van = following().seed(&addr_of(&carrier)).start().await.unwrap();
    wait_until("the van enforces it", || van.operator().policy().policy.is_some()).await;
    van.shutdown().await;
    carrier.shutdown().await;

    let van = following().start().await.unwrap();
    assert!(van.publish("office.door", "open").await.is_err(), "it is in force from the start");
    van.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_publishes_once_it_knows_whether_a_policy_is_deployed() {
    let dir = tempfile::tempdir().unwrap();
    let server = issuer(dir.path(), "30d").await;
    let first_publish = async |name| {
        let ticket = server.operator().mesh().invite(Invite::default()).await.unwrap().to_string();
        let new = builder(dir.path(), name).ticket(&ticket).set("security.policy_from_mesh", "true");
        let new = new.start().await.unwrap();
        let published = new.publish_retained(macula::Publish::new("office.door", "open").unwrap()).await;
        new.shutdown().await;
        published
    };
    first_publish("early").await.unwrap();
    server.operator().deploy_policy("[role.authority]\nadmin = \"operator\"\n", false).await.unwrap();
    let refusal = first_publish("late").await.unwrap_err().to_string();
    assert!(refusal.contains("no rule"), "{refusal}");
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_that_would_stop_plugins_or_procedures_is_recognised() {
    use macula::plugin::{PluginInfo, PluginStatus};

    let dir = tempfile::tempdir().unwrap();
    let server = issuer(dir.path(), "30d").await;
    let mut plugin = PluginInfo::default();
    plugin.name = "copy".into();
    plugin.mesh_wide = true;
    plugin.spec.on = vec!["meter.#".into(), "spare".into()];
    plugin.spec.single = true;
    plugin.nodes.insert(server.node_id().to_string(), PluginStatus::default());
    let plugins = [plugin];
    let complete = [
        "[all_nodes]",
        "subscribe = ['#']",
        "publish = ['#']",
        "elect = ['$plugins.#']",
        "log = ['$plugins.#']",
        "state = ['$plugins.#']",
        "[user.'plugin:copy']",
        "subscribe = ['meter.east']",
        "publish = ['copy.out']",
    ];
    let without = |omitted: &str| {
        let lines: Vec<&str> = complete.into_iter().filter(|line| *line != omitted).collect();
        server.operator().policy_warnings(&Policy::parse("policy", &lines.join("\n")).unwrap(), &plugins)
    };
    assert_eq!(without(""), [""; 0]);
    for (omitted, effect, cause) in [
        (complete[1], "`copy` would stop on", r#"the node lacks `subscribe = ["meter.#"]`"#),
        (complete[2], "`copy` would lose its outputs on", "the node lacks `publish`"),
        (complete[3], "`copy` would stop on", r#"`elect = ["$plugins.#"]`"#),
        (complete[5], "could not be updated", r#"`state = ["$plugins.#"]`"#),
        (complete[7], "`copy` would stop:", r#"`[user."plugin:copy"]` lacks `subscribe = ["meter.#"]`"#),
        (complete[8], "`copy` would lose its outputs:", "lacks `publish`"),
    ] {
        let found = without(omitted);
        assert!(matches!(&found[..], [only] if only.contains(effect) && only.ends_with(cause)), "{found:?}");
    }

    let _echo = server.register("echo", |_: Call| async { macula::reply("echo") }).await.unwrap();
    assert_eq!(without(""), ["this node would stop serving `echo`: it lacks `register`"]);
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_that_would_stop_messages_is_recognised() {
    let dir = tempfile::tempdir().unwrap();
    let server = issuer(dir.path(), "30d").await;
    let options = SubscribeOptions::default().durable("archive").unwrap();
    let _archive = server.subscribe_durable(server.realm(), "meter.#", options).await.unwrap();
    let check = |text: &str| server.operator().disruptions(&Policy::parse("policy", text).unwrap());
    let forgetful = check("[all_nodes]\nsubscribe = [\"#\"]\n");
    assert!(matches!(&forgetful[..], [only] if only.contains("`archive`")), "{forgetful:?}");
    let nodes = "[role.authority]\nsubscribe = [\"#\"]\ndurable = [\"meter.east\"]\n";
    assert_eq!(check(nodes), [""; 0]);

    server.operator().proxy().advertise();
    wait_until("the gateway is advertised", || check(nodes).iter().any(|it| it.contains("[all_users]")))
        .await;
    assert_eq!(check(&format!("{nodes}[all_users]\npublish = [\"tele/{{client}}/#\"]\n")), [""; 0]);
    server.shutdown().await;
}
