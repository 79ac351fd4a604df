//! Runs a mesh's authority on a bare transport, without the `macula` facade.

#![allow(clippy::unwrap_used, reason = "tests")]

mod failed_writes;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{AllowAll, Clock, Events, Frame, NodeId, Realm, SystemClock};
use macula_transport::{
    AddressBook, Claims, Inbound, LaneId, PeerEvent, QuicConfig, QuicTransport, TokioClock, Transport,
};
use macula_trust::gossip::{CertificateGossip, GossipFile, TrustAnchors, TrustStore};
use macula_trust::policy::{NodeGate, Policy, PolicyLoader, PolicySource, Principal, Request, Right};
use macula_trust::{
    CertificateManager, CertificateSettings, CredentialFiles, Invite, MeshError, MeshFiles, NodeHooks,
    NodeParts, NodeStatus, Refused, enrol_with_retries,
};
use tokio_util::sync::CancellationToken;

/// Stands in for the layers that this test does not run.
struct NoLayers;

impl NodeHooks for NoLayers {}

impl<T: Transport> Inbound<T> for NoLayers {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: T::Tx, _rx: T::Rx) {}
}

fn credentials(dir: &Path) -> CredentialFiles {
    CredentialFiles::default().or_mesh(MeshFiles::of(dir), dir.join("node.key"))
}

struct Issuer {
    transport: QuicTransport,
    store: TrustStore,
    gate: Arc<NodeGate>,
    manager: Arc<CertificateManager>,
}

fn issuer(dir: &Path, clock: Arc<dyn Clock>, notices: Option<GossipFile>) -> Issuer {
    let files = credentials(dir);
    let config = QuicConfig::new(files.identity(None).unwrap(), "127.0.0.1:0".parse().unwrap());
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(8))).unwrap();
    let store = TrustStore::new(TrustAnchors::default(), clock.clone(), notices).unwrap();
    let gate = Arc::new(NodeGate::new(Arc::new(store.clone()), Arc::new(AllowAll), Events::default()));
    let settings = CertificateSettings {
        name: "issuer".into(),
        realms: vec![Realm::default()],
        lifetime: Duration::from_secs(3_600),
        renewal_grace: None,
        ticket_issuer: None,
        passphrase: None,
    };
    let parts = NodeParts {
        transport: transport.clone(),
        store: store.clone(),
        credentials: files,
        gate: gate.clone(),
        hooks: Arc::new(NoLayers),
        clock,
        events: Events::default(),
    };
    let manager = Arc::new(CertificateManager::open(MeshFiles::of(dir), settings, parts).unwrap());
    Issuer { transport, store, gate, manager }
}

#[tokio::test]
async fn founder_has_its_rights_as_soon_as_the_mesh_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let Issuer { transport, store, gate, manager } =
        issuer(dir.path(), Arc::new(SystemClock::default()), None);
    manager.create("home", Vec::new()).await.unwrap();

    let founder = Principal::Node(transport.local().id);
    let decision = gate.explain(&founder, &Realm::default(), Request::To(Right::Publish, "home.kitchen"));
    assert!(store.is_closed() && decision.is_allowed, "{}", decision.reason);
}

#[tokio::test]
async fn node_enrols_gets_its_role_and_is_revoked() {
    let issuer_dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(SystemClock::default());
    let Issuer { transport, store, gate, manager } = issuer(issuer_dir.path(), clock.clone(), None);
    let stop = CancellationToken::new();
    let server = tokio::spawn({
        let stop = stop.clone();
        async move { transport.serve(NoLayers, stop).await }
    });

    manager.create("home", Vec::new()).await.unwrap();
    assert!(store.is_closed() && manager.holds_key());
    let ticket = manager.clone().invite(Invite::new().role("sensor")).await.unwrap();

    let sensor_dir = tempfile::tempdir().unwrap();
    let sensor_files = MeshFiles::of(sensor_dir.path());
    let sensor = credentials(sensor_dir.path()).identity(None).unwrap();
    let enrol = || enrol_with_retries(&sensor_files, &sensor, &ticket, "sensor", || async { Vec::new() });
    enrol().await.unwrap();
    assert_eq!(sensor_files.mesh_name().unwrap().as_deref(), Some("home"));
    let certified = credentials(sensor_dir.path()).identity(None).unwrap();
    assert_eq!(Claims::of(&certified.chain()[0]).unwrap().roles, ["sensor"]);

    let policy = Policy::parse("policy.toml", "[role.sensor]\npublish = [\"home.#\"]\n").unwrap();
    PolicySource::new(gate.clone(), PolicyLoader::default(), clock, Events::default())
        .set(Some(Arc::new(policy)));
    let publish = |topic| {
        gate.explain(&Principal::Node(sensor.id()), &Realm::default(), Request::To(Right::Publish, topic))
    };
    assert!(publish("home.kitchen").is_allowed);
    assert!(!publish("office.desk").is_allowed);

    assert!(!manager.revoke(sensor.id()).unwrap(), "the sensor does not hold the authority's key");
    assert_eq!(store.status(&sensor.id()), NodeStatus::Revoked);
    assert_eq!(publish("home.kitchen").reason, "its certificate was revoked");
    assert!(matches!(enrol().await, Err(MeshError::Refused(Refused::Revoked))));

    stop.cancel();
    server.await.unwrap();
}
