//! Deployment to several nodes.

use macula::authorization::Policy;
use macula::mesh::Invite;
use macula::plugin::{OBJECT_PREFIX, PluginError, PluginState};
use macula_testkit::{wait_for, wait_until};
use rand::{Rng as _, SeedableRng as _};

use crate::support::{Host, builder, counted, counter, faulty, forwarder, next, next_stored, spec};

async fn shut_down(hosts: impl IntoIterator<Item = &Host>) {
    futures_util::future::join_all(hosts.into_iter().map(|host| host.node.shutdown())).await;
}

/// Returns a forwarder with a custom section that cannot be compressed.
fn large_forwarder(bytes: usize) -> bytes::Bytes {
    let mut padding = vec![0; bytes];
    rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut padding);
    let size = bytes + 1;
    let header =
        [0, size as u8 | 0x80, (size >> 7) as u8 | 0x80, (size >> 14) as u8 | 0x80, (size >> 21) as u8, 0];
    [&forwarder(""), &header[..], &padding].concat().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_module_reaches_a_node_that_was_offline_which_then_starts_it_alone() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")().set("plugins.enabled", "false")).await;
    let site_builder = builder(dir.path(), "site");
    hub.invite(site_builder(), Invite::new()).await.node.shutdown().await;
    assert!(
        hub.plugins.deploy("copy", large_forwarder(3 << 20), spec("raw.t", "out")).await.unwrap().mesh_wide
    );

    let site = Host::start(site_builder()).await;
    site.wait_running("copy", 1).await;
    wait_for("the site's report", async || {
        let nodes = hub.plugins.list().await.unwrap().remove(0).nodes;
        let states: Vec<_> = nodes.values().map(|status| (status.node_name.as_str(), status.state)).collect();
        if states == [("site", PluginState::Running)] { Ok(()) } else { Err(nodes.clone()) }
    })
    .await;
    let log =
        wait_for("the site's log", async || hub.plugins.logs("copy", Some(site.node.node_id())).await).await;
    assert_eq!(log[0].text, "started version 1");
    shut_down([&hub, &site]).await;

    let site = Host::start(site_builder()).await;
    site.wait_running("copy", 1).await;
    let mut outputs = site.node.subscribe("out").await.unwrap();
    site.node.publish("raw.t", "offline").await.unwrap();
    assert_eq!(next(&mut outputs).await.payload, "offline");
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_that_fails_on_its_messages_is_reported_until_it_works_again() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")().set("plugins.enabled", "false")).await;
    let site = hub.invite(builder(dir.path(), "site")(), Invite::new()).await;
    hub.plugins.deploy("copy", faulty(), spec("raw.t", "out")).await.unwrap();
    site.wait_running("copy", 1).await;

    for (payload, expected) in [("trap", Some("`on_message` keeps failing (trap)")), ("ok", None)] {
        site.node.publish("raw.t", payload).await.unwrap();
        wait_for("the site's report", async || {
            let nodes = hub.plugins.list().await.unwrap().remove(0).nodes;
            let reported: Vec<_> = nodes.values().map(|status| status.failing.as_deref()).collect();
            if reported == [expected] { Ok(()) } else { Err(nodes.clone()) }
        })
        .await;
    }
    shut_down([&hub, &site]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_fails_on_one_node_leaves_the_previous_one_running_there() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")()).await;
    let small = builder(dir.path(), "small");
    let small = || small().set("plugins.memory_max", "64KiB");
    let site = hub.invite(small(), Invite::new()).await;
    hub.run("copy", forwarder(""), spec("raw.t", "out")).await;
    site.wait_running("copy", 1).await;

    let greedy =
        r#"(func (export "on_start") (result i32) (drop (memory.grow (i32.const 1))) (i32.const 0))"#;
    hub.run("copy", forwarder(greedy), spec("raw.t", "out")).await;
    let warning = "still runs version 1: version 2 failed to start: needs more than 65536 bytes";
    site.wait_warning(warning).await;
    site.node.shutdown().await;
    let site = Host::start(small()).await;
    site.wait_warning(warning).await;

    wait_for("the rollback", async || hub.plugins.rollback("copy").await).await;
    site.wait_running("copy", 3).await;
    wait_until("the warning ends", || site.plugins.problems().is_empty()).await;

    hub.plugins.remove("copy").await.unwrap();
    wait_until("the plugin stops", || site.plugins.statuses().is_empty()).await;
    assert_eq!(hub.node.state().objects(&format!("{OBJECT_PREFIX}module"), 0).await.unwrap(), []);
    shut_down([&hub, &site]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_mesh_deploys_nothing_to_other_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let a = Host::start(builder(dir.path(), "a")()).await;
    let b = Host::start(builder(dir.path(), "b")().seed(&a.node.listen_addrs()[0].to_string())).await;
    b.node.joined().await.unwrap();
    a.run("copy", forwarder(""), spec("raw.t", "out")).await;
    assert_eq!(b.node.state().objects("", 0).await.unwrap(), []);
    assert_eq!(b.plugins.list().await.unwrap(), []);
    shut_down([&a, &b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_and_replayed_deployments_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")()).await;
    let member = hub.invite(builder(dir.path(), "member")(), Invite::new()).await;
    let refusal = member.plugins.deploy("copy", forwarder(""), spec("raw.t", "out")).await.unwrap_err();
    assert!(
        matches!(&refusal, PluginError::Forbidden(why) if why.contains("role `operator`")),
        "{refusal:?}"
    );

    hub.run("copy", forwarder(""), spec("raw.t", "out.1")).await;
    member.wait_running("copy", 1).await;
    let catalog = member.node.state().map(&format!("{OBJECT_PREFIX}catalog")).await.unwrap();
    let first = catalog.mv("copy").get().remove(0);
    hub.run("copy", forwarder(""), spec("raw.t", "out.2")).await;
    member.wait_running("copy", 2).await;
    let refusal = wait_for("a refusal to show logs", async || {
        match member.plugins.logs("copy", Some(hub.node.node_id())).await {
            Err(PluginError::Unavailable(why)) => Err(why),
            result => Ok(result),
        }
    });
    assert!(matches!(refusal.await, Err(PluginError::Forbidden(_))));

    catalog.mv("copy").set(first.clone()).await.unwrap();
    catalog.mv("renamed").set(first).await.unwrap();
    hub.wait_warning("plugin `renamed`: it was signed for another plugin").await;
    catalog.mv("junk").set("junk").await.unwrap();
    hub.wait_warning("plugin `junk`: its signature is invalid").await;

    // The member's own policy lets it sign, but that does not bind the hub.
    let lax = "[all_nodes]\nadmin = \"operator\"\nstate = [\"$plugins.#\"]\nsubscribe = [\"#\"]\n";
    member.node.operator().set_policy(Some(Policy::parse("lax", lax).unwrap()));
    member.plugins.deploy("evil", forwarder(""), spec("raw.t", "out")).await.unwrap();
    hub.wait_warning("plugin `evil`: node member neither holds the mesh's key").await;
    let statuses = hub.plugins.statuses();
    assert_eq!(
        statuses.iter().map(|(name, it)| (name.as_str(), it.version)).collect::<Vec<_>>(),
        [("copy", Some(2))]
    );
    shut_down([&hub, &member]).await;
}

/// Returns a policy like that of a fleet, in which only the holders of the mesh's key are replicas.
fn fleet_policy() -> Policy {
    let text = "[role.authority]\nadmin = 'operator'\nstate = ['#']\n[all_nodes]\nstate = ['$plugins.#']\n\
                register = ['$gateway.plugin-logs.*']\n[everybody]\nsubscribe = ['#']\npublish = ['#']";
    Policy::parse("fleet", text).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_changes_neither_the_catalog_nor_another_status() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")().policy(fleet_policy())).await;
    let site = hub.invite(builder(dir.path(), "site")().policy(fleet_policy()), Invite::new()).await;
    hub.run("copy", forwarder(""), spec("raw.t", "out")).await;
    site.wait_running("copy", 1).await;
    let reports = async || hub.plugins.list().await.unwrap().pop().map(|plugin| plugin.nodes.len());
    wait_for("both reports", async || reports().await.filter(|count| *count == 2).ok_or("one is missing"))
        .await;

    let catalog = site.node.state().map(&format!("{OBJECT_PREFIX}catalog")).await.unwrap();
    let status =
        site.node.state().lww(&format!("{OBJECT_PREFIX}status.{}", hub.node.node_id())).await.unwrap();
    for refusal in [catalog.shared().delete().await, status.set("{}").await] {
        assert!(refusal.unwrap_err().to_string().contains("without being an operator"));
    }

    // The site's owner can lift its own policy, but not that of the hub.
    site.node.operator().set_policy(Some(Policy::parse("lax", "[all_nodes]\nstate = ['#']").unwrap()));
    for outcome in [
        catalog.shared().clone().on_replicas(1).delete().await,
        status.shared().clone().on_replicas(1).delete().await,
    ] {
        assert!(outcome.is_err(), "the hub has confirmed the change");
    }
    assert_eq!(reports().await, Some(2));
    assert_eq!(hub.node.state().map(&format!("{OBJECT_PREFIX}catalog")).await.unwrap().fields().len(), 1);
    shut_down([&hub, &site]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_has_lost_the_catalog_recovers_it_from_a_site() {
    let dir = tempfile::tempdir().unwrap();
    let hub_builder = builder(dir.path(), "hub");
    let hub_builder = || hub_builder().policy(fleet_policy()).set("plugins.enabled", "false");
    let hub = Host::founder(hub_builder()).await;
    let site = hub.invite(builder(dir.path(), "site")().policy(fleet_policy()), Invite::new()).await;
    hub.plugins.deploy("copy", forwarder(""), spec("raw.t", "out")).await.unwrap();
    site.wait_running("copy", 1).await;
    hub.node.shutdown().await;
    for entry in std::fs::read_dir(dir.path().join("hub")).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().starts_with("state.redb") {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }

    let hub = Host::start(hub_builder()).await;
    let catalog = hub.node.state().map(&format!("{OBJECT_PREFIX}catalog")).await.unwrap();
    wait_until("the catalog returns", || catalog.fields().len() == 1).await;
    shut_down([&hub, &site]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_operators_plugin_stops_and_resumes_when_another_adds_it() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")()).await;
    let laptop = builder(dir.path(), "laptop")().set("plugins.enabled", "false");
    let laptop = hub.invite(laptop, Invite::new().role("operator")).await;
    let mut archive = hub.archive("out").await;
    let mut options = spec("raw.t", "out");
    options.durable = true;
    wait_for("the deployment", async || laptop.plugins.deploy("counter", counter(), options.clone()).await)
        .await;
    hub.wait_running("counter", 1).await;
    hub.store("raw.t", "before").await;
    assert_eq!(counted(&next_stored(&mut archive).await), (1, "before".into()));

    laptop.node.shutdown().await;
    hub.node.operator().mesh().revoke(laptop.node.node_id()).await.unwrap();
    hub.wait_warning("is not running: version 1 was deployed by a node that is now revoked").await;
    hub.store("raw.t", "meanwhile").await;
    hub.run("counter", counter(), options).await;
    assert_eq!(counted(&next_stored(&mut archive).await), (2, "meanwhile".into()));
    hub.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_plugin_draws_no_messages_from_other_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")()).await;
    let site = hub.invite(builder(dir.path(), "site")(), Invite::new()).await;
    for (name, durable) in [("live", false), ("stored", true)] {
        let topic = format!("raw.{name}");
        let mut outputs = hub.node.subscribe(name).await.unwrap();
        let mut options = spec(&topic, name);
        options.local = true;
        options.durable = durable;
        hub.run(name, counter(), options).await;
        site.wait_running(name, 1).await;

        assert_eq!(site.node.publish(&topic, "site").await.unwrap().peers, 0);
        let output = next(&mut outputs).await;
        assert_eq!((output.publisher, counted(&output.payload)), (site.node.node_id(), (1, "site".into())));

        // Nor does it take those that arrive for another subscriber.
        let mut raw = hub.node.subscribe(&topic).await.unwrap();
        site.node.publish(&topic, "seen").await.unwrap();
        next(&mut raw).await;
        assert_eq!(counted(&next(&mut outputs).await.payload), (2, "seen".into()));
        hub.node.publish(&topic, "hub").await.unwrap();
        assert_eq!(counted(&next(&mut outputs).await.payload), (1, "hub".into()));
    }
    shut_down([&hub, &site]).await;
}

/// A hub that publishes and archives, and two nodes on which a single durable counter may run.
struct Pair {
    hub: Host,
    builders: [Box<dyn Fn() -> macula::NodeBuilder>; 2],
    _dir: tempfile::TempDir,
}

impl Pair {
    async fn start() -> (Self, [Host; 2]) {
        let dir = tempfile::tempdir().unwrap();
        let hub = Host::founder(builder(dir.path(), "hub")().set("plugins.enabled", "false")).await;
        // The hub stays the only voter, so that the candidates can stop in any combination.
        let builders = ["a", "b"].map(|name| -> Box<dyn Fn() -> _> {
            let builder = builder(dir.path(), name);
            Box::new(move || builder().set("platform.eligible", "false"))
        });
        let hosts =
            [hub.invite(builders[0](), Invite::new()).await, hub.invite(builders[1](), Invite::new()).await];
        (Self { hub, builders, _dir: dir }, hosts)
    }

    async fn deploy(&self) {
        let mut options = spec("raw.t", "out");
        options.durable = true;
        options.single = true;
        self.hub.plugins.deploy("counter", counter(), options).await.unwrap();
    }

    async fn wait_candidate(&self, host: &Host, state: PluginState) {
        host.wait_status("counter", |status| status.state == state).await;
        wait_until("the hub knows the subscription", || self.hub.has_backlog_for("counter", host)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_durable_plugin_fails_over_with_its_state_and_repeats_nothing() {
    let (pair, [a, b]) = Pair::start().await;
    let mut archive = pair.hub.archive("out").await;
    b.node.operator().set_config("plugins.enabled", "false").unwrap();
    pair.deploy().await;
    pair.wait_candidate(&a, PluginState::Running).await;
    b.node.operator().set_config("plugins.enabled", "true").unwrap();
    pair.wait_candidate(&b, PluginState::Standby).await;

    let mut exchange = async |numbers: std::ops::Range<u64>| {
        for number in numbers {
            pair.hub.store("raw.t", number).await;
            assert_eq!(counted(&next_stored(&mut archive).await), (number, number.to_string()));
        }
    };
    // More steps than the replicated journal retains.
    exchange(1..150).await;
    a.node.shutdown().await;
    exchange(150..160).await;

    let a = Host::start(pair.builders[0]()).await;
    pair.wait_candidate(&a, PluginState::Standby).await;
    let is_empty = |host: &Host| host.node.operator().backlogs().iter().all(|backlog| backlog.messages == 0);
    wait_until("the standby has discarded its backlog", || is_empty(&pair.hub) && is_empty(&a)).await;
    b.node.shutdown().await;
    exchange(160..162).await;
    assert_eq!(a.plugins.statuses()["counter"].counts.unwrap().inputs, 2);
    shut_down([&pair.hub, &a]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_gets_a_turn_for_messages_that_the_leader_never_had() {
    let (pair, [a, b]) = Pair::start().await;
    let mut archive = pair.hub.archive("out").await;
    b.node.operator().set_config("plugins.enabled", "false").unwrap();
    pair.deploy().await;
    pair.wait_candidate(&a, PluginState::Running).await;
    a.node.shutdown().await;
    pair.hub.store("raw.t", "only for a").await;

    b.node.operator().set_config("plugins.enabled", "true").unwrap();
    pair.wait_candidate(&b, PluginState::Running).await;
    pair.hub.store("raw.t", "for both").await;
    assert_eq!(counted(&next_stored(&mut archive).await), (1, "for both".into()));

    let a = Host::start(pair.builders[0]()).await;
    assert_eq!(counted(&next_stored(&mut archive).await), (2, "only for a".into()));
    pair.hub.store("raw.t", "last").await;
    assert_eq!(counted(&next_stored(&mut archive).await), (3, "last".into()));
    shut_down([&pair.hub, &a, &b]).await;
}

/// Otherwise the candidates of a `--single` plugin could end up in rival Raft groups.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_restarts_without_its_ticket_founds_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Host::founder(builder(dir.path(), "hub")()).await;
    let site_builder = builder(dir.path(), "site");
    let site = hub.invite(site_builder(), Invite::default()).await;
    site.node.shutdown().await;
    hub.node.shutdown().await;

    let site = Host::start(site_builder()).await;
    let appended = site.node.log("orders").unwrap().append("one chair").await;
    assert!(appended.is_err(), "{appended:?}");
    assert!(!site.node.operator().has_group_copy(&site.node.realm()));
}
