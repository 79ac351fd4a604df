//! Tests of port mapping against a mock router.

use macula_testkit::in_time;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::mock::{EXTERNAL_IP, LOCAL_PORT, Protocol, Shared, State};
use super::*;

struct Fixture {
    router: Shared,
    port: watch::Receiver<Option<MappedPort>>,
    last_port: Option<u16>,
    /// The name of each event, followed by its protocol if it has one.
    events: Arc<Mutex<Vec<String>>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Fixture {
    async fn start(protocol: Protocol, is_restrictive: bool) -> Self {
        let state =
            State { protocol: Some(protocol), offered_port: 4100, is_restrictive, ..State::default() };
        let (addrs, router) = mock::start(state).await;
        let seen = Arc::new(Mutex::new(Vec::new()));
        let sink = seen.clone();
        let events = Events::default();
        events.listen(move |event| {
            let protocol = event.fields.iter().find(|(name, _)| *name == "protocol");
            let suffix = protocol.map(|(_, protocol)| format!(" {protocol}")).unwrap_or_default();
            sink.lock().push(format!("{}{suffix}", event.name));
        });
        let (sender, port) = watch::channel(None);
        let mapper = PortMapper::new(addrs.local.into(), events, move |port| _ = sender.send_replace(port));
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move { mapper.run_with(|| Ok(addrs), stopped).await });
        Self { router, port, last_port: None, events: seen, stop, task }
    }

    /// Waits for the mapper's next report.
    async fn next_report(&mut self) -> Option<MappedPort> {
        in_time("the mapper reports", self.port.changed()).await.unwrap();
        *self.port.borrow_and_update()
    }

    /// Waits until the external port differs from the one that this method last returned.
    async fn next_port(&mut self) -> Option<u16> {
        let last = self.last_port;
        let port_of = |mapped: &Option<MappedPort>| mapped.map(|mapped| mapped.port);
        let changed = self.port.wait_for(|mapped| port_of(mapped) != last);
        let mapped = *in_time("the mapped port changes", changed).await.unwrap();
        self.last_port = port_of(&mapped);
        self.last_port
    }

    /// Stops the mapper, checks that the mapping is gone, and returns all events.
    async fn stop(self) -> Vec<String> {
        self.stop.cancel();
        self.task.await.unwrap();
        assert_eq!((self.router.lock().mapped_port, *self.port.borrow()), (None, None));
        self.events.lock().clone()
    }
}

#[tokio::test]
async fn port_is_mapped_and_removed_by_each_protocol() {
    for (protocol, port, event) in [
        (Protocol::Pcp, 4100, "port_mapped PCP"),
        (Protocol::NatPmp, 4100, "port_mapped NAT-PMP"),
        (Protocol::Upnp, LOCAL_PORT, "port_mapped UPnP"),
    ] {
        let mut node = Fixture::start(protocol, false).await;
        assert_eq!(node.next_port().await, Some(port), "{protocol:?}");
        assert_eq!(node.router.lock().mapped_port, Some(port));
        assert_eq!(node.stop().await, [event, "port_unmapped"]);
    }
}

#[tokio::test]
async fn upnp_falls_back_to_a_permanent_lease_and_another_port() {
    let mut node = Fixture::start(Protocol::Upnp, true).await;
    let port = node.next_port().await;
    assert!(port.is_some_and(|port| port != LOCAL_PORT) && port == node.router.lock().mapped_port);
    node.stop().await;
}

#[tokio::test]
async fn renewal_follows_a_changed_port() {
    let mut node = Fixture::start(Protocol::Pcp, false).await;
    assert_eq!(node.next_port().await, Some(4100));
    node.router.lock().offered_port = 4200;
    assert_eq!(node.next_port().await, Some(4200));
    node.stop().await;
}

#[tokio::test]
async fn refused_mapping_expires_and_is_retried() {
    let mut node = Fixture::start(Protocol::Pcp, false).await;
    assert_eq!(node.next_port().await, Some(4100));
    node.router.lock().protocol = None;
    assert_eq!(node.next_port().await, None);
    node.router.lock().protocol = Some(Protocol::NatPmp);
    assert_eq!(node.next_port().await, Some(4100));
    let events = ["port_mapped PCP", "port_mapping_failed", "port_mapped NAT-PMP", "port_unmapped"];
    assert_eq!(node.stop().await, events);
}

#[tokio::test]
async fn replaced_leases_are_removed() {
    let (mut addrs, router) = mock::start(State { protocol: Some(Protocol::Upnp), ..State::default() }).await;
    let mut lease = None;
    refresh(&mut lease, addrs).await.unwrap();

    // The renewal fails, and the new lease has another port.
    router.lock().is_restrictive = true;
    refresh(&mut lease, addrs).await.unwrap();
    let second = router.lock().mapped_port.unwrap();
    assert_eq!(router.lock().removed_ports, [LOCAL_PORT]);

    // The node's address changes.
    addrs.local.set_port(LOCAL_PORT + 1);
    refresh(&mut lease, addrs).await.unwrap();
    assert_eq!(router.lock().removed_ports, [LOCAL_PORT, second]);
}

#[tokio::test]
async fn external_address_is_reported_by_each_protocol() {
    for protocol in [Protocol::Pcp, Protocol::NatPmp, Protocol::Upnp] {
        let mut node = Fixture::start(protocol, false).await;
        let mapped = node.next_report().await.unwrap();
        assert_eq!(mapped.external_ip, Some(IpAddr::V4(EXTERNAL_IP)), "{protocol:?}");
        node.stop().await;
    }
}

#[tokio::test]
async fn unchanged_renewal_is_reported() {
    let mut node = Fixture::start(Protocol::Pcp, false).await;
    let first = node.next_report().await;
    assert_eq!(node.next_report().await, first);
    node.stop().await;
}
