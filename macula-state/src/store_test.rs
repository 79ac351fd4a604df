//! Tests of the shared state file.

use std::fs;

use macula_proto::UnixMillis;
use proptest::prelude::*;

use super::*;
use crate::actor::Actor;
use crate::edit::{Edit, View, view};
use crate::object_table::ObjectTable;

const ME: Actor = Actor { node: 1, run: 1 << 16 };

fn realm() -> Realm {
    Realm::default()
}

fn id(kind: Kind) -> ObjectId {
    ObjectId { name: "lamps".parse().unwrap(), kind }
}

fn edit(table: &mut ObjectTable, kind: Kind, edit: Edit) {
    table.edit(&id(kind), UnixMillis(1), ME, edit).unwrap();
}

fn insert(table: &mut ObjectTable, element: String) {
    edit(table, Kind::Set, Edit::Insert(vec![element.into()]));
}

/// Saves the pending changes.
fn save(store: &StateStore, table: &mut ObjectTable) -> Result<(), StateStoreError> {
    let Some((_, changes)) = table.take_unsaved() else { return Ok(()) };
    let changes = [(realm(), changes)];
    store.save(&changes).inspect_err(|_| table.put_back(&changes[0].1))
}

/// Rewrites the file in parts, calling `meanwhile` between them. Returns the number of parts.
fn rewrite(
    store: &StateStore,
    table: &mut ObjectTable,
    mut meanwhile: impl FnMut(&mut ObjectTable, usize),
) -> usize {
    table.skip_unsaved();
    let mut last = None;
    for parts in 1.. {
        let part = table.copy_after(last.as_ref());
        let is_last = part.is_empty();
        last = part.last().map(|object| object.id.clone()).or(last);
        store.replace(&[(realm(), part)], is_last).unwrap();
        if is_last {
            return parts;
        }
        meanwhile(table, parts);
    }
    unreachable!("the number of parts is finite")
}

fn views(store: &StateStore) -> Vec<(ObjectId, View)> {
    let shown = |(id, object): (ObjectId, Object)| {
        let view = view(object.content(), id.kind, &[], UnixMillis(1));
        (id, view)
    };
    let mut all: Vec<_> = store.load(&realm()).unwrap().objects.into_iter().map(shown).collect();
    all.sort_by_key(|(id, _)| id.to_bytes());
    all
}

fn held(table: &ObjectTable) -> Vec<(ObjectId, View)> {
    let mut all: Vec<_> = table
        .iter()
        .map(|(id, entry)| (id.clone(), view(entry.object.content(), id.kind, &[], UnixMillis(1))))
        .collect();
    all.sort_by_key(|(id, _)| id.to_bytes());
    all
}

#[test]
fn every_kind_of_object_is_persisted_per_realm() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let store = StateStore::at(&path);
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    insert(&mut table, "hall".into());
    insert(&mut table, "kitchen".into());
    edit(&mut table, Kind::Counter, Edit::Count(-7));
    edit(&mut table, Kind::Lww, Edit::Write("on".into()));
    edit(&mut table, Kind::Mv, Edit::Write("off".into()));
    let colour = Edit::Field("colour".into(), Kind::Lww, Box::new(Edit::Write("green".into())));
    edit(&mut table, Kind::Map, colour);
    save(&store, &mut table).unwrap();
    edit(&mut table, Kind::Set, Edit::Remove(vec!["hall".into()]));
    table.delete(&id(Kind::Mv), UnixMillis(2), ME);
    table.forget(&id(Kind::Counter));
    save(&store, &mut table).unwrap();
    drop(store);
    let store = StateStore::at(&path);
    assert_eq!(views(&store), held(&table));
    assert_eq!(views(&store).len(), 4);
    assert!(store.load(&"other".parse().unwrap()).unwrap().objects.is_empty());
}

#[test]
fn invalid_file_is_quarantined() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    for content in [&b""[..], b"something else", &[0; 100_000]] {
        fs::write(&path, content).unwrap();
        let store = StateStore::at(&path);
        let mut table = ObjectTable::new(usize::MAX);
        assert_eq!(views(&store), []);
        assert_eq!(fs::read(folder.path().join("state.redb.damaged")).unwrap(), content);
        edit(&mut table, Kind::Counter, Edit::Count(1));
        rewrite(&store, &mut table, |_, _| {});
        drop(store);
        assert_eq!(views(&StateStore::at(&path)), held(&table));
    }
}

#[test]
fn rewrite_in_parts_tolerates_concurrent_changes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let store = StateStore::at(&path);
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    let object = |number: usize| ObjectId { name: format!("n.{number}").parse().unwrap(), kind: Kind::Set };
    let add = |table: &mut ObjectTable, number: usize, element: u8| {
        let elements = Edit::Insert((0..20).map(|n| vec![element + n; 3_000].into()).collect());
        table.edit(&object(number), UnixMillis(1), ME, elements).unwrap();
    };
    (0..200).for_each(|number| add(&mut table, number, 1));
    let parts = rewrite(&store, &mut table, |table, parts| {
        (0..200).step_by(3).for_each(|number| add(table, number, 100 + parts as u8));
        table.delete(&object(parts), UnixMillis(2), ME);
        table.forget(&object(100 + parts));
    });
    assert!(parts > 2, "{parts}");
    while let Some((_, changes)) = table.take_unsaved() {
        store.save(&[(realm(), changes)]).unwrap();
    }
    drop(store);
    assert!(views(&StateStore::at(&path)) == held(&table));
}

#[test]
fn unreadable_object_does_not_affect_others() {
    let folder = tempfile::tempdir().unwrap();
    let store = StateStore::at(&folder.path().join("state.redb"));
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    insert(&mut table, "hall".into());
    edit(&mut table, Kind::Counter, Edit::Count(3));
    edit(&mut table, Kind::Lww, Edit::Write("on".into()));
    edit(&mut table, Kind::Mv, Edit::Write("off".into()));
    let colour = Edit::Field("colour".into(), Kind::Lww, Box::new(Edit::Write("green".into())));
    edit(&mut table, Kind::Map, colour);
    save(&store, &mut table).unwrap();
    let key = |kind: Kind, row: &[u8]| [&prefix(&realm())[..], &id(kind).to_bytes()[..], row].concat();
    let damaged = store.0.as_ref().unwrap().with(|database| {
        let transaction = database.begin_write()?;
        {
            let mut heads = transaction.open_table(HEADS)?;
            let mut rows = transaction.open_table(ROWS)?;
            heads.insert(key(Kind::Lww, b"").as_slice(), &[0xff][..])?;
            heads.remove(key(Kind::Mv, b"").as_slice())?;
            rows.insert(key(Kind::Set, b"a row").as_slice(), &[0xff][..])?;
            let unknown = [prefix(&realm()), vec![99, 1, b'x']].concat();
            heads.insert(unknown.as_slice(), &[0xff][..])?;
        }
        Ok(transaction.commit()?)
    });
    damaged.unwrap();

    let loaded = store.load(&realm()).unwrap();
    assert!(loaded.damaged.keys().eq([&id(Kind::Lww), &id(Kind::Mv), &id(Kind::Set)]));
    assert_eq!(loaded.unknown, 1);
    let mut table = ObjectTable::new(usize::MAX);
    loaded.objects.into_iter().for_each(|(id, object)| table.restore(id, object));
    // One of the damaged objects arrives from another node before its damaged rows are deleted.
    loaded.damaged.keys().for_each(|id| table.replace_saved(id));
    insert(&mut table, "kitchen".into());
    save(&store, &mut table).unwrap();
    let loaded = store.load(&realm()).unwrap();
    assert!(loaded.damaged.is_empty() && loaded.unknown == 1, "{loaded:?}");
    assert_eq!(views(&store), held(&table));
    assert_eq!(views(&store).len(), 3);
}

#[test]
fn locked_file_is_not_quarantined() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let first = StateStore::at(&path);
    assert_eq!(views(&first), []);
    let refusal = StateStore::at(&path).load(&realm()).unwrap_err();
    assert!(refusal.to_string().contains("already open"), "{refusal}");
    drop(first);
    assert_eq!(views(&StateStore::at(&path)), []);
}

#[test]
fn removed_or_replaced_file_is_rewritten() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let old = folder.path().join("old");
    let store = StateStore::at(&path);
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    fs::copy(&path, &old).unwrap();
    for (is_replaced, is_closed) in [(false, false), (true, false), (false, true)] {
        insert(&mut table, format!("{is_replaced}"));
        save(&store, &mut table).unwrap();
        if is_closed {
            // A failed write also closes the file.
            store.close();
        }
        fs::remove_file(&path).unwrap();
        if is_replaced {
            fs::rename(&old, &path).unwrap();
        }
        insert(&mut table, format!("{is_replaced}, later"));
        assert!(save(&store, &mut table).is_err() && store.is_lost());
        rewrite(&store, &mut table, |_, _| {});
        assert!(!store.is_lost());
        insert(&mut table, format!("{is_replaced}, last"));
        save(&store, &mut table).unwrap();
    }
    drop(store);
    assert_eq!(views(&StateStore::at(&path)), held(&table));
}

#[test]
fn object_forgotten_before_loading_stays_intact_on_disk() {
    let folder = tempfile::tempdir().unwrap();
    let store = StateStore::at(&folder.path().join("state.redb"));
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    insert(&mut table, "hall".into());
    save(&store, &mut table).unwrap();
    let mut table = ObjectTable::new(usize::MAX);
    let next_run = Actor { node: 1, run: 2 << 16 };
    let kitchen = Edit::Insert(vec!["kitchen".into()]);
    table.edit(&id(Kind::Set), UnixMillis(1), next_run, kitchen).unwrap();
    table.forget(&id(Kind::Set));
    let loaded = store.load(&realm()).unwrap();
    loaded.objects.into_iter().for_each(|(id, object)| table.restore(id, object));
    save(&store, &mut table).unwrap();
    assert_eq!(views(&store), [(id(Kind::Set), View::Set([Bytes::from("hall")].into()))]);
    assert_eq!(views(&store), held(&table));
}

#[test]
fn saving_resumes_without_loss_after_a_full_disk() {
    let disk = Disk::default();
    let store = StateStore::on_disk(&disk);
    let mut table = ObjectTable::new(usize::MAX);
    assert_eq!(views(&store), []);
    insert(&mut table, "hall".into());
    save(&store, &mut table).unwrap();
    disk.take_rest();
    disk.set_room(0);
    for number in 0..3 {
        insert(&mut table, format!("{number}"));
        let refusal = save(&store, &mut table).unwrap_err();
        assert!(refusal.to_string().ends_with("will resume automatically"), "{refusal}");
    }
    assert!(!store.is_lost());
    disk.set_room(1 << 30);
    save(&store, &mut table).unwrap();
    drop(store);
    assert_eq!(views(&StateStore::on_disk(&disk)), held(&table));
}

#[test]
fn file_shrinks_after_a_deletion() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let store = StateStore::at(&path);
    let mut table = ObjectTable::new(usize::MAX);
    let elements: Vec<Bytes> = (0..2_000).map(|number| format!("{number:03000}").into()).collect();
    for element in &elements {
        edit(&mut table, Kind::Set, Edit::Insert(vec![element.clone()]));
    }
    save(&store, &mut table).unwrap();
    edit(&mut table, Kind::Set, Edit::Remove(elements[..1_990].to_vec()));
    save(&store, &mut table).unwrap();
    macula_testkit::blocking::wait_until("the file shrinks", || {
        store.shrink();
        fs::metadata(&path).unwrap().len() < 1 << 20
    });
    assert_eq!(views(&store), held(&table));
}

/// Saves more data than the page cache holds, then corrupts the file's pages while it is still open.
fn corrupted_after_opening(path: &Path) -> (StateStore, ObjectTable) {
    const PAGE_BYTES: usize = 4_096;
    let store = StateStore::at(path);
    let mut table = ObjectTable::new(usize::MAX);
    for number in 0..3_000 {
        insert(&mut table, format!("{number:03000}"));
    }
    save(&store, &mut table).unwrap();
    let garbage = vec![0xff; fs::metadata(path).unwrap().len() as usize - PAGE_BYTES];
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    macula_files::sys::write_all_at(&file, &garbage, PAGE_BYTES as u64).unwrap();
    (store, table)
}

#[test]
fn page_corrupted_after_opening_is_quarantined_on_read() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = corrupted_after_opening(&folder.path().join("state.redb"));
    assert_eq!(views(&store), []);
    assert!(store.is_lost());
}

#[test]
fn page_corrupted_after_opening_fails_the_write_and_is_rewritten() {
    let folder = tempfile::tempdir().unwrap();
    let (store, mut table) = corrupted_after_opening(&folder.path().join("state.redb"));
    // Deleting the set visits all its rows, including those that are not cached.
    table.delete(&id(Kind::Set), UnixMillis(1), ME);
    edit(&mut table, Kind::Counter, Edit::Count(1));
    save(&store, &mut table).unwrap_err();
    assert!(store.is_lost());
    rewrite(&store, &mut table, |_, _| {});
    assert_eq!(views(&store), held(&table));
}

/// Writes the pending changes without syncing them.
fn write_unsynced(store: &StateStore, table: &mut ObjectTable) {
    let (_, changes) = table.take_unsaved().unwrap();
    store.put(&[(realm(), changes)], Durability::Written).unwrap();
}

/// Returns a store on `disk` whose database has a set, and whose journal has changes to it and a counter.
fn with_journal(disk: &Disk) -> (StateStore, ObjectTable) {
    let store = StateStore::on_disk(disk);
    let mut table = ObjectTable::new(usize::MAX);
    insert(&mut table, "hall".into());
    insert(&mut table, "attic".into());
    save(&store, &mut table).unwrap();
    let commits = disk.syncs(TABLES);
    edit(&mut table, Kind::Set, Edit::Remove(vec!["hall".into()]));
    insert(&mut table, "kitchen".into());
    edit(&mut table, Kind::Counter, Edit::Count(1));
    save(&store, &mut table).unwrap();
    assert_eq!(disk.syncs(TABLES), commits);
    (store, table)
}

#[test]
fn journal_is_replayed_on_a_full_disk() {
    let disk = Disk::default();
    let (store, table) = with_journal(&disk);
    drop(store);
    disk.set_room(0);
    assert_eq!(views(&StateStore::on_disk(&disk)), held(&table));
}

#[test]
fn removal_is_not_undone_by_a_journal_that_is_not_folded() {
    let disk = Disk::default();
    let (store, mut table) = with_journal(&disk);
    table.forget(&id(Kind::Set));
    let (_, removals) = table.take_removals(UnixMillis(1)).unwrap();
    store.save_removals(&[(realm(), removals)]).unwrap();
    let (left, _) = disk.power_cut(disk.events(), 0);
    assert_eq!(views(&StateStore::on_disk(&left)), [(id(Kind::Counter), View::Counter(1))]);

    for element in ["cellar", "porch"] {
        insert(&mut table, element.into());
        save(&store, &mut table).unwrap();
    }
    let (left, _) = disk.power_cut(disk.events(), 0);
    assert_eq!(views(&StateStore::on_disk(&left)), held(&table));
}

#[test]
fn damaged_record_ends_the_replay() {
    let disk = Disk::default();
    let (store, mut table) = with_journal(&disk);
    let before = held(&table);
    for element in ["cellar", "porch"] {
        insert(&mut table, element.into());
        save(&store, &mut table).unwrap();
    }
    drop(store);
    disk.file(JOURNAL).flip(512 + 30);
    assert_eq!(views(&StateStore::on_disk(&disk)), before);
}

#[test]
fn journal_belongs_to_its_database() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    let journal = folder.path().join("state.redb.journal");
    let mut table = ObjectTable::new(usize::MAX);
    let count = |store: &StateStore, table: &mut ObjectTable| {
        for _ in 0..3 {
            edit(table, Kind::Counter, Edit::Count(1));
            write_unsynced(store, table);
        }
    };
    let store = StateStore::at(&path);
    count(&store, &mut table);
    fs::remove_file(&journal).unwrap();
    count(&store, &mut table);
    drop(store);
    let store = StateStore::at(&path);
    assert_eq!(views(&store), held(&table), "after a crash, although the journal was deleted once");

    count(&store, &mut table);
    store.close();
    fs::remove_file(&journal).unwrap();
    let store = StateStore::at(&path);
    assert_eq!(views(&store), held(&table), "a closed database is complete");

    count(&store, &mut table);
    drop(store);
    fs::remove_file(&path).unwrap();
    assert_eq!(views(&StateStore::at(&path)), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The writes fill the journal twice. A power loss leaves the state of the last sync or of a later write.
    #[test]
    fn power_loss_leaves_a_prefix_of_the_unsynced_writes(cut: prop::sample::Index, seed: u64) {
        let disk = Disk::default();
        let (store, mut table) = with_journal(&disk);
        let made = disk.events();
        let mut after_each = vec![held(&table)];
        for number in 1..=40 {
            insert(&mut table, format!("{number}"));
            edit(&mut table, Kind::Lww, Edit::Write(vec![number; 15_000].into()));
            write_unsynced(&store, &mut table);
            after_each.push(held(&table));
            if number % 5 == 0 {
                store.save(&[]).unwrap();
                disk.acknowledge(number.into());
            }
        }
        let (left, acked) = disk.power_cut(made + cut.index(disk.events() - made + 1), seed);
        let store = StateStore::on_disk(&left);
        prop_assert!(after_each[acked..].contains(&views(&store)));

        // Records beyond a gap must not reappear behind new ones.
        let mut table = ObjectTable::new(usize::MAX);
        store.load(&realm()).unwrap().objects.into_iter().for_each(|(id, object)| table.restore(id, object));
        for _ in 0..2 {
            edit(&mut table, Kind::Lww, Edit::Write(vec![0; 15_000].into()));
            save(&store, &mut table).unwrap();
        }
        let (left, _) = left.power_cut(left.events(), seed);
        prop_assert!(views(&StateStore::on_disk(&left)) == held(&table));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Every completed save survives, and the save in progress survives entirely or not at all.
    #[test]
    fn saved_changes_survive_power_loss(cut: prop::sample::Index, seed: u64, second: prop::sample::Index) {
        let disk = Disk::default();
        let store = StateStore::on_disk(&disk);
        let mut table = ObjectTable::new(usize::MAX);
        prop_assert_eq!(views(&store), []);
        // Skip power cuts during initialization: a real file is only renamed into place after it.
        let made = disk.events();
        let mut after_each = vec![held(&table)];
        for number in 0..12 {
            insert(&mut table, format!("{number:0900}"));
            edit(&mut table, Kind::Counter, Edit::Count(number));
            save(&store, &mut table).unwrap();
            after_each.push(held(&table));
            disk.acknowledge(number as usize + 1);
        }
        let (left, acked) = disk.power_cut(made + cut.index(disk.events() - made + 1), seed);
        // Power fails again during recovery.
        drop(StateStore::on_disk(&left).load(&realm()).unwrap());
        let (left, _) = left.power_cut(second.index(left.events() + 1), seed);
        let found = views(&StateStore::on_disk(&left));
        prop_assert!(after_each[acked..].iter().take(2).any(|held| *held == found));
    }

    /// A corrupted file either yields a state that was once saved or is quarantined.
    #[test]
    fn corrupt_file_never_yields_wrong_data(flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4), cut: Option<prop::sample::Index>) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state.redb");
        let store = StateStore::at(&path);
        let mut table = ObjectTable::new(usize::MAX);
        prop_assert_eq!(views(&store), []);
        let mut known = vec![Vec::new()];
        for number in 0..8 {
            insert(&mut table, format!("{number:0900}"));
            save(&store, &mut table).unwrap();
            known.push(held(&table));
        }
        drop(store);
        let mut bytes = fs::read(&path).unwrap();
        for (at, flip) in flips {
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
        }
        bytes.truncate(cut.map_or(bytes.len(), |cut| cut.index(bytes.len())));
        fs::write(&path, bytes).unwrap();
        let found = views(&StateStore::at(&path));
        prop_assert!(known.contains(&found));
    }
}
