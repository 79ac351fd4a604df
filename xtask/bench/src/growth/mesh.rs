//! Marginal costs of members, directory records and watches.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::KademliaConfig;
use macula_dht::kademlia::{
    DhtMetrics, Effect, Find, Node, Now, Op, Quotas, RecordBody, ReplyTo, Request, SignedRecord,
};
use macula_membership::{Effects, Machine, MachineParts, SwimConfig, SwimMetrics, SyncMessage, Tags};
use macula_proto::{
    AllowAll, Contact, Domain, Key, NodeId, PublicKey, Realm, SecretKey, Signature, Timestamp, UnixMillis,
    Verifier,
};

use super::AddOne;

/// The fixed time used throughout.
const NOW: Now = Now { at: Timestamp::ZERO, unix: UnixMillis(1_800_000_000_000) };

/// Accepts every signature, since verification has a constant cost that would dominate the measurement.
struct AcceptAll;

impl Verifier for AcceptAll {
    fn verify(&self, _: &PublicKey, _: Domain, _: &[u8], _: &Signature) -> bool {
        true
    }
}

fn key(number: u32) -> SecretKey {
    let mut seed = [0; 32];
    seed[..4].copy_from_slice(&number.to_be_bytes());
    SecretKey::from_seed(seed)
}

fn contact(id: NodeId) -> Contact {
    Contact::new(id, SocketAddr::from(([127, 0, 0, 1], 4_000)))
}

fn member(number: u32, metrics: &SwimMetrics) -> Machine {
    let key = key(number);
    let parts = MachineParts {
        config: SwimConfig { members_max: 1_000_000, ..SwimConfig::default() },
        contact: contact(key.node_id()),
        tags: Tags::default(),
        incarnation_min: Default::default(),
        signer: Arc::new(key),
        verifier: Arc::new(AcceptAll),
        metrics: metrics.clone(),
        unix: NOW.unix,
        seed: number.into(),
    };
    Machine::new(parts, NOW.at)
}

/// Returns the sync message in which `member` reports its own state.
fn self_report(member: &mut Machine) -> SyncMessage {
    let requester = NodeId::from_bytes([0; 32]);
    let wants = vec![member.id()];
    let question = SyncMessage::Exchange { updates: Vec::new(), wants, last: true };
    let mut answers = Vec::new();
    member.on_sync(NOW.at, requester, &question, &mut answers, &mut Effects::new());
    answers.pop().expect("a member reports its own state")
}

pub(super) fn members() -> AddOne {
    let metrics = SwimMetrics::default();
    let mut me = member(0, &metrics);
    Box::new(move |number| {
        let mut stays = member(2 * number + 1, &metrics);
        let mut leaves = member(2 * number + 2, &metrics);
        let mut reports =
            vec![(stays.id(), self_report(&mut stays)), (leaves.id(), self_report(&mut leaves))];
        leaves.leave(NOW.at, &mut Effects::new());
        reports.push((leaves.id(), self_report(&mut leaves)));
        for (from, self_report) in &reports {
            me.on_sync(NOW.at, *from, self_report, &mut Vec::new(), &mut Effects::new());
        }
    })
}

/// The Kademlia state of a node without peers.
struct Directory {
    node: Node,
    effects: Vec<Effect>,
}

impl Directory {
    fn new() -> Self {
        let quotas = Quotas {
            per_announcer: usize::MAX,
            records: usize::MAX,
            bytes: usize::MAX,
            watches_per_peer: usize::MAX,
            watches: usize::MAX,
            ..Quotas::default()
        };
        let key = key(0);
        let config = KademliaConfig { quotas, ..KademliaConfig::default() };
        let local = contact(key.node_id());
        let metrics = DhtMetrics::default();
        let signer = Arc::new(key);
        let verifier = Arc::new(AcceptAll);
        let node = Node::new(NOW, local, config, signer, verifier, Arc::new(AllowAll), metrics, 1);
        Self { node, effects: Vec::new() }
    }

    /// Runs `work` on the node and discards the resulting effects.
    fn work(&mut self, work: impl FnOnce(&mut Node, &mut Vec<Effect>)) {
        work(&mut self.node, &mut self.effects);
        self.effects.clear();
    }

    fn handle(&mut self, from: &Contact, request: Request) {
        self.work(|node, out| node.on_request(NOW, from.id, Some(from.clone()), request, ReplyTo(0), out));
    }
}

fn record_key(name: &str) -> Key {
    Key::derive("growth", &Realm::default(), name)
}

pub(super) fn announced() -> AddOne {
    let mut directory = Directory::new();
    let guest = record_key("guest");
    Box::new(move |number| {
        let key = record_key(&number.to_string());
        directory.work(|node, out| node.announce(NOW, Op(0), key, Bytes::from_static(b"here"), out));
        directory.work(|node, out| node.announce(NOW, Op(0), guest, Bytes::from_static(b"here"), out));
        directory.work(|node, out| node.withdraw(NOW, Op(0), guest, out));
    })
}

pub(super) fn held() -> AddOne {
    let mut directory = Directory::new();
    let announcer = key(1);
    let from = contact(announcer.node_id());
    Box::new(move |number| {
        let body = RecordBody {
            key: record_key(&number.to_string()),
            announcer: from.clone(),
            value: Bytes::from_static(b"here"),
            sequence: 1,
            issued: NOW.unix,
            ttl: Duration::from_secs(3_600),
            withdrawn: false,
            lasting: false,
            life: 0,
        };
        let record = SignedRecord::sign(&announcer, body).envelope().clone();
        directory.handle(&from, Request::Store(vec![record]));
    })
}

pub(super) fn watched() -> AddOne {
    let mut directory = Directory::new();
    let guest = record_key("guest");
    Box::new(move |number| {
        let key = record_key(&number.to_string());
        directory.work(|node, out| node.watch(NOW, key, out));
        directory.work(|node, out| node.watch(NOW, guest, out));
        directory.work(|node, _| node.unwatch(&guest));
    })
}

pub(super) fn watchers() -> AddOne {
    let mut directory = Directory::new();
    let from = contact(key(1).node_id());
    Box::new(move |number| {
        let key = record_key(&number.to_string());
        let watch = Some(Duration::from_secs(60));
        let find = Find { key, records: true, watch, after: None };
        directory.handle(&from, Request::Find(find));
    })
}
