//! Tests of when changes are synced, and of a state file that is deleted or locked by another process.

use std::fs;

use macula_storage::disk::{JOURNAL, TABLES};
use tempfile::TempDir;

use super::*;

/// Starts a single node whose state is in a real file in the directory `data`.
async fn with_file() -> (Mesh, PathBuf, TempDir) {
    let mut mesh = Mesh::new(1).await;
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("data")).unwrap();
    let file = folder.path().join("data/state.redb");
    mesh.nodes[0].file = Some(file.clone());
    restart(&mut mesh).await;
    (mesh, file, folder)
}

async fn restart(mesh: &mut Mesh) {
    mesh.stop(0).await;
    mesh.start(0);
}

async fn count(mesh: &Mesh, by: i64) -> Result<()> {
    mesh.open(0, Kind::Counter).await.edit(Edit::Count(by), 0).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn deleted_file_is_rewritten_with_all_objects() {
    let (mut mesh, file, _folder) = with_file().await;
    mesh.open(0, Kind::Lww).await.edit(Edit::Write("on".into()), 0).await.unwrap();
    count(&mesh, 1).await.unwrap();
    fs::remove_file(&file).unwrap();
    count(&mesh, 10).await.unwrap();
    assert!(file.exists(), "the change was acknowledged");
    assert_eq!(mesh.status(0).trouble, None);
    count(&mesh, 100).await.unwrap();
    restart(&mut mesh).await;
    assert_eq!(mesh.open(0, Kind::Counter).await.view(&[]), View::Counter(111));
    assert_eq!(mesh.open(0, Kind::Lww).await.view(&[]), View::Lww(Some("on".into())));
}

#[tokio::test(start_paused = true)]
async fn deleted_directory_is_reported_and_recovers_when_recreated() {
    let (mut mesh, file, _folder) = with_file().await;
    count(&mesh, 1).await.unwrap();
    let data = file.parent().unwrap();
    fs::remove_dir_all(data).unwrap();
    let refusal = count(&mesh, 10).await.unwrap_err();
    assert!(matches!(&refusal, StateError::Unsaved(why) if why.contains("state.redb")), "{refusal:?}");
    fs::create_dir(data).unwrap();
    sleep(TIMEOUT).await;
    assert!(file.exists() && mesh.status(0).trouble.is_none());
    restart(&mut mesh).await;
    assert_eq!(mesh.open(0, Kind::Counter).await.view(&[]), View::Counter(11));
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_locked_at_the_start_is_merged_with_later_changes() {
    let (mut mesh, file, _folder) = with_file().await;
    count(&mesh, 1).await.unwrap();
    mesh.stop(0).await;
    let other = StateStore::at(&file);
    other.load(&Realm::default()).unwrap();
    mesh.start(0);
    let refusal = count(&mesh, 10).await.unwrap_err();
    assert!(refusal.to_string().contains("already open"), "{refusal}");
    drop(other);
    until(&mesh.open(0, Kind::Counter).await, View::Counter(11)).await;
    restart(&mut mesh).await;
    assert_eq!(mesh.open(0, Kind::Counter).await.view(&[]), View::Counter(11));
}

/// Accepts every sealed value, whose only byte is its number.
struct Numbered(Written);

impl Proofs for Numbered {
    fn written(&self, _realm: &Realm, _name: &macula_proto::Name, value: &Bytes) -> Option<Written> {
        Some(Written { number: value[0].into(), ..self.0 })
    }
}

/// Starts three nodes that accept sealed values, and have started their journals.
async fn with_sealed_values() -> Mesh {
    let mesh = Mesh::new(3).await;
    let written = Written { at: mesh.node(0).inner.now().unix, by: mesh.id(0), number: 0, until: None };
    (0..3).for_each(|at| mesh.node(at).with_proofs(Arc::new(Numbered(written))));
    assert_eq!(seal(&mesh, 0).await, 3);
    mesh
}

async fn seal(mesh: &Mesh, number: u8) -> usize {
    let realm = Realm::default();
    let name = "door".parse().unwrap();
    let value = Bytes::from(vec![number]);
    let written = mesh.node(0).inner.proofs.get().unwrap().written(&realm, &name, &value).unwrap();
    mesh.node(0).seal(&realm, &name, value, written).await.unwrap()
}

/// Returns the number of the sealed value that a node would have after a power loss.
fn synced_value(mesh: &Mesh, at: usize) -> u8 {
    let disk = &mesh.nodes[at].disk;
    let after_power_loss = |seed| {
        let (left, _) = disk.power_cut(disk.events(), seed);
        let loaded = StateStore::on_disk(&left).load(&Realm::default()).unwrap();
        let Content::Register(register) = loaded.objects[0].1.content() else { panic!("not a register") };
        register.raw().unwrap()[0]
    };
    (0..8).map(after_power_loss).min().unwrap()
}

fn syncs(mesh: &Mesh, at: usize) -> usize {
    mesh.nodes[at].disk.syncs(JOURNAL) + mesh.nodes[at].disk.syncs(TABLES)
}

#[tokio::test(start_paused = true)]
async fn writer_syncs_each_sealed_value_and_replicas_sync_in_batches() {
    let mesh = with_sealed_values().await;
    let before = [syncs(&mesh, 0), syncs(&mesh, 1)];
    for number in 1..=60 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(seal(&mesh, number).await, 3);
    }
    assert_eq!(synced_value(&mesh, 0), 60);
    assert_eq!(syncs(&mesh, 0) - before[0], 60);
    sleep(Duration::from_secs(17)).await;
    assert_eq!(synced_value(&mesh, 1), 60);
    assert!(syncs(&mesh, 1) - before[1] <= 5);

    let events = |mesh: &Mesh| mesh.nodes.iter().map(|node| node.disk.events()).sum::<usize>();
    let idle = events(&mesh);
    sleep(Duration::from_secs(300)).await;
    assert_eq!(events(&mesh), idle);
}

#[tokio::test(start_paused = true)]
async fn replicas_sync_a_sealed_value_that_its_writer_cannot_store() {
    let mesh = with_sealed_values().await;
    mesh.nodes[0].disk.set_room(0);
    for number in 1..=2 {
        assert_eq!(seal(&mesh, number).await, 2);
        assert_eq!([synced_value(&mesh, 1), synced_value(&mesh, 2)], [number; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn requested_copies_survive_a_power_loss() {
    let mesh = Mesh::new(2).await;
    let visits = mesh.open(0, Kind::Counter).await;
    for _ in 0..3 {
        let before = syncs(&mesh, 1);
        visits.edit(Edit::Count(1), 1).await.unwrap();
        assert!(syncs(&mesh, 1) > before);
    }
}
