//! Tests of requests that share a stream.

#![allow(clippy::unwrap_used, reason = "test support functions fail by panicking too")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::kademlia::{Findings, Request, Response};
use macula_dht::{Directory, DirectoryError, Watch};
use macula_proto::{Frame, Key, NodeId, Realm};
use macula_transport::memory::{Faults, MemoryConfig, MemoryTransport};
use macula_transport::{Inbound, LaneId, PeerEvent, StreamRx, StreamTx, Target, Transport};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::mesh::{Mesh, Node};

const KEYS: usize = 100;

fn key(number: usize) -> Key {
    Key::derive("pipelining", &Realm::default(), &number.to_string())
}

fn watch_all(node: &Node) -> Vec<Watch> {
    (0..KEYS).map(|number| node.kademlia.watch(key(number))).collect()
}

/// A peer without records that answers a limited number of requests on each stream.
#[derive(Clone)]
struct Peer {
    answers_max: usize,
    /// The keys of the watches that each stream has registered.
    streams: Arc<Mutex<Vec<Vec<Key>>>>,
}

impl Peer {
    /// Starts the peer, and a node that knows only this peer.
    async fn start(mesh: &Mesh, answers_max: usize) -> (Self, Node) {
        let peer = Self { answers_max, streams: Arc::default() };
        let transport = mesh.network.node(MemoryConfig::from(1));
        let contact = transport.local();
        let inbound = peer.clone();
        tokio::spawn(async move { transport.serve(inbound, CancellationToken::new()).await });
        let node = mesh.lone(2);
        node.kademlia.bootstrap(vec![Target::Contact(contact)]).await.unwrap();
        (peer, node)
    }

    fn watched(&self) -> BTreeSet<Key> {
        self.streams.lock().iter().flatten().copied().collect()
    }
}

impl Inbound<MemoryTransport> for Peer {
    fn on_peer(&self, _: PeerEvent) {}

    fn on_datagram(&self, _: NodeId, _: Frame) {}

    async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}

    async fn on_stream(
        &self,
        _: NodeId,
        first: Frame,
        mut tx: <MemoryTransport as Transport>::Tx,
        mut rx: <MemoryTransport as Transport>::Rx,
    ) {
        let mut frames = vec![first];
        while frames.len() < self.answers_max
            && let Some(frame) = rx.recv().await.unwrap()
        {
            frames.push(frame);
        }
        let watched_key = |frame: &Frame| match Request::from_frame(frame).unwrap() {
            (_, Request::Find(find)) => find.watch.map(|_| find.key),
            (_, other) => panic!("unexpected request: {other:?}"),
        };
        let keys: Vec<_> = frames.iter().filter_map(watched_key).collect();
        if !keys.is_empty() {
            self.streams.lock().push(keys);
        }
        for _ in frames {
            tx.send(Response::Found(Findings::default()).to_frame().unwrap()).await.unwrap();
        }
        tx.finish().unwrap();
        let _ = tx.closed().await;
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_lookups_share_streams() {
    let mesh = Mesh::new(1, Faults::lan());
    let (peer, node) = Peer::start(&mesh, usize::MAX).await;
    for watch in watch_all(&node) {
        watch.ready().await.unwrap();
    }
    let mut lengths: Vec<_> = peer.streams.lock().iter().map(Vec::len).collect();
    lengths.sort_unstable();
    assert_eq!(lengths, [KEYS - 64, 64]);
}

#[tokio::test(start_paused = true)]
async fn each_pipelined_lookup_gets_its_own_records() {
    let mesh = Mesh::new(2, Faults::lan());
    let holder = mesh.node(1).await;
    for number in 0..KEYS {
        holder.kademlia.announce(key(number), Bytes::from(number.to_string())).await.unwrap();
    }
    let reader = mesh.node(2).await;
    for (number, watch) in watch_all(&reader).iter().enumerate() {
        assert_eq!(watch.ready().await.unwrap().by(&holder.id).unwrap().value, number.to_string());
    }
    assert_eq!(holder.kademlia.metrics().watches_held.get(), KEYS as i64);
    assert_eq!(reader.kademlia.metrics().requests_failed.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn peer_without_pipelining_gets_the_unanswered_requests_again() {
    let mesh = Mesh::new(3, Faults::lan());
    let (peer, node) = Peer::start(&mesh, 1).await;
    let started = Instant::now();
    for watch in watch_all(&node) {
        watch.ready().await.unwrap();
    }
    assert_eq!(peer.watched(), (0..KEYS).map(key).collect());
    assert_eq!(node.kademlia.metrics().requests_failed.get(), 0);
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn burst_of_lookups_is_answered_in_full() {
    let mesh = Mesh::new(5, Faults::lan());
    let holder = mesh.node(1).await;
    let reader = mesh.node(2).await;
    let watches: Vec<_> = (0..2_000).map(|number| reader.kademlia.watch(key(number))).collect();
    for watch in &watches {
        watch.ready().await.unwrap();
    }
    assert_eq!(reader.kademlia.metrics().requests_failed.get(), 0);
    assert_eq!(holder.kademlia.metrics().overloads.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_requests_on_a_stream_fail_with_their_peer() {
    let mesh = Mesh::new(4, Faults::lan());
    let peer = mesh.node(1).await;
    let node = mesh.node(2).await;
    mesh.network.pause(peer.id);
    for watch in watch_all(&node) {
        assert!(matches!(watch.ready().await, Err(DirectoryError::Unreachable { .. })));
    }
}
