//! Fuzz targets for MQTT, HTTP and WebSocket input, and for messages between gateways.

use bytes::Bytes;
use http::{HeaderValue, Request};
use macula_gateway::fuzzing::{CoreDecoders, Decoders, LinkDecoders};
use macula_http::state::{ChangeState, StateLocation};
use macula_http::{JSON, Payload, Received, headers};

use crate::Target;
use crate::inputs::{Inputs, as_text, texts};

pub(crate) const TARGETS: &[Target] = &[
    Target::new("mqtt", Decoders::mqtt, connections),
    Target::new("mqtt-broker", Decoders::mqtt_broker, broker_packets),
    Target::new(
        "mqtt-topics",
        |input| as_text(input, Decoders::mqtt_topic),
        || texts(&["spBv1.0/été//a-_b", "$share/group/+/a/#", "a-_2e.-_"]),
    ),
    Target::new(
        "socket-commands",
        |input| as_text(input, Decoders::socket_command),
        || {
            texts(&[
                r#"{"do":"publish","id":1.0,"topic":"a","payload":{"a": [1.10, "\n"]},"headers":{"k":"v"}}"#,
                r#"{"do":"call","encoding":"base64","payload":"/w==","content_type":"a/b+json; c"}"#,
                r#"{"do":"answer","encoding":"text","payload":"[1]","content_type":""}"#,
            ])
        },
    ),
    Target::new("http-documents", document, || {
        texts(&[
            r#"{"name":"a","change":"set","encoding":"json","payload":{"b": 1.10},"for_ms":1e3,"keepers":1.0}"#,
            r#"{"name":"a","change":"add","elements":[{"encoding":"base64","payload":"/w=="}]}"#,
        ])
    }),
    Target::new(
        "http-heads",
        |input| as_text(input, head),
        || {
            texts(&[
                "/?name=a%2Eb&realm=c\n[::1]:80\nhttp://[::1]",
                "/?name=a\nlocalhost.\nhttps://example.org",
            ])
        },
    ),
    Target::new("link-frames", LinkDecoders::link_frame, || {
        vec![
            b"\x0a\x05\x08\x01\x22\x01#\x12\x0e\x08\x01\x12\x01a\x2a\x07\x0a\x01k\x12\x02a1\x1a\x01\x01"
                .to_vec(),
        ]
    }),
    Target::new("session-notes", CoreDecoders::session_request, || {
        texts(&[
            &format!(r#"{{"Notes":[{{"Session":{SESSION}}}]}}"#),
            r#"{"Notes":[{"Seen":{"of":{"user":"a","id":"b"},"packet":1,"may_come_again":true}}]}"#,
            r#"{"Notes":[{"Numbered":{"of":{"user":"a","id":"b"},"message":1,"number":2}}]}"#,
            r#"{"Notes":[{"Subscription":{"of":{"user":"a","id":"b"},"subscription":{"pattern":"c.#","quality":1},"has_ended":false}}]}"#,
            r#"{"Homes":[[{"user":"a","id":"b"},1]]}"#,
        ])
    }),
    Target::new("session-snapshots", CoreDecoders::session_snapshot, snapshots),
];

const SESSION: &str = r#"{"user":"a","id":"b","expires_after_secs":1,"subscriptions":[{"pattern":"c.#","quality":1}],
"will":{"topic":"d","payload":"/w==","headers":[["k","/w=="]],"quality":2,"retain":true,"delay_secs":0}}"#;

/// Returns a CONNECT of each protocol version, followed by each kind of packet.
fn connections() -> Inputs {
    let packet = |first: u8, body: &[u8]| [&[first, body.len() as u8][..], body].concat();
    let earlier =
        [packet(0x32, b"\0\x03a/b\0\x01hi"), packet(0x82, b"\0\x01\0\x03a/+\x01"), packet(0xc0, b"")];
    let latest = [
        packet(0x34, b"\0\x03a/b\0\x01\x12\x01\x01\x02\0\0\0\x09\x23\0\x01\x08\0\x01r\x09\0\x01chi"),
        // User property names may collide with the header names that the gateway uses for MQTT properties.
        packet(0x30, b"\0\x01a\x19\x26\0\x13mqtt-response-topic\0\x01r"),
        packet(0x30, b"\0\x01a\x1b\x26\0\x15mqtt-correlation-data\0\x01c"),
        packet(0x30, b"\0\x07$call/a\x04\x03\0\x01t"),
        packet(0x82, b"\0\x01\x02\x0b\x01\0\x0a$share/g/#\x01"),
        packet(0xa2, b"\0\x01\0\0\x08$serve/a"),
        [packet(0x62, b"\0\x01"), packet(0xe0, b"\x04\0")].concat(),
    ];
    let connects: [(&[u8], &[Vec<u8>]); 3] = [
        (b"\0\x06MQIsdp\x03\x02\0\x0a\0\x01c", &earlier),
        (b"\0\x04MQTT\x04\xc6\0\x0a\0\x01c\0\x01w\0\x01x\0\x01u\0\x01p", &earlier),
        (b"\0\x04MQTT\x05\x06\0\x0a\x03\x22\0\x02\0\x01c\0\0\x01w\0\x01x", &latest),
    ];
    let mut inputs = Vec::new();
    for (connect, packets) in connects {
        inputs.extend(packets.iter().map(|next| [&packet(0x10, connect)[..], next].concat()));
    }
    inputs
}

/// Returns each kind of packet that a broker sends to a bridge.
fn broker_packets() -> Inputs {
    let packets: [&[u8]; 6] = [
        b"\x20\x02\x01\0",
        b"\x20\x15\x01\0\x12\x22\0\x0a\x21\0\x05\x24\x01\x25\0\x27\0\0\x01\0\x13\0\x1e",
        b"\x31\x04\0\x01tx",
        b"\x3c\x0d\0\x01t\0\x07\x06\x08\0\x03r/sx",
        b"\x40\x03\0\x01\x87\x50\x02\0\x01\x62\x02\0\x01\x70\x02\0\x01",
        b"\x90\x04\0\x01\0\x01\xd0\0\xe0\x01\x95",
    ];
    packets.map(<[u8]>::to_vec).into()
}

fn snapshots() -> Inputs {
    let parts = |parts: &[&[u8]]| -> Vec<u8> {
        parts.iter().flat_map(|part| [&(part.len() as u32).to_le_bytes(), *part].concat()).collect()
    };
    let message = parts(&[b"a.b", b"text/plain", &[1; 56], &[1, 0, 0, 0], b"name", b"value"]);
    let head = r#"{"record":{"user":"a","id":"b","expires_after_secs":1},"seen":[1],"done":[2]}"#;
    vec![parts(&[head.as_bytes(), &[1; 8], &[1; 14], &message])]
}

/// Parses a request body, and checks that any payload round-trips through its JSON representation.
fn document(input: &[u8]) -> bool {
    for payload in [Payload::show(input, JSON), Payload::from_input(input)] {
        let written = serde_json::to_vec(&payload).expect("all keys are strings");
        let read: Payload = received(Request::new(()), &written).json().expect("a serialized payload parses");
        assert_eq!(read.to_bytes().ok().map(|(bytes, _)| bytes).as_deref(), Some(input));
    }
    received(Request::new(()), input).json::<ChangeState>().is_ok()
}

/// Validates a request target, host and origin, given on separate lines.
fn head(text: &str) -> bool {
    let [target, host, origin] = text.split('\n').collect::<Vec<_>>()[..] else { return false };
    let (Ok(host), Ok(origin)) = (HeaderValue::from_str(host), HeaderValue::from_str(origin)) else {
        return false;
    };
    let Ok(request) = Request::get(target).header("host", host).header("origin", origin).body(()) else {
        return false;
    };
    let request = received(request, b"");
    let names = ["example.org".to_owned()];
    let sent = &request.head.headers;
    headers::check_host(sent, &names).is_ok()
        & headers::check_origin(sent, &names).is_ok()
        & request.query::<StateLocation>().is_ok()
}

fn received(request: Request<()>, body: &[u8]) -> Received {
    Received { head: request.into_parts().0, body: Bytes::copy_from_slice(body) }
}
