//! [`Watch`] and its source. A publisher has about three for each of its topics, so they are kept small.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{DirectoryError, Found};

/// The result that most watches share.
static NOTHING: LazyLock<Arc<Found>> = LazyLock::new(Arc::default);

/// A lookup result that is kept up to date. Reading the result costs one atomic pointer load. Dropping the
/// last clone ends the watch.
#[derive(Debug)]
#[must_use = "dropping it ends the watch"]
pub struct Watch {
    shared: Arc<Shared>,
}

/// The sending half of a [`Watch`], for implementations of [`Directory`](super::Directory).
#[derive(Debug)]
pub struct WatchSource {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    found: ArcSwap<Found>,
    generation: AtomicU64,
    status: Mutex<Status>,
    /// Signals a change of `status`.
    changed: Notify,
}

// No panic can leave `status` inconsistent, because no caller's code runs under its lock.
impl std::panic::RefUnwindSafe for Shared {}

#[derive(Debug)]
struct Status {
    /// Whether any lookup has succeeded.
    is_answered: bool,
    /// The error of the last lookup before that.
    error: Option<Box<DirectoryError>>,
    has_source: bool,
    /// Number of clones of the watch.
    watches: u32,
}

impl Watch {
    /// Creates a watch and the source that updates it.
    pub fn new() -> (WatchSource, Self) {
        let shared = Arc::new(Shared {
            found: ArcSwap::new(NOTHING.clone()),
            generation: AtomicU64::new(0),
            status: Mutex::new(Status { is_answered: false, error: None, has_source: true, watches: 1 }),
            changed: Notify::new(),
        });
        (WatchSource { shared: shared.clone() }, Self { shared })
    }

    /// Returns the latest result, which is empty until the first lookup completes.
    pub fn current(&self) -> Arc<Found> {
        self.shared.found.load_full()
    }

    /// Returns a counter that increases whenever the result changes, so that callers can detect stale caches.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Waits for the first lookup and returns its result.
    ///
    /// # Errors
    /// The error of the first lookup, which is retried in the background, or [`DirectoryError::Closed`].
    pub async fn ready(&self) -> Result<Arc<Found>, DirectoryError> {
        self.shared.wait_for(|status| status.is_ready() || !status.has_source).await;
        let status = self.shared.status.lock();
        match status.is_answered {
            true => Ok(self.current()),
            false => Err(status.error.as_deref().cloned().unwrap_or(DirectoryError::Closed)),
        }
    }

    /// Waits until a lookup succeeds or fails with [`DirectoryError::NoPeers`], ignoring other failures. Call
    /// [`ready`](Self::ready) afterwards to get the outcome.
    pub async fn retried(&self) {
        let is_alone = |status: &Status| status.error.as_deref() == Some(&DirectoryError::NoPeers);
        self.shared.wait_for(|status| status.is_answered || is_alone(status) || !status.has_source).await;
    }

    /// Returns whether the first lookup has completed, successfully or not.
    pub fn is_ready(&self) -> bool {
        self.shared.status.lock().is_ready()
    }
}

impl WatchSource {
    /// Publishes a new result. It is visible to readers when this call returns.
    pub fn update(&self, found: Found) {
        if **self.shared.found.load() != found {
            self.shared.found.store(Arc::new(found));
            self.shared.generation.fetch_add(1, Ordering::Release);
        }
        self.shared.change(|status| status.is_answered = true);
    }

    /// Reports a failed lookup. Has no effect once a result has been published.
    pub fn failed(&self, error: DirectoryError) {
        self.shared.change(|status| status.error = (!status.is_answered).then(|| Box::new(error)));
    }

    /// Returns the most recently published result.
    pub fn current(&self) -> Arc<Found> {
        self.shared.found.load_full()
    }

    /// Returns whether all clones of the watch have been dropped.
    pub fn is_abandoned(&self) -> bool {
        self.shared.status.lock().watches == 0
    }

    /// Waits until all clones of the watch have been dropped.
    pub async fn abandoned(&self) {
        self.shared.wait_for(|status| status.watches == 0).await;
    }
}

impl Clone for Watch {
    fn clone(&self) -> Self {
        self.shared.status.lock().watches += 1;
        Self { shared: self.shared.clone() }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.shared.change(|status| status.watches -= 1);
    }
}

impl Drop for WatchSource {
    fn drop(&mut self) {
        self.shared.change(|status| status.has_source = false);
    }
}

impl Shared {
    fn change(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock());
        self.changed.notify_waiters();
    }

    async fn wait_for(&self, condition: impl Fn(&Status) -> bool) {
        // Otherwise, a loop over watches that are ready would never yield.
        tokio::task::coop::consume_budget().await;
        loop {
            let changed = self.changed.notified();
            if condition(&self.status.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl Status {
    const fn is_ready(&self) -> bool {
        self.is_answered || self.error.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn watch_shows_updates_and_signals_drop() {
        let (source, watch) = Watch::new();
        assert!(!watch.is_ready());
        source.update(Found { records: Vec::new(), estimate: 3 });
        assert_eq!(watch.ready().await.unwrap().estimate, 3);
        assert_eq!(watch.generation(), 1);
        source.update(Found { records: Vec::new(), estimate: 3 });
        assert_eq!(watch.generation(), 1, "an identical result should not raise the generation");
        let second = watch.clone();
        drop(watch);
        assert!(!source.is_abandoned());
        drop(second);
        source.abandoned().await;
    }

    #[tokio::test]
    async fn waiting_ends_with_the_source() {
        let (source, watch) = Watch::new();
        let (ready, (), ()) = tokio::join!(watch.ready(), watch.retried(), async { drop(source) });
        assert_eq!(ready, Err(DirectoryError::Closed));
    }

    #[tokio::test]
    async fn ready_fails_until_first_successful_lookup() {
        let (source, watch) = Watch::new();
        source.failed(DirectoryError::NoPeers);
        assert_eq!(watch.ready().await, Err(DirectoryError::NoPeers));
        source.update(Found::default());
        assert!(watch.ready().await.is_ok());
        source.failed(DirectoryError::NoPeers);
        assert!(watch.ready().await.is_ok(), "a later failure should not hide the result");
    }
}
