//! Interoperation between MQTT clients, including mosquitto's tools, and Rust applications.

use std::process::Stdio;

use macula::pubsub::Payload;
use macula::{Call, Decode, Json, Publish};
use macula_testkit::in_time;
use tokio::process::Command;

use super::probe::{Probe, text};
use crate::support::Gateway;

/// Runs one of mosquitto's command-line clients and returns its output.
async fn run(program: &str, gateway: &Gateway, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(["-h", "127.0.0.1", "-p", &gateway.port().to_string()]).args(arguments);
    let started = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
    let started = started.unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
    let output = in_time("the program to exit", started.wait_with_output()).await.unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn cli_publish_reaches_application_needs_mosquitto() {
    let gateway = Gateway::mqtt().await;
    let mut rooms = gateway.node.subscribe("home.*").await.unwrap();
    for qos in ["0", "1", "2"] {
        let arguments = ["-V", "5", "-q", qos, "-t", "home/kitchen", "-m", "21.5"];
        let with_unit = ["-D", "publish", "user-property", "unit", "celsius"];
        let arguments = [&arguments[..], &with_unit].concat();
        // Above QoS 0, the program waits until the application has dropped the message.
        let receiving = async {
            let message = rooms.recv().await.unwrap();
            assert_eq!((message.topic.as_str(), message.text().unwrap().as_str()), ("home.kitchen", "21.5"));
            assert_eq!(message.headers.get("unit").unwrap().as_ref(), b"celsius");
        };
        tokio::join!(run("mosquitto_pub", &gateway, &arguments), in_time("a message", receiving));
    }
}

#[tokio::test]
async fn messages_to_new_topics_keep_their_order() {
    const TOPICS: u8 = 20;
    const MESSAGES: u8 = 30;
    let gateway = Gateway::mqtt().await;
    let mut bursts = gateway.node.subscribe("burst.*").await.unwrap();
    let mut client = Probe::connect(gateway.port(), 4, "hasty", &mut vec![]).await;
    for topic in 0..TOPICS {
        for number in 0..MESSAGES {
            client.send(0x30, &[text(&format!("burst/{topic}")), vec![number]].concat()).await;
        }
    }
    let mut next = std::collections::BTreeMap::new();
    for _ in 0..u32::from(TOPICS) * u32::from(MESSAGES) {
        let message = bursts.recv().await.unwrap();
        let next = next.entry(message.topic.to_string()).or_insert(0);
        assert_eq!(message.payload[0], *next, "{}", message.topic);
        *next += 1;
    }
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn cli_subscriber_receives_retained_value_needs_mosquitto() {
    let gateway = Gateway::mqtt().await;
    gateway.node.publish_retained(Publish::new("home.light", "on").unwrap()).await.unwrap();
    let arguments = ["-C", "1", "-t", "home/#", "-F", "%t %p %r"];
    let printed = run("mosquitto_sub", &gateway, &arguments).await;
    assert_eq!(printed, "home/light on 1\n");
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn control_characters_do_not_disconnect_a_subscriber_needs_mosquitto() {
    let gateway = Gateway::mqtt().await;
    let payload = Payload::new("on").content_type("text/plain;\tq=1").header("mqtt-response-topic", "a\nb");
    let payload = payload.header("a\tb", "c\n\u{1b}\u{7f}\u{9f}\u{fdd0}\u{ffff}é");
    gateway.node.publish_retained(Publish::to("-_c3-_a9.a-_09b".parse().unwrap(), payload)).await.unwrap();
    let printed =
        run("mosquitto_sub", &gateway, &["-V", "5", "-C", "1", "-t", "#", "-F", "%t|%C|%R|%P|%p"]).await;
    assert_eq!(printed, format!("é/a-_09b|text/plain; q=1||a b:c {}é|on\n", "\u{fffd}".repeat(5)));
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn cli_subscriber_receives_statistics_needs_mosquitto() {
    let gateway = Gateway::mqtt().await;
    let arguments = ["-C", "5", "-t", "$SYS/#", "-F", "%t"];
    let printed = run("mosquitto_sub", &gateway, &arguments).await;
    assert!(printed.contains("$SYS/broker/uptime\n"), "{printed}");
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn cli_request_calls_procedure_needs_mosquitto() {
    let gateway = Gateway::mqtt().await;
    let add = |call: Call| async move {
        let Json((a, b)) = call.decode::<Json<(i64, i64)>>()?;
        macula::reply(Json(a + b))
    };
    let _offer = gateway.node.register("math.add", add).await.unwrap();
    let arguments = ["-t", "$call/math/add", "-e", "answers/me", "-m", "[1,2]"];
    let printed = run("mosquitto_rr", &gateway, &arguments).await;
    assert_eq!(printed, "3\n");
}

#[tokio::test]
async fn a_client_answers_calls() {
    let gateway = Gateway::mqtt().await;
    let mut client = Probe::connect(gateway.port(), 5, "calculator", &mut vec![]).await;
    let mut seen = vec![];
    client.subscribe("$serve/math/add", 0, 1, &mut seen).await;
    assert_eq!(seen, [r"\x90\x04\x00\t\x00\x00"]);
    let node = gateway.node.clone();
    let answered = tokio::spawn(async move { node.call("math.add", "1 + 2").await });
    let question = client.packet().await.unwrap();
    assert!(question.contains("$serve/math/add") && question.ends_with("1 + 2"), "{question}");
    let answer = [text("$answer/1"), vec![0], b"3".to_vec()].concat();
    client.send(0x30, &answer).await;
    assert_eq!(answered.await.unwrap().unwrap().text().unwrap(), "3");
}
