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

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_membership::Swim;
use macula_proto::{Capabilities, Frame, FrameKind, NodeId, Timestamp, wire};
use macula_transport::{
    CertificateDer, PeerEvent, ResetCode, StreamError, StreamRx, StreamTx, Transport, TransportError,
};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::peers::{Errand, Outcome};
use super::{Notice, NoticeHash, Notices, Refused, Rules};

/// Maximum number of 8-byte hashes per frame.
const HASHES_A_FRAME: usize = 4_096;

/// Maximum number of hashes accepted from a peer, which is more than a table holds.
const HASHES_MAX: usize = 65_536;

/// Timeout for one exchange.
const PATIENCE: Duration = Duration::from_secs(60);

/// Delay between a change and saving it.
const SAVE_SOON: Duration = Duration::from_millis(250);

/// Interval at which an idle node checks whether its own certificate has changed.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Connects gossip to the layers that see certificates and admit nodes.
pub(crate) trait Admission {
    /// Returns the certificate chain that this node presents.
    fn own_chain(&self) -> Vec<CertificateDer<'static>>;

    /// Returns the certificate chain that a connected peer presented.
    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>>;

    /// Applies `rules` to new connections, and closes existing ones that violate them.
    fn enforce(&self, rules: &Rules);
}

/// Synchronizes a [`TrustStore`] with all connected peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NoticeExchange<T: Transport> {
    transport: T,
    swim: Swim<T>,
    notices: Notices,
}

/// Releases a peer's inbound exchange slot when dropped.
struct Turn<'a> {
    notices: &'a Notices,
    peer: NodeId,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.notices.shared.peers.lock().served(&self.peer);
    }
}

#[derive(Debug, Default)]
struct Heard {
    sum: u64,
    hashes: BTreeSet<NoticeHash>,
}

impl<T: Transport + Admission> NoticeExchange<T> {
    pub(crate) fn new(transport: T, swim: Swim<T>, notices: Notices) -> Self {
        let exchange = Self { transport, swim, notices };
        let voucher = exchange.notices.clone();
        exchange.swim.set_voucher(Arc::new(move |id: &NodeId| voucher.vouches_for(id)));
        // Must precede any access check on the local node.
        exchange.announce_own_chain();
        exchange.enforce();
        exchange
    }

    pub(crate) const fn notices(&self) -> &Notices {
        &self.notices
    }

    /// Handles a connection event. Does not block.
    pub(crate) fn on_peer(&self, event: &PeerEvent) {
        let shared = &self.notices.shared;
        match event {
            PeerEvent::Up(peer) => {
                if peer.capabilities.contains(Capabilities::NOTICES) {
                    shared.peers.lock().connected(shared.clock.now(), peer.id, peer.dialled);
                }
                // Runs before the peer's first frame, so that no frame is refused for lack of its
                // certificate.
                self.learn_chain(peer.id);
                shared.wake.notify_one();
            }
            PeerEvent::Down { id, .. } => shared.peers.lock().disconnected(id),
            _ => {}
        }
    }

    /// Serves a stream that a peer opened for this service, until the stream ends.
    pub(crate) async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let shared = &self.notices.shared;
        let refusal = if self.notices.is_blind() {
            Some(ResetCode::UNKNOWN)
        } else {
            let may = shared.peers.lock().serve(shared.clock.now(), &from);
            (!may).then_some(ResetCode::OVERLOADED)
        };
        if let Some(code) = refusal {
            tx.reset(code);
            rx.stop(code);
            return;
        }
        // Also releases the slot if this future is dropped with its connection.
        let _turn = Turn { notices: &self.notices, peer: from };
        let served = timeout(PATIENCE, self.serve(from, first, &mut tx, &mut rx)).await;
        if !matches!(served, Ok(Ok(()))) {
            tracing::debug!(peer = %from.short(), ?served, "an exchange of notices failed");
            tx.reset(ResetCode::PROTOCOL);
            rx.stop(ResetCode::PROTOCOL);
        }
    }

    /// Forwards, persists and enforces changes to the store, until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let shared = &self.notices.shared;
        let mut changes = self.notices.subscribe();
        let mut enforced = None;
        let mut saved = *changes.borrow_and_update();
        let mut save_at: Option<Timestamp> = None;
        let mut errands = JoinSet::new();
        // If this task was restarted, its earlier exchanges were aborted.
        shared.peers.lock().begin_again(shared.clock.now());
        loop {
            self.announce_own_chain();
            let current = *changes.borrow_and_update();
            if enforced.replace(current.rules) != Some(current.rules) {
                self.enforce();
            }
            let now = shared.clock.now();
            if current.notices != saved.notices && save_at.is_none() {
                save_at = Some(now + SAVE_SOON);
            }
            if save_at.is_some_and(|at| at <= now) {
                (saved, save_at) = (current, None);
                self.save().await;
            }
            self.start_errands(now, &mut errands);
            let deadline = shared.peers.lock().deadline().into_iter().chain(save_at).min();
            let pause = deadline.map_or(LOOK_EVERY, |at| at.since(now).min(LOOK_EVERY));
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Ok(()) = changes.changed() => {}
                () = shared.wake.notified() => {}
                Some(_) = errands.join_next() => {}
                () = tokio::time::sleep(pause.max(Duration::from_millis(1))) => {}
            }
        }
        if self.notices.shared.table.read().changes().notices != saved.notices {
            self.save().await;
        }
    }

    fn enforce(&self) {
        let rules = self.notices.shared.table.read().rules();
        self.transport.enforce(&rules);
        self.swim.bar(rules.barred);
    }

    fn announce_own_chain(&self) {
        self.learn(None, || self.transport.own_chain());
    }

    /// Records the certificate from a peer's handshake. This covers nodes of the first release, which send no
    /// notices.
    fn learn_chain(&self, id: NodeId) {
        self.learn(Some(id), || self.transport.chain_of(&id));
    }

    fn learn(&self, from: Option<NodeId>, chain: impl FnOnce() -> Vec<CertificateDer<'static>>) {
        if self.notices.is_blind() {
            return;
        }
        // Nodes without a mesh certificate present a self-signed one, which the store rejects.
        let chain = self.notices.shared.table.read().needed_of(&chain());
        let taken = Notice::certificate(&chain).and_then(|notice| self.notices.take(from, &notice));
        if let Err(refused) = taken {
            tracing::trace!(peer = ?from, %refused, "the presented certificate is not from this mesh");
        }
    }

    async fn save(&self) {
        let shared = &self.notices.shared;
        let Some(file) = shared.file.clone() else { return };
        let notices: Vec<Notice> = shared.table.read().in_order().cloned().collect();
        let path = file.path().display().to_string();
        let saved = tokio::task::spawn_blocking(move || file.save(&notices)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%path, %error, "could not save certificates and revocations; will retry after the next change");
        }
    }

    fn start_errands(&self, now: Timestamp, errands: &mut JoinSet<()>) {
        if self.notices.is_blind() {
            return;
        }
        let next = || self.notices.shared.peers.lock().next(now);
        while let Some((id, errand)) = next() {
            let exchange = self.clone();
            errands.spawn(async move { exchange.run_errand(id, errand).await });
        }
    }

    async fn run_errand(&self, id: NodeId, errand: Errand) {
        let work = async {
            match errand {
                Errand::Compare => self.compare(id).await,
                Errand::Tell(news) => self.tell(id, &news).await,
            }
        };
        let outcome = match timeout(PATIENCE, work).await {
            Ok(Ok(())) => Outcome::Done,
            Ok(Err(Failure::Stream(StreamError::Reset(code) | StreamError::Stopped(code))))
                if code == ResetCode::UNKNOWN =>
            {
                Outcome::Deaf
            }
            failed => {
                tracing::debug!(peer = %id.short(), ?failed, "could not exchange notices; will retry");
                Outcome::Failed
            }
        };
        let shared = &self.notices.shared;
        shared.peers.lock().done(shared.clock.now(), &id, outcome);
        shared.wake.notify_one();
    }

    async fn tell(&self, id: NodeId, news: &[Notice]) -> Result<(), Failure> {
        let Some((first, rest)) = news.split_first() else { return Ok(()) };
        let (mut tx, mut rx) = self.transport.stream(id, first.frame().clone()).await?;
        self.notices.shared.metrics.passed_on.inc();
        self.send(&mut tx, rest).await?;
        tx.finish()?;
        // The peer acknowledges by finishing the stream.
        while rx.recv().await?.is_some() {}
        Ok(())
    }

    async fn compare(&self, id: NodeId) -> Result<(), Failure> {
        let shared = &self.notices.shared;
        let sum = shared.table.read().sum();
        let (mut tx, mut rx) = self.transport.stream(id, digest(sum, &[], true)?).await?;
        let theirs = self.receive(id, &mut rx).await?;
        if theirs.sum == sum {
            // The peer has stopped reading.
            let _ = tx.finish();
            return Ok(());
        }
        let (supply, wanted) = {
            let table = shared.table.read();
            let is_new = |notice: &&Notice| !theirs.hashes.contains(&notice.hash());
            let supply: Vec<Notice> = table.in_order().filter(is_new).cloned().collect();
            (supply, table.lacks(&theirs.hashes))
        };
        self.send(&mut tx, &supply).await?;
        send_digest(&mut tx, sum, &wanted).await?;
        tx.finish()?;
        while let Some(frame) = rx.recv().await? {
            self.take(id, &frame).await?;
        }
        Ok(())
    }

    async fn serve(&self, from: NodeId, first: Frame, tx: &mut T::Tx, rx: &mut T::Rx) -> Result<(), Failure> {
        if first.kind() == FrameKind::NOTICE {
            self.hear_news(from, first, rx).await?;
            return Ok(tx.finish()?);
        }
        let asked: wire::NoticeDigest = first.header().map_err(|_| Failure::Protocol)?;
        let (sum, hashes) = {
            let table = self.notices.shared.table.read();
            (table.sum(), table.hashes())
        };
        if asked.sum == sum {
            send_digest(tx, sum, &[]).await?;
            return Ok(tx.finish()?);
        }
        send_digest(tx, sum, &hashes).await?;
        let wanted = self.receive(from, rx).await?.hashes;
        let supply: Vec<Notice> = {
            let table = self.notices.shared.table.read();
            table.in_order().filter(|notice| wanted.contains(&notice.hash())).cloned().collect()
        };
        self.send(tx, &supply).await?;
        Ok(tx.finish()?)
    }

    async fn hear_news(&self, from: NodeId, first: Frame, rx: &mut T::Rx) -> Result<(), Failure> {
        let shared = &self.notices.shared;
        let mut next = Some(first);
        while let Some(frame) = next {
            if shared.peers.lock().postpones(shared.clock.now(), &from) {
                shared.wake.notify_one();
            } else {
                self.take(from, &frame).await?;
            }
            next = rx.recv().await?;
        }
        Ok(())
    }

    /// Receives notices and digest pages until the last page.
    async fn receive(&self, from: NodeId, rx: &mut T::Rx) -> Result<Heard, Failure> {
        let mut heard = Heard::default();
        while let Some(frame) = rx.recv().await? {
            if frame.kind() == FrameKind::NOTICE {
                self.take(from, &frame).await?;
                continue;
            }
            let digest: wire::NoticeDigest = frame.header().map_err(|_| Failure::Protocol)?;
            heard.sum = digest.sum;
            heard.hashes.extend(digest.hashes.into_iter().map(NoticeHash));
            if heard.hashes.len() > HASHES_MAX {
                return Err(Failure::Protocol);
            }
            if digest.is_last {
                return Ok(heard);
            }
        }
        Err(Failure::Protocol)
    }

    /// Stores a notice from a peer. Fails once the peer has sent too many invalid ones.
    async fn take(&self, from: NodeId, frame: &Frame) -> Result<(), Failure> {
        let shared = &self.notices.shared;
        let taken = Notice::from_frame(frame).and_then(|notice| self.notices.take(Some(from), &notice));
        if let Err(refused) = &taken {
            shared.metrics.refuse(*refused);
            // Outdated notices are not a fault, since a node that was offline for long has many.
            if *refused != Refused::Outdated && !shared.peers.lock().fault(&from) {
                return Err(Failure::Protocol);
            }
        }
        if !matches!(taken, Ok(false)) {
            // Verification is slow, and this thread also handles the node's traffic.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn send(&self, tx: &mut T::Tx, notices: &[Notice]) -> Result<(), Failure> {
        for notice in notices {
            tx.send(notice.frame().clone()).await?;
            self.notices.shared.metrics.passed_on.inc();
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
    let mut pages = hashes.chunks(HASHES_A_FRAME).peekable();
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
