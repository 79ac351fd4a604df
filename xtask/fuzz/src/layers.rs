//! Fuzz targets for the node-to-node messages of each layer.

use std::sync::Arc;

use bytes::Bytes;
use macula::testing::fuzzing as node;
use macula_dht::kademlia::{Request, Response, SignedRecord};
use macula_membership::{Packet, SyncMessage};
use macula_platform::decoders;
use macula_proto::{AllowAll, Contact, Domain, Frame, FrameKind, Name, Realm, wire};
use macula_pubsub::{INTEREST_PATTERNS_MAX, StoredValueReader, fuzzing as pubsub, retained_at};
use macula_rpc::fuzzing as rpc;
use macula_stream::fuzzing as stream;
use macula_transport::fuzzing as transport;
use prost::Message as _;

use crate::inputs::{AcceptAll, Inputs, KEY, as_frame, frames, signed, vectors};
use crate::{Target, within};

pub(crate) const TARGETS: &[Target] = &[
    Target::new("hello", hello, hellos),
    Target::new("membership", |input| as_frame(input, membership), || frames(vectors("membership"))),
    Target::new("directory", |input| as_frame(input, directory), || frames(vectors("directory"))),
    Target::new("records", record, || [vectors("directory"), vectors("pubsub"), retained_values()].concat()),
    Target::new("publish", |input| as_frame(input, pubsub::publish), || frames(vectors("pubsub"))),
    Target::new("trees", |input| as_frame(input, tree), || frames(vectors("tree"))),
    Target::new(
        "calls",
        |input| as_frame(input, |frame| rpc::call(frame) | rpc::answer(frame)),
        || frames(vectors("rpc")),
    ),
    Target::new("durable", |input| as_frame(input, stream::frame), || frames(vectors("durable"))),
    Target::new("group-records", group, group_samples),
    Target::new(
        "group-frames",
        |input| as_frame(input, |frame| group(&frame.to_bytes())),
        || frames(group_samples()),
    ),
    Target::new("state", state, states),
    Target::new("enrolment", enrolment, || [vectors("mesh"), frames(vectors("mesh"))].concat()),
    Target::new("trace", |input| as_frame(input, node::trace), || frames(vectors("trace"))),
    Target::new("beacon", node::beacon, || vec![b"macula\0\x01instance\x0f\xa0\x01\x01scope..1".to_vec()]),
];

/// Decodes the input as a welcome and as the signed body of a hello.
fn hello(input: &[u8]) -> bool {
    let frame = |kind, header: &[u8]| Frame::with_header(kind, &[header], Bytes::new());
    let _ = frame(FrameKind::WELCOME, input).map(|frame| transport::welcome(&frame));
    let hello = wire::Hello { signed: Some(signed(Domain::HELLO, input)) }.encode_to_vec();
    frame(FrameKind::HELLO, &hello).is_ok_and(|frame| transport::hello(&frame, KEY.node_id(), b"session"))
}

fn hellos() -> Inputs {
    let contact = Contact::new(KEY.node_id(), ([192, 0, 2, 7], 4000).into());
    let versions = macula_proto::VersionRange::CURRENT;
    let hello = wire::HelloBody {
        major: versions.major,
        minor_max: versions.minor_max,
        realms: vec![Realm::default().to_wire(), "acme".into()],
        contact: Some(contact.to_wire()),
        agent: "macula/1".into(),
        binding: "session".into(),
        ..Default::default()
    };
    vec![
        hello.encode_to_vec(),
        wire::Welcome { refusal: 13, reason: "at 192.0.2.7:1".into() }.encode_to_vec(),
    ]
}

/// Returns whether `read` accepts the frame, and checks that an accepted message round-trips through `write`.
fn round_trips<M: PartialEq + std::fmt::Debug, E: std::fmt::Debug>(
    frame: &Frame,
    read: impl Fn(&Frame) -> Option<M>,
    write: impl Fn(&M) -> Result<Frame, E>,
) -> bool {
    let Some(message) = read(frame) else { return false };
    assert_eq!(read(&write(&message).expect("a decoded message fits in a frame")), Some(message));
    true
}

fn membership(frame: &Frame) -> bool {
    round_trips(frame, |frame| Some(Packet::from_frame(frame).ok()?.message), Packet::to_frame)
        || round_trips(
            frame,
            |frame| Some(SyncMessage::from_frame(frame).ok()?.message),
            SyncMessage::to_frame,
        )
}

/// Checks the round trip of DHT messages, and that `wire_len` matches their encoded size.
fn directory(frame: &Frame) -> bool {
    let sender = Contact::new(KEY.node_id(), ([192, 0, 2, 7], 4000).into());
    let request = |request: &Request| {
        request.to_frame(&sender).inspect(|frame| assert_eq!(frame.wire_len(), request.wire_len(&sender)))
    };
    let response = |response: &Response| {
        response.to_frame().inspect(|frame| assert_eq!(frame.wire_len(), response.wire_len()))
    };
    round_trips(frame, |frame| Some(Request::from_frame(frame).ok()?.1), request)
        || round_trips(frame, |frame| Response::from_frame(frame).ok(), response)
}

/// Decodes the input as a DHT record body and as each kind of record value: interest, retained message and
/// retained index.
fn record(input: &[u8]) -> bool {
    let value = Bytes::copy_from_slice(input);
    let envelope =
        wire::Signed { body: value.clone(), public_key: public_key(), signature: vec![0; 64].into() };
    let body = SignedRecord::peek(&envelope).inspect(|body| {
        assert_eq!(SignedRecord::peek(SignedRecord::sign(&*KEY, body.clone()).envelope()).as_ref(), Ok(body));
    });
    let interest = macula_pubsub::decode(&value);
    assert!(
        interest.wants.len() <= 2 * INTEREST_PATTERNS_MAX && interest.trees.len() <= INTEREST_PATTERNS_MAX
    );
    let reader = StoredValueReader::new(Arc::new(AllowAll), Arc::new(AcceptAll));
    let is_kept = [(Some(envelope.clone()), None), (None, Some(envelope))].map(|(value, record)| {
        let kept = wire::KeptValue { value, record }.encode_to_vec().into();
        let _ = reader.gone_by(&kept);
        reader.mark(&Realm::default(), &topic(), &kept).is_some()
    });
    pubsub::retained_index(&value) || body.is_ok() || !interest.wants.is_empty() || is_kept.contains(&true)
}

fn public_key() -> Bytes {
    Bytes::copy_from_slice(macula_proto::Signer::public_key(&*KEY).as_bytes())
}

fn topic() -> Name {
    "a".parse().expect("valid name")
}

fn retained_values() -> Inputs {
    let realm = Realm::default();
    let headers = vec![wire::PublishHeader { name: "k".into(), value: "v".into() }];
    let value = wire::Retained {
        realm: realm.to_wire(),
        topic: topic().to_string(),
        headers,
        published_unix_ms: 1,
        ..Default::default()
    };
    let key = Bytes::copy_from_slice(retained_at(&realm, &topic()).as_bytes());
    let value = value.encode_to_vec();
    let record = wire::DhtRecord { key, value: value.clone().into(), ..Default::default() };
    vec![value, record.encode_to_vec()]
}

fn tree(frame: &Frame) -> bool {
    match frame.kind() {
        FrameKind::TREE_MESSAGE => pubsub::tree_message(frame, &AcceptAll),
        _ => pubsub::tree_word(frame),
    }
}

/// Runs all coordination decoders: commands, answers, Raft entries, snapshots and frames. Together they may
/// allocate at most 64 bytes per input byte plus 64 KiB.
pub(crate) fn group(input: &[u8]) -> bool {
    within(64 * input.len() + 64 * 1024, || decoders::decode_all(input)) > 0
}

fn group_samples() -> Inputs {
    [decoders::samples().into_iter().map(Vec::from).collect(), vectors("group"), vectors("raft")].concat()
}

/// Decodes the payload of a shared state frame.
fn state(input: &[u8]) -> bool {
    Frame::new(FrameKind::STATE, &(), Bytes::copy_from_slice(input))
        .is_ok_and(|it| decoders::state_message(&it))
}

fn states() -> Inputs {
    // These frames have no header.
    frames(vectors("state")).into_iter().map(|input| input[2..].to_vec()).collect()
}

/// Decodes the body of an authority's statement or an issuer's response.
fn enrolment(input: &[u8]) -> bool {
    node::statement(&signed(Domain::STATEMENT, input), &KEY) | as_frame(input, node::certified)
}
