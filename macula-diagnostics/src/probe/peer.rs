//! Measurement of the round-trip time, path MTU and clock offset of other nodes.

use std::time::Duration;

use macula_dht::kademlia::{Find, Request, Response};
use macula_proto::erase::boxed;
use macula_proto::{Capabilities, Clock as _, NodeId, SystemClock, UnixMillis};
use macula_transport::tasks::TaskSet;
use macula_transport::{
    PathKind, PeerInfo, QuicTransport, StreamRx as _, StreamTx as _, Target, Transport as _,
};
use tokio::time::{Instant, sleep, timeout};

use crate::checkup::network::MTU_MIN;
use crate::checkup::{PeerFacts, PeerReport};

/// Maximum number of nodes to probe. This is enough to distinguish a local fault from a remote one.
pub const PROBED_MAX: usize = 8;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for QUIC's MTU discovery, which only makes progress while packets are being sent.
const MTU_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between the requests that keep MTU discovery going.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// Connects to the first [`PROBED_MAX`] of the named nodes concurrently, and returns their reports in order.
pub async fn probe_all(transport: &QuicTransport, nodes: Vec<(String, Target)>) -> Vec<PeerReport> {
    let mut probes = TaskSet::default();
    for (index, (name, target)) in nodes.into_iter().take(PROBED_MAX).enumerate() {
        let transport = transport.clone();
        probes.spawn(boxed(async move {
            let outcome = match transport.connect(target).await {
                Ok(peer) => Ok(probe(&transport, &peer).await),
                Err(error) => Err(error),
            };
            (index, PeerReport { name, outcome })
        }));
    }
    let mut reports = probes.join_all().await;
    macula_proto::sort::by_key(&mut reports, |(index, _)| *index);
    reports.into_iter().map(|(_, report)| report).collect()
}

/// Measures a connected peer by requesting its time repeatedly until the path MTU is known.
pub async fn probe(transport: &QuicTransport, peer: &PeerInfo) -> PeerFacts {
    let started = Instant::now();
    let mut clock_ahead_ms = None;
    let mut fastest = Duration::MAX;
    let mtu = loop {
        let sent = Instant::now();
        let peer_time = timeout(RESPONSE_TIMEOUT, request_time(transport, peer.id)).await.ok().flatten();
        let elapsed = sent.elapsed();
        let local_time = SystemClock::default().unix();
        // The fastest round trip gives the most accurate offset.
        if let Some(peer_time) = peer_time.filter(|_| elapsed < fastest) {
            let one_way_ms = i64::try_from(elapsed.as_millis() / 2).unwrap_or(i64::MAX);
            clock_ahead_ms = Some(difference_ms(peer_time, local_time).saturating_add(one_way_ms));
            fastest = elapsed;
        }
        // Relayed and tunnelled connections have a fixed packet size, which says nothing about the network.
        let is_direct = transport.path_to(&peer.id).is_some_and(|path| path.kind == PathKind::Direct);
        let mtu = transport.path_mtu(&peer.id).filter(|_| is_direct);
        if peer_time.is_none()
            || mtu.is_none_or(|mtu| mtu > MTU_MIN)
            || started.elapsed() >= MTU_DISCOVERY_TIMEOUT
        {
            break mtu;
        }
        sleep(REQUEST_INTERVAL).await;
    };
    // A build of the first release reports the same version number as this one, so detect it by its missing
    // capabilities.
    let is_older = !peer.capabilities.contains(Capabilities::CURRENT);
    let build = format!("{}{}", peer.agent, if is_older { " (an older build)" } else { "" });
    PeerFacts { rtt: peer.rtt, mtu, clock_ahead_ms, build }
}

/// Reads the peer's wall clock from a directory response. Returns `None` if the request fails, or if the peer
/// runs the first release, which does not report its time.
async fn request_time(transport: &QuicTransport, peer: NodeId) -> Option<UnixMillis> {
    let find = Find { key: peer.into(), records: false, watch: None, after: None };
    let request = Request::Find(find).to_frame(&transport.local()).ok()?;
    let (mut tx, mut rx) = transport.stream(peer, request).await.ok()?;
    tx.finish().ok()?;
    match Response::from_frame(&rx.recv().await.ok()??).ok()? {
        Response::Found(found) => Some(found.unix).filter(|unix| unix.0 != 0),
        _ => None,
    }
}

fn difference_ms(peer: UnixMillis, local: UnixMillis) -> i64 {
    i64::try_from(i128::from(peer.0) - i128::from(local.0)).unwrap_or(i64::MAX)
}
