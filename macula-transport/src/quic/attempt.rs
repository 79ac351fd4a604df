//! Path selection for a dial: finds a path on which the TLS handshake succeeds.
//!
//! A peer's addresses are raced with staggered starts, as in RFC 8305. Relays and tunnels join the race later,
//! or at once if the direct attempts are unlikely to succeed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::codes::{ABANDONED, refusal_of};
use super::path::{RelaySearch, is_virtual};
use super::tls::{SERVER_NAME, Verdict};
use super::transport::Inner;
use crate::TransportError;
use crate::tasks::TaskSet;

/// Delay before relays are tried, unless the peer is known to be private.
const RELAY_DELAY: Duration = Duration::from_millis(500);

/// The same for a peer in this node's LAN, which is more likely to be slow than unreachable.
const ON_LINK_RELAY_DELAY: Duration = Duration::from_secs(2);

/// Timeout for reaching the peer through a relay once other nodes have answered at all of its addresses.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before tunnels are tried, unless UDP is known to be blocked.
const TUNNEL_DELAY: Duration = Duration::from_secs(2);

/// Bounds of the time for which a tunnel that ends an outage waits for a handshake over UDP.
const UDP_RETRY_TIMEOUT_MIN: Duration = Duration::from_millis(300);
const UDP_RETRY_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Maximum number of addresses to which one dial opens a tunnel.
const TUNNELS_MAX: usize = 3;

/// A connection whose TLS handshake has succeeded, and the address that was dialled.
pub(crate) type Handshaken = Result<(Connection, SocketAddr), TransportError>;

/// The parameters that all handshakes of one dial share.
#[derive(Clone)]
pub(crate) struct Attempt {
    inner: Arc<Inner>,
    expected: Option<NodeId>,
    alpn: Option<&'static str>,
    /// A refusal or a wrong peer at one of the addresses. It is more informative than a timeout from the others.
    refusal: Arc<Mutex<Option<TransportError>>>,
    /// Number of tunnels that started after [`TUNNEL_DELAY`] and have not failed.
    late_tunnels: Arc<AtomicUsize>,
}

impl Attempt {
    pub(crate) fn new(inner: &Arc<Inner>, expected: Option<NodeId>) -> Self {
        Self {
            inner: inner.clone(),
            expected,
            alpn: None,
            refusal: Arc::default(),
            late_tunnels: Arc::default(),
        }
    }

    /// Offers `alpn` instead of the configured protocols.
    pub(crate) fn with_alpn(self, alpn: &'static str) -> Self {
        Self { alpn: Some(alpn), ..self }
    }

    /// Returns the time to add to the dial's timeout, so that a tunnel that started late gets all of it.
    pub(crate) fn extension(&self) -> Option<Duration> {
        (self.late_tunnels.load(Relaxed) > 0).then_some(TUNNEL_DELAY)
    }

    /// Returns the error for a dial to `addrs` that timed out after `waited`.
    pub(crate) fn timed_out(&self, addrs: Vec<SocketAddr>, waited: Duration) -> TransportError {
        match self.expected.filter(|id| self.inner.paths.is_private_member(*id)) {
            Some(id) => TransportError::NoRelay(id),
            None => self.refusal.lock().take().unwrap_or(TransportError::Unreachable { addrs, waited }),
        }
    }

    /// Races `addrs`, tunnels to them, and the relays that `relays` allows.
    pub(crate) async fn any_path(
        self,
        mut addrs: Vec<SocketAddr>,
        relays: Option<RelaySearch>,
    ) -> Handshaken {
        let inner = self.inner.clone();
        let is_private = self.expected.is_some_and(|id| inner.paths.is_private_member(id));
        let relayed =
            self.expected.zip(relays).filter(|(id, search)| inner.paths.has_relays_for(*id, *search));
        let is_udp_blocked = inner.paths.is_udp_blocked();
        let direct_failed = CancellationToken::new();
        let mut indirect = TaskSet::default();
        let interfaces = inner.paths.advertised_addrs.read().interfaces.clone();
        if let Some((id, search)) = relayed {
            addrs.retain(|addr| !is_private || inner.paths.may_lead_to_private(*addr));
            let delay = if is_private || is_udp_blocked {
                Duration::ZERO
            } else if addrs.iter().all(|addr| interfaces.is_on_link(addr.ip())) && !addrs.is_empty() {
                ON_LINK_RELAY_DELAY
            } else {
                RELAY_DELAY
            };
            indirect.spawn(boxed(self.clone().through_relay(id, search, delay, direct_failed.clone())));
        }
        let delay = if is_udp_blocked && relayed.is_none() { Duration::ZERO } else { TUNNEL_DELAY };
        let is_outside = |addr: &&SocketAddr| !is_virtual(**addr) && !interfaces.is_on_link(addr.ip());
        let outside = addrs.iter().filter(|addr| !is_private && is_outside(addr));
        for addr in outside.take(TUNNELS_MAX) {
            indirect.spawn(boxed(self.clone().through_tunnel(*addr, delay)));
        }

        let addr_count = addrs.len();
        let error = tokio::select! {
            direct = self.clone().race(addrs) => match direct {
                Err(error) if relayed.is_some() => error,
                Err(TransportError::WrongPeer { expected, .. }) if is_private => {
                    return Err(TransportError::NoRelay(expected));
                }
                finished => return finished,
            },
            finished = self.first_result(&mut indirect, addr_count) => return finished,
        };
        // Sites often use the same private range, so a private peer's address may lead to any node.
        direct_failed.cancel();
        match error {
            _ if is_private => self.first_result(&mut indirect, 0).await,
            TransportError::Refused { .. } => Err(error),
            _ => timeout(RELAY_TIMEOUT, self.first_result(&mut indirect, 0)).await.unwrap_or(Err(error)),
        }
    }

    /// Opens a tunnel to the first of `addrs`, without trying UDP.
    pub(crate) async fn only_tunnel(self, addrs: Vec<SocketAddr>) -> Handshaken {
        let handshaken = match addrs.first() {
            Some(addr) => self.clone().through_tunnel(*addr, Duration::ZERO).await,
            None => None,
        };
        handshaken.unwrap_or_else(|| Err(self.timed_out(addrs, Duration::ZERO)))
    }

    /// Waits for the first indirect attempt that reaches the peer. Never returns if there is none.
    ///
    /// A wrong peer ends the dial only if no attempt is left, and one has answered for each of the
    /// `addr_count` addresses that are still being dialled directly.
    async fn first_result(
        &self,
        attempts: &mut TaskSet<Option<Handshaken>>,
        addr_count: usize,
    ) -> Handshaken {
        let mut wrong_peers = 0;
        loop {
            match attempts.join_next().await {
                Some(Ok(Some(Err(error @ TransportError::WrongPeer { .. })))) => {
                    wrong_peers += 1;
                    if attempts.is_empty() && wrong_peers >= addr_count {
                        return Err(error);
                    }
                    self.refusal.lock().get_or_insert(error);
                }
                Some(Ok(Some(finished))) => return finished,
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }

    async fn through_relay(
        self,
        id: NodeId,
        search: RelaySearch,
        delay: Duration,
        direct_failed: CancellationToken,
    ) -> Option<Handshaken> {
        direct_failed.run_until_cancelled(sleep(delay)).await;
        let addr = self.inner.find_route(id, search).await;
        Some(self.at(addr).await)
    }

    /// Returns `None` if no tunnel is needed, or if none can be established.
    async fn through_tunnel(self, addr: SocketAddr, delay: Duration) -> Option<Handshaken> {
        let inner = self.inner.clone();
        let connector = inner.config.connector().filter(|_| inner.paths.is_enabled)?;
        sleep(delay).await;
        if inner.paths.has_udp_as_far_as(addr) || !inner.paths.may_tunnel(addr, self.expected) {
            return None;
        }
        let tunnel = inner.paths.socket.open_tunnel(addr);
        let virtual_addr = tunnel.addr;
        let mut pump = AbortOnDrop(Some(inner.runtime.spawn(boxed(connector.run(addr, tunnel)))));
        let late = usize::from(!delay.is_zero());
        self.late_tunnels.fetch_add(late, Relaxed);
        let error = tokio::select! {
            handshaken = self.clone().at(virtual_addr) => match handshaken {
                Ok((connection, _)) => {
                    if late > 0 && let Some(direct) = self.retry_udp(addr, connection.rtt()).await {
                        connection.close(ABANDONED.into(), b"");
                        return Some(Ok((direct, addr)));
                    }
                    pump.0 = None;
                    return Some(Ok((connection, addr)));
                }
                Err(error) => Some(error),
            },
            ended = pump.0.as_mut()? => {
                tracing::debug!(%addr, outcome = ?ended, "could not open a tunnel");
                None
            }
        };
        self.late_tunnels.fetch_sub(late, Relaxed);
        error.map(Err)
    }

    /// Tries UDP once more when a tunnel has reached `addr` after the outage of a direct uplink.
    ///
    /// TCP retries more often than this node probes, so it usually notices the end of an outage first. A backlog would
    /// then fill the tunnel, delay the move to a direct path, and be sent partly twice.
    async fn retry_udp(&self, addr: SocketAddr, rtt: Duration) -> Option<Connection> {
        if !self.inner.paths.has_lost_direct_uplink() {
            return None;
        }
        let limit = (3 * rtt).clamp(UDP_RETRY_TIMEOUT_MIN, UDP_RETRY_TIMEOUT_MAX);
        let (connection, _) = timeout(limit, self.handshake(addr)).await.ok()?.ok()?;
        Some(connection)
    }

    /// Returns the first connection to one of `addrs` whose TLS handshake succeeds.
    ///
    /// Each attempt starts when the previous one fails or after `dial_stagger`. The remaining attempts are
    /// closed before their hello, so the peer never adds them to its pool.
    pub(crate) async fn race(self, addrs: Vec<SocketAddr>) -> Handshaken {
        let attempts: Vec<_> = addrs.iter().map(|addr| self.clone().at(*addr)).collect();
        crate::race(attempts, self.inner.config.dial_stagger).await.map_err(|errors| {
            let worst = errors.into_iter().reduce(|worst, error| more_informative(Some(worst), error));
            worst.unwrap_or_else(|| self.timed_out(addrs, Duration::ZERO))
        })
    }

    /// Runs a TLS handshake with the real or virtual address `to`, once the limits of any outage allow it.
    pub(crate) async fn at(self, to: SocketAddr) -> Handshaken {
        let paths = &self.inner.paths;
        if !is_virtual(to) {
            if !paths.can_send_to(to) {
                return Err(TransportError::Family { addr: paths.next_hop(to), listen: paths.bound });
            }
            if paths.is_enabled {
                // The uplink may have closed since the last review.
                paths.review_uplink(|| self.inner.pool.lock().all(), self.inner.config.clock.now());
            }
            paths.wait_until_dialable(to, self.expected).await;
        }
        self.handshake(to).await
    }

    async fn handshake(&self, to: SocketAddr) -> Handshaken {
        let Self { inner, expected, alpn, .. } = self;
        let addr = inner.paths.next_hop(to);
        let verdict = Arc::new(Mutex::new(None));
        let begun = Instant::now();
        let failed =
            |cause: &dyn std::error::Error| TransportError::Connection { addr, cause: cause.to_string() };
        let mut config =
            inner.credentials.client(*expected, *alpn, verdict.clone()).map_err(|cause| failed(&cause))?;
        config.transport_config(inner.transport_config_for(to));
        let connecting =
            inner.endpoint.connect_with(config, to, SERVER_NAME).map_err(|cause| failed(&cause))?;
        let error = match connecting.await {
            Ok(connection) => return Ok((connection, to)),
            Err(error) => error,
        };
        let error = match (verdict.lock().take(), *expected) {
            (Some(Verdict::Refused(refusal)), _) => TransportError::Refused { addr, refusal },
            (Some(Verdict::WrongPeer { found }), Some(expected)) => {
                TransportError::WrongPeer { expected, found, addr }
            }
            _ => failure(error, addr, begun),
        };
        if matches!(error, TransportError::Refused { .. }) {
            *self.refusal.lock() = Some(error.clone());
        }
        Err(error)
    }
}

/// Aborts a task unless its handle has been taken out.
struct AbortOnDrop<T>(Option<JoinHandle<T>>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

/// Returns the elapsed time, truncated to milliseconds for display.
pub(super) fn since(moment: Instant) -> Duration {
    Duration::from_millis(u64::try_from(moment.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Converts the error of a connection attempt that started at `begun`.
pub(super) fn failure(error: ConnectionError, addr: SocketAddr, begun: Instant) -> TransportError {
    match refusal_of(&error) {
        Some(refusal) => TransportError::Refused { addr, refusal },
        None if error == ConnectionError::TimedOut => {
            TransportError::Unreachable { addrs: vec![addr], waited: since(begun) }
        }
        None => TransportError::Connection { addr, cause: error.to_string() },
    }
}

/// Returns the more informative of two errors, preferring a response from a peer over a timeout.
fn more_informative(known: Option<TransportError>, new: TransportError) -> TransportError {
    let rank = |error: &TransportError| match error {
        TransportError::Refused { .. } | TransportError::Hello { .. } => 3,
        TransportError::WrongPeer { .. } => 2,
        TransportError::Connection { .. } => 1,
        _ => 0,
    };
    match known {
        Some(known) if rank(&known) >= rank(&new) => known,
        _ => new,
    }
}
