//! Access control against a hostile peer.
//!
//! The peer has a valid identity but no permissions, and sends raw frames instead of using the API. Each
//! attempt must be refused, counted and logged with the peer's id. As a control, an authorized peer sends the
//! same frames and must succeed, so a test cannot pass merely because a frame is malformed.

#[cfg(feature = "coordination")]
mod groups;
mod limits;
mod messages;
mod procedures;
mod replays;

use std::fmt::{Debug, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use macula::authorization::{Access, Forbidden, Gate, Object};
use macula::directory::Key;
use macula::{Node, NodeId, Realm};
use macula_proto::{Clock as _, Domain, Frame, FrameKind, SecretKey, SystemClock, seal, wire};
use macula_testkit::in_time;
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicTransport, ResetCode, StreamRx as _,
    StreamTx as _, Target, Transport as _,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Metadata};

use crate::support::loopback;

/// A gate that denies one node every action except those that start with an allowed prefix.
pub(crate) struct DenyGate {
    barred: NodeId,
    allowed: &'static [&'static str],
    /// Must be incremented after changing `also_barred`, to invalidate cached decisions.
    pub(crate) generation: AtomicU64,
    pub(crate) also_barred: Mutex<Option<NodeId>>,
}

impl DenyGate {
    pub(crate) fn new(barred: NodeId, allowed: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self { barred, allowed, generation: AtomicU64::new(1), also_barred: Mutex::default() })
    }

    fn decide(&self, forbidden: Forbidden) -> Result<(), Forbidden> {
        let is_barred = forbidden.peer == self.barred || *self.also_barred.lock() == Some(forbidden.peer);
        let is_excepted = self.allowed.iter().any(|prefix| forbidden.action.starts_with(prefix));
        if is_barred && !is_excepted { Err(forbidden) } else { Ok(()) }
    }
}

impl Gate for DenyGate {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.decide(access.forbidden())
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.decide(access.forbidden())
    }

    fn check_object(&self, peer: NodeId, realm: &Realm, object: Object<'_>) -> Result<(), Forbidden> {
        self.decide(Forbidden { peer, realm: realm.clone(), action: object.to_string() })
    }

    fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }
}

/// A node under test, with one hostile and one authorized peer connected to it.
pub(crate) struct Fixture {
    pub(crate) victim: Node,
    pub(crate) gate: Arc<DenyGate>,
    pub(crate) hostile: Peer,
    pub(crate) friend: Peer,
    log: LogCapture,
    _log_guard: DefaultGuard,
}

impl Fixture {
    /// Starts the nodes. The hostile peer may only perform actions that start with one of `allowed`.
    pub(crate) async fn new(allowed: &'static [&'static str]) -> Self {
        // While there is only one subscriber, another test's thread could disable a log statement for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let log = LogCapture::default();
        let log_guard = tracing::subscriber::set_default(log.clone());
        let hostile = SecretKey::from_seed([66; 32]);
        let gate = DenyGate::new(hostile.node_id(), allowed);
        // Run the node on this thread, so that the thread-local subscriber captures its log.
        let victim = loopback().name("victim").on_this_runtime();
        let victim = victim.gate(gate.clone()).start().await.unwrap();
        let hostile = Peer::connected(hostile, &victim).await;
        let friend = Peer::connected(SecretKey::from_seed([1; 32]), &victim).await;
        Self { victim, gate, hostile, friend, log, _log_guard: log_guard }
    }

    /// Asserts that the refusal of `action` was logged with the hostile peer's id, and that refusals were
    /// counted.
    pub(crate) fn assert_refused(&self, action: &str) {
        let id = self.hostile.id().to_string();
        let log = self.log.0.lock();
        let is_named = log.iter().any(|line| line.contains(&id) && line.contains(action));
        assert!(is_named, "no refusal of `{action}` by {id} in the log: {log:#?}");
        let metrics = self.victim.operator().metrics();
        let count = metrics.lines().find_map(|line| line.strip_prefix("macula_refusals_total "));
        assert!(count.is_some_and(|count| count != "0"), "{metrics}");
    }

    pub(crate) fn has_nonzero_metric(&self, metric: &str) -> bool {
        self.victim.operator().metrics().lines().any(|line| line.starts_with(metric) && !line.ends_with(" 0"))
    }
}

/// A minimal peer that consists of only a transport and a key.
pub(crate) struct Peer {
    pub(crate) transport: QuicTransport,
    pub(crate) secret: SecretKey,
    pub(crate) victim: NodeId,
    inbox: mpsc::Receiver<Frame>,
    _stop: tokio_util::sync::DropGuard,
}

/// Forwards lane frames and the first frame of each incoming stream to a channel.
struct FrameCollector(mpsc::Sender<Frame>);

impl Inbound<QuicTransport> for FrameCollector {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, frame: Frame) {
        let _ = self.0.try_send(frame);
    }

    async fn on_stream(
        &self,
        _from: NodeId,
        first: Frame,
        mut tx: <QuicTransport as macula_transport::Transport>::Tx,
        _rx: <QuicTransport as macula_transport::Transport>::Rx,
    ) {
        let _ = self.0.try_send(first);
        tx.reset(ResetCode::UNKNOWN);
    }
}

impl Peer {
    async fn connected(secret: SecretKey, victim: &Node) -> Self {
        let identity = Identity::from_secret(secret.clone());
        let config = QuicConfig::new(identity, "127.0.0.1:0".parse().unwrap());
        let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(8))).unwrap();
        let (sender, inbox) = mpsc::channel(1_024);
        let stop = CancellationToken::new();
        let serving = transport.clone();
        let stopped = stop.clone();
        tokio::spawn(async move { serving.serve(FrameCollector(sender), stopped).await });
        transport.connect(Target::Addr(victim.listen_addrs()[0])).await.unwrap();
        Self { transport, secret, victim: victim.node_id(), inbox, _stop: stop.drop_guard() }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.secret.node_id()
    }

    /// Sends a frame on a lane.
    pub(crate) async fn send(&self, lane: LaneId, frame: Frame) {
        self.transport.lane(self.victim, lane).await.unwrap().send(frame).await.unwrap();
    }

    /// Sends a frame on a new stream and returns the response, or `None` if the stream was reset.
    pub(crate) async fn ask(&self, frame: Frame) -> Option<Frame> {
        let asking = async {
            let (mut tx, mut rx) = self.transport.stream(self.victim, frame).await.unwrap();
            let _ = tx.finish();
            rx.recv().await.ok().flatten()
        };
        in_time("a response", asking).await
    }

    /// Waits for the next unsolicited frame of `kind` from the node under test.
    pub(crate) async fn recv_kind(&mut self, kind: FrameKind) -> Frame {
        let receiving = async {
            loop {
                let frame = self.inbox.recv().await.unwrap();
                if frame.kind() == kind {
                    return frame;
                }
            }
        };
        in_time("a matching frame", receiving).await
    }

    /// Waits for a frame that contains `secret`.
    pub(crate) async fn recv_containing(&mut self, secret: &str) {
        let receiving = async { while !contains_text(&self.inbox.recv().await.unwrap(), secret) {} };
        in_time("a matching frame", receiving).await;
    }

    /// Drains received frames, and returns whether one contains `secret`.
    pub(crate) fn has_received(&mut self, secret: &str) -> bool {
        std::iter::from_fn(|| self.inbox.try_recv().ok()).any(|frame| contains_text(&frame, secret))
    }

    /// Returns a directory record signed by this peer.
    pub(crate) fn record(&self, key: Key, value: &impl Message, sequence: u64) -> wire::Signed {
        let record = wire::DhtRecord {
            key: Bytes::copy_from_slice(key.as_bytes()),
            announcer: Some(self.transport.local().to_wire()),
            value: value.encode_to_vec().into(),
            sequence,
            issued_unix_ms: SystemClock::default().unix().0,
            ttl_ms: 3_600_000,
            ..wire::DhtRecord::default()
        };
        seal(&self.secret, Domain::RECORD, record.encode_to_vec().into())
    }

    /// Asks the node under test to store `record`. Returns the refusal code, or 0 on success.
    pub(crate) async fn announce(&self, record: wire::Signed) -> u32 {
        let store = wire::DhtStore { sender: None, records: vec![record] };
        let stored = self.ask(frame(FrameKind::DHT_STORE, &store, "")).await.unwrap();
        let stored: wire::DhtStored = stored.header().unwrap();
        stored.outcomes[0].refusal
    }
}

pub(crate) fn frame(kind: FrameKind, header: &impl Message, payload: &'static str) -> Frame {
    Frame::new(kind, header, Bytes::from_static(payload.as_bytes())).unwrap()
}

pub(crate) fn contains_text(frame: &Frame, secret: &str) -> bool {
    let all = [frame.header_slice(), &frame.payload()[..]].concat();
    all.windows(secret.len()).any(|bytes| bytes == secret.as_bytes())
}

/// A tracing subscriber that captures warnings and errors.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<String>>>);

impl tracing::Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }
    fn new_span(&self, _span: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _span: &Id, _values: &Record<'_>) {}
    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}
    fn event(&self, event: &Event<'_>) {
        struct Text(String);
        impl Visit for Text {
            fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
                write!(self.0, "{field}={value:?} ").unwrap();
            }
        }
        let mut text = Text(String::new());
        event.record(&mut text);
        self.0.lock().push(text.0);
    }
    fn enter(&self, _span: &Id) {}
    fn exit(&self, _span: &Id) {}
}
