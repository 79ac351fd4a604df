//! End-to-end tests of transports behind simulated routers, with paused time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use macula_proto::Reachability;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::quic::testing::*;
use crate::{
    HangUp as _, LaneId, MemoryUdp, QuicTransport, Router, StreamRx as _, StreamTx as _, Target, TokioClock,
    Transport as _, TransportError,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Site {
    Public,
    Home,
    Unfiltered,
    FullCone,
    Symmetric,
    Double,
    Firewall,
    NoUdp,
}
use Site::*;

/// Connects tunnels to the transports that are registered with it.
#[derive(Clone, Debug, Default)]
struct Tcp(Arc<Mutex<BTreeMap<SocketAddr, QuicTransport>>>, Arc<Mutex<TcpFaults>>);

#[derive(Debug, Default)]
struct TcpFaults {
    /// Cancelling this token makes the tunnels that were opened under it drop all packets.
    stall: CancellationToken,
    /// The time that it takes to open a tunnel, by destination.
    open_delays: BTreeMap<SocketAddr, Duration>,
}

#[derive(Debug)]
struct TcpFrom(Tcp, IpAddr);

impl TunnelConnector for TcpFrom {
    fn run(
        &self,
        to: SocketAddr,
        mut near: Tunnel,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
        let far =
            self.0.0.lock().get(&to).and_then(|listener| listener.accept_tunnel((self.1, 50_000).into()));
        let stall = self.0.1.lock().stall.clone();
        let open_delay = self.0.1.lock().open_delays.get(&to).copied();
        Box::pin(async move {
            let mut far = far.ok_or("refused")?;
            if let Some(delay) = open_delay {
                sleep(delay).await;
            }
            loop {
                tokio::select! {
                    () = stall.cancelled() => std::future::pending::<()>().await,
                    packet = near.next_outgoing() => far.receive(&packet.ok_or("closed")?),
                    packet = far.next_outgoing() => near.receive(&packet.ok_or("closed")?),
                }
            }
        })
    }
}

struct Host {
    node: Node,
    site: MemoryUdp,
}

impl std::ops::Deref for Host {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Host {
    fn path(&self, to: &Self) -> Option<PathKind> {
        self.transport.path_to(&to.id()).map(|path| path.kind)
    }

    async fn send(&self, to: &Self, n: u32) {
        let mut frame = numbered(n, 2_000);
        // Reopen the lane when it closes, as higher layers do.
        loop {
            match self.transport.lane(to.id(), LaneId::DATA).await.unwrap().send(frame).await {
                Err(crate::LaneError::Closed(unsent)) => frame = unsent,
                sent => return sent.unwrap(),
            }
        }
    }

    /// Sends a message to `to` and returns its latency.
    async fn reaches(&self, to: &Self) -> Duration {
        let start = Instant::now();
        self.send(to, 7).await;
        assert_eq!(to.until_lane_number().await, 7);
        start.elapsed()
    }
}

#[derive(Default)]
struct Internet {
    udp: MemoryUdp,
    tcp: Tcp,
    sites: u8,
    members: Arc<Mutex<Vec<QuicTransport>>>,
}

impl Internet {
    /// Creates a mesh with `count` public relays.
    async fn with_relays(count: usize) -> (Self, Vec<Host>) {
        let mut internet = Self::default();
        let members = internet.members.clone();
        // Stands in for the membership protocol.
        tokio::spawn(async move {
            loop {
                sleep(Duration::from_millis(50)).await;
                let members = members.lock().clone();
                for about in &members {
                    let contact = about.local();
                    let info = about.watch_network().borrow().clone();
                    for transport in &members {
                        transport.inner.book.learn(&contact);
                        transport.learn_member(contact.id, Some(info.clone()));
                    }
                }
            }
        });
        let mut relays: Vec<Host> = Vec::new();
        for _ in 0..count {
            let relay = internet.host(Public, |_| {});
            if let Some(first) = relays.first() {
                relay.transport.connect(Target::Addr(first.addr())).await.unwrap();
            }
            relays.push(relay);
        }
        (internet, relays)
    }

    /// Starts a node in a new site. All sites with a NAT use the same private address.
    fn host(&mut self, kind: Site, change: impl FnOnce(&mut QuicConfig)) -> Host {
        self.sites += 1;
        let external = IpAddr::from([198, 51, self.sites, 1]);
        let private = SocketAddr::from(([192, 168, 1, 10], 4000));
        let mut router = Router::home(external);
        router.translates = kind != Firewall;
        router.filters_input = kind != Unfiltered;
        router.randomises_ports = kind == Symmetric;
        router.forwards_to = (kind == FullCone).then_some(private);
        if kind == NoUdp {
            router.blocks = |_| true;
        }
        let site = match kind {
            Double => self.udp.site(router).site(Router::home([100, 64, 0, 2].into())),
            Public => self.udp.clone(),
            _ => self.udp.site(router),
        };
        let listen = if matches!(kind, Public | Firewall) { (external, 4000).into() } else { private };
        let host = self.start(site, listen, external, change);
        if kind == Public {
            self.tcp.0.lock().insert(listen, host.transport.clone());
        }
        host
    }

    fn start(
        &self,
        site: MemoryUdp,
        listen: SocketAddr,
        external: IpAddr,
        change: impl FnOnce(&mut QuicConfig),
    ) -> Host {
        let mut config = config();
        config.listen = listen;
        config.memory_udp = Some(site.clone());
        config.clock = Arc::new(TokioClock::default());
        config.capabilities = Capabilities::CURRENT;
        config.tunnel_connector = Some(Arc::new(TcpFrom(self.tcp.clone(), external)));
        change(&mut config);
        let node = start(config);
        self.members.lock().push(node.transport.clone());
        Host { node, site }
    }

    /// Starts a node, and connects it to `seed` only.
    async fn join(&mut self, kind: Site, seed: &Host) -> Host {
        let host = self.host(kind, |_| {});
        host.transport.connect(Target::Addr(seed.addr())).await.unwrap();
        settle().await;
        host
    }
}

async fn settle() {
    sleep(Duration::from_secs(3)).await;
}

/// Returns whether hole punching can succeed between two kinds of site.
fn can_go_direct(a: Site, b: Site) -> bool {
    let is_open = |site| matches!(site, Public | FullCone);
    a != NoUdp && b != NoUdp && (is_open(a) || is_open(b) || a != Symmetric && b != Symmetric)
}

async fn check_row(a_kind: Site) {
    for b_kind in [Public, Home, Unfiltered, FullCone, Symmetric, Double, Firewall, NoUdp] {
        let (mut internet, relays) = Internet::with_relays(1).await;
        let a = internet.join(a_kind, &relays[0]).await;
        let b = internet.join(b_kind, &relays[0]).await;
        let pair = format!("{a_kind:?} to {b_kind:?}");
        assert!(a.reaches(&b).await < Duration::from_secs(1), "{pair}");
        sleep(Duration::from_secs(2)).await;
        for (from, to) in [(&a, &b), (&b, &a)] {
            assert_eq!(from.path(to) == Some(PathKind::Direct), can_go_direct(a_kind, b_kind), "{pair}");
            assert!(from.reaches(to).await < Duration::from_millis(100), "{pair}");
        }
    }
}

macro_rules! matrix {
    ($($name:ident: $site:ident,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            check_row($site).await;
        }
    )*};
}

matrix! {
    public_node_reaches_every_site: Public,
    home_reaches_every_site: Home,
    unfiltered_nat_reaches_every_site: Unfiltered,
    full_cone_reaches_every_site: FullCone,
    symmetric_nat_reaches_every_site: Symmetric,
    double_nat_reaches_every_site: Double,
    firewalled_node_reaches_every_site: Firewall,
    node_without_udp_reaches_every_site: NoUdp,
}

#[tokio::test(start_paused = true)]
async fn nodes_find_out_whether_they_are_reachable() {
    let (mut internet, relays) = Internet::with_relays(3).await;
    let home = internet.join(Home, &relays[0]).await;
    let status = home.transport.network();
    assert_eq!((status.info.reachability, status.relays.len()), (Reachability::Private, 2));
    assert_eq!(status.info.site, Some([198, 51, 4, 1].into()));
    assert_eq!(relays[0].transport.network().info.to_string(), "public relay");

    let mapped = internet.join(FullCone, &relays[0]).await;
    assert_eq!(mapped.transport.network().info.reachability, Reachability::Public);
    assert_eq!(mapped.contact().addrs[0], SocketAddr::from(([198, 51, 5, 1], 4000)));

    let office = internet.join(NoUdp, &relays[0]).await;
    let status = office.transport.network();
    assert!(status.is_udp_blocked && status.info.is_private() && status.relays.len() == 2, "{status:?}");
}

/// Sends numbered messages and keeps one stream open while `change` takes effect.
async fn survives(a: &Host, b: &Host, change: impl FnOnce()) -> Duration {
    let (mut tx, mut rx) = a.transport.stream(b.id(), numbered(1, 10)).await.unwrap();
    rx.recv().await.unwrap().unwrap();
    let mut change = Some(change);
    let send = async {
        for n in 0..1_000 {
            change.take_if(|_| n == 100).into_iter().for_each(|change| change());
            a.send(b, n).await;
            sleep(Duration::from_millis(20)).await;
        }
    };
    let receive = async {
        let mut longest_gap = Duration::ZERO;
        for n in 0..1_000 {
            let start = Instant::now();
            assert_eq!(b.until_lane_number().await, n);
            longest_gap = longest_gap.max(start.elapsed());
        }
        longest_gap
    };
    let ((), longest_gap) = tokio::join!(send, receive);
    tx.send(numbered(2, 50_000)).await.unwrap();
    assert_eq!(number_of(&rx.recv().await.unwrap().unwrap()), 2, "the stream still works");
    longest_gap
}

async fn pair(relays: usize, a: Site, b: Site) -> (Internet, Vec<Host>, Host, Host) {
    let (mut internet, relays) = Internet::with_relays(relays).await;
    let a = internet.join(a, &relays[0]).await;
    let b = internet.join(b, &relays[0]).await;
    (internet, relays, a, b)
}

#[tokio::test(start_paused = true)]
async fn upgrade_breaks_no_stream_and_reorders_nothing() {
    let (_internet, _relays, a, b) = pair(1, Home, Home).await;
    a.transport.connect(Target::Id(b.id())).await.unwrap();
    assert_eq!(a.path(&b), Some(PathKind::Relayed));
    assert!(survives(&a, &b, || {}).await < Duration::from_millis(100));
    assert_eq!(a.path(&b), Some(PathKind::Direct));
    eventually("the relayed connection has closed", || {
        a.transport.inner.pool.lock().with(&b.id()).len() == 1
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn fallback_breaks_no_stream_and_reorders_nothing() {
    let (_internet, relays, a, b) = pair(1, Home, Home).await;
    a.reaches(&b).await;
    settle().await;
    assert_eq!(a.path(&b), Some(PathKind::Direct));
    let block = || a.site.change_router(|router| router.blocks = |ip| ip != IpAddr::from([198, 51, 1, 1]));
    assert!(survives(&a, &b, block).await < Duration::from_secs(6));
    let path = a.transport.path_to(&b.id()).unwrap();
    assert_eq!((path.relay, path.reason), (Some(relays[0].id()), Some(IndirectReason::NoAnswer)));
    let [at_a, at_b, at_relay] = [&a, &b, &relays[0]].map(|host| &host.transport.metrics().paths);
    assert!(at_a.fallbacks.get() + at_b.fallbacks.get() > 0 && at_relay.relayed_bytes.get() > 1_000_000);
    assert_eq!((at_a.is_private.get(), at_a.relays.get(), at_relay.reservations.get()), (1, 1, 2));

    a.site.change_router(|router| router.blocks = |_| false);
    for _ in 0..7 {
        sleep(Duration::from_secs(10)).await;
        a.reaches(&b).await;
    }
    assert_eq!(a.path(&b), Some(PathKind::Direct), "hole punching is retried");
}

#[tokio::test(start_paused = true)]
async fn traffic_moves_to_the_second_relay() {
    let (_internet, relays, a, b) = pair(2, Symmetric, Symmetric).await;
    a.reaches(&b).await;
    settle().await;
    let path = a.transport.path_to(&b.id()).unwrap();
    assert_eq!(path.reason, Some(IndirectReason::SymmetricNat));
    let is_first = path.relay == Some(relays[0].id());
    let first: fn(IpAddr) -> bool = |ip| ip == IpAddr::from([198, 51, 1, 1]);
    let second: fn(IpAddr) -> bool = |ip| ip == IpAddr::from([198, 51, 2, 1]);
    let kill = || {
        for host in [&a, &b] {
            host.site.change_router(|router| router.blocks = if is_first { first } else { second });
        }
    };
    assert!(survives(&a, &b, kill).await < Duration::from_millis(1_500));
    assert_eq!(a.transport.path_to(&b.id()).unwrap().relay, Some(relays[usize::from(is_first)].id()));
}

#[tokio::test(start_paused = true)]
async fn connections_survive_flushed_mappings_and_new_addresses() {
    for kind in [Home, Symmetric] {
        for (is_sender, renumbers) in [(true, true), (true, false), (false, true), (false, false)] {
            let (_internet, relays, a, b) = pair(1, kind, kind).await;
            a.reaches(&b).await;
            settle().await;
            println!("{kind:?}, sender moves: {is_sender}, new address: {renumbers}");
            let moved = if is_sender { &a } else { &b };
            let change = || {
                moved.site.flush_router();
                if renumbers {
                    moved.site.change_router(|router| router.external = [203, 0, 113, 1].into());
                }
            };
            // A member sends a probe every second, which reopens its NAT.
            let probes = async {
                loop {
                    sleep(Duration::from_secs(1)).await;
                    let _ = moved.transport.datagram(relays[0].id(), numbered(0, 1));
                }
            };
            let gap = tokio::select! { gap = survives(&a, &b, change) => gap, gap = probes => gap };
            assert!(gap < Duration::from_secs(8), "{kind:?} {is_sender} {renumbers}: {gap:?}");
            assert_eq!(a.path(&b) == Some(PathKind::Direct), kind == Home, "{is_sender} {renumbers}");
            let is_renumbered = moved.transport.network().info.site == Some([203, 0, 113, 1].into());
            assert_eq!(is_renumbered, renumbers);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_node_stays_reachable_behind_short_mappings_and_a_small_mtu() {
    let (_internet, _relays, a, b) = pair(1, Symmetric, Symmetric).await;
    b.site.change_router(|router| {
        router.timeout = Duration::from_secs(25);
        router.mtu = 1_232;
    });
    sleep(Duration::from_secs(607)).await;
    assert!(a.reaches(&b).await < Duration::from_secs(1));
    sleep(Duration::from_secs(90)).await;
    assert_eq!(a.path(&b), None, "the idle relayed connection has closed");
}

#[tokio::test(start_paused = true)]
async fn forty_nodes_behind_one_address_exceed_no_limit() {
    let (mut internet, _) = Internet::with_relays(0).await;
    let relay = internet.host(Public, |config| config.connections_max = 10);
    let external = IpAddr::from([203, 0, 113, 1]);
    let site = internet.udp.site(Router::home(external));
    let mut hosts = Vec::new();
    for n in 1..=40 {
        let host = internet.start(site.clone(), ([192, 168, 1, n], 4000).into(), external, |_| {});
        host.transport.connect(Target::Addr(relay.addr())).await.unwrap();
        sleep(Duration::from_millis(300)).await;
        hosts.push(host);
    }
    let outsider = internet.join(Symmetric, &relay).await;
    assert_eq!(relay.transport.network().reservations, 41);
    outsider.reaches(&hosts[39]).await;
    hosts[0].reaches(&hosts[39]).await;
    assert_eq!(hosts[0].path(&hosts[39]), Some(PathKind::Direct), "neighbours use their LAN");
}

#[tokio::test(start_paused = true)]
async fn relaying_can_be_switched_off_and_limited() {
    let (mut internet, _) = Internet::with_relays(0).await;
    let off = internet.host(Public, |config| config.relay.is_enabled = false);
    let a = internet.join(Symmetric, &off).await;
    let b = internet.join(Symmetric, &off).await;
    assert!(matches!(a.transport.connect(Target::Id(b.id())).await, Err(TransportError::NoRelay(_))));

    let slow = internet.host(Public, |config| config.relay.node_bytes_per_second = Some(100_000));
    slow.transport.connect(Target::Addr(off.addr())).await.unwrap();
    settle().await;
    let start = Instant::now();
    for n in 0..250 {
        a.send(&b, n).await;
    }
    while b.until_lane_number().await < 249 {}
    assert!(start.elapsed() > Duration::from_secs(4), "500 kB took {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn any_third_member_joins_two_that_cannot_reach_each_other() {
    let (mut internet, _) = Internet::with_relays(0).await;
    let faults = crate::LineFaults::default();
    let a = internet.host(Public, |config| {
        config.line_faults = Some(faults.clone());
        config.tunnel_connector = None;
    });
    let b = internet.host(Public, |_| {});
    let third = internet.host(Public, |_| {});
    faults.cut(b.addr());
    a.transport.connect(Target::Addr(third.addr())).await.unwrap();
    settle().await;
    third.transport.hang_up(&b.id());
    assert!(a.reaches(&b).await < Duration::from_secs(1));
    assert_eq!(a.transport.path_to(&b.id()).unwrap().relay, Some(third.id()));
}

#[tokio::test(start_paused = true)]
async fn udp_between_private_subnets_does_not_prevent_a_tunnel() {
    let mut internet = Internet::default();
    let server = internet.host(Public, |_| {});
    let external = IpAddr::from([203, 0, 113, 1]);
    let mut router = Router::home(external);
    router.blocks = |_| true;
    let office = internet.udp.site(router);
    let a = internet.start(office.clone(), ([10, 77, 1, 1], 4000).into(), external, |_| {});
    let b = internet.start(office, ([10, 77, 2, 1], 4000).into(), external, |_| {});
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    a.transport.connect(Target::Addr(server.addr())).await.unwrap();
    assert_eq!((a.path(&b), a.path(&server)), (Some(PathKind::Direct), Some(PathKind::Tunnelled)));
    assert!(a.transport.network().is_udp_blocked);
}

#[tokio::test(start_paused = true)]
async fn direct_connection_moves_to_a_tunnel_when_udp_becomes_blocked() {
    let (mut internet, relays) = Internet::with_relays(1).await;
    let home = internet.join(Home, &relays[0]).await;
    let block = || home.site.change_router(|router| router.blocks = |_| true);
    assert!(survives(&home, &relays[0], block).await < Duration::from_secs(7));
    assert_eq!(home.path(&relays[0]), Some(PathKind::Tunnelled));
}

#[tokio::test(start_paused = true)]
async fn tunnel_that_ends_an_outage_is_used_only_if_udp_stays_blocked() {
    for expected in [PathKind::Direct, PathKind::Tunnelled] {
        let (mut internet, relays) = Internet::with_relays(1).await;
        let home = internet.join(Home, &relays[0]).await;
        let listeners = std::mem::take(&mut *internet.tcp.0.lock());
        home.site.change_router(|router| router.blocks = |_| true);
        home.transport.hang_up(&relays[0].id());
        sleep(Duration::from_secs(200)).await;

        // The outage ends just before the tunnel is opened, and between two probes.
        let attempt = crate::quic::attempt::Attempt::new(&home.transport.inner, Some(relays[0].id()));
        let dial = tokio::spawn(attempt.any_path(vec![relays[0].addr()], None));
        sleep(Duration::from_millis(1_990)).await;
        *internet.tcp.0.lock() = listeners;
        if expected == PathKind::Direct {
            home.site.change_router(|router| router.blocks = |_| false);
        }
        let (connection, _) = dial.await.unwrap().unwrap();
        assert_eq!(is_virtual(connection.remote_address()), expected == PathKind::Tunnelled);
    }
}

#[tokio::test(start_paused = true)]
async fn dial_in_the_first_moment_of_an_outage_only_probes() {
    let (mut internet, relays) = Internet::with_relays(1).await;
    let home = internet.join(Home, &relays[0]).await;
    // The paths are reviewed at each full second.
    sleep(Duration::from_millis(500)).await;
    internet.tcp.0.lock().clear();
    internet.udp.unbind(relays[0].addr());
    home.transport.hang_up(&relays[0].id());
    let before = home.site.uplink_bytes();
    home.transport.connect(Target::Id(relays[0].id())).await.unwrap_err();
    sleep(Duration::from_secs(30)).await;
    let bytes = home.site.uplink_bytes() - before;
    assert!(bytes < 5_000, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn relay_that_is_shutting_down_invites_no_handshakes() {
    let (mut internet, mut relays) = Internet::with_relays(1).await;
    let home = internet.join(Home, &relays[0]).await;
    let relay = relays.remove(0).node;
    let id = relay.id();
    let addr = relay.addr();
    internet.tcp.0.lock().clear();
    let before = home.site.uplink_bytes();
    let stopping = async {
        relay.stop().await;
        internet.udp.unbind(addr);
    };
    let dialling = async {
        while home.transport.connect(Target::Id(id)).await.is_ok() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(stopping, dialling);
    let bytes = home.site.uplink_bytes() - before;
    assert!(bytes < 5_000, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn reason_does_not_stay_pending_when_attempts_are_forgotten() {
    let (mut internet, relays, a, b) = pair(1, Symmetric, Symmetric).await;
    let office = internet.join(NoUdp, &relays[0]).await;
    for _ in 0..5 {
        a.reaches(&b).await;
        sleep(Duration::from_secs(5)).await;
    }
    let reason_after_restart = |at: &Host, to: &Host| {
        at.transport.inner.paths.punches.lock().clear();
        at.transport.path_to(&to.id()).unwrap().reason
    };
    assert_eq!(reason_after_restart(&relays[0], &office), Some(IndirectReason::UdpBlocked));
    assert_ne!(reason_after_restart(&b, &a), Some(IndirectReason::Pending));
}

#[tokio::test(start_paused = true)]
async fn silently_dead_tunnel_is_replaced() {
    let (mut internet, relays) = Internet::with_relays(1).await;
    let office = internet.join(NoUdp, &relays[0]).await;
    let stall = || std::mem::take(&mut internet.tcp.1.lock().stall).cancel();
    assert!(survives(&office, &relays[0], stall).await < Duration::from_secs(10));
    assert_eq!(office.path(&relays[0]), Some(PathKind::Tunnelled));
    assert!(office.transport.metrics().paths.fallbacks.get() > 0);
}

#[tokio::test(start_paused = true)]
async fn slow_tunnel_gets_the_whole_handshake_timeout() {
    let mut internet = Internet::default();
    let server = internet.host(Public, |_| {});
    let office = internet.host(NoUdp, |_| {});
    internet.tcp.1.lock().open_delays.insert(server.addr(), Duration::from_secs(4));
    office.transport.connect(Target::Addr(server.addr())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn wrong_peer_in_one_tunnel_does_not_abort_the_others() {
    let mut internet = Internet::default();
    let other = internet.host(Public, |_| {});
    let server = internet.host(Public, |_| {});
    let office = internet.host(NoUdp, |_| {});
    internet.tcp.1.lock().open_delays.insert(server.addr(), Duration::from_secs(1));
    let mut contact = server.contact();
    contact.addrs = vec![other.addr()];
    let stranger = internet.host(NoUdp, |_| {});
    let dialled = stranger.transport.connect(Target::Contact(contact.clone())).await;
    assert!(matches!(dialled, Err(TransportError::WrongPeer { .. })));

    contact.addrs.push(server.addr());
    office.transport.connect(Target::Contact(contact)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn global_mapped_address_goes_into_tickets_untested() {
    let home = Internet::default().host(Home, |_| {});
    let external = SocketAddr::from(([198, 51, 1, 1], 4100));
    home.transport.set_mapped_port(Some(external.port()), Some(external.ip()));
    assert_eq!(home.transport.issuer_addrs(home.id()), [external, home.addr()]);
    home.transport.set_mapped_port(Some(external.port()), Some([100, 64, 0, 2].into()));
    assert_eq!(home.transport.issuer_addrs(home.id()), [home.addr()]);
}

#[tokio::test(start_paused = true)]
async fn renewed_mapping_makes_a_private_node_public() {
    let (mut internet, relays) = Internet::with_relays(1).await;
    let home = internet.join(Home, &relays[0]).await;
    home.transport.set_mapped_port(Some(4000), None);
    settle().await;
    assert_eq!(home.transport.network().info.reachability, Reachability::Private);
    home.site.change_router(|router| router.forwards_to = Some(home.addr()));
    home.transport.set_mapped_port(Some(4000), None);
    settle().await;
    assert_eq!(home.transport.network().info.reachability, Reachability::Public);
}
