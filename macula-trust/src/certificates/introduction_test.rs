//! Tests of certificate requests that reach the issuer only through another member.

use std::net::UdpSocket;
use std::path::Path;

use macula_proto::{AllowAll, Capabilities, Frame, SystemClock};
use macula_transport::{
    AddressBook, Inbound, LaneId, PeerEvent, QuicConfig, Target, Transport, TransportError,
};
use tempfile::TempDir;

use super::*;
use crate::Ticket;

/// Stands in for the layers that these tests do not run.
struct NoLayers;

impl<T: Transport> Inbound<T> for NoLayers {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: T::Tx, _rx: T::Rx) {}
}

struct Introducer(SocketAddr);

impl NodeHooks for Introducer {
    fn introducers(&self, _issuer: &NodeId) -> Vec<SocketAddr> {
        vec![self.0]
    }
}

fn credentials(dir: &Path) -> CredentialFiles {
    CredentialFiles::default().or_mesh(MeshFiles::of(dir), dir.join("node.key"))
}

/// Starts a node. It asks `introducer` for introductions, or itself if that is `None`.
fn start(dir: &Path, issuer: Option<Contact>, introducer: Option<SocketAddr>) -> Arc<CertificateManager> {
    let credentials = credentials(dir);
    let identity = credentials.identity(None).unwrap();
    let clock = Arc::new(SystemClock::default());
    let store = TrustStore::new(credentials.anchors(&identity).unwrap(), clock.clone(), None).unwrap();
    let mut config = QuicConfig::new(identity.clone(), "127.0.0.1:0".parse().unwrap());
    config.trust = credentials.trust(&identity).unwrap();
    config.capabilities = Capabilities::CURRENT;
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(8))).unwrap();
    let serving = transport.clone();
    tokio::spawn(async move { serving.serve(NoLayers, CancellationToken::new()).await });
    let settings = CertificateSettings {
        name: "node".into(),
        realms: vec![Realm::default()],
        lifetime: Duration::from_secs(3_600),
        renewal_grace: None,
        ticket_issuer: issuer,
        passphrase: None,
    };
    let parts = NodeParts {
        hooks: Arc::new(Introducer(introducer.unwrap_or(transport.local_addr()))),
        transport,
        gate: Arc::new(NodeGate::new(Arc::new(store.clone()), Arc::new(AllowAll), Events::default())),
        store,
        credentials,
        clock,
        events: Events::default(),
    };
    Arc::new(CertificateManager::open(MeshFiles::of(dir), settings, parts).unwrap())
}

async fn enrol(ticket: &Ticket) -> Result<TempDir, MeshError> {
    let dir = tempfile::tempdir().unwrap();
    let own = credentials(dir.path()).identity(None).unwrap();
    let guard = CopyGuard::at_start(Provenance::Original, None);
    enrolment::enrol(&MeshFiles::of(dir.path()), &own, ticket, "node", &guard).await.map(|_| dir)
}

/// An issuer whose advertised address drops all packets, and a member that it has connected to.
struct Site {
    issuer: Arc<CertificateManager>,
    relay: Arc<CertificateManager>,
    _silent: UdpSocket,
    _dirs: [TempDir; 2],
}

impl Site {
    async fn start() -> Self {
        let issuer_dir = tempfile::tempdir().unwrap();
        let issuer = start(issuer_dir.path(), None, None);
        issuer.create("home", Vec::new()).await.unwrap();
        let relay_dir = enrol(&issuer.clone().invite(Invite::new()).await.unwrap()).await.unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        issuer.transport.set_advertised(vec![silent.local_addr().unwrap()]);
        let relay = start(relay_dir.path(), Some(issuer.transport.local()), None);
        issuer.transport.connect(Target::Addr(relay.transport.local_addr())).await.unwrap();
        Self { issuer, relay, _silent: silent, _dirs: [issuer_dir, relay_dir] }
    }

    fn relay_addr(&self) -> SocketAddr {
        self.relay.transport.local_addr()
    }

    /// Returns a ticket that names only the relay.
    async fn ticket(&self) -> Ticket {
        self.issuer.clone().invite(Invite::new()).await.unwrap().with_addrs(vec![self.relay_addr()])
    }
}

async fn assert_renews(node: &CertificateManager) {
    let before = node.transport.identity().chain().to_vec();
    node.renew().await.unwrap();
    assert_ne!(node.transport.identity().chain(), before);
}

#[tokio::test]
async fn node_enrols_and_renews_through_a_relay() {
    let site = Site::start().await;
    let dir = enrol(&site.ticket().await).await.unwrap();
    assert_renews(&start(dir.path(), Some(site.issuer.transport.local()), Some(site.relay_addr()))).await;
}

#[tokio::test]
async fn relay_introduces_itself() {
    let site = Site::start().await;
    assert_renews(&site.relay).await;
}

#[tokio::test]
async fn used_ticket_and_stranger_are_refused_through_a_relay() {
    let site = Site::start().await;
    let ticket = site.ticket().await;
    enrol(&ticket).await.unwrap();
    let again = enrol(&ticket).await;
    assert!(matches!(again, Err(MeshError::Refused(Refused::Used))), "{again:?}");

    let unknown = Ticket::new(site.issuer.transport.local().id, &[site.relay_addr()], &[]);
    let stranger = enrol(&unknown).await;
    assert!(matches!(stranger, Err(MeshError::Refused(Refused::Unknown))), "{stranger:?}");
}

#[tokio::test]
async fn relays_without_the_issuer_are_a_temporary_failure() {
    let site = Site::start().await;
    let addrs = [site.relay_addr(), site.issuer.transport.local_addr()];
    let error = enrol(&Ticket::new(NodeId::from_bytes([7; 32]), &addrs, &[])).await.unwrap_err();
    assert!(enrolment::is_transient(&error), "{error}");
}

#[test]
fn reported_refusal_is_not_a_revocation() {
    let addr = SocketAddr::from(([192, 0, 2, 1], 4000));
    let reported = TransportError::RefusalReported { addr, refusal: Refusal::Revoked };
    let error = enrolment::request_failed(reported, NodeId::from_bytes([7; 32]), false);
    assert!(matches!(error, MeshError::Unreachable { .. }), "{error}");
}
