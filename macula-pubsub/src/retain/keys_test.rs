use proptest::prelude::*;

use super::*;
use crate::topic::pattern::tests::{any_pattern, any_topic};

fn value(sequence: u64) -> RetainedValue {
    RetainedValue::new(sequence, sequence.to_string().into())
}

fn name(topic: &str) -> Name {
    topic.parse().unwrap()
}

#[test]
fn an_older_value_does_not_replace_a_newer_one() {
    let realm = Realm::default();
    let mut table = RetainedTable::default();
    let topic = name("a");
    table.set(&realm, &topic, value(5)).unwrap();
    table.set(&realm, &topic, value(4)).unwrap();
    assert_eq!(table.value(&retained_at(&realm, &topic)).unwrap(), "5");
}

#[test]
fn topic_count_is_bounded() {
    let realm = Realm::default();
    let mut table = RetainedTable::default();
    let long = "x".repeat(250);
    for n in 0..RETAINED_TOPICS_MAX {
        let topic = format!("{long}{n:04}");
        table.set(&realm, &name(&topic), value(1)).unwrap();
    }
    assert_eq!(table.set(&realm, &name("one.more"), value(1)), Err(RetainedFull));
    let first = read_shard(&table.value(&shard_at(&realm, "", 0)).unwrap());
    assert!((300..=RETAINED_TOPICS_MAX / 3 + 1).contains(&first.shards), "{}", first.shards);
    assert_eq!(table.set(&realm, &name(&format!("{long}0007")), value(2)).unwrap().len(), 1);
}

#[test]
fn remote_records_are_validated() {
    assert_eq!(read_shard(&Bytes::from(vec![0xff; 40])), Listed::default());
    assert_eq!(read_shard(&Bytes::from(vec![0; RETAINED_BYTES_MAX + 1])), Listed::default());
    let shard =
        wire::RetainedIndex { shards: u32::MAX, topics: vec!["a.b".into(), "a.*".into(), String::new()] };
    let listed = read_shard(&shard.encode_to_vec().into());
    assert_eq!(listed, Listed { shards: SHARDS_MAX, topics: vec![name("a.b")] });
}

/// Returns all of the table's records by key.
fn all(table: &RetainedTable) -> BTreeMap<Key, Bytes> {
    table.keys().into_iter().map(|key| (key, table.value(&key).unwrap())).collect()
}

/// Returns the topics in the index that covers `pattern`.
fn listed(table: &RetainedTable, pattern: &Pattern) -> BTreeSet<Name> {
    let realm = Realm::default();
    let shard = |shard| table.value(&index_at(&realm, pattern, shard)).map(|value| read_shard(&value));
    let shards = shard(0).map_or(0, |first| first.shards);
    (0..shards).flat_map(|number| shard(number).unwrap().topics).collect()
}

proptest! {
    #[test]
    fn changes_are_reported_and_topics_are_indexed(
        steps in prop::collection::vec((any::<bool>(), any_topic(), 0usize..200), 1..60),
        wanted in any_pattern(),
    ) {
        let realm = Realm::default();
        let mut table = RetainedTable::default();
        let mut announced_records = BTreeMap::new();
        let mut topics = BTreeSet::new();
        for (sequence, (sets, topic, padding)) in steps.into_iter().enumerate() {
            // Pad the names so that the index needs many shards.
            let long = format!("{topic}.{}", "x".repeat(padding + 1));
            let topic = if long.len() <= 255 { long } else { topic };
            let Ok(topic) = topic.parse::<Name>() else { continue };
            let changed = if sets {
                topics.insert(topic.clone());
                table.set(&realm, &topic, value(sequence as u64)).unwrap()
            } else {
                topics.remove(&topic);
                table.clear(&realm, &topic)
            };
            for key in changed {
                match table.value(&key) {
                    Some(value) => announced_records.insert(key, value),
                    None => announced_records.remove(&key),
                };
            }
            prop_assert_eq!(&announced_records, &all(&table));
        }
        prop_assert!(announced_records.values().all(|value| value.len() <= RETAINED_BYTES_MAX));
        prop_assert_eq!(table.len(), topics.len());
        let wanted: Pattern = wanted.parse().unwrap();
        let listed = listed(&table, &wanted);
        for topic in topics.iter().filter(|topic| !wanted.is_exact() && wanted.matches(topic)) {
            prop_assert!(listed.contains(topic), "{topic} for {wanted}");
        }
        for topic in topics.clone() {
            table.clear(&realm, &topic);
        }
        prop_assert!(table.keys().is_empty() && table.indexes.is_empty());
    }

    #[test]
    fn garbage_shard_is_bounded(bytes: Vec<u8>) {
        prop_assert!(read_shard(&bytes.into()).topics.len() <= SHARD_TOPICS_MAX);
    }
}

#[test]
fn readers_accept_an_index_with_one_long_topic_per_shard() {
    let mut index = Index::default();
    for number in 0..RETAINED_TOPICS_MAX {
        index.add(&name(&format!("{}.t{number}", "x".repeat(600))));
    }
    assert_eq!(read_shard(&index.value(0).unwrap()).shards, RETAINED_TOPICS_MAX);
}
