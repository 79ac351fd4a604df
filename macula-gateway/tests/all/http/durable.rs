//! Durable subscriptions over HTTP and WebSocket.

use std::time::Duration;

use macula::authorization::Policy;
use macula::gateway::{ClientAction, ClientRequest};
use macula::pubsub::Payload;
use macula::{Name, Publish};
use macula_gateway::UsersFile;
use macula_testkit::{wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::socket::Client;
use crate::support::{Gateway, local_node, old_reading};

/// The credentials `anna:secret`.
const ANNA: &str = "authorization: Basic YW5uYTpzZWNyZXQ=";

const PULL: &str = "POST /v1/durable/archive?pattern=meter.*";

/// Starts a gateway with a data directory, for anonymous clients and the user `anna`.
async fn start() -> Gateway {
    let directory = tempfile::tempdir().unwrap();
    UsersFile::at(directory.path().join("users")).set("anna", "secret").unwrap();
    start_in(directory).await
}

async fn start_in(directory: TempDir) -> Gateway {
    let users = directory.path().join("users");
    let builder = local_node()
        .data_dir(directory.path().join("data"))
        .set("gateway.http", "0")
        .set("gateway.users_file", users.to_str().unwrap());
    Gateway::start_in(directory, builder).await
}

async fn publish(gateway: &Gateway, topic: &str, payloads: &[&'static str]) {
    for payload in payloads {
        let message = Publish::to(topic.parse::<Name>().unwrap(), Payload::new(*payload));
        gateway.node.publish_acknowledged(message, Duration::from_secs(10)).await.unwrap();
    }
}

/// Returns the sequence number and payload of each message that anna pulls.
async fn pull(gateway: &Gateway, query: &str) -> Value {
    let batch = gateway.ask(&format!("{PULL}{query}"), &[ANNA], b"").await.json();
    let messages = batch["messages"].as_array().unwrap_or_else(|| panic!("{batch}"));
    messages.iter().map(|message| json!([message["sequence"], message["payload"]])).collect()
}

async fn subscribe(gateway: &Gateway, pattern: &str, after: u64) -> (Client, Result<Value, Value>) {
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    let request =
        json!({ "id": 2, "do": "subscribe", "pattern": pattern, "durable": "archive", "after": after });
    let response = client.ask(request).await;
    (client, response)
}

async fn expect(client: &mut Client, sequence: u64, payload: &str) {
    let event = client.next().await.unwrap();
    let message = &event["durable"];
    assert!(message["sequence"] == sequence && message["payload"] == payload, "{event}");
}

/// Lets clients subscribe to `meter.#`, and subscribe durably to `patterns`.
async fn allow_durable(gateway: &Gateway, patterns: &str) {
    let own = format!(
        "[node.{}]\npublish = [\"#\"]\ndurable = [\"#\"]\nsubscribe = [\"#\"]\n",
        gateway.node.node_id()
    );
    let policy = format!("{own}[everybody]\nsubscribe = [\"meter.#\"]\ndurable = {patterns}\n");
    gateway.node.operator().set_policy(Some(Policy::parse("test", &policy).unwrap()));
    gateway.node.operator().gateway().unwrap().follow().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pulled_messages_repeat_until_acknowledged_and_belong_to_one_user() {
    let gateway = start().await;
    assert_eq!(pull(&gateway, "").await, json!([]));
    publish(&gateway, "meter.hall", &["a", "b", "c"]).await;
    for _ in 0..2 {
        assert_eq!(pull(&gateway, "&max=1").await, json!([[1, "a"]]));
    }

    assert_eq!(gateway.ask("GET /v1/durable", &[], b"").await.json(), json!([]));
    assert_eq!(gateway.ask(&format!("{PULL}&after=3"), &[], b"").await.status, 404);
    assert_eq!(gateway.ask("DELETE /v1/durable/archive", &[], b"").await.json()["was_there"], false);
    assert_eq!(gateway.ask(PULL, &[], b"").await.json()["messages"], json!([]));

    let ahead = gateway.ask(&format!("{PULL}&after=9999"), &[], b"").await.json();
    assert!(ahead["error"]["message"].as_str().unwrap().ends_with("has no position 9999"), "{ahead}");
    assert_eq!(pull(&gateway, "&after=1").await, json!([[2, "b"], [3, "c"]]));
    let listed = gateway.ask("GET /v1/durable", &[ANNA], b"").await.json();
    assert!(listed[0]["name"] == "archive" && listed[0]["messages"] == 2 && listed[1].is_null(), "{listed}");
    assert_eq!(pull(&gateway, "&after=3").await, json!([]));
    assert_eq!(gateway.ask("DELETE /v1/durable/archive", &[ANNA], b"").await.json()["was_there"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_resumes_without_loss_or_repeats() {
    let gateway = start().await;
    assert_eq!(subscribe(&gateway, "meter.*", 7).await.1.unwrap_err()["code"], "not_found");
    let (mut client, created) = subscribe(&gateway, "meter.*", 0).await;
    assert_eq!(created.unwrap(), json!({ "resumed": false }));
    let list = ClientRequest::new(ClientAction::List { subscriptions_max: 9 });
    let report = gateway.node.operator().gateway().unwrap().request_clients(None, list).await;
    assert!(format!("{report:?}").contains(r#"pattern: "meter.*""#), "{report:?}");
    client.ask(json!({ "id": 3, "do": "unsubscribe", "durable": "archive" })).await.unwrap();
    publish(&gateway, "meter.hall", &["a", "b", "c"]).await;

    let (mut client, _) = subscribe(&gateway, "meter.*", 0).await;
    for (sequence, payload) in [(1, "a"), (2, "b"), (3, "c")] {
        expect(&mut client, sequence, payload).await;
    }
    client.ask(json!({ "id": 3, "do": "acknowledge", "durable": "archive", "sequence": 1 })).await.unwrap();
    drop(client);
    let is_detached = || gateway.node.operator().backlogs().iter().all(|backlog| !backlog.is_active);
    wait_until("the consumer is detached", is_detached).await;

    let (mut first, _) = subscribe(&gateway, "meter.*", 0).await;
    expect(&mut first, 2, "b").await;
    expect(&mut first, 3, "c").await;
    let (mut second, _) = subscribe(&gateway, "meter.*", 2).await;
    expect(&mut second, 3, "c").await;
    assert_eq!(first.next().await.unwrap()["unsubscribed"]["error"]["code"], "conflict");
    let deleted = second.ask(json!({ "id": 3, "do": "delete", "durable": "archive" })).await;
    assert_eq!(deleted.unwrap(), json!({ "was_there": true }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_narrowed_policy_ends_the_consumer_and_hides_its_backlog() {
    let gateway = start().await;
    allow_durable(&gateway, r#"["meter.#"]"#).await;
    let (mut client, _) = subscribe(&gateway, "meter.*", 0).await;
    publish(&gateway, "meter.safe", &["secret"]).await;
    publish(&gateway, "meter.hall", &["a"]).await;
    expect(&mut client, 1, "secret").await;
    expect(&mut client, 2, "a").await;

    allow_durable(&gateway, r#"["meter.hall"]"#).await;
    assert_eq!(client.next().await.unwrap()["unsubscribed"]["error"]["code"], "forbidden");
    assert_eq!(subscribe(&gateway, "meter.*", 0).await.1.unwrap_err()["code"], "forbidden");
    assert_eq!(gateway.ask(PULL, &[], b"").await.status, 403);

    let batch = gateway.ask("POST /v1/durable/archive?pattern=meter.hall", &[], b"").await.json();
    assert!(batch["lost"] == 1 && batch["messages"][0]["payload"] == "a" && batch["after"] == 2, "{batch}");
    let (mut client, _) = subscribe(&gateway, "meter.hall", 0).await;
    assert_eq!(client.next().await.unwrap(), json!({ "gap": { "subscription": 2, "lost": 1 } }));
    expect(&mut client, 2, "a").await;
}

fn names(gateway: &Gateway) -> Vec<String> {
    gateway.node.operator().backlogs().into_iter().map(|backlog| backlog.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_user_deletes_its_subscriptions() {
    let gateway = start().await;
    pull(&gateway, "").await;
    assert_eq!(gateway.ask(PULL, &[], b"").await.status, 200);
    let hooks = gateway.node.operator().gateway().unwrap();
    hooks.set_user("anna", None).unwrap();
    wait_until("one subscription is deleted", || names(&gateway).len() == 1).await;
    assert_ne!(names(&gateway), ["gateway.anna.archive"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_that_was_removed_while_the_node_was_stopped_loses_its_subscriptions() {
    let gateway = start().await;
    pull(&gateway, "").await;
    let Gateway { node, directory, .. } = gateway;
    node.shutdown().await;
    drop(node);
    UsersFile::at(directory.path().join("users")).remove("anna").unwrap();
    let gateway = start_in(directory).await;
    wait_until("the subscription is deleted", || names(&gateway).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_in_a_deleted_subscription_does_not_acknowledge_its_successor() {
    let gateway = start().await;
    // The WebSocket client is anonymous, so all requests are.
    let ask = async |query: &str| gateway.ask(&format!("{PULL}{query}"), &[], b"").await;
    ask("").await;
    publish(&gateway, "meter.hall", &["a", "b"]).await;
    assert_eq!(ask("").await.json()["after"], 2);
    assert_eq!(gateway.ask("DELETE /v1/durable/archive", &[], b"").await.json()["was_there"], true);
    ask("").await;
    publish(&gateway, "meter.hall", &["c", "d", "e"]).await;

    assert_eq!(ask("&after=2").await.status, 404);
    assert_eq!(subscribe(&gateway, "meter.*", 2).await.1.unwrap_err()["code"], "not_found");
    let batch = ask("").await.json();
    assert!(batch["lost"] == 0 && batch["messages"][0]["payload"] == "c", "{batch}");
    assert_eq!(ask(&format!("&after={}", batch["after"])).await.json()["messages"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deny_rule_hides_only_its_topic_from_a_consumer() {
    let gateway = start().await;
    allow_durable(&gateway, r#"["meter.#"]"#).await;
    let (mut client, _) = subscribe(&gateway, "meter.*", 0).await;
    allow_durable(&gateway, "[\"meter.#\"]\n[all_users]\ndeny_subscribe = [\"meter.safe\"]").await;
    publish(&gateway, "meter.safe", &["secret"]).await;
    publish(&gateway, "meter.hall", &["a"]).await;
    expect(&mut client, 1, "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_messages_have_their_time_in_each_format() {
    let gateway = start().await;
    gateway.node.log("readings").unwrap().capture("meter.*").await.unwrap();
    pull(&gateway, "").await;
    gateway.node.publish_acknowledged(old_reading("meter.hall"), Duration::from_secs(10)).await.unwrap();
    publish(&gateway, "meter.hall", &["22"]).await;
    let get = async |query: &str| gateway.ask(&format!("GET /v1/logs/readings?{query}"), &[], b"").await;
    wait_for("the log has both readings", async || {
        let page = get("").await.json();
        if page["end"] == 2 { Ok(()) } else { Err(page.to_string()) }
    })
    .await;

    let batch = gateway.ask(PULL, &[ANNA], b"").await.json();
    for message in [&batch["messages"][0], &get("pattern=meter/%2B").await.json()["entries"][0]] {
        assert!(message["published_ms"] == 1_500 && message["time_uncertain"] == true, "{message}");
    }
    assert_eq!(get("since=1h").await.json()["entries"][0]["payload"], "22");
    assert!(get("since=yesterday").await.json()["note"].as_str().unwrap().contains("read as UTC"));
    assert_eq!(get("since=noon").await.status, 400);
    let csv = String::from_utf8(get("until=1h&csv=true").await.body).unwrap();
    assert!(
        csv.contains("1970-01-01T00:00:01.500Z,\"meter.hall\",21.5,text,true,0\r\n") && !csv.contains(",22,"),
        "{csv}"
    );
    let page = gateway.data(r#"{ log(name: "readings", since: "1h") { entries { offset } } }"#).await;
    assert_eq!(page["log"]["entries"], json!([{ "offset": "1" }]));
}
