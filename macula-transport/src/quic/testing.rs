//! Test nodes that use real loopback sockets and record the events they receive.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Contact, Frame, FrameKind, NodeId, SecretKey, wire};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::identity::{CertificateKey, certificate_params};
use crate::{
    AddressBook, CloseReason, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport,
    QuicTx, ResetCode, StreamError, StreamRx as _, StreamTx as _, Transport as _, Trust,
};

/// Timeout for all waits, long enough that only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Capacity of a node's event channel, larger than any test needs.
const SEEN_MAX: usize = 65_536;

#[derive(Debug)]
pub(crate) enum Seen {
    Up(NodeId),
    Down(NodeId, CloseReason),
    Datagram(Frame),
    Lane(LaneId, Frame),
    StreamEnd(Result<(), StreamError>),
}

pub(crate) struct Node {
    pub(crate) transport: QuicTransport,
    pub(crate) book: Arc<AddressBook>,
    seen: Mutex<mpsc::Receiver<Seen>>,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

/// A handler that echoes streams and records all other traffic.
struct Recorder {
    seen: mpsc::Sender<Seen>,
    lane_pause: Duration,
}

impl Inbound<QuicTransport> for Recorder {
    fn on_peer(&self, event: PeerEvent) {
        let _ = self.seen.try_send(match event {
            PeerEvent::Up(info) => Seen::Up(info.id),
            PeerEvent::Down { id, reason } => Seen::Down(id, reason),
        });
    }

    fn on_datagram(&self, _from: NodeId, frame: Frame) {
        let _ = self.seen.try_send(Seen::Datagram(frame));
    }

    async fn on_lane(&self, _from: NodeId, lane: LaneId, frame: Frame) {
        tokio::time::sleep(self.lane_pause).await;
        let _ = self.seen.try_send(Seen::Lane(lane, frame));
    }

    async fn on_stream(&self, _from: NodeId, first: Frame, mut tx: QuicTx, mut rx: QuicRx) {
        let mut next = Ok(Some(first));
        let end = loop {
            match next {
                Ok(Some(frame)) => {
                    if let Err(error) = tx.send(frame).await {
                        break Err(error);
                    }
                }
                Ok(None) => break tx.finish(),
                Err(error) => break Err(error),
            }
            next = rx.recv().await;
        };
        let _ = self.seen.try_send(Seen::StreamEnd(end));
    }
}

pub(crate) fn config() -> QuicConfig {
    config_of(Identity::generate())
}

pub(crate) fn config_of(identity: Identity) -> QuicConfig {
    QuicConfig::new(identity, "127.0.0.1:0".parse().unwrap())
}

pub(crate) fn start(config: QuicConfig) -> Node {
    start_slow(config, Duration::ZERO)
}

/// Starts a node whose handler sleeps for `lane_pause` on each lane frame.
pub(crate) fn start_slow(config: QuicConfig, lane_pause: Duration) -> Node {
    let book = Arc::new(AddressBook::new(100));
    let transport = QuicTransport::bind(config, book.clone()).unwrap();
    let (seen, receiver) = mpsc::channel(SEEN_MAX);
    let stop = CancellationToken::new();
    let serving = tokio::spawn(boxed({
        let transport = transport.clone();
        let stop = stop.clone();
        async move { transport.serve(Recorder { seen, lane_pause }, stop).await }
    }));
    Node { transport, book, seen: Mutex::new(receiver), stop, serving }
}

impl Node {
    pub(crate) fn id(&self) -> NodeId {
        self.transport.local().id
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    pub(crate) fn contact(&self) -> Contact {
        self.transport.local()
    }

    pub(crate) fn knows(&self, other: &Self) -> &Self {
        self.book.learn(&other.contact());
        self
    }

    /// Waits for the handler's next event.
    pub(crate) async fn next(&self) -> Seen {
        timeout(TIMEOUT, self.seen.lock().await.recv())
            .await
            .expect("an event arrives before the timeout")
            .expect("serving")
    }

    /// Skips events until `pick` returns a value.
    pub(crate) async fn until<T>(&self, pick: impl Fn(Seen) -> Option<T>) -> T {
        loop {
            if let Some(picked) = pick(self.next().await) {
                return picked;
            }
        }
    }

    pub(crate) async fn until_down(&self, peer: &Self) -> CloseReason {
        let id = peer.id();
        self.until(|seen| match seen {
            Seen::Down(down, reason) if down == id => Some(reason),
            _ => None,
        })
        .await
    }

    pub(crate) async fn until_up(&self, peer: &Self) {
        let id = peer.id();
        self.until(|seen| matches!(seen, Seen::Up(up) if up == id).then_some(())).await;
    }

    pub(crate) async fn until_lane_number(&self) -> u32 {
        self.until(|seen| match seen {
            Seen::Lane(_, frame) => Some(number_of(&frame)),
            _ => None,
        })
        .await
    }

    pub(crate) async fn stop(self) -> Vec<Seen> {
        self.stop.cancel();
        timeout(TIMEOUT, self.serving).await.expect("it stops in time").expect("no panic");
        let mut rest = Vec::new();
        let mut seen = self.seen.into_inner();
        while let Ok(one) = seen.try_recv() {
            rest.push(one);
        }
        rest
    }
}

/// Creates a frame that carries the number `n`.
pub(crate) fn numbered(n: u32, payload_bytes: usize) -> Frame {
    Frame::new(FrameKind::PUBLISH, &wire::LaneOpen { lane: n }, Bytes::from(vec![n as u8; payload_bytes]))
        .unwrap()
}

pub(crate) fn number_of(frame: &Frame) -> u32 {
    frame.header::<wire::LaneOpen>().unwrap().lane
}

/// Polls `holds` until it returns true, and panics on timeout. Use this if there is no event to wait for.
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let polled = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(TIMEOUT, polled).await.is_ok(), "timed out waiting until {what}");
}

pub(crate) const CANCELLED: StreamError = StreamError::Reset(ResetCode::CANCELLED);

/// A certificate authority that can also issue revocation lists.
pub(crate) struct TestAuthority {
    secret: SecretKey,
    params: CertificateParams,
    pub(crate) root: CertificateDer<'static>,
    /// The intermediates that follow the leaf in issued chains.
    between: Vec<CertificateDer<'static>>,
}

/// Whether a test certificate is valid or expired.
pub(crate) enum Dates {
    Good,
    Past,
}

impl TestAuthority {
    pub(crate) fn new(seed: u8) -> Self {
        Self::named_as(seed, seed)
    }

    /// Creates an authority with a new key and an existing name, as after a key rotation.
    pub(crate) fn named_as(name: u8, seed: u8) -> Self {
        let (secret, params) = Self::parts(name, seed);
        let root = params.self_signed(&CertificateKey::new(&secret)).unwrap().der().clone();
        Self { secret, params, root, between: Vec::new() }
    }

    /// Creates an intermediate authority signed by this one.
    pub(crate) fn below(&self, name: u8, seed: u8, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let (secret, mut params) = Self::parts(name, seed);
        change(&mut params);
        let root = params.signed_by(&CertificateKey::new(&secret), &self.issuer()).unwrap().der().clone();
        Self { secret, params, between: vec![root.clone()], root }
    }

    fn parts(name: u8, seed: u8) -> (SecretKey, CertificateParams) {
        let secret = SecretKey::from_seed([seed; 32]);
        let mut params = certificate_params(&secret.node_id());
        params.distinguished_name.push(DnType::CommonName, format!("Authority {name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (secret, params)
    }

    fn issuer(&self) -> Issuer<'_, CertificateKey<'_>> {
        Issuer::new(self.params.clone(), CertificateKey::new(&self.secret))
    }

    pub(crate) fn issue(&self, dates: Dates) -> Identity {
        self.issue_with(|params| {
            if matches!(dates, Dates::Past) {
                params.not_after = date_time_ymd(2001, 1, 1);
            }
        })
    }

    pub(crate) fn issue_with(&self, change: impl FnOnce(&mut CertificateParams)) -> Identity {
        self.certify(SecretKey::generate(&mut rand::rng()), change)
    }

    /// Issues a certificate for an existing key, with a serial number that is never revoked.
    pub(crate) fn renew(&self, secret: &SecretKey) -> Identity {
        self.certify(secret.clone(), |params| params.serial_number = Some(SerialNumber::from(7)))
    }

    fn certify(&self, secret: SecretKey, change: impl FnOnce(&mut CertificateParams)) -> Identity {
        let mut params = certificate_params(&secret.node_id());
        change(&mut params);
        let leaf = params.signed_by(&CertificateKey::new(&secret), &self.issuer()).unwrap();
        let chain = std::iter::once(leaf.der().clone()).chain(self.between.iter().cloned());
        Identity::from_parts(secret, chain.collect())
    }

    /// Returns settings that trust this authority and revoke the given identities.
    pub(crate) fn trust(&self, revoked: &[&Identity]) -> Trust {
        Trust::Authority { roots: vec![self.root.clone()], crls: vec![self.list(2020, revoked)] }
    }

    /// Issues a revocation list dated 1 January of `year`.
    pub(crate) fn list(&self, year: i32, revoked: &[&Identity]) -> CertificateRevocationListDer<'static> {
        let revoked_certs = revoked.iter().map(|identity| RevokedCertParams {
            serial_number: certificate_params(&identity.id()).serial_number.unwrap(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let crl = CertificateRevocationListParams {
            this_update: date_time_ymd(year, 1, 1),
            next_update: date_time_ymd(year + 1, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked_certs.collect(),
            key_identifier_method: KeyIdMethod::PreSpecified(vec![1]),
        };
        crl.signed_by(&self.issuer()).unwrap().der().clone()
    }
}

/// Returns the configuration of a node that trusts `authority` and is certified by it.
pub(crate) fn config_under(authority: &TestAuthority) -> QuicConfig {
    let mut config = config_of(authority.issue(Dates::Good));
    config.trust = authority.trust(&[]);
    config
}
