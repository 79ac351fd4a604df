//! Feeds hand-encoded packets to the state machine and checks its output.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_core::message::{Origin, Routed};
use macula_mqtt::codec::Framer;
use tokio::time::Instant;

use super::*;

/// Unix time in seconds.
const NOW: u64 = 1_800_000_000;

const CONNECT_5: &[u8] = b"\0\x04MQTT\x05\x02\0\x0A\0\0\x01c";
const CONNECT_311: &[u8] = b"\0\x04MQTT\x04\x02\0\x0A\0\x01c";

fn frame(first: u8, body: &[u8]) -> Frame {
    let mut bytes = BytesMut::from(&[first, u8::try_from(body.len()).unwrap()][..]);
    bytes.extend_from_slice(body);
    Framer::default().next(&mut bytes, 1_000).unwrap().unwrap()
}

struct Client {
    machine: Machine,
    out: Outbox,
}

impl Client {
    fn new(connect: &[u8], received: &[u64]) -> Self {
        let frame = frame(0x10, connect);
        let machine = Machine::new(&Connect::read(&frame).unwrap(), received, Instant::now());
        Self { machine, out: Outbox::default() }
    }

    fn sends(&mut self, first: u8, body: &[u8]) -> Result<Option<Request>, Fault> {
        self.machine.read(&frame(first, body), Instant::now(), NOW, &mut self.out)
    }

    fn publishes(&mut self, first: u8, body: &[u8]) -> Publishing {
        match self.sends(first, body) {
            Ok(Some(Request::Publish(publishing))) => *publishing,
            other => panic!("{other:?}"),
        }
    }

    fn breaks(&mut self, first: u8, body: &[u8]) -> Reason {
        self.sends(first, body).unwrap_err().reason
    }

    fn gets(&mut self, delivery: &Delivery) -> bool {
        self.machine.deliver(delivery, NOW, &mut self.out)
    }

    fn reads(&mut self) -> BytesMut {
        self.out.take()
    }
}

fn delivery(topic: &str, payload: Payload, qos: QoS) -> Delivery {
    let number = if qos == QoS::AtMostOnce { 0 } else { 1 };
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 0, sequence: 0 };
    let message = Arc::new(Routed::new(topic.parse().unwrap(), payload, origin));
    Delivery { number, message, qos, retain: false, repeated: false, identifiers: Arc::default() }
}

fn destination(publishing: &Publishing) -> &Destination {
    &publishing.message.as_ref().unwrap().to
}

#[test]
fn publish_is_acknowledged_according_to_qos() {
    let mut client = Client::new(CONNECT_5, &[]);
    let published = client.publishes(0x32, b"\0\x03a/b\0\x07\0hi");
    assert_eq!(destination(&published), &Destination::Topic("a.b".parse().unwrap()));
    client.machine.answer(published.qos, published.packet_id, Reason::NoMatchingSubscribers, &mut client.out);
    assert_eq!(&client.reads()[..], [0x40, 3, 0, 7, 0x10]);

    let published = client.publishes(0x34, b"\0\x03a/b\0\x08\0hi");
    client.machine.answer(published.qos, published.packet_id, Reason::Success, &mut client.out);
    assert!(matches!(client.sends(0x62, b"\0\x08"), Ok(Some(Request::Release(8)))));
    client.machine.released(8, &mut client.out);
    assert_eq!(&client.reads()[..], [0x50, 2, 0, 8, 0x70, 2, 0, 8]);
}

#[test]
fn rejected_topics_do_not_close_the_connection() {
    let mut client = Client::new(CONNECT_5, &[]);
    let long = [&[0, 98][..], "a/".repeat(49).as_bytes(), &[0]].concat();
    for (body, reason) in [
        (&long[..], Reason::TopicInvalid),
        (b"\0\x06$SYS/a\0", Reason::NotAuthorized),
        (b"\0\x08$share/a\0", Reason::NotAuthorized),
        (b"\0\x08$serve/a\0", Reason::NotAuthorized),
    ] {
        assert_eq!(client.publishes(0x30, body).message.unwrap_err().reason, reason);
    }
    assert_eq!(
        destination(&client.publishes(0x30, b"\0\x09$call/a/b\0")),
        &Destination::Procedure("a.b".parse().unwrap())
    );
    assert_eq!(destination(&client.publishes(0x30, b"\0\x09$answer/7\0")), &Destination::Caller(7));
    assert_eq!(client.breaks(0x30, b"\0\x03a/#\0"), Reason::Malformed);
    assert_eq!(client.breaks(0x30, b"\0\0\0"), Reason::Protocol);
}

#[test]
fn topics_with_control_characters_are_rejected() {
    let mut client = Client::new(CONNECT_5, &[]);
    for body in [&b"\0\x02a\n\0"[..], b"\0\x02\xC2\x9F\0", b"\0\x03\xEF\xBF\xBF\0"] {
        assert_eq!(client.publishes(0x30, body).message.unwrap_err().reason, Reason::TopicInvalid);
    }
    assert!(client.publishes(0x30, b"\0\x02\xC2\xA0\0").message.is_ok(), "a no-break space is allowed");

    let options = |body: &[u8]| ConnectOptions::of(&Connect::read(&frame(0x10, body)).unwrap());
    assert!(options(b"\0\x04MQTT\x04\x06\0\x0A\0\x01c\0\x02a\n\0\0").unwrap().will.is_none());
    let fault = options(b"\0\x04MQTT\x05\x06\0\x0A\0\0\x01c\0\0\x02a\n\0\0").unwrap_err();
    assert_eq!(fault.reason, Reason::TopicInvalid);
}

#[test]
fn topic_aliases_work_in_both_directions() {
    let mut client = Client::new(b"\0\x04MQTT\x05\x02\0\x0A\x03\x22\0\x01\0\x01c", &[]);
    client.publishes(0x30, b"\0\x01a\x03\x23\0\x0A");
    assert_eq!(
        destination(&client.publishes(0x30, b"\0\0\x03\x23\0\x0A")),
        &Destination::Topic("a".parse().unwrap())
    );
    assert_eq!(client.breaks(0x30, b"\0\0\x03\x23\0\x01"), Reason::Protocol);
    assert_eq!(client.breaks(0x30, b"\0\x01a\x03\x23\0\x0B"), Reason::TopicAliasInvalid);
    assert_eq!(client.breaks(0x30, b"\0\x01a\x03\x23\0\0"), Reason::TopicAliasInvalid);

    for (topic, expected) in [
        ("a.b", &b"\x30\x09\0\x03a/b\x03\x23\0\x01"[..]),
        ("a.b", b"\x30\x06\0\0\x03\x23\0\x01"),
        ("c", b"\x30\x04\0\x01c\0"),
    ] {
        assert!(client.gets(&delivery(topic, Payload::default(), QoS::AtMostOnce)));
        assert_eq!(&client.reads()[..], expected);
    }
}

#[test]
fn delivery_acknowledgements_must_follow_the_qos_flow() {
    let mut client = Client::new(CONNECT_311, &[]);
    assert!(client.gets(&delivery("a", Payload::new("x"), QoS::ExactlyOnce)));
    assert_eq!(&client.reads()[..], b"\x34\x06\0\x01a\0\x01x");
    assert_eq!(client.breaks(0x40, b"\0\x01"), Reason::Protocol);
    assert_eq!(client.breaks(0x70, b"\0\x01"), Reason::Protocol);
    assert!(matches!(client.sends(0x50, b"\0\x01"), Ok(Some(Request::Received { packet_id: 1, number: 1 }))));
    client.machine.received(1, &mut client.out);
    assert_eq!(&client.reads()[..], [0x62, 2, 0, 1]);
    assert!(matches!(client.sends(0x70, b"\0\x01"), Ok(Some(Request::Taken(1)))));
    assert!(matches!(client.sends(0x70, b"\0\x01"), Ok(None)), "the packet identifier was released");

    assert!(client.gets(&delivery("a", Payload::new("x"), QoS::AtLeastOnce)));
    assert_eq!(client.breaks(0x50, b"\0\x01"), Reason::Protocol);
    assert!(matches!(client.sends(0x40, b"\0\x01"), Ok(Some(Request::Taken(1)))));
}

#[test]
fn unknown_pubrec_is_released_unless_it_is_a_refusal() {
    let mut client = Client::new(CONNECT_5, &[]);
    for (body, expected) in
        [(&b"\0\x07"[..], &b"\x62\x02\0\x07"[..]), (b"\0\x07\x10", b"\x62\x02\0\x07"), (b"\0\x07\x80", b"")]
    {
        assert!(matches!(client.sends(0x50, body), Ok(None)), "{body:x?}");
        assert_eq!(&client.reads()[..], expected, "{body:x?}");
    }
}

#[test]
fn pubrel_is_resent_after_reconnect() {
    let mut client = Client::new(CONNECT_311, &[3, 65_540]);
    client.machine.resume(&mut client.out);
    assert_eq!(&client.reads()[..], [0x62, 2, 0, 3, 0x62, 2, 0, 5]);
    assert!(matches!(client.sends(0x70, b"\0\x05"), Ok(Some(Request::Taken(65_540)))));
}

#[test]
fn expired_and_oversized_messages_are_not_delivered() {
    let mut client = Client::new(b"\0\x04MQTT\x05\x02\0\x0A\x05\x27\0\0\0\x14\0\x01c", &[]);
    let expiring = |at: u64| Payload::new("x").header("mqtt-expires", at.to_string());
    assert!(!client.gets(&delivery("a", expiring(NOW - 1), QoS::AtMostOnce)));
    assert!(client.gets(&delivery("a", expiring(NOW + 5), QoS::AtMostOnce)));
    assert_eq!(&client.reads()[..], b"\x30\x0A\0\x01a\x05\x02\0\0\0\x05x");
    assert!(!client.gets(&delivery("a", Payload::new("0123456789abcdef"), QoS::AtLeastOnce)));
    assert!(client.out.is_empty());
}

#[test]
fn message_properties_round_trip() {
    let mut client = Client::new(CONNECT_5, &[]);
    let properties = b"\x01\x01\x03\0\x04text\x08\0\x01r\x09\0\x02\xFF\0\x26\0\x01k\0\x01v";
    let body = [&b"\0\x01a"[..], &[u8::try_from(properties.len()).unwrap()], properties, b"x"].concat();
    let payload = client.publishes(0x30, &body).message.unwrap().payload;
    assert_eq!((&*payload.content_type, payload.headers.get("k").unwrap()), ("text", &"v".into()));
    assert!(client.gets(&delivery("a", payload, QoS::AtMostOnce)));
    let read = client.reads();
    let again = client.publishes(read[0], &read[2..]).message.unwrap().payload;
    assert_eq!(again.headers.iter().count(), 4);
    assert_eq!(again.headers.get("mqtt-correlation-data").unwrap()[..], [0xFF, 0]);
}

#[test]
fn keep_alive_restarts_with_each_packet() {
    let mut client = Client::new(CONNECT_311, &[]);
    let first = client.machine.deadline().unwrap();
    assert!(first > Instant::now() + Duration::from_secs(14));
    let later = Instant::now() + Duration::from_secs(5);
    assert!(client.machine.read(&frame(0xC0, &[]), later, NOW, &mut client.out).unwrap().is_none());
    assert_eq!(client.machine.deadline(), Some(later + Duration::from_secs(15)));
    assert_eq!(&client.reads()[..], [0xD0, 0]);
    assert_eq!(Client::new(b"\0\x04MQTT\x04\x02\0\0\0\x01c", &[]).machine.deadline(), None);
}

#[test]
fn disconnect_reason_decides_whether_will_is_published() {
    let mut client = Client::new(CONNECT_5, &[]);
    let leaves =
        |request| matches!(request, Ok(Some(Request::Leave { with_will: false, session_expiry: None })));
    assert!(leaves(client.sends(0xE0, &[])));
    assert!(leaves(client.sends(0xE0, b"\0\x04\x1C\0\x01s")), "with a server reference");
    assert!(matches!(client.sends(0xE0, &[4]), Ok(Some(Request::Leave { with_will: true, .. }))));
    assert_eq!(client.breaks(0xE0, &[0, 5, 0x11, 0, 0, 0, 9]), Reason::Protocol);
}

#[test]
fn filters_are_validated_individually() {
    let mut client = Client::new(CONNECT_5, &[]);
    let long = "a/".repeat(49);
    let begin = b"\0\x01\x02\x0B\x05\0\x01a\x2D\0\x08$serve/a\0\0\x62";
    let body = [&begin[..], long.as_bytes(), &[1]].concat();
    let Ok(Some(Request::Subscribe(subscriptions))) = client.sends(0x82, &body) else {
        panic!("expected a subscribe request")
    };
    let [
        Ok(SubscribeTarget::Topics { wanted, granted }),
        Ok(SubscribeTarget::Calls { .. }),
        Err(Reason::FilterInvalid),
    ] = &subscriptions.wanted[..]
    else {
        panic!("{subscriptions:?}")
    };
    assert_eq!((*granted, wanted.identifier, wanted.no_local), (QoS::AtLeastOnce, Some(5), true));
    assert!(wanted.keeps_retain_flag);
    let shared = b"\0\x01\0\0\x0A$share/g/a\x04";
    assert_eq!(client.breaks(0x82, shared), Reason::Protocol, "no local");
}

#[test]
fn invalid_shared_subscriptions_close_the_connection() {
    let mut client = Client::new(CONNECT_5, &[]);
    for (filter, reason) in [
        ("$share/g", Reason::Protocol),
        ("$share/g/", Reason::Protocol),
        ("$share//a", Reason::Protocol),
        ("$share/+/a", Reason::Malformed),
        ("$share/g/a#", Reason::Malformed),
    ] {
        let length = u8::try_from(filter.len()).unwrap();
        let body = [&[0, 1, 0, 0, length][..], filter.as_bytes(), &[0]].concat();
        assert_eq!(client.breaks(0x82, &body), reason, "{filter}");
    }
}

#[test]
fn connect_is_validated_before_authentication() {
    let reason = |body: &[u8]| {
        let frame = frame(0x10, body);
        ConnectOptions::of(&Connect::read(&frame).unwrap())
            .map(|opening| opening.expires_after)
            .map_err(|fault| fault.reason)
    };
    assert_eq!(reason(b"\0\x06MQIsdp\x03\x02\0\x0A\0\0"), Err(Reason::ClientIdInvalid));
    assert_eq!(reason(b"\0\x04MQTT\x04\0\0\x0A\0\0"), Err(Reason::ClientIdInvalid));
    assert_eq!(reason(b"\0\x04MQTT\x04\x02\0\x0A\0\0"), Ok(Duration::ZERO));
    assert_eq!(reason(b"\0\x04MQTT\x04\0\0\x0A\0\x01c"), Ok(Duration::MAX));
    assert_eq!(reason(b"\0\x04MQTT\x05\0\0\x0A\0\0\0"), Ok(Duration::ZERO));
    assert_eq!(reason(b"\0\x04MQTT\x05\0\0\x0A\x04\x15\0\x01x\0\0"), Err(Reason::BadAuthenticationMethod));
    assert_eq!(reason(b"\0\x04MQTT\x04\x06\0\x0A\0\x01c\0\x01#\0\0"), Err(Reason::Malformed));
    let will = |body: &[u8]| ConnectOptions::of(&Connect::read(&frame(0x10, body)).unwrap()).unwrap().will;
    assert!(will(b"\0\x04MQTT\x04\x06\0\x0A\0\x01c\0\x02$a\0\0").is_some());
    assert!(
        will(b"\0\x04MQTT\x04\x06\0\x0A\0\x01c\0\x07$call/a\0\0").is_none(),
        "a will cannot call a procedure"
    );
}
