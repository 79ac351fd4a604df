//! Cross-checks the codec against the independent `mqtt5-protocol` crate.

use bytes::{Bytes, BytesMut};
use mqtt5_protocol::packet::publish::PublishPacket;
use mqtt5_protocol::packet::subscribe::SubscribePacket;
use mqtt5_protocol::packet::{FixedHeader, MqttPacket, Packet};
use mqtt5_protocol::protocol::v5::properties::{PropertyId, PropertyValue};
use mqtt5_protocol::{ConnectOptions, QoS as TheirQoS, WillMessage};
use proptest::prelude::*;

use super::*;

const ANY: usize = 1 << 20;

fn frame(bytes: &[u8]) -> Result<Frame, Fault> {
    let mut pending = BytesMut::from(bytes);
    let frame = Framer::default().next(&mut pending, ANY)?.expect("the packet is complete");
    assert!(pending.is_empty());
    Ok(frame)
}

fn written(packet: &impl MqttPacket) -> Vec<u8> {
    let mut bytes = Vec::new();
    packet.encode(&mut bytes).unwrap();
    bytes
}

fn decode_with_reference(outbox: &mut Outbox, version: u8) -> Packet {
    let mut bytes = outbox.take().freeze();
    let header = FixedHeader::decode(&mut bytes).unwrap();
    assert_eq!(header.remaining_length as usize, bytes.len());
    Packet::decode_from_body_with_version(header.packet_type, &header, &mut bytes, version).unwrap()
}

fn connect(body: &[u8]) -> Result<(Version, bool), Fault> {
    let length = u8::try_from(body.len()).unwrap();
    let frame = frame(&[&[0x10, length][..], body].concat())?;
    Connect::read(&frame).map(|connect| (connect.version, connect.is_bridge))
}

#[test]
fn each_version_is_recognised() {
    let rest = [0b10, 0, 60, 0, 0];
    for (begin, expected) in [
        (&b"\0\x06MQIsdp\x03"[..], (Version::V31, false)),
        (b"\0\x06MQIsdp\x83", (Version::V31, true)),
        (b"\0\x04MQTT\x04", (Version::V311, false)),
        (b"\0\x04MQTT\x84", (Version::V311, true)),
    ] {
        assert_eq!(connect(&[begin, &rest].concat()), Ok(expected));
    }
    assert_eq!(connect(b"\0\x04MQTT\x05\x02\0\x3C\0\0\0"), Ok((Version::V5, false)));
    let reason = |body: &[u8]| connect(body).unwrap_err().reason;
    assert_eq!(reason(b"\0\x04MQTT\x06\x02\0\x3C\0\0"), Reason::UnsupportedVersion);
    assert_eq!(reason(b"\0\x04HTTP\x04\x02\0\x3C\0\0"), Reason::Protocol);
    // A reserved flag, Will Retain without a will, and trailing bytes.
    for bad in [
        &b"\0\x04MQTT\x04\x03\0\x3C\0\0"[..],
        b"\0\x04MQTT\x04\x22\0\x3C\0\0",
        b"\0\x04MQTT\x04\x02\0\x3C\0\0!",
    ] {
        assert_eq!(reason(bad), Reason::Malformed);
    }
}

#[test]
fn only_mqtt_31_ignores_the_fixed_header_flags_of_connect() {
    for (bytes, is_valid) in [
        (&b"\x14\x0F\0\x06MQIsdp\x03\x02\0\x3C\0\x01c"[..], true),
        (b"\x24\x0F\0\x06MQIsdp\x03\x02\0\x3C\0\x01c", false),
        (b"\x14\x0D\0\x04MQTT\x04\x02\0\x3C\0\x01c", false),
        // The start of a TLS handshake.
        (b"\x16\x03\x01\x02\0", false),
    ] {
        assert_eq!(Connect::read(&frame(bytes).unwrap()).is_ok(), is_valid, "{bytes:x?}");
    }
}

#[test]
fn connect_with_all_fields_is_decoded() {
    let mut will =
        WillMessage::new("gone", b"bye".to_vec()).with_qos(TheirQoS::AtLeastOnce).with_retain(true);
    will.properties.will_delay_interval = Some(7);
    let mut options = ConnectOptions::new("me").with_credentials("anna", b"secret").with_will(will);
    options.properties.session_expiry_interval = Some(60);
    options.properties.receive_maximum = Some(5);
    let bytes = written(&mqtt5_protocol::packet::connect::ConnectPacket::new(options));
    let frame = frame(&bytes).unwrap();
    let connect = Connect::read(&frame).unwrap();
    assert_eq!(
        (connect.client_id, connect.user, connect.password),
        ("me", Some("anna"), Some(&b"secret"[..]))
    );
    assert_eq!((connect.properties.session_expiry, connect.properties.receive_maximum), (Some(60), Some(5)));
    let will = connect.will.unwrap();
    assert_eq!(
        (will.topic, will.payload, will.qos, will.retain),
        ("gone", &b"bye"[..], QoS::AtLeastOnce, true)
    );
    assert_eq!(will.properties.will_delay, 7);
}

#[test]
fn specification_violations_are_rejected() {
    let reason =
        |bytes: &[u8]| Incoming::read(&frame(bytes).unwrap(), Version::V5).map(drop).unwrap_err().reason;
    for (bytes, expected) in [
        (&[0x36, 3, 0, 1, b'a'][..], Reason::Malformed),
        (&[0x32, 6, 0, 1, b'a', 0, 0, 0], Reason::Protocol),
        (&[0x30, 0], Reason::Malformed),
        // A property of another packet type, a duplicate property, and an invalid zero value.
        (&[0x30, 9, 0, 1, b'a', 5, 0x11, 0, 0, 0, 0], Reason::Malformed),
        (&[0x30, 8, 0, 1, b'a', 4, 0x01, 0, 0x01, 0], Reason::Protocol),
        (&[0x82, 9, 0, 1, 2, 0x0B, 0, 0, 1, b'a', 0], Reason::Protocol),
        // Invalid subscription options, invalid flags, no filter, and a server-only packet.
        (&[0x82, 7, 0, 1, 0, 0, 1, b'a', 0x30], Reason::Protocol),
        (&[0x82, 7, 0, 1, 0, 0, 1, b'a', 0x03], Reason::Protocol),
        (&[0x82, 7, 0, 1, 0, 0, 1, b'a', 0xC0], Reason::Malformed),
        (&[0x80, 7, 0, 1, 0, 0, 1, b'a', 0], Reason::Malformed),
        (&[0x82, 3, 0, 1, 0], Reason::Protocol),
        (&[0xD0, 0], Reason::Protocol),
        (&[0xC0, 1, 0], Reason::Malformed),
        // CONNACK, PINGRESP and SUBACK with invalid flags.
        (&[0x21, 3, 0, 0, 0], Reason::Protocol),
        (&[0xD8, 0], Reason::Protocol),
        (&[0x91, 3, 0, 1, 0], Reason::Malformed),
        // A Property Length of 0 in two bytes.
        (&[0x30, 5, 0, 1, b'a', 0x80, 0], Reason::Malformed),
        // Packet Identifier 0 in SUBSCRIBE and UNSUBSCRIBE, and a Subscription Identifier in PUBLISH.
        (&[0x82, 7, 0, 0, 0, 0, 1, b'a', 0], Reason::Malformed),
        (&[0xA2, 6, 0, 0, 0, 0, 1, b'a'], Reason::Malformed),
        (&[0x30, 6, 0, 1, b'a', 2, 0x0B, 1], Reason::Protocol),
    ] {
        assert_eq!(reason(bytes), expected, "{bytes:x?}");
    }
}

#[test]
fn reserved_packet_type_is_rejected_before_its_length_is_complete() {
    for bytes in [&[0x00][..], &[0x0A, 0xC0], &[0x01, 0]] {
        assert_eq!(frame(bytes).unwrap_err().reason, Reason::Protocol, "{bytes:x?}");
    }
}

#[test]
fn acknowledgements_accept_only_their_own_reason_codes() {
    for (first, valid, invalid) in [
        (0x40, [0x10, 0x99], [0x01, 0x92]),
        (0x50, [0x00, 0x80], [0x81, 0xFF]),
        (0x62, [0x00, 0x92], [0x10, 0x80]),
        (0x70, [0x00, 0x92], [0x20, 0x80]),
    ] {
        let read = |code: u8| {
            let frame = frame(&[first, 3, 0, 1, code]).unwrap();
            Incoming::read(&frame, Version::V5).map(drop).map_err(|fault| fault.reason)
        };
        assert_eq!(valid.map(read), [Ok(()); 2], "{first:#x}");
        assert_eq!(invalid.map(read), [Err(Reason::Protocol); 2], "{first:#x}");
    }
}

#[test]
fn oversized_publish_is_truncated_and_next_packet_is_decoded() {
    let long =
        written(&PublishPacket::new_v311("a", vec![7; 5_000], TheirQoS::AtLeastOnce).with_packet_id(9));
    let mut framer = Framer::default();
    let mut pending = BytesMut::new();
    let mut frames = Vec::new();
    for byte in long.into_iter().chain([0xC0, 0]) {
        pending.extend_from_slice(&[byte]);
        frames.extend(framer.next(&mut pending, 100).unwrap());
        assert!(pending.len() < 105);
    }
    let [publish, ping] = &frames[..] else { panic!("{frames:?}") };
    let Ok(Incoming::Publish(publish)) = Incoming::read(publish, Version::V311) else {
        panic!("{publish:?}")
    };
    assert_eq!((publish.is_cut, publish.packet_id, publish.topic), (true, 9, "a"));
    assert_eq!(Incoming::read(ping, Version::V311), Ok(Incoming::Ping));

    let subscribe = BytesMut::from(&[0x82, 0xFF, 0x01][..]);
    let refused = Framer::default().next(&mut subscribe.clone(), 100).unwrap_err();
    assert_eq!(refused.reason, Reason::PacketTooLarge);
    assert!(Framer::default().next(&mut BytesMut::from(&[0x30, 0xFF, 0xFF, 0xFF, 0xFF][..]), ANY).is_err());
}

#[test]
fn a_large_payload_is_shared() {
    let payload = Bytes::from(vec![1; 100_000]);
    let mut outbox = Outbox::default();
    let message = message(b"\0\x01a", &payload);
    assert!(outbox.publish(Version::V311, &message, ANY));
    assert!(!outbox.publish(Version::V311, &message, 100_000), "exceeds the client's maximum packet size");
    assert_eq!(outbox.len(), 100_007);
    let Packet::Publish(read) = decode_with_reference(&mut outbox, 4) else { panic!("no PUBLISH") };
    assert_eq!(read.payload, payload);
}

fn message<'a>(topic: &'a [u8], payload: &'a Bytes) -> Message<'a> {
    Message {
        topic,
        properties: &[],
        payload,
        qos: QoS::AtMostOnce,
        retain: false,
        dup: false,
        packet_id: 0,
        topic_alias: None,
        expiry: None,
        subscription_ids: &[],
    }
}

#[test]
fn responses_decode_with_reference_codec() {
    let mut outbox = Outbox::default();
    outbox.accept(
        Version::V5,
        Accepted { client_id: Some("auto"), receive_maximum: 20, ..Accepted::default() },
    );
    let Packet::ConnAck(accepted) = decode_with_reference(&mut outbox, 5) else { panic!("no CONNACK") };
    assert_eq!(accepted.receive_maximum(), Some(20));
    assert_eq!(
        accepted.properties.get(PropertyId::AssignedClientIdentifier),
        Some(&PropertyValue::Utf8String("auto".into()))
    );

    outbox.subscribed(Version::V5, 7, &[Ok(QoS::AtLeastOnce), Err(Reason::NotAuthorized)]);
    let Packet::SubAck(read) = decode_with_reference(&mut outbox, 5) else { panic!("no SUBACK") };
    assert_eq!(read.reason_codes.iter().map(|code| *code as u8).collect::<Vec<_>>(), [1, 0x87]);
    outbox.subscribed(Version::V311, 7, &[Ok(QoS::AtLeastOnce), Err(Reason::NotAuthorized)]);
    assert_eq!(&outbox.take()[..], [0x90, 4, 0, 7, 1, 0x80]);

    outbox.answer(Version::V311, Answer::Puback, 258, Reason::NotAuthorized);
    outbox.answer(Version::V5, Answer::Puback, 258, Reason::NotAuthorized);
    outbox.answer(Version::V5, Answer::Pubrel, 258, Reason::Success);
    assert_eq!(&outbox.take()[..], [0x40, 2, 1, 2, 0x40, 3, 1, 2, 0x87, 0x62, 2, 1, 2]);

    outbox.refuse(Version::V311, Reason::NotAuthorized, "no");
    outbox.refuse(Version::V311, Reason::Malformed, "no");
    outbox.refuse(Version::V5, Reason::Malformed, "no");
    outbox.refuse(Version::V5, Reason::BadAuthenticationMethod, "");
    assert_eq!(&outbox.take()[..], [0x20, 2, 0, 5, 0x20, 3, 0, 0x8C, 0]);
    outbox.refuse(Version::V5, Reason::NotAuthorized, "no");
    assert_eq!(&outbox.take()[..], [0x20, 8, 0, 0x87, 5, 0x1F, 0, 2, b'n', b'o']);
}

fn qos() -> impl Strategy<Value = (QoS, TheirQoS)> {
    prop_oneof![
        Just((QoS::AtMostOnce, TheirQoS::AtMostOnce)),
        Just((QoS::AtLeastOnce, TheirQoS::AtLeastOnce)),
        Just((QoS::ExactlyOnce, TheirQoS::ExactlyOnce)),
    ]
}

proptest! {
    #[test]
    fn publish_from_reference_codec_is_decoded(
        topic in "[a-zé/]{1,300}", payload in prop::collection::vec(any::<u8>(), 0..300), qos in qos(),
        packet_id in 1_u16.., expiry in any::<u32>(), is_5 in any::<bool>(), retain in any::<bool>(),
    ) {
        let (version, packet) = match is_5 {
            true => (Version::V5, PublishPacket::new(topic.clone(), payload.clone(), qos.1)),
            false => (Version::V311, PublishPacket::new_v311(topic.clone(), payload.clone(), qos.1)),
        };
        let mut packet = packet.with_packet_id(packet_id).with_retain(retain);
        if is_5 {
            packet = packet.with_message_expiry_interval(expiry).with_user_property("k".into(), topic.clone());
        }
        let frame = frame(&written(&packet)).unwrap();
        let Ok(Incoming::Publish(read)) = Incoming::read(&frame, version) else { panic!("decoding failed") };
        prop_assert_eq!((read.topic, &read.payload[..]), (&*topic, &payload[..]));
        prop_assert_eq!((read.qos, read.retain, read.is_cut), (qos.0, retain, false));
        prop_assert_eq!(read.packet_id, if qos.0 == QoS::AtMostOnce { 0 } else { packet_id });
        prop_assert_eq!(read.properties.message_expiry, is_5.then_some(expiry));
        prop_assert_eq!(read.properties.user, if is_5 { vec![("k", &*topic)] } else { vec![] });
    }

    #[test]
    fn subscribe_from_reference_codec_is_decoded(filters in prop::collection::vec("[a-z+#/]{1,20}", 1..9), qos in qos()) {
        let packet = filters.iter().fold(SubscribePacket::new(3), |packet, filter| packet.add_filter(filter, qos.1));
        let frame = frame(&written(&packet.with_subscription_identifier(200))).unwrap();
        let Ok(Incoming::Subscribe(read)) = Incoming::read(&frame, Version::V5) else { panic!("decoding failed") };
        prop_assert_eq!((read.packet_id, read.identifier), (3, Some(200)));
        prop_assert_eq!(read.filters.iter().map(|request| request.filter).collect::<Vec<_>>(), filters);
        prop_assert!(read.filters.iter().all(|request| request.qos == qos.0 && request.retained == RetainHandling::Always));
    }

    #[test]
    fn outgoing_publish_decodes_with_reference_codec(
        topic in "[a-z/]{1,200}", payload in prop::collection::vec(any::<u8>(), 0..20_000), qos in qos(),
        packet_id in 1_u16.., expiry in prop::option::of(any::<u32>()), ids in prop::collection::vec(1_u32..1 << 28, 0..3),
        is_5 in any::<bool>(), retain in any::<bool>(),
    ) {
        let mut field = Vec::new();
        let mut outbox = Outbox::default();
        let payload = Bytes::from(payload);
        put_field(&mut field, topic.as_bytes());
        let written = Message { qos: qos.0, retain, packet_id, expiry, subscription_ids: &ids, ..message(&field, &payload) };
        let version = if is_5 { Version::V5 } else { Version::V311 };
        prop_assert!(outbox.publish(version, &written, ANY));
        let Packet::Publish(read) = decode_with_reference(&mut outbox, if is_5 { 5 } else { 4 }) else { panic!("no PUBLISH") };
        prop_assert_eq!((read.topic_name, read.payload, read.qos, read.retain), (topic, payload, qos.1, retain));
        prop_assert_eq!(read.packet_id, (qos.0 != QoS::AtMostOnce).then_some(packet_id));
        prop_assert_eq!(read.properties.get_message_expiry_interval(), expiry.filter(|_| is_5));
        prop_assert_eq!(read.properties.subscription_identifiers(), if is_5 { ids } else { vec![] });
    }

    #[test]
    fn arbitrary_input_does_not_panic(first in any::<u8>(), body in prop::collection::vec(any::<u8>(), 0..120)) {
        let frame = Frame { first, body: body.into(), is_cut: false };
        for version in [Version::V31, Version::V311, Version::V5] {
            let _ = Incoming::read(&frame, version);
        }
        let _ = Connect::read(&frame);
        let _ = Framer::default().next(&mut BytesMut::from(&frame.body[..]), 50);
    }
}
