//! Gossip protocol that propagates announcements to all nodes that may [see](crate::Visibility) them.
//!
//! A new announcement is pushed to every connected peer, which forwards it before responding. Peers compare
//! their tables when they connect or after a failed push:
//!
//! ```text
//!   initiator                          responder
//!     DURABLE_DIGEST ─────────────▶                    a hash of its versions
//!                    ◀───────────── DURABLE_DIGEST     all versions, or end of stream if the hashes match
//!     DURABLE_ANNOUNCE … ─────────▶                    what the responder lacks
//!     DURABLE_DIGEST ─────────────▶                    all versions
//!                    ◀───────────── DURABLE_ANNOUNCE … what the initiator lacks
//! ```
//!
//! With a large table, the initiator adds a hash for each bucket, and "all versions" are those of the differing buckets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::erase::boxed;
use macula_proto::{Backoff, Capabilities, Frame, FrameKind, NodeId, decode, wire};
use macula_pubsub::Scope;
use macula_transport::{PeerEvent, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::announcement::Announcement;
use super::registry::{Accepted, Registry};
use super::table::{BUCKETS, Buckets, Table, TableView, Versions};
use crate::boundary::Side;
use crate::context::DeliveryContext;
use crate::forward::SessionError;
use crate::timeline::CONFIRMATION_DELAY_MAX;
use crate::unclaimed::UnclaimedQueues;
use crate::unrouted::Unrouted;
use crate::visibility::Visibility;

/// How long to wait for peers to acknowledge this node's own announcement.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for downstream peers before acknowledging a forwarded push.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of times that a comparison is repeated because it was slow.
const SLOW_REPEATS_MAX: u32 = 3;
/// Timeout for one push or comparison.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Delays between failed comparisons.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
/// Maximum number of concurrent pushes. Beyond this limit, a table comparison is scheduled instead.
const PUSHES_MAX: usize = 2_048;
/// Number of received bytes to buffer before storing announcements. Bounds the memory used per exchange.
const RECEIVE_BYTES: usize = 512 * 1024;
/// Number of announcements above which the hashes of the buckets are shorter than two lists of versions.
const UNBUCKETED_MAX: usize = 16;

/// The parts of the service whose state the exchanges report or change.
pub(crate) struct GossipSources {
    pub(crate) context: Arc<DeliveryContext>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) unrouted: Arc<Unrouted>,
    pub(crate) unclaimed: Arc<UnclaimedQueues>,
    pub(crate) visibility: Arc<dyn Visibility>,
}

#[derive(Clone)]
pub(crate) struct Gossip<T: Transport> {
    transport: T,
    sources: Arc<GossipSources>,
    state: Arc<State>,
}

struct State {
    /// All connected peers, including peers running older releases.
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// Notified when a peer needs a comparison.
    wake: Notify,
    first_comparison: watch::Sender<FirstComparison>,
    pushes: Arc<Semaphore>,
}

struct Peer {
    is_capable: bool,
    applies_amendments: bool,
    needs_comparison: bool,
    is_comparing: bool,
    connected_at: Instant,
    /// The start of the first push since one has last ended.
    pushing_since: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstComparison {
    NoPeer,
    Running,
    Done,
}

impl<T: Transport> Gossip<T> {
    pub(crate) fn new(transport: T, sources: GossipSources) -> Self {
        let state = State {
            peers: Mutex::default(),
            wake: Notify::new(),
            first_comparison: watch::Sender::new(FirstComparison::NoPeer),
            pushes: Arc::new(Semaphore::new(PUSHES_MAX)),
        };
        Self { transport, sources: Arc::new(sources), state: Arc::new(state) }
    }

    pub(crate) fn visibility(&self) -> &dyn Visibility {
        &*self.sources.visibility
    }

    pub(crate) const fn transport(&self) -> &T {
        &self.transport
    }

    pub(crate) fn has_peers(&self) -> bool {
        !self.state.peers.lock().is_empty()
    }

    pub(crate) fn on_peer(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Up(peer) => {
                let is_capable = peer.capabilities.contains(Capabilities::DURABLE);
                if is_capable {
                    self.sources.unrouted.on_peer();
                }
                let is_first = is_capable && self.advance(FirstComparison::NoPeer, FirstComparison::Running);
                // Compare with the first capable peer, and with later ones only if the table is not empty. In
                // a mesh without durable subscriptions, each node therefore sends only one digest.
                // A new node in the same scope always needs one.
                let may_be_awaited =
                    self.sources.unrouted.is_active() || self.sources.context.matcher.boundary.0.is_some();
                let needs_comparison = is_capable
                    && (is_first || may_be_awaited || !self.sources.registry.table.lock().is_empty());
                let mut peers = self.state.peers.lock();
                let known = peers.get(&peer.id);
                let is_comparing = known.is_some_and(|known| known.is_comparing);
                let needs_comparison = needs_comparison || known.is_some_and(|known| known.needs_comparison);
                let applies_amendments = peer.capabilities.contains(Capabilities::DURABLE_AMENDMENTS);
                peers.insert(
                    peer.id,
                    Peer {
                        is_capable,
                        applies_amendments,
                        needs_comparison,
                        is_comparing,
                        connected_at: Instant::now(),
                        pushing_since: None,
                    },
                );
                self.state.wake.notify_one();
            }
            PeerEvent::Down { id, .. } => {
                self.sources.context.message_clock.forget(id);
                let removed = self.state.peers.lock().remove(id);
                if removed.is_some_and(|peer| peer.needs_comparison) {
                    self.advance(FirstComparison::Running, FirstComparison::NoPeer);
                }
            }
            _ => {}
        }
    }

    /// Transitions the initial comparison from state `from` to `to`. Returns `false` if it was not in state `from`.
    fn advance(&self, from: FirstComparison, to: FirstComparison) -> bool {
        self.state.first_comparison.send_if_modified(|state| {
            let is_current = *state == from;
            if is_current {
                *state = to;
            }
            is_current
        })
    }

    pub(crate) async fn caught_up(&self, within: Duration) {
        if *self.state.first_comparison.borrow() == FirstComparison::Running {
            let mut first = self.state.first_comparison.subscribe();
            let _ = timeout(within, first.wait_for(|first| *first != FirstComparison::Running)).await;
        }
    }

    /// Runs table comparisons with peers as they are scheduled. Never returns.
    pub(crate) async fn run(&self) {
        let mut comparisons = JoinSet::new();
        // If the task was restarted, its comparisons were aborted.
        for peer in self.state.peers.lock().values_mut() {
            peer.needs_comparison |= std::mem::take(&mut peer.is_comparing);
        }
        loop {
            for (id, peer) in &mut *self.state.peers.lock() {
                if peer.needs_comparison && !peer.is_comparing {
                    peer.needs_comparison = false;
                    peer.is_comparing = true;
                    comparisons.spawn(boxed(self.clone().compare_until_done(*id)));
                }
            }
            tokio::select! {
                () = self.state.wake.notified() => {}
                Some(_) = comparisons.join_next() => {}
            }
        }
    }

    async fn compare_until_done(self, id: NodeId) {
        let mut delay = BACKOFF.min;
        let mut repeats = 0;
        while self.transport.is_connected(&id) {
            let begun = Instant::now();
            match timeout(EXCHANGE_TIMEOUT, self.compare(id)).await {
                Ok(Ok(())) => {
                    self.state.first_comparison.send_replace(FirstComparison::Done);
                    // The peer cannot tell that the time in the digest was held up, and may have adopted it.
                    let is_stale = begun.elapsed() > CONFIRMATION_DELAY_MAX
                        && self.sources.context.message_clock.reference() > 0;
                    if !is_stale || repeats == SLOW_REPEATS_MAX {
                        break;
                    }
                    repeats += 1;
                    continue;
                }
                failed => {
                    tracing::debug!(peer = %id.short(), ?failed, "could not compare durable subscriptions");
                }
            }
            self.advance(FirstComparison::Running, FirstComparison::NoPeer);
            sleep(delay).await;
            delay = BACKOFF.after(delay);
        }
        self.advance(FirstComparison::Running, FirstComparison::NoPeer);
        if let Some(peer) = self.state.peers.lock().get_mut(&id) {
            peer.is_comparing = false;
        }
    }

    /// Makes one comparison, and returns whether it was completed.
    pub(crate) async fn compare_now(&self, id: NodeId) -> bool {
        matches!(timeout(EXCHANGE_TIMEOUT, self.compare(id)).await, Ok(Ok(())))
    }

    async fn compare(&self, id: NodeId) -> Result<(), SessionError> {
        let header = wire::DurableDigest {
            unix_ms: self.sources.context.message_clock.reference(),
            is_restored: self.sources.unclaimed.keeps_all(),
            uncertainty: self.sources.unrouted.uncertainty(),
            ..Default::default()
        };
        let opening = opening(&self.view(&self.sources.registry.table.lock(), id), header)?;
        let (mut tx, mut rx) = self.transport.stream(id, opening).await?;
        let Some(theirs) = rx.recv().await? else {
            self.on_compared(id, header.uncertainty, 0);
            return Ok(());
        };
        let buckets = covered_buckets(&theirs);
        let (newer, ours) = {
            let table = self.sources.registry.table.lock();
            let view = self.view(&table, id);
            (view.newer_than(&versions(&theirs)?, buckets), digest(&view, buckets, 0)?)
        };
        send(&mut tx, &newer).await?;
        tx.send(ours).await?;
        tx.finish()?;
        let (accepted, _) = self.receive(None, &mut rx).await?;
        self.push_to_peers(accepted.news, Some(id));
        self.on_compared(id, header.uncertainty, theirs.header::<wire::DurableDigest>()?.uncertainty);
        Ok(())
    }

    /// Returns the announcements that are hidden neither from this node nor from `peer`.
    fn view<'t>(&self, table: &'t Table, peer: NodeId) -> TableView<'t> {
        let visibility = &self.sources.visibility;
        table.view(|owner| {
            ![peer, self.sources.context.me].iter().any(|node| visibility.is_hidden_from(owner, node))
        })
    }

    /// Records a comparison in which this node and `peer` have stated these uncertainties.
    fn on_compared(&self, peer: NodeId, ours: u32, theirs: u32) {
        self.sources.unrouted.on_compared(peer, theirs);
        if theirs > 0 && ours != self.sources.unrouted.uncertainty() {
            self.request_comparison(peer);
        }
    }

    /// Serves a push or a comparison.
    pub(crate) async fn serve(
        &self,
        from: NodeId,
        first: Frame,
        tx: &mut T::Tx,
        rx: &mut T::Rx,
    ) -> Result<(), SessionError> {
        let served = async {
            if first.kind() != FrameKind::DURABLE_DIGEST {
                let (Accepted { news, lacks_base }, _) = self.receive(Some(first), rx).await?;
                if lacks_base {
                    boxed(self.compare(from)).await?;
                }
                let awaited = self.sources.context.matcher.boundary.side_of(&from);
                let _ = timeout(FORWARD_TIMEOUT, self.spread(news, Some(from), awaited)).await;
                return Ok(tx.finish()?);
            }
            let theirs: wire::DurableDigest = first.header()?;
            let clock = &self.sources.context.message_clock;
            let connection_age = self.state.peers.lock().get(&from).map(|peer| peer.connected_at.elapsed());
            clock.observe(from, clock.read_digest(theirs.unix_ms, connection_age.unwrap_or_default()));
            if theirs.is_restored {
                self.sources.context.store.ledger().restored_peers.insert(from);
            }
            let uncertainty = self.sources.unrouted.uncertainty();
            // The end of the stream would state an uncertainty of zero.
            if uncertainty > 0 || theirs.sum != self.view(&self.sources.registry.table.lock(), from).sum() {
                let (buckets, ours) = {
                    let table = self.sources.registry.table.lock();
                    let view = self.view(&table, from);
                    let buckets = differing_buckets(&view, &first);
                    (buckets, digest(&view, buckets, uncertainty)?)
                };
                tx.send(ours).await?;
                let (accepted, theirs) = self.receive(None, rx).await?;
                self.push_to_peers(accepted.news, Some(from));
                let theirs = theirs.ok_or(SessionError::Protocol)?;
                let newer = self.view(&self.sources.registry.table.lock(), from).newer_than(&theirs, buckets);
                send(tx, &newer).await?;
            }
            self.on_compared(from, uncertainty, theirs.uncertainty);
            Ok(tx.finish()?)
        };
        timeout(EXCHANGE_TIMEOUT, served).await.unwrap_or(Err(SessionError::Timeout))
    }

    /// Receives and stores announcements until the stream ends or a digest arrives. Returns the new
    /// announcements and the digest, if any.
    async fn receive(
        &self,
        mut first: Option<Frame>,
        rx: &mut T::Rx,
    ) -> Result<(Accepted, Option<Versions>), SessionError> {
        let mut news = BTreeMap::new();
        let mut lacks_base = false;
        let mut accept = |received: Vec<_>| {
            if !received.is_empty() {
                self.sources.unrouted.persist(&mut self.sources.context.store.ledger());
            }
            let accepted = self.sources.registry.accept(received);
            lacks_base |= accepted.lacks_base;
            news.extend(accepted.news.into_iter().map(|new| (new.owner, new)));
        };
        let mut received = Vec::new();
        let mut bytes = 0;
        let end = loop {
            let frame = match first.take() {
                Some(frame) => Ok(Some(frame)),
                None => rx.recv().await.map_err(SessionError::from),
            };
            match frame {
                Ok(Some(frame)) if frame.kind() == FrameKind::DURABLE_ANNOUNCE => {
                    bytes += frame.payload().len().max(RECEIVE_BYTES / 64);
                    // Copied, because the frame may be a slice of a much larger buffer.
                    let Ok(next) = decode(Bytes::copy_from_slice(frame.payload())) else {
                        break Err(SessionError::Protocol);
                    };
                    received.push(next);
                }
                Ok(Some(frame)) => break versions(&frame).map(Some),
                Ok(None) => break Ok(None),
                Err(error) => break Err(error),
            }
            if bytes >= RECEIVE_BYTES {
                accept(std::mem::take(&mut received));
                bytes = 0;
                // Signature verification is slow, so yield to avoid starving other tasks on this thread.
                tokio::task::yield_now().await;
            }
        };
        accept(received);
        let news = news.into_values().collect();
        match end {
            Ok(versions) => Ok((Accepted { news, lacks_base }, versions)),
            Err(error) => {
                self.push_to_peers(news, None);
                Err(error)
            }
        }
    }

    /// Pushes announcements to all peers except `source`, and waits briefly for responsive peers to acknowledge
    /// them. If only the scope is `awaited`, a slow uplink causes no delay.
    pub(crate) async fn spread(
        &self,
        announcements: Vec<Announcement>,
        source: Option<NodeId>,
        awaited: Side,
    ) {
        let begun = Instant::now();
        let scope = self.sources.context.matcher.boundary.0.as_ref().filter(|_| awaited == Side::Scope);
        for (id, push) in self.push_to_peers(announcements, source) {
            let time_limit = match scope.filter(|scope| !scope.has_member(&id)) {
                None => SPREAD_TIMEOUT,
                Some(scope) if scope.has_prompt_uplink(&self.transport) => Scope::UPLINK_WAIT_MAX,
                Some(_) => continue,
            };
            let _ = timeout_at(begun + time_limit, push).await;
        }
    }

    pub(crate) fn spread_later(&self, announcement: Option<Announcement>) {
        self.push_to_peers(announcement.into_iter().collect(), None);
    }

    /// Spawns a push task for each peer, and returns the task handles for responsive peers.
    fn push_to_peers(
        &self,
        announcements: Vec<Announcement>,
        source: Option<NodeId>,
    ) -> Vec<(NodeId, tokio::task::JoinHandle<()>)> {
        if announcements.is_empty() {
            return Vec::new();
        }
        let announcements: Arc<[Announcement]> = announcements.into();
        let peers = self.state.peers.lock();
        let targets = peers.iter().filter(|(id, peer)| peer.is_capable && Some(**id) != source);
        let targets: Vec<NodeId> = targets.map(|(id, _)| *id).collect();
        drop(peers);
        let mut pushes = Vec::new();
        for id in targets {
            let is_visible = |it: &Announcement| !self.sources.visibility.is_hidden_from(&it.owner, &id);
            let announcements = match announcements.iter().filter(|it| is_visible(it)).count() {
                0 => continue,
                count if count == announcements.len() => announcements.clone(),
                _ => announcements.iter().filter(|it| is_visible(it)).cloned().collect(),
            };
            let Ok(permit) = self.state.pushes.clone().try_acquire_owned() else {
                self.request_comparison(id);
                continue;
            };
            let is_overdue = self.begin_push(id);
            let gossip = self.clone();
            let push = tokio::spawn(boxed(async move {
                if !matches!(timeout(EXCHANGE_TIMEOUT, gossip.push(id, &announcements)).await, Ok(Ok(()))) {
                    gossip.request_comparison(id);
                }
                if let Some(peer) = gossip.state.peers.lock().get_mut(&id) {
                    peer.pushing_since = None;
                }
                drop(permit);
            }));
            if !is_overdue
                && self.transport.silent_for(&id).is_none()
                && !self.sources.context.liveness.is_suspect(&id)
            {
                pushes.push((id, push));
            }
        }
        pushes
    }

    /// Records a push, and returns whether the peer has failed to confirm an earlier one in time. The failure of a metered
    /// site can take more than a minute to detect.
    fn begin_push(&self, id: NodeId) -> bool {
        let mut peers = self.state.peers.lock();
        let since = peers.get_mut(&id).map(|peer| *peer.pushing_since.get_or_insert_with(Instant::now));
        since.is_some_and(|since| since.elapsed() >= FORWARD_TIMEOUT)
    }

    async fn push(&self, id: NodeId, announcements: &[Announcement]) -> Result<(), SessionError> {
        let Some((first, rest)) = announcements.split_first() else { return Ok(()) };
        let applies_amendments = self.state.peers.lock().get(&id).is_some_and(|peer| peer.applies_amendments);
        let first = if applies_amendments { first.encode_short() } else { first.encode() };
        let (mut tx, mut rx) = self.transport.stream(id, announce(first)?).await?;
        send(&mut tx, rest).await?;
        tx.finish()?;
        // The peer confirms by finishing the stream.
        rx.recv().await?.map_or(Ok(()), |_| Err(SessionError::Protocol))
    }

    /// Sends this node's clock and uncertainty to all peers, as part of a comparison.
    pub(crate) fn compare_with_all(&self) {
        for peer in self.state.peers.lock().values_mut() {
            peer.needs_comparison |= peer.is_capable;
        }
        self.state.wake.notify_one();
    }

    fn request_comparison(&self, id: NodeId) {
        if let Some(peer) = self.state.peers.lock().get_mut(&id) {
            peer.needs_comparison = true;
            self.state.wake.notify_one();
        }
    }
}

async fn send(tx: &mut impl StreamTx, announcements: &[Announcement]) -> Result<(), SessionError> {
    for announcement in announcements {
        tx.send(announce(announcement.encode())?).await?;
    }
    Ok(())
}

fn announce(encoded: Vec<u8>) -> Result<Frame, SessionError> {
    Ok(Frame::new(FrameKind::DURABLE_ANNOUNCE, &(), encoded.into())?)
}

fn opening(table: &TableView<'_>, header: wire::DurableDigest) -> Result<Frame, SessionError> {
    let mut payload = Vec::new();
    if table.len() > UNBUCKETED_MAX {
        payload.extend(table.bucket_sums().into_iter().flat_map(u64::to_be_bytes));
    }
    digest_frame(table, header, payload)
}

fn differing_buckets(table: &TableView<'_>, opening: &Frame) -> Buckets {
    let (theirs, _) = opening.payload().as_chunks();
    if theirs.len() != BUCKETS {
        return Buckets::ALL;
    }
    let ours = table.bucket_sums();
    let differing = (0..BUCKETS).filter(|at| ours[*at] != u64::from_be_bytes(theirs[*at]));
    Buckets(differing.map(|at| 1 << at).sum())
}

fn digest(table: &TableView<'_>, buckets: Buckets, uncertainty: u32) -> Result<Frame, SessionError> {
    let mut payload = Vec::new();
    for (key, version) in table.versions(buckets) {
        payload.put_u64(key);
        payload.put_u64(version);
    }
    if buckets != Buckets::ALL {
        payload.put_u64(buckets.0);
    }
    digest_frame(table, wire::DurableDigest { uncertainty, ..Default::default() }, payload)
}

fn digest_frame(
    table: &TableView<'_>,
    header: wire::DurableDigest,
    payload: Vec<u8>,
) -> Result<Frame, SessionError> {
    Ok(Frame::new(
        FrameKind::DURABLE_DIGEST,
        &wire::DurableDigest { sum: table.sum(), ..header },
        payload.into(),
    )?)
}

/// Returns the mask that follows a digest's versions. Older releases ignore the buckets, and send none.
fn covered_buckets(digest: &Frame) -> Buckets {
    let (_, mask) = digest.payload().as_chunks::<16>();
    mask.try_into().map_or(Buckets::ALL, |mask| Buckets(u64::from_be_bytes(mask)))
}

fn versions(digest: &Frame) -> Result<Versions, SessionError> {
    if digest.kind() != FrameKind::DURABLE_DIGEST {
        return Err(SessionError::Protocol);
    }
    let pairs = digest.payload().as_chunks::<16>().0.iter().map(<[u8; 16]>::as_slice);
    Ok(pairs.map(|mut pair| (pair.get_u64(), pair.get_u64())).collect())
}
