//! The votes of scoped and metered sites, and the checks that report them.

use macula::Node;
use macula::authorization::Policy;
use macula::coordination::Manage;
use macula::mesh::Invite;
use macula_testkit::wait_until;

use crate::support::loopback;

async fn has_unsaved_copy(node: &Node) -> bool {
    let checks = node.operator().check_production().await.unwrap();
    checks.iter().any(|check| check.found.contains("only copy of the logs"))
}

#[tokio::test(flavor = "multi_thread")]
async fn sites_vote_only_at_an_operators_request() {
    let dir = tempfile::tempdir().unwrap();
    let builder = |name: &str| loopback().name(name).data_dir(dir.path().join(name));
    let server = builder("server").start().await.unwrap();
    let operator = server.operator();
    operator.mesh().create("field", Vec::new()).await.unwrap();
    operator.backup().await.unwrap().write_to(std::io::sink()).unwrap();
    let mut sites = Vec::new();
    for (name, key) in [("shop", "scope.enabled"), ("van", "node.metered")] {
        let ticket = operator.mesh().invite(Invite::default()).await.unwrap().to_string();
        let site = builder(name).ticket(&ticket).set(key, "true").start().await.unwrap();
        site.joined().await.unwrap();
        site.log("orders").unwrap().append(name).await.unwrap();
        sites.push(site);
    }
    assert!(has_unsaved_copy(&server).await, "the backup is older than the group");
    operator.backup().await.unwrap().write_to(std::io::sink()).unwrap();
    assert!(!has_unsaved_copy(&server).await);

    for site in &sites {
        let add = Manage::Add(site.node_id());
        site.operator().manage_group(site.realm(), add.clone()).await.unwrap_err();
        operator.manage_group(server.realm(), add).await.unwrap();
    }
    let both_vote = "a vote and a copy of all its logs at 2 sites";
    wait_until("health names both sites", || format!("{:?}", operator.health()).contains(both_vote)).await;

    let policy = |role: &str| Policy::parse("policy", &format!("[role.{role}]\nlog = ['#']\n")).unwrap();
    let mentions_votes = |lines: Vec<String>| lines.iter().any(|line| line.contains("right to vote"));
    assert!(mentions_votes(operator.policy_warnings(&policy("authority"), &[])));
    assert!(!mentions_votes(operator.disruptions(&policy("authority"))));
    assert!(mentions_votes(operator.disruptions(&policy("archive"))));
    for node in sites.into_iter().chain([server]) {
        node.shutdown().await;
    }
}
