//! Fuzz targets for the MQTT codec and the topic mapping.

use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::BytesMut;
use macula::NodeId;
use macula::pubsub::Pattern;
use macula_gateway_core::delivery::Delivery;
use macula_gateway_core::message::{Origin, Routed};
use macula_mqtt::QoS;
use macula_mqtt::codec::client::BrokerPacket;
use macula_mqtt::codec::{
    self, Connect, Fault, Frame, Framer, Incoming, Outbox, Publish, Version, put_field,
};
use macula_mqtt::topics;
use tokio::time::Instant;

use super::machine::{ConnectOptions, Destination, Machine, Message, Request};
use crate::fuzzing::Decoders;

/// Kept small so that the fuzzer reaches the oversized-packet paths.
const PACKET_BYTES_MAX: usize = 300;

/// Unix time in seconds.
const NOW: u64 = 1_800_000_000;

impl Decoders {
    /// Processes the input of a whole connection. Checks that framing is independent of read boundaries, and
    /// that each message can be delivered as a valid packet.
    pub fn mqtt(input: &[u8]) -> bool {
        let (frames, end) = packets(input, input.len().max(1), PACKET_BYTES_MAX);
        assert_eq!(packets(input, 1, PACKET_BYTES_MAX), (frames.clone(), end), "byte by byte");
        let Some(Ok(connect)) = frames.first().map(Connect::read) else { return false };
        let now = Instant::now();
        let mut machine = Machine::new(&connect, &[], now);
        let mut out = Outbox::default();
        let mut read = |frame| match machine.read(frame, now, NOW, &mut out)? {
            Some(Request::Publish(publishing)) => {
                publishing.message.into_iter().for_each(|it| echo(&mut machine, connect.version, it));
                Ok::<_, Fault>(())
            }
            _ => Ok(()),
        };
        ConnectOptions::of(&connect).is_ok() && frames[1..].iter().all(|frame| read(frame).is_ok())
    }

    /// Decodes the packets that a bridge receives in each protocol version, and checks that messages survive a
    /// round trip.
    pub fn mqtt_broker(input: &[u8]) -> bool {
        let (frames, _) = packets(input, input.len().max(1), PACKET_BYTES_MAX);
        let mut is_accepted = false;
        for frame in &frames {
            for version in [Version::V311, Version::V5] {
                let Ok(packet) = BrokerPacket::read(frame, version) else { continue };
                is_accepted = true;
                if let BrokerPacket::Publish(publish) = packet {
                    forward(&publish, version);
                }
            }
        }
        is_accepted
    }

    /// Checks that a topic survives the mapping to a mesh name, and matches only itself when used as a
    /// filter.
    pub fn mqtt_topic(text: &str) -> bool {
        let filter = topics::filter(text);
        let _ = topics::topic(text);
        // The codec rejects U+0000, so it never reaches the mapping.
        let Some(name) = topics::name(text).ok().filter(|_| !text.contains('\0')) else {
            return filter.is_ok();
        };
        assert_eq!(topics::topic(name.as_str()), text);
        if !text.starts_with("$share/") {
            assert_eq!(filter.map(|filter| filter.pattern), Ok(Pattern::from(&name)));
        }
        true
    }
}

/// Splits `input` into packets, and returns them with the error that stopped framing, if any.
fn packets(input: &[u8], chunk_bytes: usize, bytes_max: usize) -> (Vec<Frame>, Option<Fault>) {
    let mut framer = Framer::default();
    let mut pending = BytesMut::new();
    let mut frames = Vec::new();
    for chunk in input.chunks(chunk_bytes) {
        pending.extend_from_slice(chunk);
        loop {
            match framer.next(&mut pending, bytes_max) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(fault) => return (frames, Some(fault)),
            }
        }
    }
    (frames, None)
}

/// Encodes a client's message as a delivery to the same client, and checks the result.
fn echo(machine: &mut Machine, version: Version, Message { to, payload, retain, .. }: Message) {
    let Destination::Topic(topic) = to else { return };
    let origin = Origin { publisher: NodeId::from_bytes([1; 32]), epoch: 0, sequence: 0 };
    let message = Arc::new(Routed::new(topic, payload, origin));
    let qos = QoS::AtLeastOnce;
    let identifiers = Arc::default();
    let delivery = Delivery { number: 1, message, qos, retain, repeated: false, identifiers };
    let mut out = Outbox::default();
    if machine.deliver(&delivery, NOW, &mut out) {
        let sent = written(&mut out);
        let read: Vec<_> = sent.iter().map(|frame| Incoming::read(frame, version)).collect();
        let [Ok(Incoming::Publish(publish))] = &read[..] else { panic!("{read:?} of {sent:?}") };
        assert_eq!(publish.payload, delivery.message.payload.bytes);
    }
}

/// Encodes a broker's message without its properties, and checks the result.
fn forward(publish: &Publish<'_>, version: Version) {
    let mut topic = Vec::new();
    put_field(&mut topic, publish.topic.as_bytes());
    let message = codec::Message {
        topic: &topic,
        properties: &[],
        payload: &publish.payload,
        qos: publish.qos,
        retain: publish.retain,
        dup: publish.dup,
        packet_id: publish.packet_id,
        topic_alias: None,
        expiry: None,
        subscription_ids: &[],
    };
    let mut out = Outbox::default();
    assert!(out.publish(version, &message, usize::MAX));
    let sent = written(&mut out);
    let Ok(BrokerPacket::Publish(again)) = BrokerPacket::read(&sent[0], version) else { panic!("{sent:?}") };
    assert_eq!((again.topic, &again.payload), (publish.topic, &publish.payload));
    assert_eq!((again.qos, again.packet_id), (publish.qos, publish.packet_id));
    assert_eq!((again.retain, again.dup), (publish.retain, publish.dup));
}

/// Removes and returns the packets in `out`.
fn written(out: &mut Outbox) -> Vec<Frame> {
    let mut bytes = Vec::new();
    assert!(out.poll_write(&mut Context::from_waker(Waker::noop()), &mut bytes).is_ready());
    packets(&bytes, usize::MAX, usize::MAX).0
}
