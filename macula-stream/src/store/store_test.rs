//! Tests of the log on a simulated disk. They call the blocking functions, so they are deterministic.

use bytes::Bytes;
use macula_proto::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::WhenFull;

const NOW: UnixMillis = UnixMillis(1);
/// Far enough ahead to evict all entries from memory.
const LATER: UnixMillis = UnixMillis(1_000_000);

/// Limits that result in log files of 4 KiB.
fn small() -> Limits {
    Limits { backlog_bytes_max: 64 * 1024, ..Limits::default() }
}

fn open(disk: &MemoryDisk, limits: Limits) -> Store {
    Store::open(Box::new(disk.clone()), limits, DurableMetrics::default()).unwrap()
}

fn add_reader(store: &Store) -> ReaderId {
    let owner = Bytes::copy_from_slice(NodeId::from_bytes([7; 32]).as_bytes());
    store.ledger().add_reader(Destination { owner, expiry_secs: 1, ..Destination::default() })
}

fn add_proxy(store: &Store) -> ReaderId {
    let id = add_reader(store);
    store.ledger().change_destination(id, |it| it.definition.is_gateway = true);
    id
}

fn text(number: u64) -> String {
    format!("message {number:0>92}")
}

fn publish(store: &Store, readers: &[ReaderId], number: u64) -> bool {
    store.ledger().publish(readers, text(number).into(), None, NOW).is_some()
}

fn sync(store: &Store) -> io::Result<()> {
    store.ledger().request_sync();
    store.commit()
}

/// Reads a whole queue without acknowledging it.
fn entries(store: &Store, reader: ReaderId) -> Vec<Arc<Entry>> {
    let mut position = Position::front(reader);
    let batches = std::iter::repeat_with(|| store.read_blocking(&mut position, 1_000).unwrap());
    batches.take_while(|batch| !batch.is_empty()).flatten().collect()
}

fn number(entry: &Entry) -> Option<u64> {
    str::from_utf8(&entry.message).unwrap().strip_prefix("message ").map(|number| number.parse().unwrap())
}

fn numbers(store: &Store, reader: ReaderId) -> Vec<u64> {
    entries(store, reader).iter().filter_map(|entry| number(entry)).collect()
}

fn acknowledge_all(store: &Store, reader: ReaderId) {
    let tail = store.ledger().reader(reader).unwrap().tail;
    store.acknowledge(reader, tail, 0);
}

/// Reference model of the expected contents of a reader's queue.
#[derive(Default)]
struct Model {
    /// All messages that were queued for the reader.
    queued: Vec<u64>,
    acknowledged: usize,
    /// The values of `queued.len()` and `acknowledged` at the last sync.
    synced: (usize, usize),
}

impl Model {
    /// Checks a recovered queue, and acknowledges again what was acknowledged after the last sync.
    fn check_recovery(&mut self, store: &Store, reader: ReaderId, seed: u64) {
        let (stored, acknowledged) = self.synced;
        let (done, open) = self.queued.split_at(self.acknowledged);
        let queue = entries(store, reader);
        // A full disk deletes acknowledged log files before it can record that, so some of these are gaps.
        let again = queue.partition_point(|entry| number(entry).is_none_or(|number| done.contains(&number)));
        let mut repeated = queue[..again].iter().filter_map(|entry| number(entry));
        assert!(
            repeated.all(|number| done[acknowledged..].contains(&number)),
            "seed {seed}: lost acknowledgements"
        );
        let found: Vec<u64> = queue[again..].iter().map(|entry| number(entry).unwrap()).collect();
        assert!(open.starts_with(&found), "seed {seed}: {found:?} instead of {open:?}");
        assert!(done.len() + found.len() >= stored, "seed {seed}: lost messages");
        if let Some(last) = queue[..again].last() {
            store.acknowledge(reader, last.offset(reader).unwrap(), 0);
        }
        *self = Self { synced: (found.len(), 0), queued: found, acknowledged: 0 };
    }
}

#[tokio::test]
async fn power_cuts_and_full_disks_lose_nothing_that_was_synced() {
    let mut compactions = 0;
    for seed in 0..80 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut disk = MemoryDisk::simulated();
        let mut store = open(&disk, small());
        // The entries for proxies stay unlogged.
        let add = if seed < 40 { add_reader } else { add_proxy };
        let readers = [add(&store), add(&store), add(&store)];
        sync(&store).unwrap();
        let mut models = readers.map(|_| Model::default());
        for step in 0..1_500 {
            match rng.random_range(0..100) {
                0..60 => {
                    // The last reader gets few messages and rarely acknowledges, so it pins log files.
                    let wanted = [rng.random_ratio(3, 4), rng.random_ratio(1, 4), rng.random_ratio(1, 25)];
                    let chosen: Vec<usize> = (0..3).filter(|at| wanted[*at]).collect();
                    let ids: Vec<ReaderId> = chosen.iter().map(|at| readers[*at]).collect();
                    if publish(&store, &ids, step) {
                        chosen.iter().for_each(|at| models[*at].queued.push(step));
                    }
                }
                60..70 => {
                    let at = if rng.random_ratio(1, 60) { 2 } else { rng.random_range(0..2) };
                    let queue = entries(&store, readers[at]);
                    let count = rng.random_range(0..=queue.len());
                    if let Some(last) = queue[..count].last() {
                        store.acknowledge(readers[at], last.offset(readers[at]).unwrap(), 0);
                        models[at].acknowledged += count;
                    }
                }
                70..85 => _ = store.commit(),
                85..92 if sync(&store).is_ok() => {
                    models
                        .iter_mut()
                        .for_each(|model| model.synced = (model.queued.len(), model.acknowledged));
                }
                92..95 => store.ledger().buffer.evict(|stored_at| stored_at < LATER.0),
                95 => disk.set_capacity(Some(disk.used_bytes() + rng.random_range(0..500))),
                96..99 => disk.set_capacity(None),
                99 => {
                    compactions += store.files.lock().compactions;
                    disk = disk.after_power_cut(&mut rng);
                    store = open(&disk, small());
                    for (reader, model) in readers.iter().zip(&mut models) {
                        model.check_recovery(&store, *reader, seed);
                    }
                    sync(&store).unwrap();
                }
                _ => {}
            }
        }
        for (reader, model) in readers.iter().zip(&models) {
            assert_eq!(numbers(&store, *reader), model.queued[model.acknowledged..], "seed {seed}");
            let counted = store.ledger().reader(*reader).unwrap().queued_messages();
            assert_eq!(counted as usize, model.queued.len() - model.acknowledged, "seed {seed}");
        }
    }
    assert!(compactions > 80, "only {compactions} compactions took effect");
}

#[tokio::test]
async fn entries_that_all_proxies_have_acknowledged_leave_only_their_positions() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, Limits::default());
    let [own, remote] = [add_proxy(&store), add_proxy(&store)];
    store.ledger().change_destination(own, |it| it.owner = Bytes::new());
    sync(&store).unwrap();
    let before = disk.used_bytes();
    for number in 0..100 {
        publish(&store, &[own, remote], number);
        store.tick(NOW, false);
        store.commit().unwrap();
        acknowledge_all(&store, own);
        if number < 98 {
            acknowledge_all(&store, remote);
        }
    }
    assert_eq!(disk.used_bytes(), before);
    sync(&store).unwrap();
    assert!(disk.used_bytes() < before + 1_000, "{disk:?}");
    let recovered = open(&disk, Limits::default());
    assert_eq!(numbers(&recovered, remote), [98, 99]);
    for id in [own, remote] {
        let [found, expected] = [&recovered, &store].map(|store| {
            let Reader { progress, tail, sources, .. } = store.ledger().reader(id).unwrap().clone();
            (progress.cursor, progress.ordinal, tail, sources)
        });
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn an_absent_reader_does_not_pin_the_messages_of_others() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, small());
    let (absent, present) = (add_reader(&store), add_reader(&store));
    for number in 0..10_000 {
        publish(&store, &[if number % 100 == 0 { absent } else { present }], number);
        acknowledge_all(&store, present);
        store.commit().unwrap();
    }
    sync(&store).unwrap();
    // The messages total 1.5 MB, of which 15 kB are queued for the offline reader.
    assert!(disk.used_bytes() < 50_000, "{disk:?}");
    assert!(disk.list().unwrap().len() < 25);
    assert_eq!(store.ledger().disk_bytes() / 10_000, disk.used_bytes() as u64 / 10_000);
    assert_eq!(numbers(&open(&disk, small()), absent), (0..10_000).step_by(100).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_full_backlog_refuses_until_it_is_drained_and_then_reports_the_gap() {
    let store = open(&MemoryDisk::simulated(), small());
    let (full, other) = (add_reader(&store), add_reader(&store));
    let stored = (0..1_000).filter(|number| publish(&store, &[full], *number)).count() as u64;
    assert_eq!(stored, 400);
    assert!(publish(&store, &[full, other], 1_000), "other readers still have room");
    assert_eq!(store.ledger().reader(full).unwrap().progress.dropped, 601);
    assert!(store.ledger().report_gaps(NOW).is_empty());

    acknowledge_all(&store, full);
    assert_eq!(store.ledger().report_gaps(NOW), [full]);
    let gap = entries(&store, full).remove(0);
    assert_eq!((gap.has_message(), gap.offset(full).unwrap().ordinal), (false, 1_001));
    acknowledge_all(&store, full);
    assert!(store.ledger().report_gaps(NOW).is_empty());
}

#[tokio::test]
async fn a_full_log_still_serves_readers_that_keep_up() {
    let store = open(&MemoryDisk::simulated(), Limits { bytes_max: 128 * 1024, ..Limits::default() });
    let (absent, present) = (add_reader(&store), add_reader(&store));
    assert!((0..2_000).any(|number| !publish(&store, &[absent], number)));
    let ledger = store.ledger();
    assert_eq!(ledger.refusal(ledger.reader(absent).unwrap()), Some(Refusal::Log));
    assert_eq!(ledger.refusal(ledger.reader(present).unwrap()), None);
}

#[tokio::test]
async fn dropping_the_oldest_keeps_the_newest_within_either_limit() {
    for limits in [small(), Limits { bytes_max: 64 * 1024, ..Limits::default() }] {
        let disk = MemoryDisk::simulated();
        let store = open(&disk, Limits { when_full: WhenFull::DropOldest, ..limits });
        let reader = add_reader(&store);
        for number in 0..2_000 {
            assert!(publish(&store, &[reader], number));
            store.commit().unwrap();
        }
        let dropped = store.ledger().reader(reader).unwrap().progress.dropped;
        assert_eq!(numbers(&store, reader), (dropped..2_000).collect::<Vec<_>>());
        let queued = store.ledger().reader(reader).unwrap().queued_bytes();
        let used = if limits == small() { queued } else { disk.used_bytes() as u64 };
        assert!(used.abs_diff(64 * 1024) <= 2 * limits.log_file_bytes(), "{queued} bytes queued on {disk:?}");
    }
}

fn add_dropping_reader(store: &Store) -> ReaderId {
    let reader = add_reader(store);
    store.ledger().change_destination(reader, |destination| destination.definition.drops_oldest = Some(true));
    reader
}

#[tokio::test]
async fn a_dropping_backlog_makes_room_for_a_refusing_one() {
    let store = open(&MemoryDisk::simulated(), Limits { bytes_max: 512 * 1024, ..Limits::default() });
    let (dropping, refusing) = (add_dropping_reader(&store), add_reader(&store));
    for number in 0..7_000 {
        assert!(publish(&store, &[if number < 5_000 { dropping } else { refusing }], number));
        store.commit().unwrap();
    }
    assert_eq!(numbers(&store, refusing).len(), 2_000);
    assert_eq!(numbers(&store, dropping).last(), Some(&4_999));
    assert!(store.ledger().disk_bytes() < 600 * 1024);
}

#[tokio::test]
async fn messages_that_a_refusing_backlog_needs_too_are_not_dropped_in_vain() {
    let store = open(&MemoryDisk::simulated(), Limits { bytes_max: 512 * 1024, ..Limits::default() });
    let (dropping, refusing) = (add_dropping_reader(&store), add_reader(&store));
    (0..5_000).for_each(|number| _ = publish(&store, &[dropping, refusing], number));
    assert_eq!(numbers(&store, dropping)[0], 0);
    let ledger = store.ledger();
    let refusal = |id| ledger.refusal(ledger.reader(id).unwrap());
    assert_eq!((refusal(dropping), refusal(refusing)), (Some(Refusal::Displaced), Some(Refusal::Log)));
}

#[tokio::test]
async fn the_log_never_fills_a_small_disk() {
    let disk = MemoryDisk::simulated();
    disk.set_capacity(Some(1 << 20));
    let store = open(&disk, Limits::default());
    let (dropping, prompt) = (add_dropping_reader(&store), add_reader(&store));
    for number in 0..20_000 {
        assert!(publish(&store, &[dropping, prompt], number));
        acknowledge_all(&store, prompt);
        store.commit().unwrap();
    }
    assert!((500_000..900_000).contains(&disk.used_bytes()), "{disk:?}");

    // Another program that takes all free space, again and again, does not empty the backlog.
    let queued = numbers(&store, dropping).len();
    for number in 0..20 {
        disk.set_capacity(Some(disk.used_bytes()));
        publish(&store, &[dropping], number);
        let _ = sync(&store);
    }
    assert!(numbers(&store, dropping).len() > queued * 3 / 4);
}

#[tokio::test]
async fn delivered_messages_free_their_space_on_a_disk_that_is_completely_full() {
    let disk = MemoryDisk::simulated();
    disk.set_capacity(Some(200 << 20));
    let store = open(&disk, Limits::default());
    let reader = add_reader(&store);
    (0..10_000).for_each(|number| assert!(publish(&store, &[reader], number)));
    sync(&store).unwrap();
    store.tick(NOW, false);
    store.commit().unwrap();

    disk.set_capacity(Some(disk.used_bytes()));
    let delivered = store.ledger().reader(reader).unwrap().tail;
    let large = Bytes::from(format!("message {}10000", "0".repeat(600_000)));
    store.ledger().publish(&[reader], large, None, NOW).unwrap();
    assert!(sync(&store).is_err() && !publish(&store, &[reader], 0));
    store.acknowledge(reader, delivered, 0);
    assert!((0..3).any(|_| sync(&store).is_ok()));
    assert!(publish(&store, &[reader], 10_001));
    sync(&store).unwrap();
    let disk = disk.after_power_cut(&mut StdRng::seed_from_u64(1));
    assert_eq!(numbers(&open(&disk, Limits::default()), reader), [10_000, 10_001]);
}

#[tokio::test]
async fn an_idle_log_gives_its_space_back() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, Limits::default());
    let reader = add_reader(&store);
    (0..10_000).for_each(|number| assert!(publish(&store, &[reader], number)));
    acknowledge_all(&store, reader);
    sync(&store).unwrap();
    store.tick(LATER, false);
    store.commit().unwrap();
    assert!(disk.used_bytes() < 10_000, "{disk:?}");
}

#[tokio::test]
async fn corruption_costs_only_the_damaged_message() {
    // The first is in an old log file and the second in the last one. The third is the very last message.
    for damaged in [3, 98, 99] {
        let disk = MemoryDisk::simulated();
        let store = Arc::new(open(&disk, small()));
        let reader = add_reader(&store);
        (0..100).for_each(|number| assert!(publish(&store, &[reader], number)));
        store.ledger().set_idle(reader, IDLE_SAVE_SECS);
        store.close(NOW).await;
        assert!(disk.corrupt(text(damaged).as_bytes()));

        let store = open(&disk, small());
        store.ledger().set_idle(reader, 0);
        assert!(publish(&store, &[reader], 100));
        let ordinal = |entry: &Arc<Entry>| (number(entry).unwrap(), entry.offset(reader).unwrap().ordinal);
        let found: Vec<(u64, u64)> = entries(&store, reader).iter().map(ordinal).collect();
        let expected = (0..=100).filter(|number| *number != damaged).map(|number| (number, number + 1));
        assert_eq!(found, expected.collect::<Vec<_>>(), "the ordinals must reveal the loss of {damaged}");
    }
}

#[tokio::test]
async fn a_bad_block_at_the_start_of_the_log_loses_no_subscription() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, Limits { bytes_max: 4 << 20, ..Limits::default() });
    let reader = add_reader(&store);
    for number in 0..2_500 {
        assert!(publish(&store, &[reader], number));
        acknowledge_all(&store, reader);
    }
    assert!(publish(&store, &[reader], 2_500));
    sync(&store).unwrap();
    Arc::new(store).close(NOW).await;
    let [(name, _)] = &disk.list().unwrap()[..] else { panic!("the first log file was deleted") };
    disk.write(name, 0, &[0xFF; 4_096]).unwrap();
    assert_eq!(numbers(&open(&disk, Limits::default()), reader), [2_500]);
}

#[tokio::test]
async fn a_drained_log_is_compacted_without_further_messages() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, small());
    let absent = add_reader(&store);
    let busy: Vec<ReaderId> = (0..3).map(|_| add_reader(&store)).collect();
    for number in 0..400 {
        assert!(publish(
            &store,
            if number % 10 == 0 { std::slice::from_ref(&absent) } else { &busy },
            number
        ));
    }
    sync(&store).unwrap();
    let full = disk.used_bytes();
    busy.iter().for_each(|reader| acknowledge_all(&store, *reader));
    for _ in 0..100 {
        store.tick(LATER, false);
        store.commit().unwrap();
    }
    assert!(disk.used_bytes() < full / 3, "{} of {full} bytes", disk.used_bytes());
    assert_eq!(numbers(&store, absent), (0..400).step_by(10).collect::<Vec<_>>());
}

#[tokio::test]
async fn an_inherited_backlog_outlives_its_source_through_compaction_and_restarts() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, small());
    let [source, heir, busy] = [(); 3].map(|()| add_reader(&store));
    for number in 0..400 {
        if number == 300 {
            store.ledger().inherit(heir, Bytes::new(), source);
        }
        assert!(publish(&store, &[if number % 10 == 0 { source } else { busy }], number));
    }
    sync(&store).unwrap();
    let copy = store.ledger().reader(heir).unwrap().destination.inherited[0];
    let expected: Vec<u64> = (0..300).step_by(10).collect();
    assert_eq!(numbers(&open(&disk, small()), copy), expected);

    let store = open(&disk, small());
    let full = disk.used_bytes();
    acknowledge_all(&store, busy);
    store.ledger().remove_reader(source, crate::DropReason::Deleted);
    for _ in 0..100 {
        store.tick(LATER, true);
        store.commit().unwrap();
    }
    assert!(disk.used_bytes() < full / 3, "{} of {full} bytes", disk.used_bytes());
    assert_eq!(numbers(&open(&disk, small()), copy), expected);
}

#[tokio::test]
async fn a_deleted_log_file_is_reported_as_a_gap() {
    let disk = MemoryDisk::simulated();
    let store = open(&disk, small());
    let reader = add_reader(&store);
    (0..100).for_each(|number| assert!(publish(&store, &[reader], number)));
    sync(&store).unwrap();
    disk.remove(&disk.list().unwrap()[0].0).unwrap();

    let queue = entries(&open(&disk, small()), reader);
    assert!(!queue[0].has_message());
    let lost = queue[0].offset(reader).unwrap().ordinal;
    assert_eq!(queue.iter().filter_map(|entry| number(entry)).collect::<Vec<_>>(), Vec::from_iter(lost..100));
}

#[tokio::test]
async fn a_directory_is_created_on_first_use_and_reopens() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("durable");
    let open = || Store::open(Box::new(Directory(path.clone())), small(), DurableMetrics::default()).unwrap();
    Arc::new(open()).close(NOW).await;
    assert!(!path.exists());

    let store = open();
    let reader = add_reader(&store);
    (0..100).for_each(|number| assert!(publish(&store, &[reader], number)));
    sync(&store).unwrap();
    assert_eq!(numbers(&open(), reader), Vec::from_iter(0..100));

    std::fs::remove_dir_all(&path).unwrap();
    assert!(publish(&store, &[reader], 100));
    assert!(sync(&store).is_err(), "a write to a deleted file must not count as stored");
}
