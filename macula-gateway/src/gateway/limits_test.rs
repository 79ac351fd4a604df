//! Tests that every client operation is limited.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{SinkExt as _, StreamExt as _};
use macula::authorization::Policy;
use macula::{Node, NodeBuilder};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::{Charge, Resource};
use macula_proto::erase::boxed;
use macula_testkit::in_time;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use super::Gateway;
use crate::http::COMMANDS;

/// The WebSocket commands, routes and GraphQL fields, each with its arguments and a quota that must refuse it.
const CHARGED: &[(&str, &str, Resource)] = &[
    ("hello", "{}", Resource::Connections),
    ("hello", "{}", Resource::Sessions),
    ("publish", r#"{"topic":"a","payload":1,"retain":true}"#, Resource::StateBytes),
    ("subscribe", r#"{"pattern":"a"}"#, Resource::Subscriptions),
    ("subscribe_filtered", r#"{"pattern":"a","filter":"json.a > 1"}"#, Resource::Subscriptions),
    ("serve", r#"{"procedure":"a"}"#, Resource::Subscriptions),
    ("call", r#"{"procedure":"a"}"#, Resource::RequestBytes),
    ("call_stream", r#"{"procedure":"a"}"#, Resource::RequestBytes),
    ("get_state", NAME, Resource::RequestBytes),
    ("delete_state", NAME, Resource::RequestBytes),
    ("change_state", NAME, Resource::StateBytes),
    ("change_state", r#"{"name":"a","change":"incr","payload":1}"#, Resource::StateBytes),
    ("change_state", r#"{"name":"a","change":"add","path":["a"]}"#, Resource::StateBytes),
    ("append", NAME, Resource::Logs),
    ("append", NAME, Resource::LogBytes),
    ("append", NAME, Resource::RequestBytes),
    ("read_log", NAME, Resource::RequestBytes),
    ("lock", NAME, Resource::Leases),
    ("campaign", NAME, Resource::Leases),
    ("watch_state", NAME, Resource::Subscriptions),
    ("watch_state", NAME, Resource::Watches),
    ("observe", NAME, Resource::Watches),
    ("tail_log", NAME, Resource::Watches),
    ("GET /v1/topics/a", "", Resource::Subscriptions),
    ("POST /v1/topics/a", "", Resource::Connections),
    ("DELETE /v1/topics/a", "", Resource::Connections),
    ("GET /v1/durable", "", Resource::Connections),
    ("DELETE /v1/durable/a", "", Resource::Connections),
    ("POST /v1/procedures/a", "", Resource::RequestBytes),
    ("GET /v1/state/a", "", Resource::RequestBytes),
    ("POST /v1/state/a", "1", Resource::StateBytes),
    ("DELETE /v1/state/a", "", Resource::RequestBytes),
    ("GET /v1/logs/a", "", Resource::RequestBytes),
    ("GET /v1/graphql", "", Resource::Connections),
    ("POST /v1/graphql", "", Resource::Connections),
    ("query retained", r#"(pattern: "a") { next }"#, Resource::RequestBytes),
    ("query state", r#"(name: "a") { name }"#, Resource::RequestBytes),
    ("query log", r#"(name: "a") { end }"#, Resource::RequestBytes),
    (
        "mutation publish",
        r#"(topic: "a", content: {text: "1"}, retain: true) { missed }"#,
        Resource::StateBytes,
    ),
    ("mutation call", r#"(procedure: "a") { size }"#, Resource::RequestBytes),
    ("mutation changeState", r#"(name: "a", change: SET, content: {}) { created }"#, Resource::StateBytes),
    ("mutation deleteState", r#"(name: "a")"#, Resource::RequestBytes),
    ("mutation append", r#"(log: "a", content: {})"#, Resource::Logs),
    ("subscription messages", r#"(pattern: "a") { lost }"#, Resource::Subscriptions),
    ("subscription state", r#"(name: "a") { name }"#, Resource::Watches),
];

const NAME: &str = r#"{"name":"a"}"#;

/// The other operations, by the reason for which they need no entry in [`CHARGED`].
const EXEMPT: &[(&str, &[&str])] = &[
    ("holds nothing", &["ping", "GET /openapi.json"]),
    (
        "frees a resource",
        &["unsubscribe", "unserve", "delete", "cancel", "release", "mutation deleteDurable"],
    ),
    ("acknowledges messages", &["taken", "acknowledge", "mutation acknowledge"]),
    ("uses a resource that is already charged", &["renew", "next", "answer", "progress"]),
    ("is limited by `Hub::admit_durable`", &["POST /v1/durable/a", "subscription durableMessages"]),
    ("opens another protocol", &["GET /v1/socket", "GET /v1/link", "GET /v1/tunnel", "GET /mqtt"]),
];

struct Fixture {
    hub: Arc<Hub>,
    addr: SocketAddr,
}

struct Socket(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl Fixture {
    async fn start() -> Self {
        Self::start_with(Node::builder()).await
    }

    async fn start_with(builder: NodeBuilder) -> Self {
        let builder = builder.listen("127.0.0.1:0").set("state.memory_max", "1MiB");
        let node = builder.set("gateway.http", "0").set("gateway.mqtt", "0").start().await.unwrap();
        let gateway = Gateway::start(node).await.unwrap();
        let fixture = Self { hub: gateway.hub.clone(), addr: gateway.ports.open()[0].addr };
        tokio::spawn(boxed(gateway.run()));
        fixture
    }

    /// Lets another user take all of a resource except for `left` units.
    fn occupy(&self, resource: Resource, left: u64) -> Charge {
        let total = self.hub.quotas.of(resource).total();
        total.charge(total.limit() - left)
    }

    async fn socket(&self) -> (Socket, Value) {
        let mut socket = Socket(connect_async(format!("ws://{}/v1/socket", self.addr)).await.unwrap().0);
        let welcome = socket.ask("hello", json!({})).await;
        (socket, welcome)
    }

    /// Returns the body of the response.
    async fn http(&self, line: &str, accept: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.addr).await.unwrap();
        let request = format!(
            "{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\naccept: {accept}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        in_time(line, stream.read_to_string(&mut response)).await.unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Runs an operation of the tables, and returns its response.
    async fn run(&self, operation: &str, arguments: &str) -> String {
        match operation.split_once(' ') {
            Some((kind @ ("query" | "mutation" | "subscription"), field)) => {
                let accept = if kind == "subscription" { "text/event-stream" } else { "application/json" };
                let body = json!({ "query": format!("{kind} {{ {field}{arguments} }}") });
                self.http("POST /v1/graphql", accept, &body.to_string()).await
            }
            Some(_) => self.http(operation, "text/event-stream", arguments).await,
            None if operation == "hello" => self.socket().await.1.to_string(),
            None => self.socket().await.0.ask(operation, arguments.parse().unwrap()).await.to_string(),
        }
    }

    /// Lists the operations that the gateway offers.
    async fn operations(&self) -> BTreeSet<String> {
        let mut all: BTreeSet<String> = COMMANDS.iter().map(ToString::to_string).collect();
        let description: Value = self.http("GET /openapi.json", "*/*", "").await.parse().unwrap();
        for (path, methods) in description["paths"].as_object().unwrap() {
            let path = path.split_once('{').map_or_else(|| path.clone(), |(start, _)| format!("{start}a"));
            all.extend(methods.as_object().unwrap().keys().map(|it| format!("{} {path}", it.to_uppercase())));
        }
        for kind in ["query", "mutation", "subscription"] {
            let selection = format!("{{ root: {kind}Type {{ fields {{ name }} }} }}");
            let schema: Value = self.run("query __schema", &selection).await.parse().unwrap();
            let fields = schema["data"]["__schema"]["root"]["fields"].as_array().unwrap();
            all.extend(fields.iter().map(|field| format!("{kind} {}", field["name"].as_str().unwrap())));
        }
        all
    }
}

impl Socket {
    /// Returns the code of the error, or `ok`.
    async fn ask(&mut self, command: &str, mut fields: Value) -> Value {
        fields["do"] = command.into();
        fields.as_object_mut().unwrap().entry("id").or_insert_with(|| 1.into());
        self.0.send(Message::text(fields.to_string())).await.unwrap();
        loop {
            if let Message::Text(text) = in_time(command, self.0.next()).await.unwrap().unwrap() {
                let response: Value = text.parse().unwrap();
                return response.get("error").map_or_else(|| "ok".into(), |error| error["code"].clone());
            }
        }
    }
}

#[tokio::test]
async fn every_operation_has_a_quota() {
    let gateway = Fixture::start().await;
    let exempt = EXEMPT.iter().flat_map(|(_, operations)| *operations);
    let listed = CHARGED.iter().map(|(operation, ..)| operation).chain(exempt);
    assert_eq!(gateway.operations().await, listed.map(ToString::to_string).collect::<BTreeSet<_>>());

    for &(operation, arguments, resource) in CHARGED {
        let _occupied = gateway.occupy(resource, 0);
        let response = gateway.run(operation, arguments).await;
        assert!(response.contains("overloaded"), "`{operation}` ignores {resource:?}: {response}");
    }
}

#[tokio::test]
async fn mqtt_operations_have_the_same_quotas() {
    let gateway = Fixture::start().await;
    let addr = gateway.hub.node.operator().gateway().unwrap().open()[1].addr;
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let mut exchange = async |packet: &[u8]| {
        stream.write_all(packet).await.unwrap();
        let [_, length] = in_time("a packet", stream.read_u16()).await.unwrap().to_be_bytes();
        let mut body = vec![0; length.into()];
        stream.read_exact(&mut body).await.unwrap();
        body
    };
    exchange(b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01a").await;
    for (packet, resource) in [
        (&b"\x82\x07\0\x01\0\0\x01a\0"[..], Resource::Subscriptions),
        (b"\x82\x0e\0\x02\0\0\x08$serve/a\0", Resource::Subscriptions),
        (b"\x32\x0c\0\x07$call/a\0\x03\0", Resource::RequestBytes),
    ] {
        let _occupied = gateway.occupy(resource, 0);
        assert_eq!(exchange(packet).await.last(), Some(&0x97), "{}", packet.escape_ascii());
    }
}

#[tokio::test]
async fn preview_of_a_policy_names_the_sessions_that_it_would_stop() {
    let gateway = Fixture::start().await;
    let operator = gateway.hub.node.operator();
    let mut stream = TcpStream::connect(operator.gateway().unwrap().open()[1].addr).await.unwrap();
    stream.write_all(b"\x10\x12\0\x04MQTT\x04\0\0\0\0\x06logger\x82\x06\0\x01\0\x01a\x01").await.unwrap();
    in_time("CONNACK and SUBACK", stream.read_exact(&mut [0; 9])).await.unwrap();
    for (allowed, is_named) in [("a", false), ("b", true)] {
        let policy = Policy::parse("test", &format!("[user.anonymous]\nsubscribe = ['{allowed}']")).unwrap();
        let disruption = operator.session_effects(&policy).await.disruption;
        assert_eq!(disruption.unwrap_or_default().contains("`logger`"), is_named);
    }
}

#[tokio::test]
async fn user_at_its_share_of_state_leaves_room_and_can_still_replace_values() {
    let gateway = Fixture::start().await;
    let (mut socket, _) = gateway.socket().await;
    let write = |number: usize| json!({ "name": format!("a.{number}"), "payload": "x".repeat(50_000) });
    for number in 0..18 {
        assert_eq!(socket.ask("change_state", write(number)).await, "ok");
    }
    assert_eq!(socket.ask("change_state", write(18)).await, "overloaded");
    assert_eq!(socket.ask("change_state", write(0)).await, "ok");
    let state_bytes = &gateway.hub.quotas.state_bytes;
    assert!(state_bytes.user(&"anna".into()).has_room(100_000));

    gateway.hub.node.state().lww("a.1").await.unwrap().shared().delete().await.unwrap();
    gateway.hub.state_usage().review(state_bytes);
    assert_eq!(state_bytes.user(&"anonymous".into()).used() / 50_000, 17);
    assert_eq!(socket.ask("change_state", write(18)).await, "ok");
}

#[tokio::test]
async fn retained_values_count_as_state() {
    let gateway = Fixture::start().await;
    let (mut socket, _) = gateway.socket().await;
    let retain = |number: usize| json!({ "topic": format!("a.{number}"), "payload": "x".repeat(50_000), "retain": true });
    for number in 0..18 {
        assert_eq!(socket.ask("publish", retain(number)).await, "ok");
    }
    assert_eq!(socket.ask("publish", retain(18)).await, "overloaded");
    assert_eq!(socket.ask("publish", retain(0)).await, "ok");
    assert_eq!(socket.ask("publish", json!({ "topic": "a.1", "retain": true })).await, "ok");
    assert_eq!(socket.ask("publish", retain(18)).await, "ok");
}

#[tokio::test]
async fn will_is_retained_only_within_the_quota() {
    let gateway = Fixture::start().await;
    let node = &gateway.hub.node;
    let mut wills = node.subscribe("w").await.unwrap();
    for has_room in [false, true] {
        let _occupied = (!has_room).then(|| gateway.occupy(Resource::StateBytes, 0));
        let mut stream = TcpStream::connect(node.operator().gateway().unwrap().open()[1].addr).await.unwrap();
        stream.write_all(b"\x10\x13\0\x04MQTT\x04\x26\0\0\0\x01a\0\x01w\0\x01x").await.unwrap();
        in_time("CONNACK", stream.read_u32()).await.unwrap();
        drop(stream);
        in_time("the will", wills.recv()).await.unwrap();
        gateway.hub.sessions.wills().wills_are_out().await;
        assert_eq!(node.state().memory_bytes(&"w".parse().unwrap()) > 0, has_room);
        assert_eq!(gateway.hub.quotas.state_bytes.used_by_users() > 0, has_room);
    }
}

#[tokio::test]
async fn log_is_charged_until_it_is_deleted() {
    let gateway = Fixture::start().await;
    let (mut socket, _) = gateway.socket().await;
    let _occupied = gateway.occupy(Resource::Logs, 1);
    gateway.hub.node.log("existing").unwrap().append("1").await.unwrap();
    for (name, outcome) in [("a", "ok"), ("b", "overloaded"), ("a", "ok"), ("existing", "ok")] {
        assert_eq!(socket.ask("append", json!({ "name": name })).await, outcome, "{name}");
    }
    gateway.hub.node.log("a").unwrap().delete().await.unwrap();
    assert_eq!(socket.ask("append", json!({ "name": "b" })).await, "ok");
}

#[tokio::test]
async fn entries_are_charged_until_they_are_deleted() {
    let gateway = Fixture::start().await;
    let (mut socket, _) = gateway.socket().await;
    let _occupied = gateway.occupy(Resource::LogBytes, 100_000);
    let append = || json!({ "name": "a", "payload": "x".repeat(32_000) });
    for outcome in ["ok", "ok", "overloaded"] {
        assert_eq!(socket.ask("append", append()).await, outcome);
    }
    assert!(gateway.hub.quotas.log_bytes.user(&"anna".into()).has_room(32_000));
    let newest = macula::coordination::Retention { entries: 1, ..Default::default() };
    gateway.hub.node.log("a").unwrap().retain(newest).await.unwrap();
    assert_eq!(socket.ask("append", append()).await, "ok");
}

#[tokio::test]
async fn charges_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let start = || Fixture::start_with(Node::builder().data_dir(directory.path()));
    let usage = |gateway: &Fixture| {
        let quotas = &gateway.hub.quotas;
        let user = "anonymous".into();
        gateway.hub.state_usage().refresh(&quotas.state_bytes, &user, 0);
        [&quotas.logs, &quotas.log_bytes, &quotas.state_bytes].map(|quota| quota.user(&user).used())
    };
    let gateway = start().await;
    let (mut socket, _) = gateway.socket().await;
    for command in ["append", "change_state"] {
        assert_eq!(socket.ask(command, json!({ "name": "a", "payload": "x".repeat(50_000) })).await, "ok");
    }
    drop(socket);
    gateway.hub.node.shutdown().await;
    let [logs, log_bytes, state_bytes] = usage(&start().await);
    assert_eq!([logs, log_bytes / 50_000, state_bytes / 50_000], [1; 3]);
}

#[tokio::test]
async fn lease_is_charged_until_it_is_released_or_expires() {
    let gateway = Fixture::start().await;
    let (mut socket, _) = gateway.socket().await;
    let _occupied = gateway.occupy(Resource::Leases, 1);
    let lock = |id: u32| json!({ "id": id, "name": format!("a.{id}"), "ttl_ms": 60_000 });
    assert_eq!(socket.ask("lock", lock(2)).await, "ok");
    assert_eq!(socket.ask("lock", lock(3)).await, "overloaded");
    assert_eq!(socket.ask("release", json!({ "lease": 2 })).await, "ok");
    assert_eq!(socket.ask("lock", lock(3)).await, "ok");
    socket.0.send(Message::text(r#"{"do":"cancel","id":3}"#)).await.unwrap();
    assert_eq!(socket.ask("lock", lock(4)).await, "overloaded");
}

#[tokio::test]
async fn invalid_input_is_refused_before_the_policy_is_consulted() {
    let gateway = Fixture::start().await;
    gateway
        .hub
        .node
        .operator()
        .set_policy(Some(Policy::parse("test", "[all_users]\ncall = [\"z\"]\n").unwrap()));
    let (mut socket, _) = gateway.socket().await;
    let mut requests = vec![
        ("call_stream", json!({ "procedure": "a..b" })),
        ("subscribe", json!({ "pattern": "a", "group": "a".repeat(2_000) })),
        ("call", json!({ "procedure": "a", "node": "a".repeat(200_000) })),
        ("ping", (0..1_000).map(|number| (number.to_string(), 0)).collect()),
    ];
    for command in ["get_state", "change_state", "delete_state", "watch_state"] {
        for path in [json!(vec!["a"; 9]), json!(vec!["a"; 100_000]), json!(["a".repeat(256)])] {
            requests.push((command, json!({ "name": "a", "path": path })));
        }
    }
    let named = CHARGED.iter().filter(|(_, arguments, _)| *arguments == NAME);
    requests.extend(named.map(|(command, ..)| (*command, json!({ "name": "a/b" }))));
    for (command, fields) in requests {
        assert_eq!(socket.ask(command, fields).await, "invalid", "{command}");
    }
}
