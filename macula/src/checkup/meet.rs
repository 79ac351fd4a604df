//! Connects to other nodes, and asks them what time it is.

use std::time::Duration;

use macula_dht::kademlia::{Find, Request, Response};
use macula_proto::{Capabilities, Clock as _, NodeId, SystemClock, UnixMillis};
use macula_transport::{
    PeerInfo, QuicTransport, StreamRx as _, StreamTx as _, Target, Transport as _, TransportError,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Other members that are tried: enough to tell a fault of this machine from one of theirs.
pub(super) const MET_MAX: usize = 8;

/// An answer to a question may take so long.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// QUIC looks for the largest packet that gets through while others are sent. It has so long before the smallest one counts as that.
const SEARCH_MAX: Duration = Duration::from_secs(2);
const SEARCH_STEP: Duration = Duration::from_millis(50);

/// The payload of the smallest packet that every path of QUIC carries (RFC 9000 §14), in bytes.
pub(super) const MTU_MIN: u16 = 1_200;

/// Another node, as it was met.
#[derive(Clone, Debug)]
pub(super) struct PeerReport {
    /// What people know it by.
    pub(super) name: String,
    pub(super) outcome: Result<PeerFacts, TransportError>,
}

/// What there is to know of a node that answered.
#[derive(Clone, Debug)]
pub(super) struct PeerFacts {
    pub(super) rtt: Duration,
    pub(super) mtu: Option<u16>,
    /// How far its clock is ahead of this machine's, in milliseconds; `None` if it does not say.
    pub(super) ahead_ms: Option<i64>,
    /// Its software.
    pub(super) build: String,
}

/// Connects to all of them at once.
pub(super) async fn meet(transport: &QuicTransport, nodes: Vec<(String, Target)>) -> Vec<PeerReport> {
    let mut meetings = JoinSet::new();
    for (place, (name, target)) in nodes.into_iter().take(MET_MAX).enumerate() {
        let transport = transport.clone();
        meetings.spawn(async move {
            let outcome = match transport.connect(target).await {
                Ok(peer) => Ok(question(&transport, &peer).await),
                Err(error) => Err(error),
            };
            (place, PeerReport { name, outcome })
        });
    }
    let mut met = meetings.join_all().await;
    met.sort_by_key(|(place, _)| *place);
    met.into_iter().map(|(_, met)| met).collect()
}

/// Asks a connected node for the time until it is known what the path carries.
pub(super) async fn question(transport: &QuicTransport, peer: &PeerInfo) -> PeerFacts {
    let begun = Instant::now();
    let mut ahead_ms = None;
    let mut quickest = Duration::MAX;
    let mtu = loop {
        let asked = Instant::now();
        let answer = timeout(ANSWER_MAX, time_at(transport, peer.id)).await.ok().flatten();
        let took = asked.elapsed();
        let own = SystemClock::default().unix();
        // Of several answers the quickest one is the most exact.
        if let Some(theirs) = answer.filter(|_| took < quickest) {
            let halfway = i64::try_from(took.as_millis() / 2).unwrap_or(i64::MAX);
            (ahead_ms, quickest) = (Some(difference(theirs, own).saturating_add(halfway)), took);
        }
        let mtu = transport.path_mtu(&peer.id);
        if answer.is_none() || mtu.is_none_or(|mtu| mtu > MTU_MIN) || begun.elapsed() >= SEARCH_MAX {
            break mtu;
        }
        sleep(SEARCH_STEP).await;
    };
    // Nodes of the first release call themselves by the same version, and can do less.
    let is_older = !peer.capabilities.contains(Capabilities::CURRENT);
    let build = format!("{}{}", peer.agent, if is_older { " (an older build)" } else { "" });
    PeerFacts { rtt: peer.rtt, mtu, ahead_ms, build }
}

/// Answers of the directory say what time it is for the sender. Nodes of the first release leave that out.
async fn time_at(transport: &QuicTransport, peer: NodeId) -> Option<UnixMillis> {
    let find = Find { key: peer.into(), records: false, watch: None, after: None };
    let request = Request::Find(find).to_frame(&transport.local()).ok()?;
    let (mut tx, mut rx) = transport.stream(peer, request).await.ok()?;
    tx.finish().ok()?;
    match Response::from_frame(&rx.recv().await.ok()??).ok()? {
        Response::Found(found) => Some(found.unix).filter(|unix| unix.0 != 0),
        _ => None,
    }
}

fn difference(theirs: UnixMillis, own: UnixMillis) -> i64 {
    i64::try_from(i128::from(theirs.0) - i128::from(own.0)).unwrap_or(i64::MAX)
}
