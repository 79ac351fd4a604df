use macula::NodeId;
use macula::pubsub::durable::SeriesLink;
use macula::pubsub::{Payload, PublicationTime};
use macula_gateway_clients::message::{Origin, Position};
use proptest::prelude::*;

use super::*;
use crate::store::codec::write_message;

fn patterns(path: &Path) -> Vec<Vec<String>> {
    let of = |loaded: LoadedSession| {
        loaded
            .record
            .subscriptions()
            .map(|subscription| format!("{} {:?}", subscription.pattern, subscription.group))
            .collect()
    };
    open(path).unwrap().loaded.sessions.into_iter().map(of).collect()
}

fn put_session(path: &Path, format: u64, record: &str) {
    let database = Database::create(path).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(FORMAT).unwrap().insert((), format).unwrap();
    transaction.open_table(SESSIONS).unwrap().insert(1, record.as_bytes()).unwrap();
    transaction.commit().unwrap();
}

const OF_FORMAT_1: &str = r#"{"user":"anna","id":"a","expires_after_secs":9,"subscriptions":[
        {"pattern":"home.#","quality":1},{"pattern":"home.#","group":"g","quality":2}]}"#;

#[test]
fn format_1_is_migrated_and_a_newer_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("gateway.redb");
    put_session(&path, 1, OF_FORMAT_1);
    for _ in 0..2 {
        assert_eq!(patterns(&path), [["home.# None", "home.# Some(\"g\")"]]);
    }
    put_session(&path, JOURNALLED_FORMAT + 1, "");
    assert!(matches!(open(&path), Err(OpenError::Newer(4))));
}

#[test]
fn new_session_inherits_nothing_from_an_unreadable_one() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("gateway.redb");
    put_session(&path, 1, OF_FORMAT_1);
    assert_eq!(patterns(&path).len(), 1);
    put_session(&path, FORMAT_NUMBER, "garbage");
    assert_eq!(patterns(&path).len(), 0);
    put_session(&path, FORMAT_NUMBER, r#"{"user":"ben","id":"b","expires_after_secs":9}"#);
    assert_eq!(patterns(&path), [[""; 0]]);
}

proptest! {
    #[test]
    fn messages_round_trip(
        payload: Vec<u8>,
        content_type in "[a-z/]{0,20}",
        headers in proptest::collection::vec(("[a-z]{1,9}", any::<Vec<u8>>()), 0..4),
        key: u64,
        cut: usize,
        position: Option<(u64, u32, Option<[(u32, u32); 2]>)>,
    ) {
        let mut written = Payload::new(payload).content_type(&content_type);
        for (name, value) in headers {
            written = written.header(&name, value);
        }
        let origin = Origin { publisher: NodeId::from_bytes([7; 32]), epoch: 1, sequence: u64::MAX };
        let mut routed = Routed::new("home.door".parse().unwrap(), written.clone(), origin).with_key(key);
        routed.position = position.map(|(source, number, series)| Position {
            source,
            number: number.into(),
            series: series.into_iter().flatten().map(|(id, distance)| SeriesLink { id, distance }).collect(),
            is_assigned: series.is_none(),
        });
        routed.time = PublicationTime::from_wire(key >> 14);
        let bytes = write_message(&routed);
        let read = read_message(bytes.clone().into()).unwrap();
        prop_assert_eq!(read.time, routed.time);
        prop_assert_eq!((read.topic.as_str(), &read.payload, read.origin), ("home.door", &written, origin));
        prop_assert_eq!((read.key(), &read.position), (key, &routed.position));
        // Truncated input must not cause a panic.
        read_message(Bytes::copy_from_slice(&bytes[..cut % bytes.len()]));
    }
}
