//! A remote configuration change is confirmed while the site can be reached, and rolled back otherwise.

use std::fs;
use std::time::Duration;

use macula::config::ConfigEdit;
use macula::diagnostics::Verdict;
use macula::mesh::Invite;
use macula::testing::{Injected, LineFaults, MemoryUdp};
use macula::{Node, NodeBuilder, StartError};
use macula_testkit::{reserve_addr, wait_until_within};
use macula_transport::Router;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const SERVER: &str = "203.0.113.1:4000";
const TIMEOUT: &str = "rpc.default_timeout";

/// A public server that holds the mesh's key, and a site behind a NAT.
struct Fleet {
    dir: TempDir,
    server: Node,
    site: Node,
    server_network: MemoryUdp,
    site_network: MemoryUdp,
}

fn builder(dir: &TempDir, name: &str) -> NodeBuilder {
    Node::builder().name(name).data_dir(dir.path().join(name)).on_this_runtime()
}

async fn start(dir: &TempDir, name: &str, network: &MemoryUdp) -> Node {
    let builder =
        builder(dir, name).injected(Injected { network: Some(network.clone()), ..Injected::default() });
    let builder = match name {
        "server" => builder.listen(SERVER),
        _ => builder.listen("192.168.1.2:0").seed(SERVER),
    };
    builder.start().await.unwrap()
}

impl Fleet {
    async fn start(home: Router) -> Self {
        // Enrolment needs real sockets, and so the real clock.
        let dir = TempDir::new().unwrap();
        let server = builder(&dir, "server").listen("127.0.0.1:0").start().await.unwrap();
        server.operator().mesh().create("field", Vec::new()).await.unwrap();
        for name in ["site", "laptop"] {
            let ticket = server.operator().mesh().invite(Invite::default()).await.unwrap().to_string();
            builder(&dir, name).listen("127.0.0.1:0").ticket(&ticket).start().await.unwrap().shutdown().await;
        }
        server.shutdown().await;
        tokio::time::pause();

        let internet = MemoryUdp::default();
        let mut open = Router::home([203, 0, 113, 1].into());
        open.translates = false;
        open.forwards_to = Some(SERVER.parse().unwrap());
        let server_network = internet.site(open);
        let site_network = internet.site(home);
        let server = start(&dir, "server", &server_network).await;
        let site = start(&dir, "site", &site_network).await;
        // tidy: allow(sleep): time is paused by now
        sleep(Duration::from_secs(30)).await;
        Self { dir, server, site, server_network, site_network }
    }

    fn change_site(&self, edit: ConfigEdit) {
        self.site.operator().edit_config(&edit.requested_by(self.server.node_id())).unwrap();
    }

    async fn restart_site(&mut self) {
        self.site.shutdown().await;
        self.site = start(&self.dir, "site", &self.site_network).await;
    }
}

fn home() -> Router {
    Router::home([198, 51, 100, 1].into())
}

/// Waits for the end of the trial, and returns its duration in seconds.
async fn trial(node: &Node) -> u64 {
    let started = Instant::now();
    assert!(!node.operator().config_on_trial().is_empty());
    let has_ended = || node.operator().config_on_trial().is_empty();
    wait_until_within(Duration::from_secs(300), "the trial ends", has_ended).await;
    started.elapsed().as_secs()
}

async fn warning(node: &Node) -> Option<String> {
    let mut checks = node.operator().health_report().await.checks.into_iter();
    checks.find(|check| check.name == "config" && check.verdict != Verdict::Ok).map(|check| check.message)
}

fn shown(node: &Node, key: &str) -> String {
    let entry = node.operator().get_config(key).unwrap();
    format!("{} {}", entry.value, entry.origin)
}

#[tokio::test]
async fn harmless_changes_are_confirmed_in_both_directions() {
    let mut symmetric = home();
    symmetric.randomises_ports = true;
    let mut fleet = Fleet::start(symmetric).await;
    fleet.change_site(ConfigEdit::save([(TIMEOUT, "2s"), ("node.metered", "true")]));
    assert!(trial(&fleet.site).await <= 10);
    let edit = ConfigEdit::set([(TIMEOUT, "3s")]).requested_by(fleet.site.node_id());
    fleet.server.operator().edit_config(&edit).unwrap();
    assert!(trial(&fleet.server).await <= 10);
    assert_eq!(warning(&fleet.server).await, None);

    fleet.restart_site().await;
    assert_eq!(fleet.site.operator().config_on_trial(), ["node.metered"]);
    assert!(trial(&fleet.site).await <= 10);
    assert_eq!(
        [shown(&fleet.site, TIMEOUT), shown(&fleet.site, "node.metered")],
        ["\"2s\" saved", "true saved"]
    );
    assert_eq!(warning(&fleet.site).await, None);
}

#[tokio::test]
async fn policy_that_locks_the_operator_out_is_rolled_back_at_once() {
    let mut fleet = Fleet::start(home()).await;
    let policy = fleet.dir.path().join("policy.toml");
    fs::write(&policy, "[everybody]\nsubscribe = [\"#\"]\n").unwrap();
    fleet.change_site(ConfigEdit::save([("security.policy_file", policy.display())]));
    assert!(fleet.site.operator().check_remote_admin(fleet.server.node_id()).is_err());
    assert!(trial(&fleet.site).await <= 5);
    for _ in 0..2 {
        assert_eq!(fleet.site.operator().check_remote_admin(fleet.server.node_id()), Ok(()));
        assert!(warning(&fleet.site).await.unwrap().contains("`security.policy_file` was rolled back"));
        fleet.restart_site().await;
    }
    fleet.change_site(ConfigEdit::set([(TIMEOUT, "2s")]));
    assert_eq!(warning(&fleet.site).await, None);
}

#[tokio::test]
async fn wrong_advertised_address_is_rolled_back_although_the_connection_stays() {
    let fleet = Fleet::start(home()).await;
    let edit = ConfigEdit::save([("node.advertise", "203.0.113.99:4000")]).requested_by(fleet.site.node_id());
    fleet.server.operator().edit_config(&edit).unwrap();
    let took = trial(&fleet.server).await;
    assert_eq!(shown(&fleet.server, "node.advertise"), "[] default");
    assert!((55..=75).contains(&took), "{took}");
    assert_eq!(fleet.site.members().len(), 2);
}

#[tokio::test]
async fn change_is_not_confirmed_through_the_requesters_laptop() {
    let fleet = Fleet::start(home()).await;
    fleet.site.shutdown().await;
    let laptop = start(&fleet.dir, "laptop", &fleet.site_network).await;
    let faults = LineFaults::default();
    let network = Some(fleet.site_network.clone());
    let injected = Injected { network, line_faults: Some(faults.clone()), ..Injected::default() };
    let site = builder(&fleet.dir, "site").injected(injected).listen("192.168.1.3:0").seed(SERVER);
    let site = site.start().await.unwrap();
    wait_until_within(Duration::from_secs(60), "the site has met the laptop", || site.members().len() == 3)
        .await;
    faults.cut(SERVER.parse().unwrap());
    let relay = || site.operator().path_to(&fleet.server.node_id()).and_then(|path| path.relay);
    wait_until_within(Duration::from_secs(120), "the laptop relays", || relay() == Some(laptop.node_id()))
        .await;

    site.operator().edit_config(&ConfigEdit::save([(TIMEOUT, "2s")]).requested_by(laptop.node_id())).unwrap();
    trial(&site).await;
    assert_eq!(shown(&site, TIMEOUT), "\"5s\" default");
}

#[tokio::test]
async fn trial_continues_after_a_restart() {
    let mut fleet = Fleet::start(home()).await;
    fleet.change_site(ConfigEdit::save([(TIMEOUT, "2s")]));
    fleet.server_network.change_router(|router| router.blocks = |_| true);
    fleet.restart_site().await;
    assert!((55..=75).contains(&trial(&fleet.site).await));
    assert_eq!(shown(&fleet.site, TIMEOUT), "\"5s\" default");
    fleet.restart_site().await;
    assert_eq!(shown(&fleet.site, TIMEOUT), "\"5s\" default");
}

#[tokio::test]
async fn key_that_keeps_the_site_out_of_the_mesh_is_rolled_back_with_a_restart() {
    let mut fleet = Fleet::start(home()).await;
    fleet.change_site(ConfigEdit::save([("quic.alpn", "other/1")]));
    fleet.restart_site().await;
    let restart = CancellationToken::new();
    let requested = restart.clone();
    fleet.site.operator().on_restart(move || {
        requested.cancel();
        Ok(())
    });
    assert!((175..=195).contains(&trial(&fleet.site).await));
    assert!(restart.is_cancelled());
    fleet.restart_site().await;
    wait_until_within(Duration::from_secs(30), "the site is back", || fleet.site.members().len() == 2).await;
    assert!(warning(&fleet.site).await.unwrap().contains("`quic.alpn` was rolled back"));
}

#[tokio::test]
async fn saved_address_that_is_taken_is_left_out_of_the_next_start() {
    let dir = TempDir::new().unwrap();
    let start = || builder(&dir, "site").listen("127.0.0.1:0").start();
    let taken = reserve_addr();
    let _socket = std::net::UdpSocket::bind(taken).unwrap();
    let node = start().await.unwrap();
    node.operator().edit_config(&ConfigEdit::save([("node.address", taken)])).unwrap();
    assert!(node.operator().restart().unwrap_err().contains("restart that program"));
    node.shutdown().await;
    assert!(matches!(start().await, Err(StartError::SavedConfig(_))));
    let node = start().await.unwrap();
    assert!(warning(&node).await.unwrap().contains("`node.address` is not used"));
}

#[tokio::test]
async fn address_that_a_start_could_neither_bind_nor_leave_out_is_not_saved() {
    let dir = TempDir::new().unwrap();
    let node = builder(&dir, "site").listen("0.0.0.0:0").start().await.unwrap();
    let save = |address: String| {
        node.operator().edit_config(&ConfigEdit::save([("node.address", address.as_str())]))
    };
    let refusal = save("192.0.2.1:4000".into()).unwrap_err();
    assert!(refusal.to_string().contains("could not listen there"), "{refusal}");
    save(format!("127.0.0.1:{}", node.listen_addrs()[0].port())).unwrap();
}

#[tokio::test]
async fn node_never_starts_without_its_saved_policy() {
    let dir = TempDir::new().unwrap();
    let start = || builder(&dir, "site").listen("127.0.0.1:0").start();
    let policy = dir.path().join("policy.toml");
    fs::write(&policy, "[everybody]\nsubscribe = [\"#\"]\n").unwrap();
    let node = start().await.unwrap();
    node.operator().edit_config(&ConfigEdit::save([("security.policy_file", policy.display())])).unwrap();
    node.shutdown().await;
    fs::remove_file(&policy).unwrap();
    let node = start().await.unwrap();
    assert!(node.publish("door", "open").await.is_err());
    assert!(node.operator().policy().trouble.unwrap().contains("policy.toml"));
    let last_good = node.operator().data_dir().unwrap().join("last-good");
    node.shutdown().await;

    fs::remove_dir_all(last_good).unwrap();
    assert!(start().await.unwrap_err().to_string().contains("policy.toml"));
}
