//! A hostile node against real ones: it has a key that proves who it is, speaks the wire by itself and not by our API, and is allowed
//! nothing. Whatever it tries is refused, counted, and in the log with its id. A friend that does the same is let through, so that a test
//! cannot pass because the attack is no good.

#[cfg(feature = "coordination")]
mod groups;
mod limits;
mod messages;
mod procedures;
mod replays;

use std::fmt::{Debug, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use macula::{Access, Forbidden, Gate, Key, Node, NodeId, Object, Realm};
use macula_proto::{Clock as _, Domain, Frame, FrameKind, SecretKey, SystemClock, seal, wire};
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

/// Longer than anything here takes.
const PATIENCE: Duration = Duration::from_secs(10);

/// Lets one node do nothing but what begins with certain words.
pub(crate) struct Guard {
    barred: NodeId,
    but: &'static [&'static str],
    /// Another number, and another friend may be barred.
    pub(crate) generation: AtomicU64,
    pub(crate) also_barred: Mutex<Option<NodeId>>,
}

impl Guard {
    pub(crate) fn new(barred: NodeId, but: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self { barred, but, generation: AtomicU64::new(1), also_barred: Mutex::default() })
    }

    fn judge(&self, forbidden: Forbidden) -> Result<(), Forbidden> {
        let is_barred = forbidden.peer == self.barred || *self.also_barred.lock() == Some(forbidden.peer);
        let is_excepted = self.but.iter().any(|words| forbidden.action.starts_with(words));
        if is_barred && !is_excepted { Err(forbidden) } else { Ok(()) }
    }
}

impl Gate for Guard {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.judge(access.forbidden())
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.judge(access.forbidden())
    }

    fn check_object(&self, peer: NodeId, realm: &Realm, object: Object<'_>) -> Result<(), Forbidden> {
        self.judge(Forbidden { peer, realm: realm.clone(), action: object.to_string() })
    }

    fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }
}

/// A node of ours, and two that are connected to it.
pub(crate) struct Scene {
    pub(crate) victim: Node,
    pub(crate) guard: Arc<Guard>,
    pub(crate) hostile: Peer,
    pub(crate) friend: Peer,
    log: Log,
    _heard: DefaultGuard,
}

impl Scene {
    /// The hostile node may do nothing but what begins `but` so.
    pub(crate) async fn new(but: &'static [&'static str]) -> Self {
        let log = Log::default();
        let heard = tracing::subscriber::set_default(log.clone());
        let hostile = SecretKey::from_seed([66; 32]);
        let guard = Guard::new(hostile.node_id(), but);
        // All of it on this thread, so that the log is heard.
        let victim = Node::builder().name("victim").listen("127.0.0.1:0").on_this_runtime();
        let victim = victim.gate(guard.clone()).start().await.unwrap();
        let hostile = Peer::connected(hostile, &victim).await;
        let friend = Peer::connected(SecretKey::from_seed([1; 32]), &victim).await;
        Self { victim, guard, hostile, friend, log, _heard: heard }
    }

    /// The log names the hostile node and what it was refused, and it was counted.
    pub(crate) fn assert_refused(&self, action: &str) {
        let id = self.hostile.id().to_string();
        let log = self.log.0.lock();
        let is_named = log.iter().any(|line| line.contains(&id) && line.contains(action));
        assert!(is_named, "nothing about `{action}` of {id} in {log:#?}");
        let metrics = self.victim.metrics();
        let count = metrics.lines().find_map(|line| line.strip_prefix("macula_refusals_total "));
        assert!(count.is_some_and(|count| count != "0"), "{metrics}");
    }

    pub(crate) fn counts(&self, metric: &str) -> bool {
        self.victim.metrics().lines().any(|line| line.starts_with(metric) && !line.ends_with(" 0"))
    }
}

/// A node that consists of a transport and a key.
pub(crate) struct Peer {
    pub(crate) transport: QuicTransport,
    pub(crate) secret: SecretKey,
    pub(crate) victim: NodeId,
    heard: mpsc::Receiver<Frame>,
    _stop: tokio_util::sync::DropGuard,
}

/// Takes note of every frame.
struct Ears(mpsc::Sender<Frame>);

impl Inbound<QuicTransport> for Ears {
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
        let (ears, heard) = mpsc::channel(1_024);
        let stop = CancellationToken::new();
        let serving = transport.clone();
        let stopped = stop.clone();
        tokio::spawn(async move { serving.serve(Ears(ears), stopped).await });
        transport.connect(Target::Addr(victim.listen_addrs()[0])).await.unwrap();
        Self { transport, secret, victim: victim.node_id(), heard, _stop: stop.drop_guard() }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.secret.node_id()
    }

    /// Sends a frame on a lane.
    pub(crate) async fn tell(&self, lane: LaneId, frame: Frame) {
        self.transport.lane(self.victim, lane).await.unwrap().send(frame).await.unwrap();
    }

    /// Sends a frame on a stream of its own. `None`: the stream was reset.
    pub(crate) async fn ask(&self, frame: Frame) -> Option<Frame> {
        let asking = async {
            let (mut tx, mut rx) = self.transport.stream(self.victim, frame).await.unwrap();
            let _ = tx.finish();
            rx.recv().await.ok().flatten()
        };
        tokio::time::timeout(PATIENCE, asking).await.unwrap()
    }

    /// The next frame of a kind that the victim sends by itself.
    pub(crate) async fn hears(&mut self, kind: FrameKind) -> Frame {
        let hearing = async {
            loop {
                let frame = self.heard.recv().await.unwrap();
                if frame.kind() == kind {
                    return frame;
                }
            }
        };
        tokio::time::timeout(PATIENCE, hearing).await.unwrap()
    }

    /// Waits for a frame that holds these bytes.
    pub(crate) async fn hears_of(&mut self, secret: &str) {
        let hearing = async { while !holds(&self.heard.recv().await.unwrap(), secret) {} };
        tokio::time::timeout(PATIENCE, hearing).await.unwrap();
    }

    /// Whether a frame has come that holds these bytes.
    pub(crate) fn has_heard(&mut self, secret: &str) -> bool {
        std::iter::from_fn(|| self.heard.try_recv().ok()).any(|frame| holds(&frame, secret))
    }

    /// A record of this node for the directory, as it was signed so many milliseconds ago.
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

    /// Has the victim store a record. Returns why it does not; 0: it does.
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

pub(crate) fn holds(frame: &Frame, secret: &str) -> bool {
    let all = [frame.header_slice(), &frame.payload()[..]].concat();
    all.windows(secret.len()).any(|bytes| bytes == secret.as_bytes())
}

/// Keeps the warnings of one thread.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl tracing::Subscriber for Log {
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
