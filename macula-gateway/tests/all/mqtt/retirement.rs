//! The sessions of a retired site.

use std::path::Path;

use macula::mesh::Invite;
use macula::{Node, NodeBuilder};
use macula_gateway::testing::TestGateway;
use macula_testkit::{reserve_addr, wait_until};

use super::outages::persistent;

fn builder(directory: &Path, name: &str) -> NodeBuilder {
    Node::builder().name(name).listen("127.0.0.1:0").data_dir(directory.join(name))
}

fn clients(gateway: &TestGateway) -> Vec<String> {
    let clients = gateway.node().operator().gateway().unwrap().clients();
    let mut ids: Vec<String> = clients.into_iter().map(|client| client.client).collect();
    ids.sort();
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_ends_the_inherited_sessions_whose_clients_have_not_moved() {
    let directory = tempfile::tempdir().unwrap();
    let address = reserve_addr().to_string();
    let start_server = async || {
        TestGateway::start(builder(directory.path(), "server").listen(&address).start().await.unwrap()).await
    };
    let server = start_server().await;
    let mesh = server.node().operator().mesh();
    mesh.create("fleet", Vec::new()).await.unwrap();
    let ticket = mesh.invite(Invite::new()).await.unwrap().to_string();
    let van =
        TestGateway::start(builder(directory.path(), "van").ticket(&ticket).start().await.unwrap()).await;
    wait_until("the gateways meet", || server.other_gateways() == 1 && van.other_gateways() == 1).await;
    for id in ["fridge", "phone"] {
        persistent(id).to(&van).await.subscribe("van/#", 1, 1, &mut Vec::new()).await;
    }
    van.node().shutdown().await;
    wait_until("the server takes the sessions over", || clients(&server) == ["fridge", "phone"]).await;
    assert!(persistent("phone").to(&server).await.has_session());

    server.node().shutdown().await;
    let server = start_server().await;
    let retired = server.node().operator().retire_site(van.node().node_id(), false).await.unwrap();
    assert_eq!(retired.sessions, 1);
    assert!(!persistent("fridge").to(&server).await.has_session());
    assert!(persistent("phone").to(&server).await.has_session());
    server.node().shutdown().await;
}
