use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use macula_proto::patterns;
use proptest::prelude::*;

use crate::shares::{CAPTURED_PREFIX, Floor, ShareRules, put_text, rules_log, topic_of};
use crate::{Batch, GroupId, LogStore as _, Measurement, RedbStore, StoreMetrics, StoreOptions, Write};

const GROUP: GroupId = GroupId(7);
const LOG: u128 = 3;

const TOPICS: [&str; 7] =
    ["sites.van.a", "sites.van.a.b", "sites.van.ab", "sites.van-2.a", "sites.van", "sites.shop.a", "other.a"];

const PATTERNS: [&str; 8] =
    ["#", "sites.#", "sites.van.#", "sites.van.a", "sites.*.a", "*.a", "#.b", "sites.nobody.#"];

fn stored(topic: &str, stamp: u64, payload: &str) -> Bytes {
    let mut entry = [&stamp.to_be_bytes(), CAPTURED_PREFIX, &[0x0a]].concat();
    put_text(&mut entry, topic);
    entry.extend(payload.as_bytes());
    entry.into()
}

/// A store, and the entries that it should have.
struct Subject<'a> {
    path: &'a Path,
    store: RedbStore,
    rules: ShareRules,
    entries: BTreeMap<u64, Bytes>,
    first: u64,
    next: u64,
}

impl<'a> Subject<'a> {
    fn new(path: &'a Path, step_bytes: u64) -> Self {
        let rules = ShareRules { prefix: "sites".into(), step_bytes, floors: BTreeMap::new() };
        Self { path, store: Self::open(path), rules, entries: BTreeMap::new(), first: 0, next: 0 }
    }

    fn open(path: &Path) -> RedbStore {
        RedbStore::open(path, StoreOptions::default(), StoreMetrics::default()).unwrap()
    }

    fn write(&self, writes: Vec<Write>) {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let done = Box::new(move |result| sender.send(result).unwrap());
        self.store.write(Batch { group: GROUP, writes, urgent: true, done: Some(done) }).unwrap();
        receiver.recv().unwrap().unwrap();
    }

    fn put(&mut self, entries: impl IntoIterator<Item = (u64, Bytes)>) {
        let mut writes = Vec::new();
        for (offset, entry) in entries {
            self.next = self.next.max(offset + 1);
            self.entries.insert(offset, entry.clone());
            writes.push(Write::LogPut { log: LOG, offset, entry });
        }
        self.write(writes);
    }

    fn save_rules(&self) {
        let entry = [&[0; 8], self.rules.encode().as_slice()].concat().into();
        self.write(vec![Write::LogPut { log: rules_log(LOG), offset: 0, entry }]);
    }

    fn checkpoint(&mut self) {
        self.store.release();
        self.store = Self::open(self.path);
    }

    fn is_kept(&self, (offset, entry): &(u64, Bytes)) -> bool {
        *offset >= self.first && self.rules.keeps(*offset, entry)
    }

    fn expected(&self, pattern: &str) -> Vec<(u64, Bytes)> {
        let all = self.entries.clone().into_iter();
        all.filter(|it| self.is_kept(it) && patterns::matches(pattern, topic_of(&it.1))).collect()
    }

    /// Returns the entries that the store has, and the bytes that it has examined in blocks.
    fn search(&self, pattern: Option<&str>) -> (Vec<(u64, Bytes)>, usize) {
        let mut found = Vec::new();
        let mut cost = 0;
        let mut next = self.first;
        while next < self.next {
            let mut block = None;
            if let Some(pattern) = pattern {
                let mut search =
                    |packed: &crate::PackedLog| packed.search("sites", pattern, next).map(|it| block = it);
                self.store.with_packed(GROUP, LOG, &mut search).unwrap();
            }
            if let Some(block) = block {
                found.extend_from_slice(block.within(&(next..self.next)));
                cost += block.cost_bytes;
                next = block.end;
            } else {
                let page = self.store.log_entries(GROUP, LOG, next, self.next, 300).unwrap();
                next = page.last().map_or(self.next, |(last, _)| last + 1);
                found.extend(
                    page.into_iter().filter(|it| patterns::matches(pattern.unwrap_or("#"), topic_of(&it.1))),
                );
            }
        }
        found.retain(|it| self.is_kept(it));
        (found, cost)
    }

    fn measure(&self) -> Measurement<'_> {
        let read = |from| self.store.log_entries(GROUP, LOG, from, self.next, 1 << 20);
        Measurement::take(&self.store, (GROUP, LOG), &self.rules, self.first..self.next, &read).unwrap()
    }

    /// Appends readings from `sites` sites with 60 sensors each.
    fn fill(&mut self, sites: u64, count: u64) {
        let reading = |n: u64| {
            let topic = format!("sites.site{}.zigbee2mqtt.sensor{}", n % sites, n / sites % 60);
            let noise = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            let payload = format!(
                r#"{{"battery":{},"humidity":{}.{},"linkquality":{},"temperature":{}.{},"voltage":3000,"pressure":1013}}"#,
                90 + n % 7,
                40 + noise % 20,
                noise % 97,
                noise % 255,
                18 + noise % 6,
                noise % 89
            );
            (n, stored(&topic, 1_800_000_000_000 + n * 7, &payload))
        };
        self.put((self.next..self.next + count).map(reading));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<usize>),
    Replace(prop::sample::Index, usize),
    Floor(prop::sample::Index, &'static str),
    Trim(prop::sample::Index),
    Checkpoint,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => prop::collection::vec(0..TOPICS.len(), 1..40).prop_map(Step::Append),
        1 => (any::<prop::sample::Index>(), 0..TOPICS.len()).prop_map(|(at, topic)| Step::Replace(at, topic)),
        2 => (any::<prop::sample::Index>(), prop::sample::select(&["van", "shop", ""][..])).prop_map(|(at, site)| Step::Floor(at, site)),
        1 => any::<prop::sample::Index>().prop_map(Step::Trim),
        3 => Just(Step::Checkpoint),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn reads_and_searches_find_what_was_written(steps in prop::collection::vec(step(), 1..16)) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("groups.redb");
        let mut subject = Subject::new(&path, 200);
        subject.save_rules();
        for (number, step) in steps.into_iter().enumerate() {
            let (first, next) = (subject.first, subject.next);
            let offset = |at: prop::sample::Index| first + at.index((next - first) as usize + 1) as u64;
            let entry = |topic: usize| stored(TOPICS[topic], 1, &number.to_string());
            match step {
                Step::Append(topics) => subject.put((next..).zip(topics.into_iter().map(entry))),
                Step::Replace(at, topic) => subject.put([(offset(at), entry(topic))]),
                Step::Floor(at, site) => {
                    let offset = offset(at).max(subject.rules.floor(site));
                    subject.rules.floors.insert(site.into(), Floor { offset, is_eviction: true });
                    subject.save_rules();
                }
                Step::Trim(at) => {
                    subject.first = offset(at);
                    subject.write(vec![Write::LogTrim { log: LOG, below: subject.first }]);
                }
                Step::Checkpoint => subject.checkpoint(),
            }
            prop_assert_eq!(subject.search(None).0, subject.expected("#"));
            for pattern in PATTERNS {
                prop_assert_eq!(subject.search(Some(pattern)).0, subject.expected(pattern), "{}", pattern);
            }
        }
    }
}

#[test]
fn existing_entries_are_compressed_and_a_search_reads_only_its_sites_rows() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let mut subject = Subject::new(&path, u64::MAX);
    subject.fill(10, 40_000);
    subject.checkpoint();
    subject.save_rules();
    subject.checkpoint();

    let sites = subject.measure().into_sites();
    assert_eq!(sites.iter().map(|site| site.entries).collect::<Vec<_>>(), [4_000; 10]);
    let bytes: u64 = sites.iter().map(|site| site.bytes).sum();
    assert!(bytes / 40_000 < 60, "{bytes}");
    let cost = |pattern| {
        let (found, cost) = subject.search(Some(pattern));
        assert_eq!(found, subject.expected(pattern));
        cost
    };
    assert!(cost("sites.site3.#") * 9 < cost("#"));
    assert!(cost("sites.site3.zigbee2mqtt.sensor27") * 2 < cost("sites.site3.#"));
}

#[test]
fn the_largest_site_loses_its_oldest_entries_and_their_space() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let mut subject = Subject::new(&path, 16 << 10);
    subject.save_rules();
    subject.fill(3, 300);
    subject.fill(1, 10_000);
    subject.checkpoint();
    subject.fill(1, 100);

    let eviction = subject.measure().evict(&subject.store, 100_000).unwrap().unwrap();
    assert_eq!(eviction.floors.keys().collect::<Vec<_>>(), ["site0"]);
    assert_eq!(eviction.first, 1);
    assert!((80_000..=100_000).contains(&eviction.bytes), "{eviction:?}");
    subject.rules.floors = eviction.floors;
    subject.save_rules();
    let before = subject.measure().into_sites();
    assert_eq!(before.iter().map(|site| site.bytes).sum::<u64>(), eviction.bytes);
    assert_eq!(before[0].entries as usize, subject.expected("sites.site0.#").len());

    subject.checkpoint();
    let stored = subject.store.log_entries(GROUP, LOG, 0, u64::MAX, usize::MAX).unwrap();
    assert_eq!(stored, subject.expected("#"));

    subject.write(vec![Write::Forget]);
    subject.checkpoint();
    assert_eq!(subject.store.log_entries(GROUP, LOG, 0, u64::MAX, usize::MAX).unwrap(), []);
}
