//! Discovery of nodes on the local network through multicast beacons.
//!
//! [`MulticastDiscovery`] announces the local node and publishes the addresses that it discovers in
//! [`MulticastPeers`], where the [`Joiner`](crate::Joiner) picks them up. [`query`] lists nearby nodes without
//! starting a local node.
//!
//! A beacon is only a hint: its sender is authenticated in the handshake, just like a seed. On the loopback
//! interface, only nodes run by the same user discover each other, so that unrelated experiments on one
//! machine stay separate.

mod beacon;
mod schedule;
mod sockets;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula_proto::{Clock, RateLimit, RateLimiter, Realm, Timestamp};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::beacon::{BEACON_BYTES_MAX, scopes};
pub use self::beacon::{Beacon, Scope};
use self::schedule::BeaconSchedule;
use self::sockets::BeaconSockets;
use crate::PeerSources;
pub use crate::peer_sources::MulticastPeers;

/// Time to wait for replies to the first beacon or to a query.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which the sockets are reopened, to pick up new interfaces and networks.
const REOPEN_INTERVAL: Duration = Duration::from_secs(300);

/// Delay before the sockets are reopened after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Rate limit for reading datagrams. The kernel drops the excess once its buffer is full.
const RECEIVE_RATE: RateLimit = RateLimit::per(100, Duration::from_secs(1));

/// Maximum time between checks of whether the node still has peers.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The settings that determine which nodes discover each other.
#[derive(Clone, Debug)]
pub struct MulticastConfig {
    /// The IP address that the node listens on. It determines which interfaces are used for multicast.
    pub listen: IpAddr,
    /// The node's ALPN protocols. Two nodes discover each other only if they have a protocol in common.
    pub alpn: Vec<String>,
    /// The node's realms. In an open mesh, two nodes discover each other only if they have a realm in common.
    pub realms: Vec<Realm>,
}

/// The current state of the node that [`MulticastDiscovery`] announces.
pub trait LocalNode: Send + Sync + 'static {
    /// Returns the id that identifies this process in the membership protocol.
    fn instance(&self) -> u64;

    /// Returns the UDP port that the node listens on.
    fn port(&self) -> u16;

    /// Returns the addresses that the node advertises to its peers.
    fn advertised_addrs(&self) -> Vec<SocketAddr>;

    /// Returns the fingerprints of the trusted certificate authorities. The list is empty in an open mesh.
    fn authorities(&self) -> Vec<[u8; 32]>;

    /// Returns whether the process with this instance id is a known member.
    fn is_member(&self, instance: u64) -> bool;

    /// Returns whether the node knows no other member.
    fn is_alone(&self) -> bool;

    /// Returns whether the node has left its mesh, in which case it sends no beacons.
    fn has_left(&self) -> bool;
}

#[deprecated(since = "0.2.0", note = "use `MulticastPeers`")]
#[doc(hidden)]
pub type NearbyNodes = MulticastPeers;

#[derive(Debug, Default)]
pub(crate) struct NearbyState {
    pub(crate) addrs: Mutex<BTreeSet<SocketAddr>>,
    pub(crate) is_awaited: AtomicBool,
    pub(crate) received: AtomicU64,
    pub(crate) failure: Mutex<Option<String>>,
}

/// The task that announces a node on the local network and discovers others.
pub struct MulticastDiscovery<N> {
    config: MulticastConfig,
    node: N,
    sources: PeerSources,
    clock: Arc<dyn Clock>,
    user_scope: String,
    rng_seed: u64,
}

macula_proto::opaque_debug!(MulticastDiscovery<N>);

impl<N: LocalNode> MulticastDiscovery<N> {
    /// Creates the task, which publishes its results in `sources`. `rng_seed` initializes the beacon jitter.
    pub fn new(
        config: MulticastConfig,
        node: N,
        sources: PeerSources,
        clock: Arc<dyn Clock>,
        rng_seed: u64,
    ) -> Self {
        let user_scope = user_scope(config.listen);
        Self { config, node, sources, clock, user_scope, rng_seed }
    }

    /// Sends and receives beacons until `stop` is cancelled. Socket errors are logged once and retried.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut schedule = BeaconSchedule::new(self.clock.now(), self.rng_seed);
        let mut has_warned = false;
        loop {
            let error = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = sleep(REOPEN_INTERVAL) => continue,
                error = self.exchange_beacons(&mut schedule) => error,
            };
            self.stop_awaiting_replies();
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "cannot look for nodes on the local network; will keep retrying silently");
            }
            *self.state().failure.lock() = Some(error.to_string());
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Opens the sockets and uses them until one fails.
    async fn exchange_beacons(&self, schedule: &mut BeaconSchedule) -> io::Error {
        let sockets = match BeaconSockets::open(self.config.listen, &self.node.advertised_addrs()) {
            Ok(sockets) => sockets,
            Err(error) => return error,
        };
        *self.state().failure.lock() = None;
        let opened = self.clock.now();
        let mut buffer = [0; BEACON_BYTES_MAX];
        let mut limiter = RateLimiter::default();
        loop {
            let now = self.clock.now();
            if schedule.poll(now, self.node.is_alone())
                && !self.node.has_left()
                && let Err(error) = sockets.send(&self.beacon().encode()).await
            {
                return error;
            }
            self.publish_addrs(schedule, now);
            let mut next = schedule.deadline(now).min(now + POLL_INTERVAL_MAX);
            let reply_deadline = opened + REPLY_TIMEOUT;
            if reply_deadline <= now {
                self.stop_awaiting_replies();
            } else {
                next = next.min(reply_deadline);
            }
            let pause = limiter.delay(RECEIVE_RATE, now);
            if let Some(pause) = pause {
                next = next.min(now + pause);
            }
            tokio::select! {
                () = sleep(next.since(now).max(Duration::from_millis(10))) => {}
                datagram = sockets.recv(&mut buffer), if pause.is_none() => match datagram {
                    Ok((length, from)) => {
                        limiter.charge(RECEIVE_RATE, 1, self.clock.now());
                        self.on_beacon(schedule, from, &buffer[..length]);
                    }
                    Err(error) => return error,
                },
            }
        }
    }

    fn beacon(&self) -> Beacon {
        Beacon {
            instance: self.node.instance(),
            port: self.node.port(),
            is_alone: self.node.is_alone(),
            is_query: false,
            scopes: self.scopes(),
        }
    }

    /// Computes the node's scopes. They are not cached, because the trusted authorities can change.
    fn scopes(&self) -> Vec<Scope> {
        scopes(&self.config.alpn, &self.config.realms, &self.node.authorities(), &self.user_scope)
    }

    fn on_beacon(&self, schedule: &mut BeaconSchedule, from: SocketAddr, bytes: &[u8]) {
        let Some(beacon) = Beacon::decode(bytes) else { return };
        let own = self.scopes();
        if beacon.instance == self.node.instance() || !beacon.scopes.iter().any(|scope| own.contains(scope)) {
            return;
        }
        self.state().received.fetch_add(1, Relaxed);
        let now = self.clock.now();
        let mut at = from;
        at.set_port(beacon.port);
        if beacon.is_query {
            schedule.on_query(now);
        } else if self.node.is_member(beacon.instance) {
            schedule.on_member(now);
        } else {
            tracing::debug!(%at, is_alone = beacon.is_alone, "received a beacon from a non-member");
            schedule.on_non_member(now, at, beacon.instance, beacon.is_alone, self.node.is_alone());
        }
    }

    /// Updates the addresses to dial, and wakes the join loop if they changed.
    fn publish_addrs(&self, schedule: &mut BeaconSchedule, now: Timestamp) {
        let due = BTreeSet::from_iter(schedule.addrs_to_dial(now, |instance| self.node.is_member(instance)));
        let mut addrs = self.state().addrs.lock();
        if *addrs != due {
            *addrs = due;
            drop(addrs);
            self.sources.changed.notify_one();
        }
    }

    fn stop_awaiting_replies(&self) {
        if self.state().is_awaited.swap(false, Relaxed) {
            self.sources.changed.notify_one();
        }
    }

    fn state(&self) -> &NearbyState {
        &self.sources.nearby.0
    }
}

/// Asks the nodes on the local network to announce themselves, and returns the addresses received within a
/// second.
///
/// Only nodes that match `config` and `authorities` reply. Usually only one or two members of each mesh
/// reply.
///
/// # Errors
/// Fails if the multicast sockets cannot be opened or used.
pub async fn query(config: &MulticastConfig, authorities: &[[u8; 32]]) -> io::Result<BTreeSet<SocketAddr>> {
    let sockets = BeaconSockets::open(config.listen, &[])?;
    let scopes = scopes(&config.alpn, &config.realms, authorities, &user_scope(config.listen));
    // The port of a query is never dialed, but must not be 0.
    let query = Beacon { instance: rand::random(), port: 1, is_alone: true, is_query: true, scopes };
    sockets.send(&query.encode()).await?;
    let mut buffer = [0; BEACON_BYTES_MAX];
    let mut addrs = BTreeSet::new();
    let receive = async {
        loop {
            let (length, mut from) = match sockets.recv(&mut buffer).await {
                Ok(datagram) => datagram,
                Err(error) => break error,
            };
            let Some(beacon) = Beacon::decode(&buffer[..length]) else { continue };
            if !beacon.is_query && beacon.scopes.iter().any(|scope| query.scopes.contains(scope)) {
                from.set_port(beacon.port);
                addrs.insert(from);
            }
        }
    };
    let error = timeout(REPLY_TIMEOUT, receive).await;
    error.map_or(Ok(addrs), Err)
}

/// Returns a string that identifies the current user if `listen` is a loopback address, and an empty string
/// otherwise.
///
/// This keeps the nodes of different users, or of containers that share the host's network, from joining each
/// other by accident.
fn user_scope(listen: IpAddr) -> String {
    if !listen.to_canonical().is_loopback() {
        return String::new();
    }
    crate::sys::user_identity()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_is_scoped_to_the_user() {
        for (listen, has_user) in [("[::]", false), ("192.0.2.1", false), ("127.0.0.1", true)] {
            let listen: SocketAddr = format!("{listen}:0").parse().unwrap();
            assert_eq!(!user_scope(listen.ip()).is_empty(), has_user, "{listen}");
        }
    }
}
