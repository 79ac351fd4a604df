use std::sync::{Arc, Weak};

use macula::NodeId;
use macula::pubsub::Payload;
use macula_gateway_clients::message::{Origin, Routed};
use macula_mqtt::QoS;
use redb::ReadableTableMetadata as _;

use super::super::Queued;
use super::*;
use crate::delivery::{Delivery, Incoming};
use crate::store::SpillEntry;

const ANNA: SessionId = SessionId(1);
const BEN: SessionId = SessionId(2);

fn incoming() -> Incoming {
    let origin = Origin { publisher: NodeId::from_bytes([7; 32]), epoch: 1, sequence: 1 };
    let message = Arc::new(Routed::new("t".parse().unwrap(), Payload::new(vec![1; 10_000]), origin));
    Incoming { message, qos: QoS::AtLeastOnce, retain: false, identifiers: Arc::default() }
}

fn offset(messages: u64) -> SpillOffset {
    SpillOffset { messages, bytes: messages * SpillEntry::new(incoming()).size() as u64 }
}

fn append(batch: &mut Pending, session: SessionId, numbers: std::ops::Range<u64>) {
    let entries = numbers.map(|number| (offset(number), SpillEntry::new(incoming())));
    batch.spills.entry(session).or_default().appended.extend(entries);
}

fn stored(writer: &Writer) -> u64 {
    writer.database.as_ref().unwrap().begin_read().unwrap().open_table(SPILL).unwrap().len().unwrap()
}

/// Returns a writer whose file holds `count` spilled messages for each of the two sessions.
fn writer(directory: &tempfile::TempDir, count: u64) -> Writer {
    let mut writer = Writer::new(&directory.path().join("gateway.redb"));
    let mut batch = Pending::default();
    append(&mut batch, ANNA, 0..count);
    append(&mut batch, BEN, 0..count);
    writer.write(&batch).unwrap();
    writer
}

#[test]
fn a_page_continues_with_the_messages_that_could_not_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(&directory, 3);
    let mut batch = Pending::default();
    append(&mut batch, ANNA, 2..5);
    let changes = batch.spills.get_mut(&ANNA).unwrap();
    changes.consumed = offset(1);
    changes.reader = Some(Weak::<crate::session::Session>::new());
    let pages = writer.drain(&mut batch);
    let numbers: Vec<u64> = pages[0].1.iter().map(|(span, _)| span.start.messages).collect();
    assert_eq!(numbers, [1, 2, 3, 4]);
    assert!(writer.drain(&mut batch).is_empty());
}

#[test]
fn a_spill_is_deleted_only_once_its_messages_have_left_the_unwritten_queue() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(&directory, 3);
    let mut batch = Pending::default();
    let Incoming { message, qos, retain, identifiers } = incoming();
    let delivery = Delivery { number: 1, message, qos, retain, repeated: false, identifiers };
    let queued = Queued { delivery, is_received: false, may_be_stored: false, promised: None, then: None };
    batch.queues.insert((ANNA, 1), Some(queued));
    batch.spills.entry(ANNA).or_default().consumed = offset(3);
    batch.end(BEN);
    writer.drain(&mut batch);
    assert_eq!(stored(&writer), 3);
    batch.take((ANNA, 1));
    writer.drain(&mut batch);
    assert_eq!(stored(&writer), 0);
    assert!(batch.is_empty());
}

#[test]
fn the_file_shrinks_once_its_messages_are_delivered() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(&directory, 200);
    let mut batch = Pending::default();
    batch.end(ANNA);
    batch.spills.entry(BEN).or_default().consumed = offset(198);
    writer.write(&batch).unwrap();
    macula_testkit::blocking::wait_until("the file shrinks", || {
        writer.shrink();
        writer.path.metadata().unwrap().len() < 1 << 20
    });
    assert_eq!(stored(&writer), 2);
}
