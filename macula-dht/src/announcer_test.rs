use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use macula_proto::NodeId;
use tokio::time::{sleep, timeout};

use super::*;
use crate::{Found, MemoryDirectory, MemoryDirectoryNetwork, Watch};

const ME: NodeId = NodeId::from_bytes([1; 32]);

/// A directory whose announcements take 100 ms. They fail while `refuses` is set.
#[derive(Clone)]
struct Slow {
    inner: MemoryDirectory,
    refuses: Arc<AtomicBool>,
    announced: Arc<AtomicUsize>,
}

impl Directory for Slow {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.announced.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(100)).await;
        if self.refuses.load(Ordering::Relaxed) {
            return Err(DirectoryError::Refused("full".into()));
        }
        self.inner.announce(key, value).await
    }

    async fn announce_lasting(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.announce(key, value).await
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        self.inner.withdraw(key).await
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        self.inner.find(key).await
    }

    fn watch(&self, key: Key) -> Watch {
        self.inner.watch(key)
    }
}

type Values = BTreeMap<Key, u8>;

impl Records for Values {
    type Name = Key;

    fn value(&self, key: &Key) -> Option<Bytes> {
        self.get(key).map(|value| Bytes::copy_from_slice(&[*value]))
    }
}

/// Creates an announcer and a directory for the node [`ME`].
fn announcer() -> (Arc<Announcer<Slow, Values>>, Slow, MemoryDirectoryNetwork) {
    let network = MemoryDirectoryNetwork::default();
    let inner = network.directory(ME);
    let directory = Slow { inner, refuses: Arc::default(), announced: Arc::default() };
    let announcer = Announcer::new(directory.clone(), Values::default(), Counter::default());
    (Arc::new(announcer), directory, network)
}

fn maintain(announcer: &Arc<Announcer<Slow, Values>>) {
    let announcer = announcer.clone();
    tokio::spawn(async move { announcer.maintain().await });
}

fn key(n: u8) -> Key {
    Key::from_bytes([n; 32])
}

async fn found(directory: &Slow, n: u8) -> Option<u8> {
    let found = directory.find(key(n)).await.unwrap();
    found.by(&ME).map(|record| record.value[0])
}

#[tokio::test(start_paused = true)]
async fn concurrent_changes_are_coalesced() {
    let (announcer, directory, _) = announcer();
    let mut changes = tokio::task::JoinSet::new();
    for value in 0..100 {
        let announcer = announcer.clone();
        changes.spawn(async move {
            announcer.with(|values| values.insert(key(1), value));
            announcer.sync(&key(1)).await.unwrap();
        });
    }
    changes.join_all().await;
    let last = announcer.with(|values| values[&key(1)]);
    assert_eq!(found(&directory, 1).await, Some(last));
    assert_eq!(directory.announced.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn failed_announcement_is_retried_with_backoff() {
    let (announcer, directory, _) = announcer();
    maintain(&announcer);
    directory.refuses.store(true, Ordering::Relaxed);
    announcer.with(|values| values.insert(key(1), 1));
    assert!(announcer.sync(&key(1)).await.is_err());
    sleep(Duration::from_secs(100)).await;
    let announced = directory.announced.load(Ordering::Relaxed);
    assert!((5..=10).contains(&announced), "{announced}");
    assert_eq!(announcer.failures.get(), announced as u64);
    directory.refuses.store(false, Ordering::Relaxed);
    sleep(BACKOFF.max + Duration::from_secs(1)).await;
    assert_eq!(found(&directory, 1).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn maintain_completes_cancelled_sync() {
    let (announcer, directory, _) = announcer();
    maintain(&announcer);
    announcer.with(|values| values.insert(key(1), 1));
    assert!(timeout(Duration::from_millis(50), announcer.sync(&key(1))).await.is_err());
    sleep(Duration::from_secs(1)).await;
    assert_eq!(found(&directory, 1).await, Some(1));
    announcer.with(|values| values.remove(&key(1)));
    announcer.sync_later([key(1)]);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(found(&directory, 1).await, None);
    assert!(announcer.names().is_empty(), "the withdrawn record should no longer be tracked");
}

#[tokio::test(start_paused = true)]
async fn replay_restores_records_and_withdraw_all_is_final() {
    let (announcer, directory, network) = announcer();
    let keys: Vec<Key> = (0..100).map(key).collect();
    announcer.with(|values| values.extend(keys.iter().map(|key| (*key, 1))));
    announcer.sync_all(keys.clone()).await.unwrap();
    announcer.sync_all(keys.clone()).await.unwrap();
    assert_eq!(
        directory.announced.load(Ordering::Relaxed),
        100,
        "unchanged records should not be announced again"
    );
    network.remove(&ME);
    announcer.replay().await.unwrap();
    assert_eq!(found(&directory, 42).await, Some(1));

    announcer.withdraw_all().await.unwrap();
    assert_eq!(found(&directory, 42).await, None);
    announcer.sync(&key(42)).await.unwrap();
    assert_eq!(found(&directory, 42).await, None, "a sync after withdraw_all should announce nothing");
}

#[tokio::test(start_paused = true)]
async fn inherited_records_are_replaced_or_withdrawn() {
    let (announcer, directory, _) = announcer();
    for n in [1, 2] {
        directory.announce(key(n), Bytes::from_static(&[0])).await.unwrap();
    }
    announcer.with(|values| values.insert(key(1), 1));
    announcer.inherit([key(1), key(2)]);
    maintain(&announcer);
    sleep(Duration::from_secs(1)).await;
    assert_eq!((found(&directory, 1).await, found(&directory, 2).await), (Some(1), None));
}
