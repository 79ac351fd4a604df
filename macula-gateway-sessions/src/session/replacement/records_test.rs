use super::*;

/// Returns the version of a session that holds the messages `oldest..=newest`.
const fn version(oldest: u64, newest: u64) -> SessionVersion {
    let hash = 100 * oldest + newest;
    SessionVersion { key: 7, hash, oldest, messages: newest - oldest + 1, is_replicated: false }
}

fn list(number: u64, version: SessionVersion) -> SessionList {
    SessionList { number, is_final: false, sessions: vec![version], unlisted: 0 }
}

fn with_copy(version: SessionVersion, private: u64) -> BoardRecord {
    let mut record = BoardRecord::default();
    record.on_list(1, list(1, version), true).unwrap();
    let copy = SessionCopy { version, messages: version.messages - private, private };
    record
        .on_copy(StoredCopy { copy, checksum: 0, bytes: 1, stored_at_ms: 0, delivered_to: String::new() })
        .unwrap();
    record
}

fn counts(record: &BoardRecord) -> (u64, u64) {
    record.summary().map(|it| (it.stored_messages, it.missing_messages)).unwrap()
}

#[test]
fn an_outdated_copy_is_kept_only_while_the_client_has_taken_nothing() {
    let mut record = with_copy(version(1, 5), 0);
    assert_eq!((counts(&record), record.wanted().keys), ((5, 0), vec![]));
    record.on_list(1, list(2, version(1, 7)), true).unwrap();
    assert_eq!((counts(&record), record.wanted().keys), ((5, 2), vec![7]));
    record.on_list(1, list(4, version(7, 7)), true).unwrap();
    assert_eq!(counts(&record), (0, 1));
    assert!(record.on_list(1, list(3, version(1, 7)), true).is_err());
    record.on_list(2, list(0, version(7, 9)), false).unwrap();
    assert_eq!((counts(&record), record.has_copies()), ((0, 3), false));
}

#[test]
fn private_messages_are_missing_until_an_operator_asks_for_them() {
    let mut record = with_copy(version(1, 5), 2);
    assert_eq!((counts(&record), record.summary().unwrap().private_messages), ((3, 2), 2));
    assert!(record.wanted().keys.is_empty() && record.wanted().complete.is_empty());
    record.include_private();
    assert_eq!(record.wanted().keys, [7]);
}
