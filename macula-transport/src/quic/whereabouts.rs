//! Where others reach this node. Its machine may get an address after the node has started, and others later on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use macula_proto::limits::CONTACT_ADDRS_MAX;
use parking_lot::{Mutex, RwLock};

use super::config::QuicConfig;

/// How often the addresses of the machine are looked at.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses that others are told.
#[derive(Debug)]
pub(crate) struct Whereabouts {
    /// Where the socket is bound; `None` if the addresses do not depend on the machine's.
    bound: Option<SocketAddr>,
    addrs: RwLock<Vec<SocketAddr>>,
    looked: Mutex<Instant>,
}

impl Whereabouts {
    pub(crate) fn new(config: &QuicConfig, bound: SocketAddr) -> Self {
        let follows = config.is_reachable && config.advertise.is_empty() && bound.ip().is_unspecified();
        let addrs = match config.is_reachable {
            true if follows => of_machine(bound),
            true if config.advertise.is_empty() => vec![bound],
            true => config.advertise.clone(),
            false => Vec::new(),
        };
        // Without any network, only processes of this machine reach the node.
        let is_cut_off = follows && addrs.is_empty();
        let addrs = if is_cut_off { vec![(Ipv4Addr::LOCALHOST, bound.port()).into()] } else { addrs };
        Self {
            bound: follows.then_some(bound),
            addrs: RwLock::new(addrs),
            looked: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        self.addrs.read().clone()
    }

    pub(crate) fn any(&self, is_meant: impl FnMut(&SocketAddr) -> bool) -> bool {
        self.addrs.read().iter().any(is_meant)
    }

    /// Looks at the machine's addresses now and then.
    pub(crate) fn follow(&self) {
        let Some(bound) = self.bound else { return };
        {
            let mut looked = self.looked.lock();
            if looked.elapsed() < LOOK_INTERVAL {
                return;
            }
            *looked = Instant::now();
        }
        let next = next(of_machine(bound), &self.addrs(), |ip| UdpSocket::bind((ip, 0)).is_ok());
        if let Some(next) = next {
            tracing::info!(addrs = ?next, "this machine has other addresses; telling the mesh");
            *self.addrs.write() = next;
        }
    }
}

/// What to tell instead of `told`, if that has changed. `found` are the addresses from which the machine reaches others now. Those from before
/// stay while it has them: a VPN that comes up takes the way to far networks, and near nodes still need the other one.
fn next(
    found: Vec<SocketAddr>,
    told: &[SocketAddr],
    is_here: impl Fn(IpAddr) -> bool,
) -> Option<Vec<SocketAddr>> {
    // While there is no network, the last addresses are the best guess.
    if found.is_empty() {
        return None;
    }
    let is_former =
        |addr: &&SocketAddr| !found.contains(addr) && !addr.ip().is_loopback() && is_here(addr.ip());
    let former: Vec<SocketAddr> = told.iter().filter(is_former).copied().collect();
    let mut next = found;
    next.extend(former);
    next.truncate(CONTACT_ADDRS_MAX);
    (next != told).then_some(next)
}

/// Where a socket is reached from elsewhere that is bound to all addresses of this machine: where it sends from towards far networks, or
/// else towards near ones.
fn of_machine(bound: SocketAddr) -> Vec<SocketAddr> {
    let far_v4 = Ipv4Addr::new(192, 0, 2, 1).into();
    let far_v6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into();
    let far = if bound.is_ipv6() { vec![far_v4, far_v6] } else { vec![far_v4] };
    let mut found: Vec<IpAddr> = far.into_iter().filter_map(source).collect();
    if found.is_empty() {
        let near = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        found = near.lines().filter_map(neighbour).filter_map(|near| source(near.into())).collect();
        found.sort_unstable();
        found.dedup();
        found.truncate(CONTACT_ADDRS_MAX);
    }
    found.into_iter().map(|ip| (ip, bound.port()).into()).collect()
}

/// The address that the system would send from towards `to`. Connecting a UDP socket sends nothing.
fn source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip()).filter(|ip| !ip.is_unspecified())
}

/// An address in the network of a route that needs no router, such as `eth0 0000A8C0 00000000 0001 …`: the numbers are as the processor
/// stores them.
fn neighbour(route: &str) -> Option<Ipv4Addr> {
    let mut words = route.split_whitespace().skip(1);
    let number = |word: Option<&str>| u32::from_str_radix(word?, 16).ok();
    let network = number(words.next())?;
    let router = number(words.next())?;
    let first = u32::from_be_bytes(network.to_ne_bytes()) | 1;
    (router == 0 && network != 0).then(|| first.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_without_a_router_are_found_among_the_routes() {
        let number = |ip: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(ip));
        let route =
            |to, by| format!("eth0\t{}\t{}\t0001\t0\t0\t100\t00FFFFFF\t0\t0\t0", number(to), number(by));
        let near = route([192, 168, 7, 0], [0; 4]);
        assert_eq!(neighbour(&near), Some(Ipv4Addr::new(192, 168, 7, 1)));
        for other in [route([0; 4], [192, 168, 7, 1]), route([10, 0, 0, 0], [192, 168, 7, 1])] {
            assert_eq!(neighbour(&other), None, "{other}");
        }
        assert_eq!(neighbour("Iface\tDestination\tGateway \tFlags"), None);
    }

    #[test]
    fn addresses_are_told_for_as_long_as_the_machine_has_them() {
        let addrs = |last: &[u8]| -> Vec<SocketAddr> {
            last.iter().map(|n| SocketAddr::from(([192, 0, 2, *n], 4000))).collect()
        };
        let here = |has: &'static [u8]| move |ip: IpAddr| addrs(has).iter().any(|addr| addr.ip() == ip);
        let lan = 1;
        let vpn = 2;
        assert_eq!(next(addrs(&[lan]), &addrs(&[lan]), here(&[1])), None);
        assert_eq!(next(addrs(&[vpn]), &addrs(&[lan]), here(&[1, 2])), Some(addrs(&[vpn, lan])));
        assert_eq!(next(addrs(&[lan]), &addrs(&[vpn, lan]), here(&[1])), Some(addrs(&[lan])));
        assert_eq!(next(Vec::new(), &addrs(&[lan]), here(&[])), None, "there is no network");
        let loopback = [SocketAddr::from((Ipv4Addr::LOCALHOST, 4000))];
        assert_eq!(next(addrs(&[lan]), &loopback, |_| true), Some(addrs(&[lan])), "it was not up yet");
    }

    #[test]
    fn a_node_that_listens_everywhere_is_never_told_to_be_at_no_address() {
        let bound = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 4000));
        let config = QuicConfig::new(crate::Identity::generate(), bound);
        let whereabouts = Whereabouts::new(&config, bound);
        let is_one = |addr: &SocketAddr| !addr.ip().is_unspecified() && addr.port() == 4000;
        assert!(!whereabouts.addrs().is_empty() && whereabouts.addrs().iter().all(is_one));
        let chosen = QuicConfig { advertise: vec!["192.0.2.7:1".parse().unwrap()], ..config };
        assert_eq!(Whereabouts::new(&chosen, bound).addrs(), chosen.advertise);
    }
}
