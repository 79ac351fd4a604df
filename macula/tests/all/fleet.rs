//! A server and the sites behind NAT that its fleet ticket has admitted.

use std::time::Duration;

use macula::backup::{BackupReader, RestoreOptions};
use macula::config::{ConfigEdit, Machine};
use macula::mesh::{BoardDecision, FleetTerms, Invite, MeshError};
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::WhenFull;
use macula::testing::{Injected, MemoryUdp, Router};
use macula::{Error, Node, NodeBuilder, Publish};
use macula_testkit::wait_until_within;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

const POLICY: &str = "
    [role.authority]
    admin = 'operator'
    publish = ['#']
    subscribe = ['#']
    durable = ['#']
    state = ['#']
    log = ['#']
    [role.laptop]
    publish = ['fleet/#']
    [all_nodes]
    publish = ['sites/{scope}/#']
    subscribe = ['sites/{scope}/#', 'fleet/#']
    durable = ['sites/{scope}/#', 'fleet/#']";

/// Time for a few heartbeats.
const SETTLED: Duration = Duration::from_secs(60);

struct Fleet {
    internet: MemoryUdp,
    data: TempDir,
    server: Node,
    sites: Vec<Node>,
}

fn builder(network: MemoryUdp, data: &TempDir, name: &str) -> NodeBuilder {
    let injected = Injected { network: Some(network), ..Injected::default() };
    let builder = Node::builder().name(name).data_dir(data.path().join(name)).injected(injected);
    builder.on_this_runtime().set("security.policy_from_mesh", "true").set("pubsub.direct_max", "2")
}

impl Fleet {
    async fn start(sites: u8) -> Self {
        let internet = MemoryUdp::default();
        let data = TempDir::new().unwrap();
        let server = builder(internet.clone(), &data, "server").listen("203.0.113.1:4000");
        let server =
            server.set("fleet.sites_may_refuse", "false").set("fleet.report", "true").start().await.unwrap();
        server.operator().mesh().create("fleet", Vec::new()).await.unwrap();
        server.operator().deploy_policy(POLICY, false).await.unwrap();
        let mut fleet = Self { internet, data, server, sites: Vec::new() };
        for n in 0..sites {
            let site = fleet.board(n, &format!("site{n}")).await;
            fleet.sites.push(site);
            // Until a server has met a private node, its directory refers all nodes to each other.
            sleep(Duration::from_secs(2)).await;
        }
        sleep(SETTLED).await;
        fleet
    }

    async fn board(&self, n: u8, site: &str) -> Node {
        self.board_builder(n, site).await.start().await.unwrap()
    }

    async fn board_builder(&self, n: u8, site: &str) -> NodeBuilder {
        let board = self.behind_nat(n, Invite::new().fleet(FleetTerms::default())).await;
        board.name(site).set("scope.enabled", "true").set("scope.shared", "fleet/#")
    }

    async fn behind_nat(&self, n: u8, invite: Invite) -> NodeBuilder {
        let ticket = self.server.operator().mesh().invite(invite).await.unwrap();
        let network = self.internet.site(Router::home([198, 51, 100, n + 1].into()));
        // Enrolment opens a socket of its own.
        network.set_as_default(&Handle::current());
        let builder = builder(network, &self.data, &format!("node{n}")).listen("192.168.1.2:4000");
        builder.set("bootstrap.ticket", ticket.to_string().as_str())
    }
}

/// Returns whether `node` has the member entry, the certificate and the durable subscription of `other`.
fn knowledge(node: &Node, other: &Node) -> [bool; 3] {
    let id = other.node_id();
    [
        node.members().iter().any(|member| member.id() == id),
        node.operator().mesh().scope_of(&id).is_some(),
        node.operator().backlogs().iter().any(|backlog| backlog.owner == id),
    ]
}

/// Publishes one message, at the first moment at which the node accepts it.
async fn publish_once_allowed(node: &Node, topic: &str) {
    let publish = async {
        while node.publish_acknowledged(Publish::new(topic, "first").unwrap(), SETTLED).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(SETTLED, publish).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sites_learn_of_each_other_once_the_policy_lets_them_talk() {
    let fleet = Fleet::start(3).await;
    let [van, shop, depot] = &fleet.sites[..] else { unreachable!() };
    let mut news = shop.durable_subscription("news", "fleet.#").await.unwrap();
    sleep(SETTLED).await;
    assert_eq!(knowledge(&fleet.server, shop), [true; 3]);
    assert_eq!([knowledge(van, shop), knowledge(depot, shop)], [[false; 3]; 2]);

    let policy = format!("{POLICY}\n[role.'scope.site2']\npublish = ['fleet/#']");
    fleet.server.operator().deploy_policy(&policy, false).await.unwrap();
    publish_once_allowed(depot, "fleet.news").await;
    timeout(SETTLED, news.recv()).await.unwrap().unwrap();
    wait_until_within(SETTLED, "the depot knows the shop", || knowledge(depot, shop) == [true; 3]).await;
    assert_eq!(knowledge(van, shop), [false; 3]);

    fleet.server.operator().deploy_policy(POLICY, true).await.unwrap();
    wait_until_within(SETTLED, "each site lists only the server", || {
        fleet.sites.iter().all(|site| site.members().len() == 2)
    })
    .await;
    assert_eq!(fleet.server.members().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn first_message_arrives_after_any_change_that_allows_it() {
    for policy in [
        Some(POLICY.replace("publish = ['sites/{scope}/#']", "publish = ['sites/{scope}/#', 'fleet/#']")),
        None,
    ] {
        let fleet = Fleet::start(2).await;
        let [van, shop] = &fleet.sites[..] else { unreachable!() };
        let mut news = shop.durable_subscription("news", "fleet.#").await.unwrap();
        sleep(SETTLED).await;
        assert_eq!(knowledge(van, shop), [false; 3]);
        let operator = fleet.server.operator();
        match policy {
            Some(policy) => operator.deploy_policy(&policy, false).await.unwrap(),
            None => {
                let ticket =
                    operator.mesh().invite(Invite::new().role("laptop").scope("site0")).await.unwrap();
                van.operator().mesh().join(&ticket.to_string()).await.unwrap();
            }
        }
        publish_once_allowed(van, "fleet.news").await;
        timeout(SETTLED, news.recv()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn site_with_its_own_policy_stores_its_first_message_for_the_others() {
    let fleet = Fleet::start(0).await;
    let file = fleet.data.path().join("own.toml");
    std::fs::write(&file, format!("{POLICY}\n[role.'scope.van']\npublish = ['fleet/#']")).unwrap();
    let start = async |n, name| {
        let board = fleet.board_builder(n, name).await.set("security.policy_from_mesh", "false");
        board.set("security.policy_file", file.to_str().unwrap()).start().await.unwrap()
    };
    let shop = start(0, "shop").await;
    let mut news = shop.durable_subscription("news", "fleet.#").await.unwrap();
    sleep(SETTLED).await;
    let van = start(1, "van").await;
    publish_once_allowed(&van, "fleet.news").await;
    timeout(SETTLED, news.recv()).await.unwrap().unwrap();
    wait_until_within(SETTLED, "the van knows the shop", || knowledge(&van, &shop) == [true; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn tree_spans_sites_that_do_not_list_each_other() {
    let fleet = Fleet::start(5).await;
    let laptop = fleet.behind_nat(9, Invite::new().role("laptop")).await.start().await.unwrap();
    let mut subscriptions = Vec::new();
    for site in &fleet.sites {
        subscriptions.push(site.subscribe("fleet.#").await.unwrap());
    }
    for _ in 0..4 {
        sleep(Duration::from_secs(15)).await;
        laptop.publish("fleet.firmware", "1.2").await.unwrap();
        for subscription in &mut subscriptions {
            timeout(SETTLED, subscription.recv()).await.unwrap().unwrap();
        }
    }
    assert_eq!(laptop.members().len(), 7);
    for site in &fleet.sites {
        assert_eq!(site.members().len(), 3);
        assert_eq!(site.operator().network().info.relays, [fleet.server.node_id().into()]);
        assert!(site.operator().trees().iter().any(|tree| tree.is_announced));
    }
}

#[tokio::test(start_paused = true)]
async fn server_warns_of_a_replaced_board_that_keeps_running() {
    let fleet = Fleet::start(1).await;
    let operator = fleet.server.operator();
    let old = fleet.sites[0].node_id();
    operator.mesh().decide(old, "site0", BoardDecision::Replace).await.unwrap();
    let new = fleet.board(1, "site0").await;
    sleep(SETTLED).await;
    let warns = async || {
        let warning = format!("reach nobody else: switch off {}", old.short());
        format!("{:?}", operator.health_report().await).contains(&warning)
    };
    assert!(!warns().await);
    operator.replace_site(old, new.node_id()).await.unwrap();
    sleep(SETTLED).await;
    assert!(warns().await);
}

#[tokio::test(start_paused = true)]
async fn revocation_is_on_disk_when_it_is_confirmed() {
    let fleet = Fleet::start(2).await;
    let operator = fleet.server.operator();
    let saved = || std::fs::read(fleet.data.path().join("server/notices")).unwrap();
    let [van, shop] = [0, 1].map(|n| fleet.sites[n].node_id());
    fleet.sites[1].shutdown().await;
    sleep(SETTLED).await;
    let before = saved();
    operator.mesh().revoke(van).await.unwrap();
    let between = saved();
    operator.retire_site(shop, false).await.unwrap();
    assert!(before != between && between != saved());

    let path = fleet.data.path().join("server/notices");
    operator.mesh().readmit(van).await.unwrap();
    std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(&path)).unwrap();
    let outcome = operator.mesh().revoke(van).await;
    assert!(matches!(outcome, Err(Error::Mesh(MeshError::Unsaved(_)))), "{outcome:?}");
    assert!(operator.mesh().is_revoked(&van));
}

#[tokio::test(start_paused = true)]
async fn restored_server_waits_for_the_holders_of_names_and_reports_a_duplicate() {
    for is_holder_online in [true, false] {
        let mut fleet = Fleet::start(0).await;
        std::fs::write(fleet.data.path().join("server/fleet.json"), "{}").unwrap();
        let mut backup = Vec::new();
        fleet.server.operator().backup().await.unwrap().write_to(&mut backup).unwrap();
        let original = fleet.board(0, "barn").await;
        sleep(SETTLED).await;
        if !is_holder_online {
            original.shutdown().await;
        }
        fleet.server.shutdown().await;
        drop(fleet.server);
        sleep(SETTLED).await;
        let target = fleet.data.path().join("restored");
        BackupReader::open(&*backup).unwrap().restore(&target, RestoreOptions::default()).unwrap();
        let server = builder(fleet.internet.clone(), &fleet.data, "restored").listen("203.0.113.1:4000");
        fleet.server = server.start().await.unwrap();

        let refusal = async |n| fleet.board_builder(n, "barn").await.start().await.unwrap_err().to_string();
        assert!(
            format!("{:?}", fleet.server.operator().health_report().await).contains("backup's fleet file")
        );
        assert!(refusal(1).await.contains("just restored"));
        sleep(2 * SETTLED).await;
        if is_holder_online {
            let refusal = refusal(2).await;
            assert!(refusal.contains("another site has this name"), "{refusal}");
            continue;
        }
        let operator = fleet.server.operator();
        let warns =
            async || format!("{:?}", operator.health_report().await).contains("under the name `barn`");
        let namesake = fleet.board(2, "barn").await;
        sleep(SETTLED).await;
        assert!(!warns().await);
        let network = fleet.internet.site(Router::home([198, 51, 100, 9].into()));
        let original = builder(network, &fleet.data, "node0").name("barn").set("scope.enabled", "true");
        let _original = original.listen("192.168.1.2:4000").start().await.unwrap();
        sleep(SETTLED).await;
        assert!(warns().await);
        operator.retire_site(namesake.node_id(), true).await.unwrap();
        assert!(!warns().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_chosen_name_never_stands_for_another_site_or_the_server() {
    let mut fleet = Fleet::start(2).await;
    let shop = fleet.sites.pop().unwrap();
    shop.shutdown().await;
    let mut van = fleet.sites.pop().unwrap();
    let id = van.node_id();
    for (router, claim, name) in [(1, "SITE1", "site0"), (2, "Server", "site0"), (3, "garage", "garage")] {
        van.shutdown().await;
        van = fleet.switch_on(0, router, claim).await;
        let operator = fleet.server.operator();
        let sites = operator.known_sites();
        let listed: Vec<_> = sites.iter().map(|site| (site.label().unwrap(), site.is_server)).collect();
        assert_eq!(listed, [("server", true), ("site0", false), ("site1", false)]);
        assert_eq!((sites[1].state.as_str(), sites[1].name.as_deref()), ("alive", Some(name)));
        assert_eq!((&*operator.names()[&id], &*operator.name_of(&id).unwrap()), (name, name));
        assert_eq!(operator.with_names(&id.short()), format!("{} (site0)", id.short()));
        assert!(operator.metrics().contains("macula_sites{state=\"alive\"} 1\n"));
    }

    let laptop = fleet.behind_nat(5, Invite::new()).await.name("site1").start().await.unwrap();
    sleep(SETTLED).await;
    let mesh = fleet.server.operator().mesh();
    assert_eq!(mesh.label_of(&laptop.node_id()), None);
    fleet.server.operator().retire_site(shop.node_id(), false).await.unwrap();
    assert_eq!(mesh.label_of(&laptop.node_id()).as_deref(), Some("site1"), "the name is free again");
    assert_eq!(mesh.label_with(&id, "site1").as_deref(), Some("site0"));
    mesh.rename_site("site0", "bus").await.unwrap();
    assert_eq!(mesh.label_with(&laptop.node_id(), "site0"), None, "an earlier name stays reserved");
}

fn copy_card(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir(to).unwrap();
    std::fs::set_permissions(to, from.metadata().unwrap().permissions()).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy_card(&entry.path(), &to.join(entry.file_name())),
            false => _ = std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap(),
        }
    }
}

impl Fleet {
    /// Enrols board 0 and stops it. Board 1 gets a copy of its card.
    async fn with_cloned_card() -> (Self, macula::NodeId) {
        let fleet = Self::start(0).await;
        let van =
            fleet.board_builder(0, "van").await.machine(Machine::new("van", "0")).start().await.unwrap();
        sleep(SETTLED).await;
        van.shutdown().await;
        copy_card(&fleet.data.path().join("node0"), &fleet.data.path().join("node1"));
        (fleet, van.node_id())
    }

    /// Starts an enrolled card under `name`. Each start needs a new `router`, since the earlier ones keep their addresses.
    async fn switch_on(&self, n: u8, router: u8, name: &str) -> Node {
        let network = self.internet.site(Router::home([198, 51, 101 + n, router].into()));
        let board = builder(network, &self.data, &format!("node{n}")).listen("192.168.1.2:4000").name(name);
        let board =
            board.set("scope.enabled", "true").set("scope.shared", "fleet/#").set("scope.export", "meter");
        let node = board.machine(Machine::new("van", &n.to_string())).start().await.unwrap();
        sleep(SETTLED).await;
        node
    }

    async fn restart_server(&mut self) {
        self.server.shutdown().await;
        self.internet.unbind("203.0.113.1:4000".parse().unwrap());
        self.server = builder(self.internet.clone(), &self.data, "server")
            .listen("203.0.113.1:4000")
            .start()
            .await
            .unwrap();
        sleep(2 * SETTLED).await;
    }

    /// Returns the number of the board that is connected to the server.
    fn connected_board(&self) -> Option<u8> {
        let address = self.server.operator().peers().pop()?.remote.ip().to_canonical().to_string();
        (0..2).find(|n| address.starts_with(&format!("198.51.{}.", 101 + n)))
    }
}

async fn asks_for_reset(node: &Node) -> bool {
    let report = format!("{:?}", node.operator().health_report().await);
    report.contains("clone of") && report.contains("fleet reset")
}

#[tokio::test(start_paused = true)]
async fn a_clone_stays_refused_while_the_original_is_off_until_it_is_adopted() {
    let (mut fleet, id) = Fleet::with_cloned_card().await;
    let van = fleet.switch_on(0, 1, "van").await;
    let clone = fleet.switch_on(1, 1, "van").await;
    assert!(
        asks_for_reset(&fleet.server).await && asks_for_reset(&clone).await && !asks_for_reset(&van).await
    );
    let refused = fleet.server.operator().mesh().adopt_clone(id).await.unwrap_err();
    assert!(refused.to_string().contains("is online"), "{refused}");

    van.shutdown().await;
    fleet.restart_server().await;
    sleep(10 * SETTLED).await;
    assert_eq!(fleet.connected_board(), None);
    assert_eq!(fleet.server.operator().known_sites()[1].clones.len(), 1);

    fleet.server.operator().mesh().adopt_clone(id).await.unwrap();
    fleet.restart_server().await;
    assert_eq!(fleet.connected_board(), Some(1));
    assert!(!asks_for_reset(&fleet.server).await && !asks_for_reset(&clone).await);
    let van = fleet.switch_on(0, 2, "van").await;
    assert_eq!((fleet.connected_board(), asks_for_reset(&van).await), (Some(1), true));
}

#[tokio::test(start_paused = true)]
async fn a_moved_card_works_without_a_warning_and_yields_if_its_original_returns() {
    let (mut fleet, _) = Fleet::with_cloned_card().await;
    let clone = fleet.switch_on(1, 1, "van").await;
    assert_eq!((fleet.connected_board(), asks_for_reset(&fleet.server).await), (Some(1), false));

    fleet.restart_server().await;
    let van = fleet.switch_on(0, 1, "van").await;
    assert_eq!((fleet.connected_board(), asks_for_reset(&fleet.server).await), (Some(0), true));
    assert!(fleet.server.operator().known_sites()[1].clones[0].served.is_some());
    let mut readings = fleet.server.subscribe("sites.van.#").await.unwrap();
    sleep(SETTLED).await;
    for (board, payload) in [(&clone, "of the clone"), (&van, "of the van")] {
        let _ = board.publish("sites.van.meter", payload).await;
    }
    assert_eq!(&timeout(SETTLED, readings.recv()).await.unwrap().unwrap().payload[..], b"of the van");

    clone.shutdown().await;
    sleep(4 * SETTLED).await;
    assert_eq!((fleet.connected_board(), asks_for_reset(&fleet.server).await), (Some(0), false));
}

#[tokio::test(start_paused = true)]
async fn full_backlog_of_a_site_refuses_no_publisher_at_the_server() {
    let fleet = Fleet::start(1).await;
    let options = SubscribeOptions::default().durable("hog").unwrap();
    let options = options.when_full(WhenFull::Refuse).backlog_bytes_max(64 << 10);
    drop(fleet.sites[0].subscribe_durable(fleet.server.realm(), "fleet.#", options).await.unwrap());
    sleep(SETTLED).await;
    fleet.sites[0].shutdown().await;
    for _ in 0..20 {
        let firmware = Publish::new("fleet.firmware", vec![7; 10_000]).unwrap();
        fleet.server.publish_acknowledged(firmware, SETTLED).await.unwrap();
    }
    let backlog = fleet.server.operator().backlogs().into_iter().find(|it| it.name == "hog").unwrap();
    assert!(backlog.dropped > 0, "{backlog:?}");
}

#[tokio::test(start_paused = true)]
async fn value_that_would_stop_the_next_start_is_not_saved() {
    let fleet = Fleet::start(1).await;
    let site = &fleet.sites[0];
    for (key, value, cause) in [
        ("scope.name", "bus", "certificate is for the scope `site0`"),
        ("scope.enabled", "false", "would be lost"),
    ] {
        let refusal = site.operator().edit_config(&ConfigEdit::save([(key, value)])).unwrap_err();
        assert!(refusal.to_string().contains(cause), "{refusal}");
        assert_eq!(
            site.operator().get_config_at_next_start(key).map(|it| it.value),
            site.operator().config().get(key)
        );
    }
    site.operator().edit_config(&ConfigEdit::save([("scope.name", "site0")])).unwrap();
    let without_scope = macula::Config::default();
    let refusal = macula::diagnostics::check_restart(site, &without_scope).unwrap_err();
    assert!(refusal.to_string().contains("lacks the section `scope`"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn waiting_board_begins_its_health_with_what_it_waits_for() {
    let fleet = Fleet::start(1).await;
    let mut approved = FleetTerms::default();
    approved.needs_approval = true;
    let board = async |n, name, invite| {
        let board = fleet.behind_nat(n, invite).await.name(name).set("scope.enabled", "true");
        board.set("bootstrap.enrol_in_background", "true")
    };
    let assert_waits = async |board: NodeBuilder, awaited: &str, advice: &str| {
        let board = board.start().await.unwrap();
        sleep(SETTLED).await;
        let first = board.operator().health_report().await.checks.remove(0);
        assert!(first.message.starts_with(&format!("this board waits for {awaited} (")), "{first:?}");
        assert!(first.mend.as_ref().unwrap().contains(advice), "{first:?}");
        assert_eq!(board.operator().join_failure().unwrap().to_string(), first.message);
        assert!(board.operator().bootstrap_targets().iter().all(|target| target.last.is_none()));
        board.shutdown().await;
    };
    let plain = || Invite::new().fleet(FleetTerms::default());
    assert_waits(board(1, "site0", plain()).await, "a free name", "fleet replace site0").await;
    assert_waits(board(2, "van", Invite::new().fleet(approved)).await, "an approval", "fleet approve van")
        .await;
    let late = board(3, "shop", plain()).await;
    let mesh = fleet.server.operator().mesh();
    for ticket in mesh.invitations() {
        mesh.withdraw(&ticket.id.to_string()).await.unwrap();
    }
    assert_waits(late, "a valid ticket", "fleet image").await;
    let stranded = board(4, "shed", plain()).await;
    fleet.server.shutdown().await;
    assert_waits(stranded, "an answer from the server", "firewall admits UDP and TCP on port 4000").await;
}
