//! Entry points for fuzzing the consensus decoders.

use std::fmt::Debug;

use bytes::Bytes;
use macula_proto::{Frame, FrameDecoder, NodeId, Realm, UnixMillis, decode};
use prost::Message as _;

use crate::group::wire_forms::{
    DiskRecord, Interest, Query, Replica, Reply, RequestBody, RequestEnvelope, VoterState, change_in,
    change_out,
};
use crate::lease::{KeepAlive, KeptAlive};
use crate::objects::{
    Answer, Command, Effects, Epoch, LockMode, LogIndex, Nonce, Objects, Request, RequestId, SessionId,
    WriterSequence,
};
use crate::raft::{DurableState, codec};
use crate::{GroupId, VoterId};
pub use macula_consensus_store::fuzzing::{journal_record, log_row};

/// Feeds `input` to every decoder for stored and received data. Returns how many accepted it.
///
/// # Panics
/// If a decoded value does not survive a round trip.
pub fn decode_all(input: &[u8]) -> usize {
    let bytes = Bytes::copy_from_slice(input);
    let taken = [
        check_round_trip(&bytes, |bytes| Command::decode(bytes).ok(), |it| Some(it.encode())),
        check_round_trip(&bytes, |bytes| Request::decode(bytes).ok(), |it| Some(it.encode())),
        check_round_trip(&bytes, |bytes| Answer::decode(bytes).ok(), |it| Some(it.encode())),
        check_round_trip(&bytes, |bytes| KeepAlive::decode(bytes).ok(), |it| Some(it.encode())),
        check_round_trip(&bytes, |bytes| KeptAlive::decode(bytes).ok(), |it| Some(it.encode())),
        check_round_trip(&bytes, |bytes| Objects::decode(&bytes).ok(), |it| Some(it.encode())),
        check_round_trip(
            &bytes,
            |bytes| codec::entry_in(bytes).ok(),
            |it| Some(codec::entry_out(it).encode_to_vec()),
        ),
        check_round_trip(
            &bytes,
            |bytes| codec::entries_in(bytes).ok(),
            |it| Some(codec::entries_out(it).to_vec()),
        ),
        check_round_trip(
            &bytes,
            |bytes| codec::membership_in(bytes).ok(),
            |it| Some(codec::membership_out(it).encode_to_vec()),
        ),
        check_round_trip(
            &bytes,
            |bytes| codec::image_in(decode(bytes).ok()?).ok(),
            |(meta, objects)| Some(codec::image_out(meta, objects.clone()).encode_to_vec()),
        ),
        Replica::read(GroupId(9), bytes.clone(), &Realm::default()).is_ok_and(|replica| replica.is_some()),
    ];
    taken.into_iter().filter(|taken| *taken).count() + frames(bytes).iter().map(decode_frame).sum::<usize>()
}

/// Returns whether `text` is a valid [`FileFences`](crate::FileFences) file.
pub fn fences_file(text: &str) -> bool {
    crate::fence::file::read(text).is_ok()
}

/// Returns whether `bytes` decode, and asserts that the value survives a round trip.
fn check_round_trip<D: PartialEq + Debug>(
    bytes: &Bytes,
    decode: impl Fn(Bytes) -> Option<D>,
    encode: impl Fn(&D) -> Option<Vec<u8>>,
) -> bool {
    let Some(first) = decode(bytes.clone()) else { return false };
    let again = encode(&first).and_then(|bytes| decode(bytes.into()));
    assert_eq!(again.as_ref(), Some(&first), "the value changed in a round trip");
    true
}

fn frames(bytes: Bytes) -> Vec<Frame> {
    let mut decoder = FrameDecoder::default();
    decoder.feed(bytes);
    std::iter::from_fn(|| decoder.next_frame().ok().flatten()).collect()
}

/// Feeds a frame to every frame decoder, regardless of its kind.
fn decode_frame(frame: &Frame) -> usize {
    let bytes = frame.to_bytes();
    let frame_of = |bytes: Bytes| frames(bytes).pop();
    let taken = [
        check_round_trip(
            &bytes,
            |bytes| RequestEnvelope::from_frame(&frame_of(bytes)?).ok(),
            |it| Some(it.to_frame().ok()?.to_bytes().to_vec()),
        ),
        check_round_trip(
            &bytes,
            |bytes| Reply::from_frame(&frame_of(bytes)?).ok(),
            |it| Some(it.to_frame().ok()?.to_bytes().to_vec()),
        ),
        check_round_trip(
            &bytes,
            |bytes| change_in(&frame_of(bytes)?).ok(),
            |it| Some(change_out(it).ok()?.to_bytes().to_vec()),
        ),
        Interest::from_frame(frame).is_ok(),
        Reply::from_frame(frame).is_ok_and(|reply| reply.seen().is_ok()),
    ];
    taken.into_iter().filter(|taken| *taken).count()
}

/// Returns valid inputs for the decoders, as a seed corpus.
pub fn samples() -> Vec<Bytes> {
    let (objects, commands, answers, changes) = history();
    let mut samples: Vec<Vec<u8>> = commands.iter().map(Command::encode).collect();
    samples.extend(answers.iter().map(Answer::encode));
    samples.push(objects.encode());
    let session = SessionId::default();
    let number = 7;
    let keep_alive = KeepAlive { session, number };
    samples.push(keep_alive.encode());
    samples.push(KeptAlive { to: keep_alive, outcome: crate::lease::KeepAliveOutcome::Alive }.encode());
    let voter = VoterId { node: NodeId::from_bytes([3; 32]), storage: 5 };
    let bodies = [
        RequestBody::Discover,
        RequestBody::KeepAlive(keep_alive),
        RequestBody::Query(Query::Elections(None)),
        RequestBody::Offer(voter, crate::GroupVersion::NEWEST),
        RequestBody::Withdraw(voter.node),
        RequestBody::Manage(crate::Manage::Transfer(Some(voter.node))),
        RequestBody::RaiseEpoch(Epoch(7)),
        RequestBody::Compare(VoterState {
            voter,
            durable: DurableState::default(),
            starts: vec![70, 50],
            of_requester: DiskRecord::default(),
            floor: None,
            is_unconfirmed: true,
        }),
    ];
    let envelopes = bodies.into_iter().filter_map(|body| {
        let envelope = RequestEnvelope { realm: Realm::default(), group: Some(GroupId(9)), body };
        envelope.to_frame().ok()
    });
    let changes = changes.iter().filter_map(|change| change_out(change).ok());
    samples.extend(envelopes.chain(changes).map(|frame| frame.to_bytes().to_vec()));
    samples.into_iter().map(Bytes::from).collect()
}

type History = (Objects, Vec<Command>, Vec<Answer>, Vec<crate::Change>);

/// Runs a short history that uses every kind of object.
fn history() -> History {
    let mut objects = Objects::default();
    let mut commands = Vec::new();
    let mut answers = Vec::new();
    let mut effects = Effects::default();
    let mut submit = |request: Request| {
        let by = NodeId::from_bytes([1; 32]);
        let command = Command::Asked { by, stamp: UnixMillis(commands.len() as u64 + 1), request };
        let answer = objects.apply(LogIndex(commands.len() as u64 + 1), command.clone(), &mut effects);
        commands.push(command);
        answers.push(answer.clone());
        answer
    };
    let ttl = std::time::Duration::from_secs(1);
    let Answer::SessionOpened { session, .. } = submit(Request::OpenSession { nonce: Nonce(1), ttl }) else {
        return Default::default();
    };
    let (Ok(election), Ok(lock), Ok(log)) = ("a.b".parse(), "c".parse(), "d".parse::<crate::LogName>())
    else {
        return Default::default();
    };
    submit(Request::Campaign { session, election, request: RequestId(1), value: "here".into() });
    submit(Request::Acquire { session, lock, request: RequestId(2), mode: LockMode::Shared, wait: true });
    if let Answer::WriterOpened { writer, .. } =
        submit(Request::OpenWriter { log: log.clone(), nonce: Nonce(2) })
    {
        let sequence = WriterSequence(1);
        let entries = vec!["one".into(), "two".into()];
        submit(Request::Append { log, writer, sequence, entries });
    }
    (objects, commands, answers, effects.changes)
}
