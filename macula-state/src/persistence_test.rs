//! Tests of a state file that is deleted, or locked by another process.

use std::fs;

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
