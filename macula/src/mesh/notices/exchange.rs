//! Telling other nodes, and hearing from them: streams of [`Service::Mesh`](macula_proto::Service::Mesh).
//!
//! ```text
//!   asker                            answerer
//!     NOTICE_DIGEST ──────────────▶    the sum of all its hashes
//!                   ◀────────────── NOTICE_DIGEST …    all hashes; none if the sums are equal
//!     NOTICE …      ──────────────▶    what the answerer lacks
//!     NOTICE_DIGEST … ────────────▶    the hashes of what the asker lacks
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

/// Hashes in one frame: 8 bytes each.
const HASHES_A_FRAME: usize = 4_096;

/// Most hashes that a peer may name; more than a table holds.
const HASHES_MAX: usize = 65_536;

/// How long one exchange may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// How soon something new is on disk.
const SAVE_SOON: Duration = Duration::from_millis(250);

/// How often a node looks whether it shows a new certificate, if nothing else happens.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// What a transport knows of certificates, and whom it lets in.
pub(crate) trait Admission {
    /// The chain that this node shows.
    fn own_chain(&self) -> Vec<CertificateDer<'static>>;

    /// The chain that a connected peer has shown.
    fn chain_of(&self, id: &NodeId) -> Vec<CertificateDer<'static>>;

    /// Lets in others from now on, and closes connections to those who are out.
    fn enforce(&self, rules: &Rules);
}

/// Exchanges notices over a transport. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NoticeExchange<T: Transport> {
    transport: T,
    swim: Swim<T>,
    notices: Notices,
}

/// An exchange that a peer has begun.
struct Turn<'a> {
    notices: &'a Notices,
    peer: NodeId,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.notices.shared.peers.lock().served(&self.peer);
    }
}

/// What a peer said in one go.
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
        // Before anything is asked about this node itself.
        exchange.announce_own_chain();
        exchange.enforce();
        exchange
    }

    pub(crate) const fn notices(&self) -> &Notices {
        &self.notices
    }

    /// A connection came up or went down. Does not block.
    pub(crate) fn on_peer(&self, event: &PeerEvent) {
        let shared = &self.notices.shared;
        match event {
            PeerEvent::Up(peer) => {
                if peer.capabilities.contains(Capabilities::NOTICES) {
                    shared.peers.lock().connected(shared.clock.now(), peer.id, peer.dialled);
                }
                // Before any frame of the peer, so that nothing of it is refused for want of its certificate.
                self.learn_chain(peer.id);
                shared.wake.notify_one();
            }
            PeerEvent::Down { id, .. } => shared.peers.lock().disconnected(id),
            _ => {}
        }
    }

    /// A peer opened a stream whose first frame is of this layer. Returns when the stream is done.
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
        // Also when this future is dropped, with its connection.
        let _turn = Turn { notices: &self.notices, peer: from };
        let served = timeout(PATIENCE, self.serve(from, first, &mut tx, &mut rx)).await;
        if !matches!(served, Ok(Ok(()))) {
            tracing::debug!(peer = %from.short(), ?served, "an exchange of notices failed");
            tx.reset(ResetCode::PROTOCOL);
            rx.stop(ResetCode::PROTOCOL);
        }
    }

    /// Passes on what is new, keeps it on disk, and has the transport and membership follow, until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let shared = &self.notices.shared;
        let mut changes = self.notices.subscribe();
        let mut enforced = None;
        let mut saved = *changes.borrow_and_update();
        let mut save_at: Option<Timestamp> = None;
        let mut errands = JoinSet::new();
        // Those of a task that failed ended with it.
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

    /// A handshake shows a certificate just as a notice does. So released nodes get known, which send none.
    fn learn_chain(&self, id: NodeId) {
        self.learn(Some(id), || self.transport.chain_of(&id));
    }

    fn learn(&self, from: Option<NodeId>, chain: impl FnOnce() -> Vec<CertificateDer<'static>>) {
        if self.notices.is_blind() {
            return;
        }
        // Nodes without a certificate of the mesh's authority show one of their own, which proves nothing.
        let chain = self.notices.shared.table.read().needed_of(&chain());
        let taken = Notice::certificate(&chain).and_then(|notice| self.notices.take(from, &notice));
        if let Err(refused) = taken {
            tracing::trace!(peer = ?from, %refused, "a certificate that was shown is not the mesh's");
        }
    }

    async fn save(&self) {
        let shared = &self.notices.shared;
        let Some(file) = shared.file.clone() else { return };
        let notices: Vec<Notice> = shared.table.read().in_order().cloned().collect();
        let path = file.path().display().to_string();
        let saved = tokio::task::spawn_blocking(move || file.save(&notices)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%path, %error, "could not save certificates and revocations; trying again with the next change");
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
                tracing::debug!(peer = %id.short(), ?failed, "could not exchange notices; trying again");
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
        // The answer is the end of the stream: they were taken in.
        while rx.recv().await?.is_some() {}
        Ok(())
    }

    async fn compare(&self, id: NodeId) -> Result<(), Failure> {
        let shared = &self.notices.shared;
        let sum = shared.table.read().sum();
        let (mut tx, mut rx) = self.transport.stream(id, digest(sum, &[], true)?).await?;
        let theirs = self.receive(id, &mut rx).await?;
        if theirs.sum == sum {
            // The peer reads no further.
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

    /// Takes in notices until a digest ends them.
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

    /// Takes in what a peer says, as long as that is of use.
    async fn take(&self, from: NodeId, frame: &Frame) -> Result<(), Failure> {
        let shared = &self.notices.shared;
        let taken = Notice::from_frame(frame).and_then(|notice| self.notices.take(Some(from), &notice));
        if let Err(refused) = &taken {
            shared.metrics.refuse(*refused);
            // A node that was away for long has many old certificates.
            if *refused != Refused::Outdated && !shared.peers.lock().fault(&from) {
                return Err(Failure::Protocol);
            }
        }
        if !matches!(taken, Ok(false)) {
            // Checking takes a while, and this thread carries the node's traffic.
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

/// Why an exchange broke off.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the peer sent something else than it should")]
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
