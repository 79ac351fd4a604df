//! HTTP, WebSocket and GraphQL clients in a scope, in a closed mesh whose policy confines each site.

use macula::authorization::Policy;
use macula::mesh::Invite;
use macula::pubsub::Payload;
use macula::{Call, Name, NodeBuilder, Publish, Reply};
use macula_testkit::{in_time, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::socket::Client;
use crate::support::{Gateway, local_node};

const POLICY: &str = "
[role.authority]
publish = ['#']
subscribe = ['#']
durable = ['#']
register = ['#']
state = ['#']

[all_nodes]
publish = ['sites/{scope}/#']
subscribe = ['sites/{scope}/#', 'fleet/#']
durable = ['sites/{scope}/#', 'fleet/#']
call = ['fleet/#']

[all_users]
publish = ['*.state']
subscribe = ['*.state']
durable = ['*.state']
call = ['#']
";

async fn start(builder: NodeBuilder) -> Gateway {
    let directory = tempfile::tempdir().unwrap();
    let builder = builder.data_dir(directory.path()).set("gateway.http", "0");
    Gateway::start_in(directory, builder).await
}

async fn server() -> Gateway {
    let server = start(local_node().policy(Policy::parse("test", POLICY).unwrap())).await;
    server.node.operator().mesh().create("fleet", Vec::new()).await.unwrap();
    server
}

async fn site(server: &Gateway, invite: Invite) -> NodeBuilder {
    let ticket = server.node.operator().mesh().invite(invite).await.unwrap();
    let builder = local_node().ticket(&ticket.to_string()).set("scope.enabled", "true");
    builder.set("scope.export", "lamp/#").set("scope.shared", "fleet/#")
}

fn topics(messages: &Value) -> Vec<&str> {
    let all = messages.as_array().unwrap_or_else(|| panic!("{messages}"));
    all.iter().map(|message| message["topic"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_protocols_and_the_rights_of_users_have_local_names() {
    const PULL: &str = "POST /v1/durable/archive?pattern=*.state";
    const ALL: [&str; 3] = ["door.state", "fleet.state", "lamp.state"];
    let server = server().await;
    let van = site(&server, Invite::new().scope("van")).await;
    let van = start(van.policy(Policy::parse("test", POLICY).unwrap())).await;
    van.node.arrived().await;
    assert_eq!(van.ask(PULL, &[], b"").await.status, 200);
    let (mut socket, _) = Client::connect(van.addr, json!({})).await;
    socket
        .ask(json!({ "id": 2, "do": "subscribe", "pattern": "*.state", "durable": "socket" }))
        .await
        .unwrap();
    for (gateway, topic) in [&van, &server, &van].into_iter().zip(ALL) {
        let reply =
            gateway.ask(&format!("POST /v1/topics/{topic}?retain=true&acknowledged=true"), &[], b"1").await;
        assert_eq!(reply.status, 200, "{}", reply.json());
        assert_eq!(socket.next().await.unwrap()["durable"]["topic"], topic);
    }
    assert_eq!(topics(&van.ask("GET /v1/topics/*.state", &[], b"").await.json()), ALL);
    assert_eq!(van.ask("GET /v1/topics/door.state", &[], b"").await.body, b"1");
    let pulled = van.ask(PULL, &[], b"").await.json();
    assert_eq!(topics(&pulled["messages"])[0], ALL[0]);
    for (after, topic) in ["a", ALL[0], ALL[1]].into_iter().zip(ALL) {
        let query = format!(
            r#"{{ retained(pattern: "*.state", first: 1, after: "{after}") {{ messages {{ topic }} }} }}"#
        );
        assert_eq!(topics(&van.data(&query).await["retained"]["messages"]), [topic]);
    }
    let exported = server.node.retained(server.node.realm(), "sites.#").await.unwrap().values;
    assert!(exported.iter().map(|value| value.topic.as_str()).eq(["sites.van.lamp.state"]));

    let _time = server.node.register("fleet.time", |_: Call| async { Ok(Reply::new("noon")) }).await.unwrap();
    assert_eq!(van.ask("POST /v1/procedures/fleet.time", &[], b"").await.body, b"noon");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_enter_a_certified_scope_by_naming_it() {
    let server = server().await;
    let van = start(site(&server, Invite::new().scope("van")).await).await;
    let spare = start(site(&server, Invite::new().scope("van")).await).await;
    let intruder = start(site(&server, Invite::new()).await.set("scope.name", "van")).await;
    let members = || van.node.operator().scope().unwrap().members();
    let is_reported = || format!("{:?}", van.node.operator().health()).contains("claims the scope `van`");
    wait_until("all nodes to meet", || is_reported() && members().contains(&spare.node.node_id())).await;
    assert!(!members().contains(&intruder.node.node_id()));
    let disruptions = van.node.operator().disruptions(&Policy::parse("test", POLICY).unwrap());
    assert!(disruptions.len() == 1 && disruptions[0].contains("invite --scope"), "{disruptions:?}");

    van.ask("POST /v1/topics/door.state?retain=true", &[], b"1").await;
    assert_eq!(intruder.ask("GET /v1/topics/door.state", &[], b"").await.status, 404);
    let mut lamps = server.node.subscribe("sites.#").await.unwrap();
    let forged = Publish::to("sites.van.lamp.state".parse::<Name>().unwrap(), Payload::new("forged"));
    intruder.node.publish_acknowledged(forged, std::time::Duration::from_secs(5)).await.unwrap();
    van.ask("POST /v1/topics/lamp.state", &[], b"real").await;
    assert_eq!(lamps.recv().await.unwrap().payload, "real");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wildcards_of_a_shared_filter_do_not_match_the_prefix() {
    const PULL: &str = "POST /v1/durable/archive?pattern=*.*.alarm";
    let builder = local_node().set("scope.enabled", "true").set("scope.name", "van");
    let van = start(builder.set("scope.shared", "+/+/alarm")).await;
    assert_eq!(van.ask(PULL, &[], b"").await.status, 200);
    for topic in ["alarm", "a.b.alarm"] {
        let request = format!("POST /v1/topics/{topic}?retain=true&acknowledged=true");
        assert_eq!(van.ask(&request, &[], b"1").await.status, 200);
    }
    assert_eq!(topics(&van.ask("GET /v1/topics/*.*.alarm", &[], b"").await.json()), ["a.b.alarm"]);
    let mut pulled = van.ask(&format!("{PULL}&max=1&wait_ms=10000"), &[], b"").await.json();
    assert!(topics(&pulled["messages"]).is_empty(), "{pulled}");
    pulled = van.ask(&format!("{PULL}&after={}&wait_ms=10000", pulled["after"]), &[], b"").await.json();
    assert_eq!(topics(&pulled["messages"]), ["a.b.alarm"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_of_a_policy_names_the_sessions_at_a_site_or_else_the_site() {
    let server = server().await;
    let van = site(&server, Invite::new().scope("van")).await.name("van");
    let van = start(van.set("admin.remote", "change").set("gateway.mqtt", "0")).await;
    van.node.arrived().await;
    let mut stream = TcpStream::connect(van.node.operator().gateway().unwrap().open()[1].addr).await.unwrap();
    stream
        .write_all(b"\x10\x12\0\x04MQTT\x04\0\0\0\0\x06logger\x82\x10\0\x01\0\x0bfleet/state\x01")
        .await
        .unwrap();
    in_time("CONNACK and SUBACK", stream.read_exact(&mut [0; 9])).await.unwrap();
    let operator = server.node.operator();
    let is_known = || operator.proxy().foreign().into_iter().any(|(_, is_proxy)| is_proxy);
    wait_until("the site's gateway", || is_known() && !operator.backlogs().is_empty()).await;
    let policy = |allowed| Policy::parse("test", &format!("[all_users]\nsubscribe = ['{allowed}']")).unwrap();

    let effects = operator.session_effects(&policy("fleet/#")).await;
    assert!(effects.disruption.is_none() && effects.warnings.is_empty(), "{effects:?}");
    assert!(operator.session_effects(&policy("lamp/#")).await.disruption.unwrap().contains("`logger`"));
    van.node.shutdown().await;
    let warnings = operator.session_effects(&policy("lamp/#")).await.warnings.concat();
    assert!(warnings.contains("could not be checked"), "{warnings}");
}
