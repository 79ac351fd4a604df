//! Incoming connections. Limits are checked before any cryptography, and the handshake and hello share one
//! deadline.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::erase::boxed;
use macula_proto::report;
use parking_lot::Mutex;
use quinn::{Connecting, ConnectionError, Incoming};
use tokio::time::timeout;

use super::addresses::canonical;
use super::codes::refusal_of;
use super::dial::identify;
use super::handshake::{Handshake, Purpose};
use super::handshake_limit::{HandshakeLimiter, source};
use super::hello::{HelloError, PeerHello, accept_hello};
use super::link::Link;
use super::path::PathKind;
use super::transport::{Inner, Origin};
use crate::metrics::Dropped;
use crate::{CloseReason, Refusal, TransportError, TransportMetrics};

/// Maximum number of connections outside the pool, as a multiple of `half_open_max`.
const UNPOOLED_PER_HALF_OPEN: usize = 2;

/// Admission state per source, where a source is an IPv4 address or an IPv6 /64.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    counts: Mutex<BTreeMap<IpAddr, usize>>,
    half_open: AtomicUsize,
    pub(crate) handshake_limit: Mutex<HandshakeLimiter>,
}

/// A guard that counts one connection against its source's limit.
#[derive(Debug)]
pub(crate) struct SourceSlot {
    sources: Arc<Sources>,
    source: IpAddr,
}

/// Closes a link on drop unless it is disarmed. A dialler is added to the pool before its WELCOME frame
/// arrives, and must be removed if that frame never comes.
struct CloseUnlessWelcome(Option<Arc<Link>>);

impl Drop for CloseUnlessWelcome {
    fn drop(&mut self) {
        // A connection that was already lost is not a protocol violation.
        if let Some(link) = self.0.as_ref().filter(|link| link.connection.close_reason().is_none()) {
            link.close(CloseReason::Protocol);
        }
    }
}

/// A guard that counts one handshake in progress.
struct HalfOpen(Arc<Sources>);

impl HalfOpen {
    fn new(sources: &Arc<Sources>) -> Self {
        sources.half_open.fetch_add(1, Relaxed);
        Self(sources.clone())
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        self.0.half_open.fetch_sub(1, Relaxed);
    }
}

impl Inner {
    /// Applies the admission limits to a connection attempt, and spawns its handshake if it passes.
    pub(crate) fn on_incoming(self: &Arc<Self>, incoming: Incoming) {
        if self.may_connect().is_err() {
            return incoming.refuse();
        }
        let half_open = self.sources.half_open.load(Relaxed);
        let half_open_max = self.config.half_open_max;
        if half_open >= half_open_max || self.unpooled_connections() >= UNPOOLED_PER_HALF_OPEN * half_open_max
        {
            self.metrics.dropped(Dropped::HalfOpen);
            return incoming.ignore();
        }
        let from = canonical(incoming.remote_address());
        // A virtual address costs nothing, so the limits apply to the tunnel's client or to the relay.
        let real = self.paths.next_hop(from);
        let is_proven = incoming.remote_address_validated();
        let may_retry = !is_proven && incoming.may_retry();
        let take_budget = || {
            self.is_exempt(real.ip())
                || self.sources.handshake_limit.lock().take(real.ip(), is_proven, self.config.clock.now())
        };
        // A Retry is cheap, so only the attempt that follows it counts against the budget.
        if may_retry && half_open >= self.config.retry_above || !take_budget() {
            return self.defer(incoming, may_retry);
        }
        let Some(slot) = self.take_source(real.ip()) else {
            self.metrics.refused(&Refusal::Full);
            return incoming.refuse();
        };
        let Ok((handshake, tls)) = Handshake::begin(&self.credentials, real) else {
            return incoming.refuse();
        };
        let mut server = self.server.clone();
        server.crypto = Arc::new(tls);
        server.transport_config(self.transport_config_for(from));
        // Accept before spawning, so that this connection counts towards the limits for the next attempt.
        let connecting = incoming.accept_with(Arc::new(server));
        let inner = self.clone();
        let guard = HalfOpen::new(&self.sources);
        let accepted = async move {
            let limit = inner.config.handshake_timeout;
            let accepted = inner.accept(from, connecting, &handshake, slot);
            let ok = matches!(timeout(limit, accepted).await, Ok(Ok(())));
            inner.metrics.handshake(false, ok);
            drop(guard);
        };
        self.tasks.spawn_on(boxed(accepted), &self.runtime);
    }

    /// Asks an attempt to validate its address, or else ignores it until it is retransmitted.
    fn defer(&self, incoming: Incoming, may_retry: bool) {
        let now = self.config.clock.now();
        if !may_retry || !self.sources.handshake_limit.lock().take_retry(incoming.orig_dst_cid(), now) {
            self.metrics.dropped(Dropped::HalfOpen);
            incoming.ignore();
        } else if incoming.retry().is_err() {
            self.metrics.dropped(Dropped::HalfOpen);
        }
    }

    /// Returns the number of quinn connections that are not in the pool.
    ///
    /// These are handshakes in progress and closed connections, which linger for three probe timeouts (RFC
    /// 9000 §10.2). An attacker that aborts handshakes immediately raises this number without raising the
    /// half-open count.
    fn unpooled_connections(&self) -> usize {
        let linked = self.pool.lock().len();
        self.endpoint.open_connections().saturating_sub(linked)
    }

    async fn accept(
        self: &Arc<Self>,
        remote: SocketAddr,
        connecting: Result<Connecting, ConnectionError>,
        handshake: &Handshake,
        slot: Option<SourceSlot>,
    ) -> Result<(), ()> {
        let from = self.paths.next_hop(remote);
        let refused = |error: String| {
            let events = &self.config.events;
            report!(
                events,
                Debug,
                "connection_failed",
                "an incoming connection failed",
                from = from,
                error = error
            );
        };
        let connected = match connecting {
            Ok(connecting) => connecting.await,
            Err(error) => Err(error),
        };
        let connection = connected.map_err(|error| {
            note_failed_handshake(&self.metrics, &error);
            refused(error.to_string());
        })?;
        match handshake.purpose() {
            Purpose::Mesh => {}
            Purpose::Certificate => return self.certify(&connection, from).await.map_err(refused),
            Purpose::Introduction => return self.introduce(connection, remote, slot).await.map_err(refused),
        }
        let peer = identify(&connection).map_err(|refusal| refused(refusal.to_string()))?;
        if !self.paths.may_be_at(peer, remote) {
            refused("the peer's id differs from the id that its relay reported".into());
            return Err(());
        }
        if peer == self.id() {
            self.receive_own_key(&connection, from).await;
            return Err(());
        }
        let mut unwelcome = CloseUnlessWelcome(None);
        let taken_in = &mut unwelcome.0;
        let connected = connection.clone();
        // Many certified peers may share a NAT, and many relayed ones a relay.
        let is_counted = self.credentials.trust().is_open() && PathKind::of(remote) != PathKind::Relayed;
        // Held until the peer has added the connection too, so that both sides see connections in one order.
        let mut accepting = None;
        let guard = &mut accepting;
        let admit = |peer_hello: PeerHello| async move {
            self.refuse_duplicate(peer, &peer_hello, from).await?;
            *guard = Some(self.crossings.begin_accepting(peer).ok_or(Refusal::Crossed)?);
            let reservation =
                self.reserve(|pool, now| pool.reserve_accepted(&peer, now)).map_err(|error| match error {
                    TransportError::Closed => Refusal::Policy("this node is shutting down".into()),
                    _full => Refusal::Full,
                })?;
            self.book.learn(&peer_hello.contact);
            let origin = Origin::Accepted { remote, source: slot.filter(|_| is_counted) };
            *taken_in = Some(self.add(reservation, peer, connected, peer_hello, origin));
            Ok(())
        };
        let me = self.local_hello();
        let identity = self.credentials.identity();
        match accept_hello(&connection, &me, &identity, peer, admit).await {
            Ok(()) => {
                unwelcome.0 = None;
                Ok(())
            }
            Err(error) => {
                note_failed_hello(&self.metrics, &error);
                refused(format!("{error:?}"));
                Err(())
            }
        }
    }

    fn is_exempt(&self, from: IpAddr) -> bool {
        self.config.loopback_exempt && (from.is_loopback() || self.paths.is_own_address(from))
    }

    /// Takes a connection slot for the source. Returns `None` if the source has reached its limit, and
    /// `Some(None)` if it is exempt.
    fn take_source(&self, from: IpAddr) -> Option<Option<SourceSlot>> {
        if self.is_exempt(from) {
            return Some(None);
        }
        self.sources.take(from, self.config.per_source_max).map(Some)
    }
}

impl Sources {
    fn take(self: &Arc<Self>, from: IpAddr, per_source_max: usize) -> Option<SourceSlot> {
        let source = source(from);
        let mut counts = self.counts.lock();
        let count = counts.entry(source).or_default();
        if *count >= per_source_max {
            return None;
        }
        *count += 1;
        Some(SourceSlot { sources: self.clone(), source })
    }
}

impl Drop for SourceSlot {
    fn drop(&mut self) {
        let mut counts = self.sources.counts.lock();
        if let Some(count) = counts.get_mut(&self.source) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.source);
            }
        }
    }
}

/// Counts a handshake that failed due to a version or ALPN mismatch. The certificate verifier counts
/// other refusals itself.
fn note_failed_handshake(metrics: &TransportMetrics, error: &ConnectionError) {
    let is_own = matches!(error, ConnectionError::TransportError(_) | ConnectionError::VersionMismatch);
    if let Some(refusal) = refusal_of(error).filter(|_| is_own) {
        metrics.refused(&refusal);
    }
}

fn note_failed_hello(metrics: &TransportMetrics, error: &HelloError) {
    match error {
        HelloError::Refusing(refusal) => metrics.refused(refusal),
        HelloError::Protocol(_) => metrics.dropped(Dropped::BadFrame),
        HelloError::Refused(_) | HelloError::Connection(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_limit_groups_ipv6_by_prefix() {
        let sources = Arc::new(Sources::default());
        let one = sources.take("2001:db8::1".parse().unwrap(), 2).unwrap();
        let _two = sources.take("2001:db8::2".parse().unwrap(), 2).unwrap();
        assert!(sources.take("2001:db8::3".parse().unwrap(), 2).is_none());
        assert!(sources.take("2001:db8:0:1::3".parse().unwrap(), 2).is_some());
        drop(one);
        assert!(sources.take("2001:db8::3".parse().unwrap(), 2).is_some());
        assert_eq!(sources.counts.lock().len(), 1, "sources without connections are forgotten");
    }
}
