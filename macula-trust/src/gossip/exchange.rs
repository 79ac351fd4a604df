//! The gossip protocol, on streams of [`Service::Mesh`](macula_proto::Service::Mesh).
//!
//! ```text
//!   initiator                        responder
//!     NOTICE_DIGEST ──────────────▶                     XOR of all its hashes
//!                   ◀────────────── NOTICE_DIGEST …     all hashes, or none if the XORs match
//!     NOTICE …      ──────────────▶                     notices that the responder lacks
//!     NOTICE_DIGEST … ────────────▶                     hashes that the initiator lacks
//!                   ◀────────────── NOTICE …
//! ```
//!
//! If the responder recently had the initiator's XOR, it sends the later notices and then answers as for a match.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;

use macula_proto::{Capabilities, Frame, FrameKind, NodeId, Timestamp, wire};
use macula_transport::{
    CertificateDer, PeerEvent, QuicTransport, ResetCode, StreamError, StreamRx, StreamTx, Transport,
    TransportError,
};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::scheduler::{Exchange, Outcome};
use super::{AdmissionRules, Notice, NoticeError, NoticeHash, TrustStore};
use super::{GossipFile, SaveMode};
use crate::unsaved::SAVE_RETRY_INTERVAL;

/// Maximum number of 8-byte hashes per frame.
const HASHES_PER_FRAME: usize = 4_096;

/// Maximum number of hashes accepted from a peer in one exchange. This exceeds the capacity of a notice
/// table.
const HASHES_MAX: usize = 65_536;

/// Timeout for one exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of new notices that are verified before other tasks run. Each pause wakes all subscribers of the store.
const NOTICES_PER_TURN: u64 = 8;

/// Interval at which an idle node checks whether its own certificate has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Connects gossip to the transport, which supplies certificate chains and enforces the admission rules.
pub trait Admission: Send + Sync + 'static {
    /// Returns the certificate chain that this node presents.
    fn own_chain(&self) -> Vec<CertificateDer<'static>>;

    /// Returns the certificate chain that a connected peer presented.
    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>>;

    /// Applies `rules` to new connections, and closes existing ones that violate them.
    fn enforce(&self, rules: &AdmissionRules);
}

impl Admission for QuicTransport {
    fn own_chain(&self) -> Vec<CertificateDer<'static>> {
        self.identity().chain().to_vec()
    }

    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>> {
        Self::chain_of(self, id)
    }

    fn enforce(&self, rules: &AdmissionRules) {
        if let Err(error) = self.reload_trust(&rules.trust) {
            tracing::warn!(%error, "cannot use the authorities of the mesh; keeping the old ones");
        }
        self.revoke(rules.revoked.clone());
    }
}

/// Synchronizes a [`TrustStore`] with all connected peers. Cheap to clone.
#[derive(Clone)]
pub struct CertificateGossip<T: Transport> {
    transport: T,
    admission: Arc<dyn Admission>,
    store: TrustStore,
}

macula_proto::opaque_debug!(CertificateGossip<T: Transport>);

/// Releases a peer's inbound exchange slot when dropped.
struct InboundSlot<'a> {
    store: &'a TrustStore,
    peer: NodeId,
}

impl Drop for InboundSlot<'_> {
    fn drop(&mut self) {
        self.store.shared.scheduler.lock().served(&self.peer);
    }
}

#[derive(Debug, Default)]
struct PeerDigest {
    sum: u64,
    hashes: BTreeSet<NoticeHash>,
}

/// The notices that this node compares with a peer.
struct LocalDigest {
    sum: u64,
    hashes: Vec<NoticeHash>,
    /// Whether none is hidden.
    is_complete: bool,
}

impl<T: Transport> CertificateGossip<T> {
    /// Creates the service, and applies the store's current rules to `admission`.
    ///
    /// The caller must drive [`run`](Self::run), and forward the transport's events and mesh streams to
    /// [`on_peer`](Self::on_peer) and [`on_stream`](Self::on_stream).
    pub fn new(transport: T, admission: Arc<dyn Admission>, store: TrustStore) -> Self {
        store.shared.table.write().segments.local = Some(transport.local().id);
        let exchange = Self { transport, admission, store };
        // The node's own certificate must be in the store before any access check runs for the local node.
        exchange.announce_own_chain();
        exchange.enforce();
        exchange
    }

    /// Returns the store that this service synchronizes.
    pub const fn store(&self) -> &TrustStore {
        &self.store
    }

    /// Handles a connection event. Does not block.
    pub fn on_peer(&self, event: &PeerEvent) {
        let shared = &self.store.shared;
        match event {
            PeerEvent::Up(peer) => {
                if peer.capabilities.contains(Capabilities::NOTICES) {
                    shared.scheduler.lock().connected(shared.clock.now(), peer.id, peer.dialled);
                }
                // This runs before the peer's first frame is handled, so no frame is refused because the
                // peer's certificate is unknown.
                self.learn_chain(peer.id);
                shared.wake.notify_one();
            }
            PeerEvent::Down { id, .. } => shared.scheduler.lock().disconnected(id),
            _ => {}
        }
    }

    /// Serves a stream that a peer opened for this service, until the stream ends.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let shared = &self.store.shared;
        let refusal = if self.store.has_no_authority() {
            Some(ResetCode::UNKNOWN)
        } else {
            let may = shared.scheduler.lock().serve(shared.clock.now(), &from);
            (!may).then_some(ResetCode::OVERLOADED)
        };
        if let Some(code) = refusal {
            tx.reset(code);
            rx.stop(code);
            return;
        }
        // The guard releases the slot even if this future is dropped because the connection closed.
        let _slot = InboundSlot { store: &self.store, peer: from };
        let served = timeout(EXCHANGE_TIMEOUT, self.serve(from, first, &mut tx, &mut rx)).await;
        if !matches!(served, Ok(Ok(()))) {
            tracing::debug!(peer = %from.short(), ?served, "an exchange of notices failed");
            tx.reset(ResetCode::PROTOCOL);
            rx.stop(ResetCode::PROTOCOL);
        }
    }

    /// Forwards new notices to peers, saves them to disk and applies changed admission rules, until `stop` is
    /// cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let shared = &self.store.shared;
        let mut changes = self.store.subscribe();
        let mut enforced = None;
        let mut saved = *changes.borrow_and_update();
        let has_journal = || shared.file.as_ref().is_some_and(GossipFile::has_journal);
        // The first write replaces the file.
        let mut save_at = has_journal().then(|| shared.clock.now());
        let mut tasks = JoinSet::new();
        // If this task was restarted, its earlier exchanges were aborted.
        shared.scheduler.lock().reschedule_all(shared.clock.now());
        loop {
            self.announce_own_chain();
            changes.mark_unchanged();
            let save_delay = self.take_save_delay();
            let current = shared.table.read().changes();
            if enforced.replace(current.rules) != Some(current.rules) {
                self.enforce();
            }
            let now = shared.clock.now();
            if let Some(delay) = save_delay.filter(|_| current.notices != saved.notices) {
                save_at = save_at.into_iter().chain([now + delay]).min();
            }
            if save_at.is_some_and(|at| at <= now) {
                (saved, save_at) = (current, None);
                self.store.write_in_background(SaveMode::Append).await;
            }
            if shared.last_save.has_failed() {
                save_at = save_at.into_iter().chain([shared.clock.now() + SAVE_RETRY_INTERVAL]).min();
            }
            let deadline = self.start_exchanges(now, &mut tasks).into_iter().chain(save_at).min();
            let pause = deadline.map_or(IDLE_INTERVAL, |at| at.since(now).min(IDLE_INTERVAL));
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Ok(()) = changes.changed() => {}
                () = shared.wake.notified() => {}
                Some(_) = tasks.join_next() => {}
                () = tokio::time::sleep(pause.max(Duration::from_millis(1))) => {}
            }
        }
        let has_changed = shared.table.read().changes().notices != saved.notices;
        if has_changed || shared.last_save.has_failed() || has_journal() {
            self.store.write_in_background(SaveMode::Replace).await;
        }
    }

    /// Fetches and saves the notices that `peer` shows to this node. Returns `false` if the exchange has failed.
    pub async fn learn_from(&self, peer: NodeId) -> bool {
        let is_complete = matches!(timeout(EXCHANGE_TIMEOUT, boxed(self.sync(peer))).await, Ok(Ok(())));
        self.store.write_in_background(SaveMode::Append).await;
        is_complete
    }

    /// Returns how long the changes since the last call may stay unsaved, or `None` if there are none.
    fn take_save_delay(&self) -> Option<Duration> {
        let own = self.transport.local().id;
        let mut table = self.store.shared.table.write();
        Some(table.take_gossip_urgency()?.save_delay(table.is_site(&own)))
    }

    fn enforce(&self) {
        let rules = self.store.shared.table.read().rules();
        self.admission.enforce(&rules);
    }

    fn announce_own_chain(&self) {
        self.store.learn(None, || self.admission.own_chain());
    }

    /// Records the certificate from a peer's handshake. This is needed for peers that run the first release,
    /// which does not gossip certificates.
    fn learn_chain(&self, id: NodeId) {
        self.store.learn(Some(id), || self.admission.chain_of(&id));
    }

    /// Starts the exchanges that are due, and returns when the next one can start.
    fn start_exchanges(&self, now: Timestamp, tasks: &mut JoinSet<()>) -> Option<Timestamp> {
        if self.store.has_no_authority() {
            return None;
        }
        let next = || self.store.shared.scheduler.lock().next(now);
        while let Some((id, exchange_kind)) = next() {
            let exchange = self.clone();
            tasks.spawn(boxed(async move { exchange.run_exchange(id, exchange_kind).await }));
        }
        self.store.shared.scheduler.lock().deadline()
    }

    async fn run_exchange(&self, id: NodeId, exchange_kind: Exchange) {
        let work = async {
            match exchange_kind {
                Exchange::Sync => self.sync(id).await,
                Exchange::Push(pending) => self.push(id, &pending).await,
            }
        };
        let outcome = match timeout(EXCHANGE_TIMEOUT, work).await {
            Ok(Ok(())) => Outcome::Done,
            Ok(Err(Failure::Stream(StreamError::Reset(code) | StreamError::Stopped(code))))
                if code == ResetCode::UNKNOWN =>
            {
                Outcome::Unsupported
            }
            failed => {
                tracing::debug!(peer = %id.short(), ?failed, "could not exchange notices; will retry");
                Outcome::Failed
            }
        };
        let shared = &self.store.shared;
        shared.scheduler.lock().done(shared.clock.now(), &id, outcome);
        shared.wake.notify_one();
    }

    async fn push(&self, id: NodeId, pending: &[Notice]) -> Result<(), Failure> {
        let Some((first, rest)) = pending.split_first() else { return Ok(()) };
        let (mut tx, mut rx) = self.transport.stream(id, first.frame().clone()).await?;
        self.store.shared.metrics.passed_on.inc();
        self.send(&mut tx, rest).await?;
        tx.finish()?;
        // The peer acknowledges by finishing the stream.
        while rx.recv().await?.is_some() {}
        Ok(())
    }

    async fn sync(&self, id: NodeId) -> Result<(), Failure> {
        let shared = &self.store.shared;
        let sum = self.local_digest(&id).sum;
        let (mut tx, mut rx) = self.transport.stream(id, digest(sum, &[], true)?).await?;
        let theirs = self.receive(id, &mut rx).await?;
        if theirs.sum == sum {
            // The tables match. Ignore any error, because the peer may already have stopped reading.
            let _ = tx.finish();
            return Ok(());
        }
        let (supply, wanted) = {
            let table = shared.table.read();
            let hidden = table.hidden_between(&id);
            let is_new = |notice: &&Notice| {
                !theirs.hashes.contains(&notice.hash()) && !hidden.contains(&notice.hash())
            };
            let supply: Vec<Notice> = table.in_order().filter(is_new).cloned().collect();
            (supply, table.lacks(&theirs.hashes))
        };
        self.send(&mut tx, &supply).await?;
        send_digest(&mut tx, sum, &wanted).await?;
        tx.finish()?;
        while let Some(frame) = rx.recv().await? {
            self.accept(id, &frame).await?;
        }
        Ok(())
    }

    async fn serve(&self, from: NodeId, first: Frame, tx: &mut T::Tx, rx: &mut T::Rx) -> Result<(), Failure> {
        if first.kind() == FrameKind::NOTICE {
            self.receive_pushed(from, first, rx).await?;
            return Ok(tx.finish()?);
        }
        let asked: wire::NoticeDigest = first.header().map_err(|_| Failure::Protocol)?;
        let LocalDigest { sum, hashes, is_complete } = self.local_digest(&from);
        let missed = match is_complete && asked.sum != sum {
            true => self.store.shared.table.read().added_since(asked.sum),
            false => Vec::new(),
        };
        if asked.sum == sum || !missed.is_empty() {
            self.send(tx, &missed).await?;
            send_digest(tx, asked.sum, &[]).await?;
            return Ok(tx.finish()?);
        }
        send_digest(tx, sum, &hashes).await?;
        let wanted = self.receive(from, rx).await?.hashes;
        let supply: Vec<Notice> = {
            let table = self.store.shared.table.read();
            table.in_order().filter(|notice| wanted.contains(&notice.hash())).cloned().collect()
        };
        self.send(tx, &supply).await?;
        Ok(tx.finish()?)
    }

    fn local_digest(&self, peer: &NodeId) -> LocalDigest {
        let table = self.store.shared.table.read();
        let hidden = table.hidden_between(peer);
        let mut hashes = table.hashes();
        hashes.retain(|hash| !hidden.contains(hash));
        let sum = hidden.iter().fold(table.sum(), |sum, hash| sum ^ hash.0);
        LocalDigest { sum, hashes, is_complete: hidden.is_empty() }
    }

    async fn receive_pushed(&self, from: NodeId, first: Frame, rx: &mut T::Rx) -> Result<(), Failure> {
        let shared = &self.store.shared;
        let mut next = Some(first);
        while let Some(frame) = next {
            if shared.scheduler.lock().postpones(shared.clock.now(), &from) {
                shared.wake.notify_one();
            } else {
                self.accept(from, &frame).await?;
            }
            next = rx.recv().await?;
        }
        Ok(())
    }

    /// Receives frames up to the last page of the peer's digest, and stores any notices among them.
    async fn receive(&self, from: NodeId, rx: &mut T::Rx) -> Result<PeerDigest, Failure> {
        let mut received = PeerDigest::default();
        while let Some(frame) = rx.recv().await? {
            if frame.kind() == FrameKind::NOTICE {
                self.accept(from, &frame).await?;
                continue;
            }
            let digest: wire::NoticeDigest = frame.header().map_err(|_| Failure::Protocol)?;
            received.sum = digest.sum;
            received.hashes.extend(digest.hashes.into_iter().map(NoticeHash));
            if received.hashes.len() > HASHES_MAX {
                return Err(Failure::Protocol);
            }
            if digest.is_last {
                return Ok(received);
            }
        }
        Err(Failure::Protocol)
    }

    /// Stores a notice from a peer. Fails once the peer has sent too many invalid ones.
    async fn accept(&self, from: NodeId, frame: &Frame) -> Result<(), Failure> {
        let shared = &self.store.shared;
        let taken = Notice::from_frame(frame).and_then(|notice| self.store.accept(Some(from), &notice));
        if let Err(refused) = &taken {
            shared.metrics.refuse(*refused);
            // Outdated notices do not count against the peer, since a node that was offline for a long time
            // has many.
            if *refused != NoticeError::Outdated && !shared.scheduler.lock().fault(&from) {
                return Err(Failure::Protocol);
            }
        }
        if taken.is_err()
            || matches!(taken, Ok(true)) && shared.metrics.taken.get().is_multiple_of(NOTICES_PER_TURN)
        {
            // Yield, because verification is slow and this thread also handles the node's traffic.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn send(&self, tx: &mut T::Tx, notices: &[Notice]) -> Result<(), Failure> {
        for notice in notices {
            tx.send(notice.frame().clone()).await?;
            self.store.shared.metrics.passed_on.inc();
        }
        Ok(())
    }
}

/// The reason that an exchange was aborted.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the peer violated the gossip protocol")]
    Protocol,
}

async fn send_digest(tx: &mut impl StreamTx, sum: u64, hashes: &[NoticeHash]) -> Result<(), Failure> {
    let mut pages = hashes.chunks(HASHES_PER_FRAME).peekable();
    loop {
        let page = pages.next().unwrap_or_default();
        let is_last = pages.peek().is_none();
        tx.send(digest(sum, page, is_last)?).await?;
        if is_last {
            return Ok(());
        }
    }
}

fn digest(sum: u64, hashes: &[NoticeHash], is_last: bool) -> Result<Frame, Failure> {
    let digest = wire::NoticeDigest { hashes: hashes.iter().map(|hash| hash.0).collect(), is_last, sum };
    Frame::new(FrameKind::NOTICE_DIGEST, &digest, Bytes::new()).map_err(|_| Failure::Protocol)
}
