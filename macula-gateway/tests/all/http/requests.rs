//! Plain HTTP requests and event streams.

use macula::pubsub::Payload;
use macula::{Call, HandlerError, Publish, Reply as Answer};
use macula_testkit::{in_time, wait_for, wait_until};
use serde_json::json;

use super::client::{begin, read_until};
use crate::support::{Gateway, local_node};

#[tokio::test(flavor = "multi_thread")]
async fn payload_reaches_another_node_unchanged() {
    let [a, b] = Gateway::http_pair().await;
    let mut subscription = b.node.subscribe("home.#").await.unwrap();
    let large: Vec<u8> = (0..1024 * 1024).map(|at| u8::try_from(at % 251).unwrap()).collect();
    for (content, content_type) in
        [(&b"21.5"[..], "text/plain"), (b"", ""), (b"\xff\0", "image/png"), (&large, "application/x-large")]
    {
        let sent = format!("content-type: {content_type}");
        let headers = ["macula-unit: celsius", &*sent];
        let headers = &headers[..if content_type.is_empty() { 1 } else { 2 }];
        let reply = a.ask("POST /v1/topics/home.kitchen", headers, content).await;
        assert_eq!((reply.status, reply.json()["missed"].clone()), (200, json!(0)));
        let message = in_time("a message", subscription.recv()).await.unwrap();
        assert_eq!((&message.payload[..], &*message.content_type), (content, content_type));
        assert_eq!(message.headers.get("unit").unwrap(), "celsius");
    }
    let too_much = a.ask("POST /v1/topics/home.kitchen", &[], &[0; 1024 * 1024 + 1]).await;
    assert_eq!((too_much.status, too_much.json()["error"]["code"].clone()), (413, json!("invalid")));
    let wrong = a.ask("POST /v1/topics/home..kitchen", &[], b"x").await;
    assert_eq!(wrong.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_value_is_returned_unchanged() {
    let [a, b] = Gateway::http_pair().await;
    let photo = Payload::new(&b"\xff\xd8"[..]).content_type("image/jpeg").header("taken-by", "anna");
    b.node.publish_retained(Publish::to("home.photo".parse().unwrap(), photo)).await.unwrap();
    let sent = a.ask("POST /v1/topics/home.light?retain=true", &["content-type: text/plain"], b"on").await;
    assert_eq!(sent.status, 200);

    let photo = a.ask("GET /v1/topics/home.photo", &[], b"").await;
    assert_eq!((photo.status, &photo.body[..]), (200, &b"\xff\xd8"[..]));
    assert_eq!(
        (photo.header("content-type"), photo.header("macula-taken-by")),
        (Some("image/jpeg"), Some("anna"))
    );
    let mut all = b.ask("GET /v1/topics/home.*", &[], b"").await.json();
    all.as_array_mut().unwrap().sort_by_key(|value| value["topic"].to_string());
    let light = json!({ "topic": "home.light", "encoding": "text", "payload": "on" });
    let photo = json!({
        "topic": "home.photo", "encoding": "base64", "payload": "/9g=", "content_type": "image/jpeg", "headers": { "taken-by": "anna" },
    });
    assert_eq!(all, json!([light, photo]));

    let mut subscription = b.node.subscribe("home.light").await.unwrap();
    assert_eq!(b.ask("DELETE /v1/topics/home.light", &[], b"").await.status, 200);
    assert!(in_time("the empty message", subscription.recv()).await.unwrap().payload.is_empty());
    assert_eq!(b.ask("GET /v1/topics/home.light", &[], b"").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_accepted_in_every_spelling() {
    let gateway = Gateway::http(&[]).await;
    let sent = gateway.ask("POST /v1/topics/home/K%C3%BCche%201?retain=true", &[], b"on").await;
    assert_eq!(sent.status, 200);
    for topic in ["home.K%C3%BCche%201", "home%2FK%C3%BCche%201", "home.K-_c3-_bcche-_201"] {
        assert_eq!(gateway.ask(&format!("GET /v1/topics/{topic}"), &[], b"").await.body, b"on", "{topic}");
    }
    for (pattern, topic) in [("home/+", "home.Küche 1"), ("*.K-_c3-_bcche-_201", "home.K-_c3-_bcche-_201")] {
        let line = format!("GET /v1/topics/{pattern}");
        assert_eq!(gateway.ask(&line, &[], b"").await.json()[0]["topic"], topic);
        let line = format!("{line}?retained=true");
        let mut events = begin(gateway.addr, &line, &["accept: text/event-stream"], b"").await;
        read_until(&mut events, &format!(r#"data: {{"topic":"{topic}","#)).await;
    }

    let wrong = gateway.ask("POST /v1/topics/K%C3%BCche..light", &[], b"").await.json();
    assert!(wrong["error"]["message"].as_str().unwrap().contains("`Küche..light`"), "{wrong}");
    let unencoded = gateway.ask("POST /v1/durable/archive?pattern=home/+", &[], b"").await.json();
    assert!(unencoded["error"]["hint"].as_str().unwrap().contains("%2B"), "{unencoded}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_topics_are_refused_without_a_policy() {
    let gateway = Gateway::http(&[]).await;
    for topic in ["$SYS/broker/uptime", "-_24SYS.x?retain=true", "$share/a/b", "$call.a", "$answer/1"] {
        let refused = gateway.ask(&format!("POST /v1/topics/{topic}"), &[], b"1").await;
        assert_eq!(refused.status, 403, "{topic}");
    }
    let refused = gateway.ask("DELETE /v1/topics/$SYS/x", &[], b"").await.json();
    assert_eq!(refused["error"]["message"], "`$SYS.x` is reserved for the gateway");
    for topic in ["$other/a", "a/$SYS/b", "$SYS/broker/connection/shed/state"] {
        let sent = gateway.ask(&format!("POST /v1/topics/{topic}"), &[], b"1").await;
        assert_eq!(sent.status, 200, "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_call_succeeds_and_is_cancelled_on_disconnect() {
    let [a, b] = Gateway::http_pair().await;
    let handler = |call: Call| async move {
        match &call.payload[..] {
            b"wait" => std::future::pending().await,
            b"fail" => Err(HandlerError::new("there is no milk")),
            _ => {
                let by = call.headers.get("who").cloned().unwrap_or_default();
                let reply = Answer::new(call.payload.to_ascii_uppercase()).header("by", by);
                Ok(reply.content_type(call.content_type.clone()))
            }
        }
    };
    let _registration = b.node.register("text.upper", handler).await.unwrap();
    let path = "POST /v1/procedures/text.upper";
    let upper = a.ask(path, &["content-type: text/x-shout", "macula-who: anna"], b"milk").await;
    assert_eq!((upper.status, &upper.body[..]), (200, &b"MILK"[..]));
    assert_eq!(
        (upper.header("content-type"), upper.header("macula-by")),
        (Some("text/x-shout"), Some("anna"))
    );
    assert_eq!(a.ask("POST /v1/procedures/text/upper", &[], b"tea").await.body, b"TEA");
    let failed = a.ask(path, &[], b"fail").await;
    assert_eq!((failed.status, failed.json()["error"]["code"].clone()), (422, json!("handler")));
    assert_eq!(a.ask(&format!("{path}?timeout_ms=50"), &[], b"wait").await.status, 504);
    assert_eq!(a.ask("POST /v1/procedures/text.lower", &[], b"").await.status, 404);

    let under_way = async |count: u32| {
        // The node also registers internal procedures.
        let is_meant = |offered: &macula::rpc::RegistrationInfo| {
            offered.procedure.as_str() == "text.upper" && offered.in_flight == count
        };
        wait_until("the expected number of running handlers", || {
            b.node.operator().registrations().iter().any(is_meant)
        })
        .await;
    };
    under_way(0).await;
    let leaving = begin(a.addr, &format!("{path}?timeout_ms=600000"), &[], b"wait").await;
    under_way(1).await;
    // A reset tells the gateway at once that this is not a half-close.
    leaving.set_zero_linger().unwrap();
    drop(leaving);
    under_way(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_resumes_after_last_event_id() {
    let [a, b] = Gateway::http_pair().await;
    let subscribe = async |headers: &[&str]| {
        let headers = [headers, &["accept: text/event-stream"]].concat();
        let mut stream =
            begin(a.addr, "GET /v1/topics/home.*?also=work.%23&retained=true", &headers, b"").await;
        let head = read_until(&mut stream, "subscribed").await;
        assert!(head.to_lowercase().contains("content-type: text/event-stream"), "{head}");
        stream
    };
    let mut events = subscribe(&[]).await;
    b.node.publish("home.light", macula::Json(json!({ "on": true }))).await.unwrap();
    let first = read_until(&mut events, "true}}").await;
    assert!(
        first.contains(r#"data: {"topic":"home.light","encoding":"json","payload":{"on":true}}"#),
        "{first}"
    );
    let id = first.split_once("id: ").unwrap().1.lines().next().unwrap().to_owned();
    drop(events);

    b.node.publish("work.desk.lamp", "off").await.unwrap();
    let mut events = subscribe(&[&format!("last-event-id: {id}")]).await;
    let next = read_until(&mut events, "work.desk.lamp").await;
    assert!(!next.contains("home.light"), "{next}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_lost_with_a_connection_are_replayed() {
    const COUNT: usize = 1_000;
    let gateway = Gateway::http(&[]).await;
    let accept = "accept: text/event-stream";
    let mut events = begin(gateway.addr, "GET /v1/topics/count", &[accept], b"").await;
    read_until(&mut events, "subscribed").await;
    gateway.node.publish("count", "first").await.unwrap();
    let first = read_until(&mut events, "first").await;
    let id = first.split_once("id: ").unwrap().1.lines().next().unwrap().to_owned();
    for n in 0..COUNT {
        gateway.node.publish("count", format!("<{n}>")).await.unwrap();
    }
    // Wait until the gateway has sent all events, without reading any of them.
    wait_until("all events to be sent", || {
        gateway.node.operator().gateway().unwrap().clients()[0].sent > COUNT as u64
    })
    .await;
    drop(events);
    let mut events =
        begin(gateway.addr, "GET /v1/topics/count", &[accept, &format!("last-event-id: {id}")], b"").await;
    let again = read_until(&mut events, &format!("<{}>", COUNT - 1)).await;
    assert!(
        (0..COUNT).all(|n| again.matches(&format!("<{n}>")).count() == 1),
        "each event is replayed exactly once"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_message_header_is_refused() {
    let gateway = Gateway::http(&[]).await;
    let refused = gateway.ask("POST /v1/topics/room", &["macula-unit: c", "macula-unit: f"], b"21").await;
    assert_eq!(refused.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_stream_leaves_no_session() {
    let gateway = Gateway::http(&[]).await;
    let refused = gateway.ask("GET /v1/topics/count?also=a..b", &["accept: text/event-stream"], b"").await;
    assert_eq!(refused.status, 400);
    // Well below the session expiry of 60 s, which would also remove the session.
    let is_gone =
        wait_until("the session to end", || gateway.node.operator().gateway().unwrap().clients().is_empty());
    tokio::time::timeout(std::time::Duration::from_secs(30), is_gone)
        .await
        .expect("the session ends without waiting for its expiry");
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_works_with_a_small_queue() {
    let gateway = Gateway::http(&[("gateway.queue_messages_max", "10")]).await;
    let mut events = begin(gateway.addr, "GET /v1/topics/count", &["accept: text/event-stream"], b"").await;
    read_until(&mut events, "subscribed").await;
    for n in 0..30 {
        gateway.node.publish("count", format!("<{n}>")).await.unwrap();
        read_until(&mut events, &format!("<{n}>")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_state_replicates_between_nodes() {
    let [a, b] = Gateway::http_pair().await;
    for (line, content) in [
        ("POST /v1/state/home.mode", "away"),
        ("POST /v1/state/home.guests?change=add", "ada"),
        ("POST /v1/state/home.visits?change=incr", "2"),
        ("POST /v1/state/home.visits?change=incr", "-1"),
    ] {
        let changed = a.ask(line, &[], content.as_bytes()).await;
        assert_eq!(changed.status, 200, "{line}: {}", String::from_utf8_lossy(&changed.body));
    }
    for (name, pointer, value) in [
        ("home.mode", "/payload", json!("away")),
        ("home.guests", "/elements/0/payload", json!("ada")),
        ("home.visits", "/count", json!(1)),
    ] {
        wait_for(&format!("{name} to become {value}"), async || {
            let object = b.ask(&format!("GET /v1/state/{name}"), &[], b"").await.json();
            if object.pointer(pointer) == Some(&value) { Ok(()) } else { Err(object) }
        })
        .await;
    }
    assert_eq!(b.ask("POST /v1/state/home.mode?change=add", &[], b"x").await.status, 409);
    assert_eq!(b.ask("DELETE /v1/state/home.mode", &[], b"").await.status, 200);
    assert_eq!(b.ask("GET /v1/state/home.mode", &[], b"").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limited_request_gets_retry_after() {
    let gateway = Gateway::http(&[("gateway.rate_messages_max", "1"), ("gateway.anonymous", "always")]).await;
    let publish = async || gateway.ask("POST /v1/topics/home.light", &[], b"on").await;
    let mut taken = 0;
    let refused = loop {
        match publish().await {
            reply if reply.status == 200 => taken += 1,
            reply => break reply,
        }
    };
    assert!(taken >= 5, "the burst allowance admitted only {taken} requests");
    assert_eq!((refused.status, refused.json()["error"]["code"].clone()), (429, json!("overloaded")));
    let wait: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=2).contains(&wait), "{wait}");
    gateway.set("gateway.rate_messages_max", "1000").await;
    wait_for("an accepted request", async || match publish().await.status {
        200 => Ok(()),
        status => Err(status),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_call_the_sessions_procedure() {
    let gateway = Gateway::http(&[]).await;
    let path = format!("POST /v1/procedures/{}", macula::gateway::SESSIONS_PROCEDURE);
    assert_eq!(gateway.ask(&path, &[], br#"{"Take":{"of":{"user":"anna","id":"a"}}}"#).await.status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_set_the_plugin_path() {
    let gateway = Gateway::http(&[]).await;
    let mut messages = gateway.node.subscribe("t").await.unwrap();
    gateway.ask("POST /v1/topics/t", &["macula-plugin-path: alarm", "macula-unit: C"], b"21").await;
    let message = in_time("the message", messages.recv()).await.unwrap();
    assert_eq!(message.headers.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["unit"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_value_is_on_disk_before_the_response() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["state.redb.journal", "state.redb"].map(|name| directory.path().join(name));
    let builder = local_node().data_dir(directory.path()).set("gateway.http", "0");
    let gateway = Gateway::start_in(directory, builder).await;
    for number in 0..20 {
        let value = format!("reading {number:02}");
        assert_eq!(gateway.ask("POST /v1/topics/meter?retain=true", &[], value.as_bytes()).await.status, 200);
        let mut contents = files.iter().flat_map(std::fs::read);
        assert!(contents.any(|content| String::from_utf8_lossy(&content).contains(&value)), "{value}");
    }
}
