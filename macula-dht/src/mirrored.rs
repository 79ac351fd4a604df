//! A directory for a handful of nodes, each of which has a copy of all records.
//!
//! ```text
//!   follower                         announcer
//!     DHT_MIRROR ──────────────▶                      opens the stream
//!                ◀────────────── DHT_MIRRORED …       all records at first, later the changed ones
//!                ◀────────────── DHT_MIRRORED         empty: the end of a round
//!     DHT_MIRROR ──────────────▶                      the round is applied
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Backoff, Contact, Frame, FrameKind, Key, NodeId};
use macula_transport::{StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{Announced, Directory, DirectoryError, Found, MemoryDirectory, MemoryDirectoryNetwork, Watch};

/// How long a change waits for the followers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which a follower that has not applied a round has to start again.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Delays before a failed stream is opened again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Maximum number of records of one other node. Its stream is ended beyond that.
const RECORDS_MAX: usize = 1_000_000;

/// A [`Directory`] whose records go only to the nodes that [follow](Self::follow) their announcer. Lookups are local.
///
/// The owner chooses the nodes. Records are not signed, since each comes directly from its announcer, and none outlives
/// that node. An empty value counts as a withdrawal.
#[derive(Clone, Debug)]
pub struct MirroredDirectory(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    all: MemoryDirectoryNetwork,
    local: MemoryDirectory,
    own: Mutex<OwnRecords>,
    /// The followed nodes whose records have arrived.
    mirrored: watch::Sender<BTreeSet<NodeId>>,
}

#[derive(Debug, Default)]
struct OwnRecords {
    values: BTreeMap<Key, Bytes>,
    followers: BTreeMap<NodeId, Follower>,
}

/// The next round for one follower.
#[derive(Debug, Default)]
struct Follower {
    changed: BTreeSet<Key>,
    waiting: Vec<oneshot::Sender<()>>,
    /// When the round that has yet to be acknowledged began.
    busy_since: Option<Instant>,
    /// Wakes the follower's stream, and identifies it.
    wake: Arc<Notify>,
}

/// A guard that removes a followed node's records.
struct Following<'a> {
    directory: &'a Inner,
    peer: NodeId,
}

impl MirroredDirectory {
    /// Creates the directory of the node `local`.
    pub fn new(local: Contact) -> Self {
        let all = MemoryDirectoryNetwork::default();
        let local = all.directory_of(local);
        Self(Arc::new(Inner { all, local, own: Mutex::default(), mirrored: watch::Sender::default() }))
    }

    /// Mirrors the records of `peer` until the future is dropped. `greeting` is the payload of the first frame.
    pub async fn follow(&self, transport: &impl Transport, peer: Contact, greeting: Bytes) {
        let _following = Following { directory: &self.0, peer: peer.id };
        let mirror = self.0.all.directory_of(peer);
        let mut keys = BTreeSet::new();
        let mut delay = BACKOFF.min;
        loop {
            let begun = Instant::now();
            self.receive(transport, &mirror, greeting.clone(), &mut keys).await;
            delay = if begun.elapsed() > BACKOFF.max { BACKOFF.min } else { BACKOFF.after(delay) };
            sleep(delay).await;
        }
    }

    /// Waits until the records of `peer` have arrived.
    pub async fn caught_up(&self, peer: &NodeId) {
        // This type holds the sender.
        let _ = self.0.mirrored.subscribe().wait_for(|peers| peers.contains(peer)).await;
    }

    /// Serves a stream that starts with `DHT_MIRROR`. The caller has checked that `follower` may see the records.
    pub async fn serve(&self, follower: NodeId, mut tx: impl StreamTx, mut rx: impl StreamRx) {
        let wake = Arc::new(Notify::new());
        {
            let mut own = self.0.own.lock();
            let changed = own.values.keys().copied().collect();
            let new = Follower { changed, wake: wake.clone(), ..Follower::default() };
            if let Some(replaced) = own.followers.insert(follower, new) {
                replaced.wake.notify_one();
            }
        }
        let draining = tx.draining();
        while timeout(ROUND_TIMEOUT, self.send_round(&follower, &wake, &mut tx, &mut rx)).await
            == Ok(Some(()))
        {
            tokio::select! {
                () = wake.notified() => {}
                () = draining.cancelled() => break,
                _ = tx.closed() => break,
            }
        }
        self.0.own.lock().followers.retain(|_, follower| !Arc::ptr_eq(&follower.wake, &wake));
    }

    /// Returns `None` if the stream has failed or was replaced.
    async fn send_round(
        &self,
        id: &NodeId,
        wake: &Arc<Notify>,
        tx: &mut impl StreamTx,
        rx: &mut impl StreamRx,
    ) -> Option<()> {
        let (changed, waiting) = self.with_follower(id, wake, |follower| {
            follower.busy_since = Some(Instant::now());
            (std::mem::take(&mut follower.changed), std::mem::take(&mut follower.waiting))
        })?;
        for key in changed {
            let value = self.0.own.lock().values.get(&key).cloned().unwrap_or_default();
            let record = [&key.as_bytes()[..], &value].concat();
            tx.send(frame(FrameKind::DHT_MIRRORED, record.into())?).await.ok()?;
        }
        tx.send(frame(FrameKind::DHT_MIRRORED, Bytes::new())?).await.ok()?;
        rx.recv().await.ok()??;
        // The changes may have stopped waiting.
        waiting.into_iter().for_each(|change| _ = change.send(()));
        self.with_follower(id, wake, |follower| follower.busy_since = None)
    }

    fn with_follower<R>(
        &self,
        id: &NodeId,
        wake: &Arc<Notify>,
        f: impl FnOnce(&mut Follower) -> R,
    ) -> Option<R> {
        self.0.own.lock().followers.get_mut(id).filter(|it| Arc::ptr_eq(&it.wake, wake)).map(f)
    }

    /// Applies the rounds of one stream until it fails. `keys` are those of the records in `mirror`.
    async fn receive(
        &self,
        transport: &impl Transport,
        mirror: &MemoryDirectory,
        greeting: Bytes,
        keys: &mut BTreeSet<Key>,
    ) -> Option<()> {
        let peer = mirror.contact().id;
        let (mut tx, mut rx) = transport.stream(peer, frame(FrameKind::DHT_MIRROR, greeting)?).await.ok()?;
        let mut stale = keys.clone();
        while keys.len() - stale.len() <= RECORDS_MAX {
            let payload = rx.recv().await.ok()??.into_payload();
            let Some((key, value)) = payload.split_first_chunk() else {
                for key in std::mem::take(&mut stale) {
                    keys.remove(&key);
                    mirror.withdraw(key).await.ok()?;
                }
                self.0.mirrored.send_if_modified(|peers| peers.insert(peer));
                tx.send(frame(FrameKind::DHT_MIRROR, Bytes::new())?).await.ok()?;
                continue;
            };
            let key = Key::from_bytes(*key);
            stale.remove(&key);
            if value.is_empty() {
                keys.remove(&key);
                mirror.withdraw(key).await.ok()?;
            } else {
                keys.insert(key);
                mirror.announce(key, Bytes::copy_from_slice(value)).await.ok()?;
            }
        }
        self.0.all.remove(&peer);
        keys.clear();
        None
    }

    /// Passes a change to the followers, and waits for those that are keeping up.
    async fn spread(&self, key: Key, value: Option<Bytes>) -> Announced {
        let mut acknowledgements = Vec::new();
        let followers = {
            let mut own = self.0.own.lock();
            match value {
                Some(value) => own.values.insert(key, value),
                None => own.values.remove(&key),
            };
            // A stream that was cancelled has not removed its follower.
            own.followers.retain(|_, follower| Arc::strong_count(&follower.wake) > 1);
            for follower in own.followers.values_mut() {
                follower.changed.insert(key);
                follower.wake.notify_one();
                if follower.busy_since.is_none_or(|since| since.elapsed() < CHANGE_TIMEOUT) {
                    let (sender, acknowledgement) = oneshot::channel();
                    follower.waiting.push(sender);
                    acknowledgements.push(acknowledgement);
                }
            }
            own.followers.len()
        };
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let mut watchers_told = 0;
        for acknowledgement in acknowledgements {
            watchers_told += usize::from(timeout_at(deadline, acknowledgement).await == Ok(Ok(())));
        }
        Announced { holders: 1 + watchers_told, watchers_told, watchers_lapsed: followers - watchers_told }
    }
}

impl Directory for MirroredDirectory {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.0.local.announce(key, value.clone()).await?;
        Ok(self.spread(key, Some(value)).await)
    }

    async fn announce_lasting(&self, _key: Key, _value: Bytes) -> Result<Announced, DirectoryError> {
        Err(DirectoryError::Refused("a mirrored directory has no persistent records".into()))
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        self.0.local.withdraw(key).await?;
        self.spread(key, None).await;
        Ok(())
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        self.0.local.find(key).await
    }

    fn watch(&self, key: Key) -> Watch {
        self.0.local.watch(key)
    }
}

impl Drop for Following<'_> {
    fn drop(&mut self) {
        self.directory.all.remove(&self.peer);
        self.directory.mirrored.send_if_modified(|peers| peers.remove(&self.peer));
    }
}

fn frame(kind: FrameKind, payload: Bytes) -> Option<Frame> {
    Frame::new(kind, &(), payload).ok()
}
