use bytes::Bytes;
use macula_proto::UnixMillis;

use super::*;
use crate::actor::Actor;
use crate::content::Kind;
use crate::edit::Edit;
use crate::object::Object;
use crate::shard::Shard;

const ME: Actor = Actor { node: 1, run: 1 };

fn id(kind: Kind) -> ObjectId {
    ObjectId { name: "lamps".parse().unwrap(), kind }
}

/// Applies the edits to one object and queues their deltas. Returns whether all of them fit.
fn wait(outbox: &mut Outbox, kind: Kind, edits: impl Iterator<Item = Edit>) -> bool {
    let mut object = Object::new(kind);
    let mut all = edits.map(|edit| {
        let (change, _) = object.edit(kind, UnixMillis(1), ME, edit).unwrap();
        outbox.change(&id(kind), &change, false)
    });
    all.all(|has_room| has_room)
}

#[test]
fn counter_and_register_deltas_are_coalesced() {
    let mut outbox = Outbox::new(1);
    assert!(wait(&mut outbox, Kind::Counter, (0..50_000).map(|_| Edit::Count(1))));
    let long = |n: u8| Edit::Write(Bytes::from(vec![n; 60_000]));
    assert!(wait(&mut outbox, Kind::Lww, (0..255).map(long)), "each write replaces the previous one");
    let messages = outbox.take();
    assert_eq!((messages.len(), outbox.bytes()), (2, 0), "{messages:?}");
}

#[test]
fn outbox_is_bounded_and_reports_dropped_deltas() {
    let mut outbox = Outbox::new(1);
    let element = |n: u32| Edit::Insert(vec![Bytes::from(format!("{n:04000}"))]);
    assert!(!wait(&mut outbox, Kind::Set, (0..2_000).map(element)), "the outbox must fill up");
    outbox.push(Message::Saved(7));
    (0..1_000).for_each(|_| outbox.push(Message::Want { shard: Shard(0), tags: vec![0; 1_000] }));
    let messages = outbox.take();
    assert!(messages.contains(&Message::Saved(7)), "replies must still be queued");
    assert_eq!(messages.last(), Some(&Message::Missed));
    let bytes: usize = messages.iter().map(Message::bytes).sum();
    assert!(bytes < 2 * BYTES_MAX + BYTES_MAX / 8, "{bytes}");
    assert!(wait(&mut outbox, Kind::Set, (0..10).map(element)), "a drained outbox accepts deltas again");
    assert!(!outbox.take().contains(&Message::Missed));
}

#[test]
fn queued_id_lists_are_coalesced() {
    let mut outbox = Outbox::new(1);
    (0..5_000).for_each(|_| outbox.push(Message::Unfollow(vec![id(Kind::Set)])));
    outbox.push(Message::Follow(vec![(id(Kind::Set), 1)]));
    let lengths = outbox.take().into_iter().map(|message| match message {
        Message::Unfollow(ids) => ids.len(),
        _ => 0,
    });
    assert_eq!(lengths.collect::<Vec<_>>(), [2_048, 2_048, 904, 0]);
}

#[test]
fn acks_for_an_earlier_outbox_are_ignored() {
    let mut one = Outbox::new(1);
    let mut other = Outbox::new(2);
    let early = one.want_saved();
    let late = other.want_saved();
    assert!(one.has_requested(early) && other.has_requested(late));
    assert!(!other.has_requested(early) && !one.has_requested(late) && !one.has_requested(early + 1));
}
