//! What `curl` can do.

use std::time::Duration;

use macula::{Call, HandlerError, Payload, Publish, Reply as Answer};
use serde_json::json;
use tokio::time::timeout;

use super::site::{PATIENCE, Site, begin, read_until};

#[tokio::test(flavor = "multi_thread")]
async fn content_arrives_at_another_node_as_it_was_sent() {
    let [a, b] = Site::two().await;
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
        let message = timeout(PATIENCE, subscription.recv()).await.unwrap().unwrap();
        assert_eq!((&message.payload[..], &*message.content_type), (content, content_type));
        assert_eq!(message.headers.get("unit").unwrap(), "celsius");
    }
    let too_much = a.ask("POST /v1/topics/home.kitchen", &[], &[0; 1024 * 1024 + 1]).await;
    assert_eq!((too_much.status, too_much.json()["error"]["code"].clone()), (413, json!("invalid")));
    let wrong = a.ask("POST /v1/topics/home..kitchen", &[], b"x").await;
    assert_eq!(wrong.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retained_value_is_read_as_it_was_published() {
    let [a, b] = Site::two().await;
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

    assert_eq!(b.ask("DELETE /v1/topics/home.light", &[], b"").await.status, 200);
    assert_eq!(b.ask("GET /v1/topics/home.light", &[], b"").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_answered_by_another_node_and_stops_with_its_caller() {
    let [a, b] = Site::two().await;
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
    let failed = a.ask(path, &[], b"fail").await;
    assert_eq!((failed.status, failed.json()["error"]["code"].clone()), (422, json!("handler")));
    assert_eq!(a.ask(&format!("{path}?timeout_ms=50"), &[], b"wait").await.status, 504);
    assert_eq!(a.ask("POST /v1/procedures/text.lower", &[], b"").await.status, 404);

    let under_way = async |count: u32| {
        let is_so = async {
            let is_meant = |offered: &macula::RegistrationInfo| {
                offered.procedure.as_str() == "text.upper" && offered.in_flight == count
            };
            // The node has procedures of its own.
            while !b.node.registrations().iter().any(is_meant) {
                tokio::task::yield_now().await;
            }
        };
        timeout(PATIENCE, is_so).await.expect("the handler runs until its caller is gone");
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
async fn events_go_on_after_the_last_one_that_a_browser_got() {
    let [a, b] = Site::two().await;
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
async fn events_that_a_dead_line_swallowed_come_again() {
    const COUNT: usize = 1_000;
    let site = Site::start(&[]).await;
    let accept = "accept: text/event-stream";
    let mut events = begin(site.addr, "GET /v1/topics/count", &[accept], b"").await;
    read_until(&mut events, "subscribed").await;
    site.node.publish("count", "first").await.unwrap();
    let first = read_until(&mut events, "first").await;
    let id = first.split_once("id: ").unwrap().1.lines().next().unwrap().to_owned();
    for n in 0..COUNT {
        site.node.publish("count", format!("<{n}>")).await.unwrap();
    }
    // All of them are on their way, and nobody reads them.
    let are_sent = async {
        while site.node.doors().unwrap().clients()[0].sent <= COUNT as u64 {
            // tidy: allow(sleep): nothing tells of it, so the test looks again
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, are_sent).await.expect("they are sent");
    drop(events);
    let mut events =
        begin(site.addr, "GET /v1/topics/count", &[accept, &format!("last-event-id: {id}")], b"").await;
    let again = read_until(&mut events, &format!("<{}>", COUNT - 1)).await;
    assert!((0..COUNT).all(|n| again.matches(&format!("<{n}>")).count() == 1), "each of them once");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_message_header_is_refused() {
    let site = Site::start(&[]).await;
    let refused = site.ask("POST /v1/topics/room", &["macula-unit: c", "macula-unit: f"], b"21").await;
    assert_eq!(refused.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_stream_leaves_no_session() {
    let site = Site::start(&[]).await;
    let refused = site.ask("GET /v1/topics/count?also=a..b", &["accept: text/event-stream"], b"").await;
    assert_eq!(refused.status, 400);
    let is_gone = async {
        while !site.node.doors().unwrap().clients().is_empty() {
            // tidy: allow(sleep): nothing tells of it, so the test looks again
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, is_gone).await.expect("its session ends at once");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_go_on_however_little_room_there_is_for_messages() {
    let site = Site::start(&[("gateway.queue_messages_max", "10")]).await;
    let mut events = begin(site.addr, "GET /v1/topics/count", &["accept: text/event-stream"], b"").await;
    read_until(&mut events, "subscribed").await;
    for n in 0..30 {
        site.node.publish("count", format!("<{n}>")).await.unwrap();
        read_until(&mut events, &format!("<{n}>")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_state_is_that_of_all_nodes() {
    let [a, b] = Site::two().await;
    for (line, content) in [
        ("POST /v1/state/home.mode", "away"),
        ("POST /v1/state/home.guests?change=add", "ada"),
        ("POST /v1/state/home.visits?change=incr", "2"),
        ("POST /v1/state/home.visits?change=incr", "-1"),
    ] {
        let changed = a.ask(line, &[], content.as_bytes()).await;
        assert_eq!(changed.status, 200, "{line}: {}", String::from_utf8_lossy(&changed.body));
    }
    for (name, place, value) in [
        ("home.mode", "/payload", json!("away")),
        ("home.guests", "/elements/0/payload", json!("ada")),
        ("home.visits", "/count", json!(1)),
    ] {
        let is_shown = async {
            while b.ask(&format!("GET /v1/state/{name}"), &[], b"").await.json().pointer(place)
                != Some(&value)
            {}
        };
        timeout(PATIENCE, is_shown).await.unwrap_or_else(|_| panic!("{name} is not {value}"));
    }
    assert_eq!(b.ask("POST /v1/state/home.mode?change=add", &[], b"x").await.status, 409);
    assert_eq!(b.ask("DELETE /v1/state/home.mode", &[], b"").await.status, 200);
    assert_eq!(b.ask("GET /v1/state/home.mode", &[], b"").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_sends_too_much_is_told_when_to_go_on_and_others_notice_nothing() {
    let site = Site::start(&[("gateway.rate_messages_max", "1"), ("gateway.anonymous", "always")]).await;
    let publish = async || site.ask("POST /v1/topics/home.light", &[], b"on").await;
    let mut taken = 0;
    let refused = loop {
        match publish().await {
            reply if reply.status == 200 => taken += 1,
            reply => break reply,
        }
    };
    assert!(taken >= 5, "there may be some at once: {taken}");
    assert_eq!((refused.status, refused.json()["error"]["code"].clone()), (429, json!("overloaded")));
    let wait: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=2).contains(&wait), "{wait}");
    site.node.set_config("gateway.rate_messages_max", "1000").unwrap();
    site.node.doors().unwrap().follow().await.unwrap();
    timeout(PATIENCE, async { while publish().await.status != 200 {} }).await.expect("it may go on");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_ask_for_the_sessions_of_others() {
    let site = Site::start(&[]).await;
    let path = format!("POST /v1/procedures/{}", macula::SESSIONS_PROCEDURE);
    assert_eq!(site.ask(&path, &[], br#"{"Take":{"of":{"user":"anna","id":"a"}}}"#).await.status, 403);
}
