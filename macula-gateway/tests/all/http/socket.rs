//! The JSON protocol of `/v1/socket`.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{SinkExt as _, StreamExt as _};
use macula::{Call, HandlerError, Reply};
use macula_testkit::in_time;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use crate::support::Gateway;

/// A WebSocket client.
pub(super) struct Client(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl Client {
    async fn open(addr: SocketAddr) -> Self {
        Self(connect_async(format!("ws://{addr}/v1/socket")).await.unwrap().0)
    }

    /// Connects and sends `hello`. Returns the client and the response.
    pub(super) async fn connect(addr: SocketAddr, hello: Value) -> (Self, Value) {
        let mut client = Self::open(addr).await;
        let mut first = json!({ "id": 1, "do": "hello" });
        first.as_object_mut().unwrap().append(&mut hello.as_object().unwrap().clone());
        let welcome = client.ask(first).await.unwrap();
        (client, welcome)
    }

    async fn send(&mut self, message: Value) {
        self.0.send(Message::text(message.to_string())).await.unwrap();
    }

    /// Returns the next message, or the close code (0 if there was none).
    pub(super) async fn next(&mut self) -> Result<Value, u16> {
        loop {
            match in_time("a WebSocket message", self.0.next()).await {
                Some(Ok(Message::Text(text))) => return Ok(serde_json::from_str(&text).unwrap()),
                Some(Ok(Message::Close(frame))) => return Err(frame.map_or(0, |frame| frame.code.into())),
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return Err(0),
            }
        }
    }

    /// Sends a request and returns the `ok` or `error` field of its response.
    pub(super) async fn ask(&mut self, request: Value) -> Result<Value, Value> {
        let id = request["id"].clone();
        self.send(request).await;
        let answer = self.next().await.unwrap();
        assert_eq!(answer["id"], id, "{answer}");
        if answer["error"].is_null() { Ok(answer["ok"].clone()) } else { Err(answer["error"].clone()) }
    }

    /// Returns the number and payload of the next topic message.
    async fn message(&mut self) -> (u64, Value) {
        let next = self.next().await.unwrap();
        (next["message"]["number"].as_u64().expect("expected a message"), next["message"]["payload"].clone())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_session_keeps_the_spelling_of_its_patterns() {
    let gateway = Gateway::http(&[]).await;
    for (pattern, topic) in [("+/Küche", "home.Küche"), ("*.K-_c3-_bcche", "home.K-_c3-_bcche")] {
        let (mut first, welcome) = Client::connect(gateway.addr, json!({})).await;
        first.ask(json!({ "id": 2, "do": "subscribe", "pattern": pattern })).await.unwrap();
        let resume = json!({ "resume": { "session": welcome["session"] } });
        let (mut second, _) = Client::connect(gateway.addr, resume).await;
        second.send(json!({ "do": "publish", "topic": "home/Küche", "payload": 1 })).await;
        assert_eq!(second.next().await.unwrap()["message"]["topic"], topic);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn publishing_to_a_reserved_topic_is_refused() {
    let gateway = Gateway::http(&[]).await;
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    let publish = json!({ "id": 2, "do": "publish", "topic": "$SYS/broker/uptime", "payload": 1 });
    assert_eq!(client.ask(publish).await.unwrap_err()["code"], "forbidden");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_refuses_unknown_repeated_and_inapplicable_keys() {
    let gateway = Gateway::http(&[]).await;
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    let mut refused = Vec::new();
    for command in [
        r#""do":"publish","topic":"a""#,
        r#""do":"subscribe","pattern":"a""#,
        r#""do":"unsubscribe","pattern":"a""#,
        r#""do":"call","procedure":"a""#,
        r#""do":"cancel""#,
        r#""do":"serve","procedure":"a""#,
        r#""do":"unserve","procedure":"a""#,
        r#""do":"answer","call":1"#,
        r#""do":"taken","number":1"#,
        r#""do":"subscribe","pattern":"a","durable":"a""#,
        r#""do":"unsubscribe","durable":"a""#,
        r#""do":"acknowledge","durable":"a","sequence":1"#,
        r#""do":"delete","durable":"a""#,
        r#""do":"ping""#,
    ] {
        refused.push((format!(r#"{command},"surplus":1"#), "`surplus`"));
        refused.push((format!("{command},{command}"), "more than once"));
    }
    refused.extend([
        (r#""do":"publish","topic":"a","for_ms":5"#.into(), "`for_ms`"),
        (r#""do":"publish","topic":"a","headers":{"b":"1","b":"2"}"#.into(), "more than once"),
        (r#""do":"subscribe","pattern":"a","group":"b","retained":true"#.into(), "queue groups"),
        (r#""do":"answer","call":1,"payload":1,"error":"no""#.into(), "not both"),
    ]);
    for (members, cause) in refused {
        client.0.send(Message::text(format!(r#"{{"id":2,{members}}}"#))).await.unwrap();
        let answer = client.next().await.unwrap();
        assert!(answer["id"] == 2 && answer["error"].to_string().contains(cause), "{members}: {answer}");
    }
    let mut nameless = Client::open(gateway.addr).await;
    assert!(nameless.ask(json!({ "id": 1, "do": "hello", "password": "x" })).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_two_nodes_publish_subscribe_and_call_each_other() {
    let [a, b] = Gateway::http_pair().await;
    let (mut anna, welcome) = Client::connect(a.addr, json!({})).await;
    assert_eq!((&welcome["user"], &welcome["resumed"]), (&json!("anonymous"), &json!(false)));
    let (mut ben, _) = Client::connect(b.addr, json!({})).await;
    anna.ask(json!({ "id": 3, "do": "subscribe", "pattern": "home.#" })).await.unwrap();
    let publish = json!({
        "id": 2, "do": "publish", "topic": "home.light", "payload": { "on": true }, "headers": { "room": "hall" }, "acknowledged": true,
    });
    let sending = ben.ask(publish);
    let reading = async {
        let message = anna.next().await.unwrap();
        anna.send(json!({ "do": "taken", "number": 1 })).await;
        message
    };
    let (sent, message) = tokio::join!(sending, reading);
    assert_eq!(sent.unwrap(), json!({ "reached": 1, "missed": 0, "queued": 0 }));
    let expected = json!({ "message": {
        "number": 1, "subscriptions": [3], "topic": "home.light", "encoding": "json", "payload": { "on": true }, "headers": { "room": "hall" },
    } });
    assert_eq!(message, expected);

    anna.ask(json!({ "id": 6, "do": "serve", "procedure": "math/add" })).await.unwrap();
    ben.send(json!({ "id": 5, "do": "call", "procedure": "math.add", "payload": [1, 2] })).await;
    let call = anna.next().await.unwrap()["call"].clone();
    assert_eq!((&call["serve"], &call["payload"]), (&json!(6), &json!([1, 2])));
    anna.send(json!({ "do": "answer", "call": call["number"], "payload": 3 })).await;
    assert_eq!(ben.next().await.unwrap(), json!({ "id": 5, "ok": { "encoding": "json", "payload": 3 } }));

    ben.send(json!({ "id": 7, "do": "call", "procedure": "math/add", "timeout_ms": 600_000 })).await;
    let call = anna.next().await.unwrap()["call"].clone();
    ben.send(json!({ "id": 7, "do": "cancel" })).await;
    assert_eq!(anna.next().await.unwrap(), json!({ "cancelled": call["number"] }));
    let gone = ben.ask(json!({ "id": 8, "do": "call", "procedure": "math.subtract" })).await.unwrap_err();
    assert_eq!((&gone["code"], &gone["may_have_run"]), (&json!("not_found"), &json!(false)));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_published_just_before_close_are_delivered() {
    let [a, b] = Gateway::http_pair().await;
    let mut messages = b.node.subscribe("parting.*").await.unwrap();
    let (mut client, _) = Client::connect(a.addr, json!({})).await;
    for n in 0..3 {
        client.send(json!({ "do": "publish", "topic": format!("parting.{n}"), "payload": n })).await;
    }
    client.0.close(None).await.unwrap();
    for n in 0..3 {
        assert!(in_time("a message", messages.recv()).await.is_some(), "message {n} is missing");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn session_resumes_after_reconnect() {
    let [a, b] = Gateway::http_pair().await;
    let (mut client, welcome) = Client::connect(a.addr, json!({ "confirm": true })).await;
    client.ask(json!({ "id": 3, "do": "subscribe", "pattern": "home.#" })).await.unwrap();
    for number in 1..=3 {
        b.node.publish("home.count", macula::Json(number)).await.unwrap();
    }
    for number in 1..=3 {
        assert_eq!(client.message().await, (number, json!(number)));
    }
    // The connection breaks after the client has processed two of the three messages.
    drop(client);
    b.node.publish("home.count", macula::Json(4)).await.unwrap();
    let resume = json!({ "confirm": true, "resume": { "session": welcome["session"], "after": 2 } });
    let (mut client, again) = Client::connect(a.addr, resume.clone()).await;
    assert_eq!((&again["resumed"], &again["session"]), (&json!(true), &welcome["session"]));
    b.node.publish("home.count", macula::Json(5)).await.unwrap();
    for number in 3..=5 {
        assert_eq!(client.message().await, (number, json!(number)));
    }

    let (_other, _) = Client::connect(a.addr, resume).await;
    assert_eq!(client.next().await, Err(4001), "the session was taken over");
    let unknown = json!({ "resume": { "session": "AAAAAAAAAAAAAAAAAAAAAA" } });
    assert_eq!(Client::connect(b.addr, unknown).await.1["resumed"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_acknowledging_client_is_notified_of_lost_messages() {
    let gateway = Gateway::http(&[]).await;
    for arrived in [0, 2] {
        let (mut client, welcome) = Client::connect(gateway.addr, json!({})).await;
        client.ask(json!({ "id": 2, "do": "subscribe", "pattern": "count" })).await.unwrap();
        for number in 1..=3 {
            gateway.node.publish("count", macula::Json(number)).await.unwrap();
            client.message().await;
        }
        client.ask(json!({ "id": 3, "do": "ping" })).await.unwrap();
        let resume = json!({ "resume": { "session": welcome["session"], "after": arrived } });
        let (mut client, again) = Client::connect(gateway.addr, resume).await;
        assert_eq!(again["resumed"], true);
        assert_eq!(client.next().await.unwrap(), json!({ "lost": 3 - arrived }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_session_is_never_reported_as_resumed() {
    let gateway = Gateway::http(&[]).await;
    // The client retries if the first response is lost.
    for _ in 0..2 {
        let resume = json!({ "resume": { "session": "AAAAAAAAAAAAAAAAAAAAAA", "after": 7 } });
        assert_eq!(Client::connect(gateway.addr, resume).await.1["resumed"], false);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_message_is_interleaved_with_pings_and_split_on_request() {
    let gateway = Gateway::http(&[]).await;
    let long = "€".repeat(200_000);
    for parts in [false, true] {
        let url = format!("ws://{}/v1/socket?parts={parts}", gateway.addr);
        let mut client = Client(connect_async(url).await.unwrap().0);
        client.ask(json!({ "id": 1, "do": "hello" })).await.unwrap();
        client.ask(json!({ "id": 2, "do": "subscribe", "pattern": "long" })).await.unwrap();
        gateway.node.publish("long", long.clone()).await.unwrap();
        let mut pings = 0;
        let mut text = String::new();
        let last = loop {
            match in_time("a WebSocket message", client.0.next()).await.unwrap().unwrap() {
                Message::Ping(_) => pings += 1,
                Message::Binary(part) => text += std::str::from_utf8(&part).unwrap(),
                last => break last.into_text().unwrap(),
            }
        };
        assert!(pings >= 18, "{pings} pings in 600 KB");
        assert_eq!(last.len() <= 32 * 1024, parts);
        assert_eq!(text.is_empty(), !parts);
        text += last.as_str();
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["message"]["payload"], long);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_is_notified_of_revoked_rights() {
    let gateway = Gateway::http(&[]).await;
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    client.ask(json!({ "id": 2, "do": "subscribe", "pattern": "secret.#" })).await.unwrap();
    let own = format!("[node.{}]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n", gateway.node.node_id());
    gateway.node.operator().set_policy(Some(macula::authorization::Policy::parse("test", &own).unwrap()));
    gateway.node.publish("secret.code", "4711").await.unwrap();
    let notice = client.next().await.unwrap()["unsubscribed"].clone();
    assert_eq!((&notice["subscription"], &notice["error"]["code"]), (&json!(2), &json!("forbidden")));

    gateway.set("gateway.anonymous", "never").await;
    let closed = in_time("a WebSocket message", client.0.next()).await;
    let Some(Ok(Message::Close(Some(frame)))) = closed else { panic!("{closed:?}") };
    assert_eq!((u16::from(frame.code), frame.reason.as_str()), (1008, "anonymous access was switched off"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_answers_calls_while_the_policy_allows_it() {
    let gateway = Gateway::http(&[]).await;
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    client.ask(json!({ "id": 2, "do": "serve", "procedure": "math.add" })).await.unwrap();
    let allow = |right: &str| {
        let node = format!("[node.{}]\nregister = [\"#\"]\ncall = [\"#\"]\n", gateway.node.node_id());
        let text = format!("[user.anonymous]\n{right} = [\"math.#\"]\n{node}");
        let policy = macula::authorization::Policy::parse("policy.toml", &text).unwrap();
        gateway.node.operator().set_policy(Some(policy));
    };
    allow("call");
    let refused = gateway.node.call("math.add", "").await.unwrap_err().to_string();
    assert!(refused.contains("may answer"), "{refused}");
    allow("register");
    let answering = async {
        let call = client.next().await.unwrap()["call"]["number"].clone();
        client.send(json!({ "do": "answer", "call": call, "payload": 3 })).await;
    };
    let (reply, ()) = tokio::join!(gateway.node.call("math.add", ""), answering);
    assert_eq!(reply.unwrap().payload, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_input_is_reported_and_only_protocol_errors_close() {
    let gateway = Gateway::http(&[]).await;
    let (mut client, _) = Client::connect(gateway.addr, json!({})).await;
    for (request, what) in [
        (json!({ "id": 2, "do": "publish", "topic": "home..light" }), "home..light"),
        (json!({ "id": 2, "do": "publish", "topic": "home.light", "retian": true }), "`retian`"),
        (
            json!({ "id": 2, "do": "publish", "topic": "home.light", "encoding": "base64", "payload": 1 }),
            "base64",
        ),
        (json!({ "id": 2, "do": "dance" }), "`dance`"),
        (json!({ "id": 2, "do": "hello" }), "already sent"),
    ] {
        let error = client.ask(request).await.unwrap_err();
        assert_eq!(error["code"], "invalid");
        assert!(error["message"].as_str().unwrap().contains(what), "{error}");
    }
    client.send(json!({ "do": "publish", "topic": "*" })).await;
    assert_eq!(
        client.next().await.unwrap()["error"]["code"],
        "invalid",
        "without an id, only failures are answered"
    );
    client.0.send(Message::binary(vec![1])).await.unwrap();
    assert_eq!(client.next().await, Err(1003));

    let mut hasty = Client::open(gateway.addr).await;
    hasty.ask(json!({ "id": 1, "do": "publish", "topic": "home.light" })).await.unwrap_err();
    assert_eq!(hasty.next().await, Err(1008));
    let mut long = Client::open(gateway.addr).await;
    long.send(json!({ "id": 1, "do": "hello", "user": "x".repeat(100_000) })).await;
    assert_eq!(long.next().await, Err(1009), "unauthenticated clients have a lower size limit");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_does_not_delay_other_clients() {
    let gateway = Gateway::http(&[("gateway.queue_bytes_max", "4194304")]).await;
    let (mut slow, _) = Client::connect(gateway.addr, json!({})).await;
    slow.ask(json!({ "id": 2, "do": "subscribe", "pattern": "load.#" })).await.unwrap();
    let (mut quick, _) = Client::connect(gateway.addr, json!({})).await;
    quick.ask(json!({ "id": 2, "do": "subscribe", "pattern": "load.#" })).await.unwrap();
    let large = vec![b'x'; 1024 * 1024];
    for _ in 0..64 {
        gateway.node.publish("load.large", large.clone()).await.unwrap();
        assert_eq!(quick.message().await.1.as_str().map(str::len), Some(large.len()));
    }
    let mut lost = 0;
    let mut got = 0;
    while got + lost < 64 {
        let next = slow.next().await.unwrap();
        lost += next["lost"].as_u64().unwrap_or_default();
        got += u64::from(next["message"].is_object());
    }
    assert!(lost > 0, "lost messages are reported");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_are_bounded() {
    const CALLS: usize = 100;
    let gateway = Gateway::http(&[]).await;
    let called = Arc::new(Semaphore::new(0));
    let count = called.clone();
    let large = move |_: Call| {
        count.add_permits(1);
        async { Ok::<_, HandlerError>(Reply::new(vec![b'x'; 1024 * 1024])) }
    };
    let _registration = gateway.node.register("load.large", large).await.unwrap();
    let (mut slow, _) = Client::connect(gateway.addr, json!({})).await;
    for id in 0..CALLS {
        slow.send(json!({ "id": id + 2, "do": "call", "procedure": "load.large" })).await;
        // A connection refuses the calls beyond 64 in flight without running them.
        in_time("the call", called.acquire()).await.unwrap().forget();
    }
    // Other clients are still served.
    let (mut quick, _) = Client::connect(gateway.addr, json!({})).await;
    for id in 2..10 {
        quick.ask(json!({ "id": id, "do": "ping" })).await.unwrap();
    }
    let mut got = 0;
    let mut refused = 0;
    while got + refused < CALLS {
        let answer = slow.next().await.unwrap();
        match answer["error"]["code"].as_str() {
            None => got += 1,
            Some(code) => {
                assert_eq!((code, &answer["error"]["may_have_run"]), ("overloaded", &json!(true)));
                refused += 1;
            }
        }
    }
    // Each response is slightly over 1 MiB, so 15 fit into 16 MiB.
    assert!(got >= 15 && refused > 0, "{got} responses delivered, {refused} replaced by errors");
}
