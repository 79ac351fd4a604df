//! The list of sites, and retirement.

use std::path::Path;

use macula::authorization::Policy;
use macula::mesh::{Invite, MeshError};
use macula::pubsub::SubscribeOptions;
use macula::sites::{Site, SiteQueryError, SiteState};
use macula::{Error, Node, NodeId};
use macula_testkit::{reserve_addr, wait_for, wait_until};
use tempfile::TempDir;

use crate::support::builder;

/// A closed mesh whose server keeps its address across restarts.
struct Fleet {
    dir: TempDir,
    address: String,
    server: Node,
}

impl Fleet {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let address = reserve_addr().to_string();
        let server = start_server(dir.path(), &address).await;
        server.operator().mesh().create("fleet", Vec::new()).await.unwrap();
        Self { dir, address, server }
    }

    /// Starts a node with its data in `directory`, and enrols it if it is new.
    async fn site(&self, name: &str, directory: &str) -> Node {
        let data = self.dir.path().join(directory);
        let mut site = builder(name, None, Some(&self.server)).data_dir(&data);
        if !data.exists() {
            site =
                site.ticket(&self.server.operator().mesh().invite(Invite::new()).await.unwrap().to_string());
        }
        let site = site.start().await.unwrap();
        wait_for_state(&self.server, site.node_id(), Some(SiteState::Alive)).await;
        site
    }

    async fn restart_server(&mut self) {
        self.server.shutdown().await;
        self.server = start_server(self.dir.path(), &self.address).await;
    }
}

async fn start_server(dir: &Path, address: &str) -> Node {
    builder("server", Some(dir), None).listen(address).start().await.unwrap()
}

fn known(node: &Node, id: NodeId) -> Option<Site> {
    node.operator().known_sites().into_iter().find(|site| site.id == id)
}

async fn asked(node: &Node, id: NodeId) -> Site {
    node.operator().sites().await.unwrap().into_iter().find(|site| site.id == id).unwrap()
}

async fn wait_for_state(node: &Node, id: NodeId, expected: Option<SiteState>) {
    wait_for("the site's state", async || match known(node, id).map(|site| site.state) {
        state if state == expected => Ok(()),
        state => Err((node.name(), state, expected)),
    })
    .await;
}

async fn subscribe_durably(node: &Node) {
    let options = SubscribeOptions::default().durable("archive").unwrap();
    drop(node.subscribe_durable(node.realm(), "meter.#", options).await.unwrap());
}

fn backlog_for(node: &Node, owner: NodeId) -> Option<u64> {
    node.operator().backlogs().iter().find(|backlog| backlog.owner == owner).map(|backlog| backlog.messages)
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_sites_stay_listed_across_a_restart_and_later_members_learn_their_names() {
    let mut fleet = Fleet::start().await;
    let van = fleet.site("van", "van").await;
    let shed = fleet.site("shed", "shed").await;
    let ids = [van.node_id(), shed.node_id()];
    assert!(asked(&fleet.server, ids[0]).await.report.is_some());
    drop(van);
    shed.shutdown().await;
    wait_for_state(&fleet.server, ids[0], Some(SiteState::Missing)).await;
    wait_for_state(&fleet.server, ids[1], Some(SiteState::Left)).await;
    let before = ids.map(|id| known(&fleet.server, id).unwrap());

    fleet.restart_server().await;
    assert_eq!(ids.map(|id| known(&fleet.server, id).unwrap()), before);
    assert_eq!(fleet.server.operator().name_of(&ids[0]).as_deref(), Some("van"));
    let series = format!("macula_site_missing{{site=\"van\",id=\"{}\",state=\"missing\"}} 1\n", ids[0]);
    assert!(fleet.server.operator().metrics().contains(&series));

    let home = fleet.site("home", "home").await;
    wait_for_state(&home, ids[0], Some(SiteState::Missing)).await;
    wait_for_state(&home, fleet.server.node_id(), Some(SiteState::Alive)).await;
    let learnt = asked(&home, ids[0]).await;
    assert_eq!((learnt.name, learnt.last_seen), (Some("van".into()), before[0].last_seen));
    tokio::join!(home.shutdown(), fleet.server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_the_file_lacks_gets_its_name_from_its_ticket() {
    let mut fleet = Fleet::start().await;
    let van = fleet.site("van", "van").await;
    van.shutdown().await;
    fleet.server.shutdown().await;
    std::fs::write(fleet.dir.path().join("server/sites.json"), "damaged").unwrap();
    fleet.restart_server().await;
    let site = known(&fleet.server, van.node_id()).unwrap();
    assert_eq!((site.name.as_deref(), site.is_last_seen_approximate), (Some("van"), true));
    fleet.server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_lost_a_name_learns_it_from_a_site() {
    let mut fleet = Fleet::start().await;
    let home = fleet.site("home", "home").await;
    fleet.server.shutdown().await;
    let saved = std::fs::read(fleet.dir.path().join("server/sites.json")).unwrap();
    let tickets = std::fs::read(fleet.dir.path().join("server/mesh/tickets.json")).unwrap();
    fleet.restart_server().await;
    let van = fleet.site("van", "van").await;
    wait_for_state(&home, van.node_id(), Some(SiteState::Alive)).await;
    van.shutdown().await;
    wait_for_state(&home, van.node_id(), Some(SiteState::Left)).await;
    fleet.server.shutdown().await;
    std::fs::write(fleet.dir.path().join("server/sites.json"), saved).unwrap();
    std::fs::write(fleet.dir.path().join("server/mesh/tickets.json"), tickets).unwrap();
    fleet.restart_server().await;
    assert_eq!(known(&fleet.server, van.node_id()).unwrap().name, None);
    wait_for_state(&fleet.server, home.node_id(), Some(SiteState::Alive)).await;
    assert_eq!(asked(&fleet.server, van.node_id()).await.name.as_deref(), Some("van"));
    tokio::join!(home.shutdown(), fleet.server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_reports_its_outbox_to_the_nodes_that_its_policy_allows() {
    let fleet = Fleet::start().await;
    let van = fleet.site("van", "van").await;
    let home = fleet.site("home", "home").await;
    subscribe_durably(&van).await;
    wait_until("the home knows the subscription", || backlog_for(&home, van.node_id()).is_some()).await;
    van.shutdown().await;
    home.publish("meter.gas", "1").await.unwrap();
    assert_eq!(known(&home, van.node_id()).unwrap().backlog.messages, 1);
    assert_eq!(asked(&fleet.server, home.node_id()).await.report.unwrap().outbox.messages, 1);

    let set_policy = |text| home.operator().set_policy(Some(Policy::parse("test", text).unwrap()));
    set_policy("[everybody]\npublish = [\"#\"]\n");
    let refused = asked(&fleet.server, home.node_id()).await;
    assert_eq!((refused.report, refused.query_error), (None, Some(SiteQueryError::Forbidden)));
    set_policy("[role.authority]\nadmin = \"viewer\"\n");
    assert!(asked(&fleet.server, home.node_id()).await.report.is_some());
    tokio::join!(home.shutdown(), fleet.server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn retiring_a_replaced_board_reaches_a_member_that_was_offline() {
    let mut fleet = Fleet::start().await;
    let home = fleet.site("home", "home").await;
    let old = fleet.site("van", "old").await;
    let id = old.node_id();
    subscribe_durably(&old).await;
    let publishers = [&fleet.server, &home];
    wait_until("the subscription is known", || publishers.iter().all(|it| backlog_for(it, id).is_some()))
        .await;
    old.shutdown().await;
    for node in publishers {
        node.publish("meter.gas", "1").await.unwrap();
    }
    home.shutdown().await;
    fleet.restart_server().await;
    let new = fleet.site("van", "new").await;

    fleet.server.operator().mesh().revoke(id).await.unwrap();
    assert_eq!(known(&fleet.server, id).unwrap().state, SiteState::Revoked);
    let retired = fleet.server.operator().retire_site(id, false).await.unwrap();
    let discarded: Vec<_> = retired.backlogs.iter().map(|it| (it.name.as_str(), it.messages)).collect();
    assert_eq!((discarded, retired.is_everywhere), (vec![("archive", 1)], true));
    assert_eq!((known(&fleet.server, id), backlog_for(&fleet.server, id)), (None, None));

    let home = fleet.site("home", "home").await;
    wait_for_state(&home, id, None).await;
    wait_until("the home drops its backlog", || backlog_for(&home, id).is_none()).await;
    assert_eq!(home.operator().losses(), []);
    assert_eq!(known(&fleet.server, new.node_id()).unwrap().state, SiteState::Alive);
    tokio::join!(home.shutdown(), new.shutdown(), fleet.server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_spares_a_subscription_that_was_moved_while_its_publisher_was_offline() {
    let fleet = Fleet::start().await;
    let server = &fleet.server;
    let home = fleet.site("home", "home").await;
    let old = fleet.site("old", "old").await;
    let id = old.node_id();
    subscribe_durably(&old).await;
    let is_known = || [server, &home].iter().all(|node| backlog_for(node, id).is_some());
    wait_until("the subscription is known", is_known).await;
    old.shutdown().await;
    home.publish("meter.gas", "1").await.unwrap();
    home.shutdown().await;

    server.operator().move_durable(server.realm(), id, "archive").await.unwrap();
    assert_eq!(server.operator().retire_site(id, false).await.unwrap().backlogs, []);
    let home = fleet.site("home", "home").await;
    wait_until("the reading arrives", || backlog_for(server, server.node_id()) == Some(1)).await;
    tokio::join!(home.shutdown(), server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_site_is_retired_only_by_force_and_stays_retired_until_it_is_readmitted() {
    let fleet = Fleet::start().await;
    let van = fleet.site("van", "van").await;
    let id = van.node_id();
    let server = fleet.server.operator();
    let refusal = async |by: &Node, site| match by.operator().retire_site(site, false).await {
        Err(Error::Mesh(error)) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(refusal(&fleet.server, fleet.server.node_id()).await, MeshError::RetiresItself));
    assert!(matches!(refusal(&fleet.server, NodeId::from_bytes([7; 32])).await, MeshError::NoSite(_)));
    assert!(matches!(refusal(&fleet.server, id).await, MeshError::SiteIsAlive(_)));
    assert!(matches!(refusal(&van, fleet.server.node_id()).await, MeshError::NoKey(_)));

    server.retire_site(id, true).await.unwrap();
    assert!(server.mesh().is_revoked(&id) && fleet.server.members().len() == 1);
    server.mesh().revoke(id).await.unwrap();
    server.mesh().rotate().await.unwrap();
    assert_eq!(known(&fleet.server, id), None, "later revocations keep the retirement");
    server.mesh().readmit(id).await.unwrap();
    assert!(known(&fleet.server, id).is_some());
    tokio::join!(van.shutdown(), fleet.server.shutdown());
}
