//! Spreads the deployed policy over the connections that exist anyway.
//!
//! A node offers its deployment once to each peer's process. The peer finishes the stream if it has no use for it, asks
//! for it with an empty `POLICY` frame, or resets the stream to be asked again later. Nothing is sent while no policy was
//! deployed, or while all peers have answered.
//!
//! A new node finds out whether to expect a deployment by offering version 0, which only a peer without one does not decline.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Backoff, Frame, FrameKind, NodeId};
use macula_transport::tasks::TaskSet;
use macula_transport::{PeerEvent, ResetCode, StreamError, StreamRx, StreamTx, Transport};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::deployed::{DeployedPolicy, Preparation, Verdict, unprepared};
use super::deployment::DeploymentId;

/// Maximum duration of one exchange, which may carry a megabyte over a slow link.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// Delays before an offer is repeated.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_hours(1));

/// Delays between a new node's inquiries, and the time allowed for one.
const INQUIRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of peers above which those that are not connected are forgotten, and later asked again.
const PEERS_REMEMBERED: usize = 4_096;

/// The progress of the offer to one process of a peer.
struct Offer {
    id: DeploymentId,
    instance: u64,
    /// `None` while an exchange is running, and once the offer is settled.
    due: Option<Instant>,
    retry_delay: Duration,
}

impl DeployedPolicy {
    /// Handles a peer connecting or disconnecting.
    pub fn on_peer(&self, event: &PeerEvent) {
        if matches!(event, PeerEvent::Up(_)) {
            self.offers_due.notify_one();
        }
    }

    /// Offers the deployment to the connected peers, until the future is dropped.
    pub async fn spread(self: Arc<Self>, transport: impl Transport) {
        let mut offers: HashMap<NodeId, Offer> = HashMap::new();
        let mut exchanges = TaskSet::default();
        loop {
            let now = Instant::now();
            let mut next_retry = None;
            if let Some((id, signed)) = self.to_offer() {
                if offers.len() > PEERS_REMEMBERED {
                    offers.retain(|peer, _| transport.is_connected(peer));
                }
                for peer in transport.peers() {
                    let fresh =
                        || Offer { id, instance: peer.instance, due: Some(now), retry_delay: BACKOFF.min };
                    let offer = offers.entry(peer.id).or_insert_with(fresh);
                    if offer.id != id || offer.instance != peer.instance {
                        *offer = fresh();
                    }
                    if offer.due.take_if(|due| *due <= now).is_some() {
                        let exchange =
                            timeout(EXCHANGE_TIMEOUT, send(transport.clone(), peer.id, id, signed.clone()));
                        exchanges.spawn(boxed(async move { (peer.id, id, exchange.await.ok().flatten()) }));
                    }
                    next_retry = next_retry.into_iter().chain(offer.due).min();
                }
            }
            tokio::select! {
                () = self.offers_due.notified() => {}
                () = sleep_until(next_retry.unwrap_or(now)), if next_retry.is_some() => {}
                Some(Ok((peer, id, settled))) = exchanges.join_next() => {
                    if let Some(offer) = offers.get_mut(&peer).filter(|offer| offer.id == id && settled.is_none()) {
                        offer.due = Some(Instant::now() + offer.retry_delay);
                        offer.retry_delay = BACKOFF.after(offer.retry_delay);
                    }
                }
            }
        }
    }

    /// Asks the peers of a [new node](Self::await_first) whether a policy is deployed, until that is known. Never returns.
    pub async fn inquire(&self, transport: impl Transport) {
        let mut delay = INQUIRY_BACKOFF.min;
        while self.is_unknown() {
            let peers = transport.peers();
            for peer in &peers {
                if timeout(INQUIRY_TIMEOUT, lacks_deployment(&transport, peer.id)).await == Ok(true) {
                    self.set_known();
                    break;
                }
            }
            delay = if peers.is_empty() { INQUIRY_BACKOFF.min } else { INQUIRY_BACKOFF.after(delay) };
            sleep(delay).await;
        }
        std::future::pending::<()>().await;
    }

    /// Serves a stream that starts with `POLICY_OFFER`.
    pub async fn on_stream(&self, first: &Frame, tx: impl StreamTx, rx: impl StreamRx) {
        self.on_stream_with(first, tx, rx, &unprepared).await;
    }

    /// Like [`on_stream`](Self::on_stream), but has the peer repeat its offer later unless `prepare` succeeds.
    pub async fn on_stream_with(
        &self,
        first: &Frame,
        mut tx: impl StreamTx,
        mut rx: impl StreamRx,
        prepare: Preparation<'_>,
    ) {
        let Some(id) = DeploymentId::from_bytes(first.payload()) else {
            return tx.reset(ResetCode::PROTOCOL);
        };
        let verdict = match self.check_offer(id) {
            Err(verdict) => verdict,
            Ok(()) => match timeout(EXCHANGE_TIMEOUT, fetch(&mut tx, &mut rx)).await {
                Ok(Some(signed)) => self.receive(signed.into_payload(), prepare).await,
                _ => Verdict::Later,
            },
        };
        match verdict {
            Verdict::Settled => _ = tx.finish(),
            Verdict::Later => tx.reset(ResetCode::OVERLOADED),
        }
    }
}

/// Returns whether a peer confirms that it has no deployment.
async fn lacks_deployment(transport: &impl Transport, peer: NodeId) -> bool {
    let id = DeploymentId { version: 0, signer: transport.local().id };
    let Some(offer) = frame(FrameKind::POLICY_OFFER, id.to_bytes()) else { return false };
    let Ok((_tx, mut rx)) = transport.stream(peer, offer).await else { return false };
    matches!(
        rx.recv().await,
        Ok(Some(_)) | Err(StreamError::Reset(ResetCode::OVERLOADED | ResetCode::UNKNOWN))
    )
}

/// Asks for the offered deployment.
async fn fetch(tx: &mut impl StreamTx, rx: &mut impl StreamRx) -> Option<Frame> {
    tx.send(frame(FrameKind::POLICY, Bytes::new())?).await.ok()?;
    rx.recv().await.ok()?
}

/// Makes one offer. Returns `None` if it should be repeated.
async fn send(transport: impl Transport, to: NodeId, id: DeploymentId, signed: Bytes) -> Option<()> {
    let (mut tx, mut rx) = transport.stream(to, frame(FrameKind::POLICY_OFFER, id.to_bytes())?).await.ok()?;
    match rx.recv().await {
        Ok(Some(_request)) => tx.send(frame(FrameKind::POLICY, signed)?).await.ok()?,
        // The peer has it, or runs a release without deployed policies.
        Ok(None) | Err(StreamError::Reset(ResetCode::UNKNOWN)) => return Some(()),
        Err(_) => return None,
    }
    rx.recv().await.ok().map(drop)
}

fn frame(kind: FrameKind, payload: Bytes) -> Option<Frame> {
    Frame::new(kind, &(), payload).ok()
}
