//! The [`Directory`] trait: announce, withdraw, find, watch.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use macula_proto::{Contact, Key, NodeId};
use tokio::sync::watch;

/// Largest value of a record, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;

/// A directory of records. Cheap to clone; all clones are the same node's view.
///
/// # Guarantees
/// - One record for each (key, announcer): announcing again replaces the value.
/// - A record is signed by its announcer: holders and relays cannot forge or alter it.
/// - A record stays findable (it is republished) until it is withdrawn, or its announcer is gone for longer than its
///   time to live.
/// - When [`announce`](Self::announce) returns, every [`Watch`] of the key whose holder could be reached shows the
///   record. [`Announced::watchers_lapsed`] says how many may show it later, after their next refresh.
pub trait Directory: Clone + Send + Sync + 'static {
    /// Announces `value` at `key` as this node, and keeps it announced.
    ///
    /// # Errors
    /// [`DirectoryError::ValueTooLarge`]; [`DirectoryError::Refused`] if every holder refused. It is no error if no
    /// other node is known: this node stores its own record, and spreads it once it meets others.
    fn announce(
        &self,
        key: Key,
        value: Bytes,
    ) -> impl Future<Output = Result<Announced, DirectoryError>> + Send;

    /// As [`announce`](Self::announce), for a record that must outlive its announcer: holders keep and copy it until it
    /// is replaced or withdrawn. Other records are hidden as soon as their announcer is known to have died or left.
    ///
    /// # Errors
    /// The same.
    fn announce_lasting(
        &self,
        key: Key,
        value: Bytes,
    ) -> impl Future<Output = Result<Announced, DirectoryError>> + Send;

    /// Withdraws this node's record at `key`. Does nothing if there is none.
    ///
    /// # Errors
    /// [`DirectoryError`] if no holder could be reached; the record then expires.
    fn withdraw(&self, key: Key) -> impl Future<Output = Result<(), DirectoryError>> + Send;

    /// Looks up the records at `key`, asking other nodes. It is no error to find none.
    ///
    /// # Errors
    /// [`DirectoryError::Unreachable`] if nodes are known but none of them answered.
    fn find(&self, key: Key) -> impl Future<Output = Result<Found, DirectoryError>> + Send;

    /// Looks up the records at `key` and keeps the answer fresh for as long as the [`Watch`] is held.
    fn watch(&self, key: Key) -> Watch;
}

/// One announcement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key that it is announced at.
    pub key: Key,
    /// The node that announced it, and its addresses.
    pub announcer: Contact,
    /// At most [`VALUE_BYTES_MAX`] bytes.
    pub value: Bytes,
    /// Of two records of one announcer at one key, the one with the higher number is newer.
    pub sequence: u64,
}

/// The answer to a lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The records, at most one for each announcer, in order of announcer id.
    pub records: Vec<Record>,
    /// An estimate of the number of records at the key; higher than the length of `records` if the answer is a sample.
    pub estimate: usize,
}

impl Found {
    /// Whether `records` has all records, and not just a sample.
    pub fn is_complete(&self) -> bool {
        self.estimate <= self.records.len()
    }

    /// The record of one announcer.
    pub fn by(&self, announcer: &NodeId) -> Option<&Record> {
        let at = self.records.binary_search_by_key(announcer, |record| record.announcer.id).ok()?;
        self.records.get(at)
    }
}

/// The result of an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Announced {
    /// The number of nodes that hold the record, including this one if it is among the closest to the key.
    pub holders: usize,
    /// The number of watchers that acknowledged the change.
    pub watchers_told: usize,
    /// The number of watchers that did not acknowledge in time: they may miss the change until their next refresh.
    pub watchers_lapsed: usize,
}

/// Why a call to a [`Directory`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The value exceeds the size limit.
    #[error("a record's value has at most {bytes_max} bytes, not {bytes}")]
    ValueTooLarge {
        /// The value's size.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Every node that should hold the record refused it.
    #[error("no node stored the record: {0}")]
    Refused(String),
    /// Other nodes are known, but none answered.
    #[error("none of {asked} nodes answered within {waited:?}")]
    Unreachable {
        /// The number of nodes asked.
        asked: usize,
        /// How long this node waited for them.
        waited: Duration,
    },
    /// No other node is there to keep it, and this node has it in memory alone.
    #[error("this node's disk does not take it: {0}")]
    Unsaved(String),
    /// No other node is known.
    #[error("no peers: this node has not joined a mesh")]
    NoPeers,
    /// This node is shutting down.
    #[error("the directory is shut down")]
    Closed,
}

/// A lookup that stays fresh. Reading it is a pointer load; dropping the last clone ends the watch.
#[derive(Clone, Debug)]
pub struct Watch {
    shared: Arc<Shared>,
    ready: watch::Receiver<Option<Result<(), DirectoryError>>>,
}

/// The writing end of a [`Watch`], for implementations of [`Directory`].
#[derive(Debug)]
pub struct WatchSource {
    shared: Arc<Shared>,
    ready: watch::Sender<Option<Result<(), DirectoryError>>>,
}

#[derive(Debug)]
struct Shared {
    found: ArcSwap<Found>,
    generation: AtomicU64,
}

impl Watch {
    /// A watch and its writing end.
    pub fn new() -> (WatchSource, Self) {
        let shared = Arc::new(Shared { found: ArcSwap::default(), generation: AtomicU64::new(0) });
        let (ready, is_ready) = watch::channel(None);
        (WatchSource { shared: shared.clone(), ready }, Self { shared, ready: is_ready })
    }

    /// The latest answer; empty before the first lookup has ended.
    pub fn current(&self) -> Arc<Found> {
        self.shared.found.load_full()
    }

    /// A number that grows with every change: compare it to learn whether a cached answer is still current.
    pub fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Waits for the first lookup and returns what it found.
    ///
    /// # Errors
    /// The error of the first lookup (it is tried again in the background), or [`DirectoryError::Closed`].
    pub async fn ready(&self) -> Result<Arc<Found>, DirectoryError> {
        let mut ready = self.ready.clone();
        let outcome = ready.wait_for(Option::is_some).await.map_err(|_| DirectoryError::Closed)?;
        match outcome.as_ref() {
            Some(Err(error)) => Err(error.clone()),
            _ => Ok(self.current()),
        }
    }

    /// Waits while lookups fail and are tried again: until [`ready`](Self::ready) has an answer, or says that there is nobody to ask.
    pub async fn retried(&self) {
        let is_over = |outcome: &Option<_>| matches!(outcome, Some(Ok(()) | Err(DirectoryError::NoPeers)));
        // An error: the directory is closed, which `ready` says.
        let _ = self.ready.clone().wait_for(is_over).await;
    }

    /// Whether the first lookup has ended, successfully or not.
    pub fn is_ready(&self) -> bool {
        self.ready.borrow().is_some()
    }
}

impl WatchSource {
    /// Shows a new answer. Readers see it before this returns.
    pub fn update(&self, found: Found) {
        if **self.shared.found.load() != found {
            self.shared.found.store(Arc::new(found));
            self.shared.generation.fetch_add(1, Ordering::Release);
        }
        self.ready.send_replace(Some(Ok(())));
    }

    /// The lookup failed. An answer already shown stays.
    pub fn failed(&self, error: DirectoryError) {
        let answered = matches!(*self.ready.borrow(), Some(Ok(())));
        if !answered {
            self.ready.send_replace(Some(Err(error)));
        }
    }

    /// The answer that the watches currently show.
    pub fn current(&self) -> Arc<Found> {
        self.shared.found.load_full()
    }

    /// Whether all clones of the watch were dropped.
    pub fn is_abandoned(&self) -> bool {
        self.ready.is_closed()
    }

    /// Waits until all clones of the watch were dropped.
    pub async fn abandoned(&self) {
        self.ready.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_watch_shows_updates_and_tells_its_source_when_it_is_dropped() {
        let (source, watch) = Watch::new();
        assert!(!watch.is_ready());
        source.update(Found { records: Vec::new(), estimate: 3 });
        assert_eq!(watch.ready().await.unwrap().estimate, 3);
        assert_eq!(watch.generation(), 1);
        source.update(Found { records: Vec::new(), estimate: 3 });
        assert_eq!(watch.generation(), 1, "the same answer is no change");
        let second = watch.clone();
        drop(watch);
        assert!(!source.is_abandoned());
        drop(second);
        source.abandoned().await;
    }

    #[tokio::test]
    async fn a_failed_first_lookup_is_an_error_until_one_succeeds() {
        let (source, watch) = Watch::new();
        source.failed(DirectoryError::NoPeers);
        assert_eq!(watch.ready().await, Err(DirectoryError::NoPeers));
        source.update(Found::default());
        assert!(watch.ready().await.is_ok());
        source.failed(DirectoryError::NoPeers);
        assert!(watch.ready().await.is_ok(), "an answer that was shown stays");
    }
}
