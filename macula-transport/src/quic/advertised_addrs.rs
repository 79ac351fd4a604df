//! The addresses that a node advertises. They follow the machine's addresses, which may appear or change
//! after startup.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use macula_proto::limits::CONTACT_ADDRS_MAX;
use parking_lot::{Mutex, RwLock};

use super::config::QuicConfig;

/// Interval between checks of the machine's addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses that are currently advertised to peers.
#[derive(Debug)]
pub(crate) struct AdvertisedAddrs {
    /// The wildcard address of the socket, or `None` if the advertised addresses are fixed.
    bound: Option<SocketAddr>,
    addrs: RwLock<Vec<SocketAddr>>,
    refreshed_at: Mutex<Instant>,
}

impl AdvertisedAddrs {
    pub(crate) fn new(config: &QuicConfig, bound: SocketAddr) -> Self {
        let follows = config.is_reachable && config.advertise.is_empty() && bound.ip().is_unspecified();
        let addrs = match config.is_reachable {
            true if follows => local_addrs(bound),
            true if config.advertise.is_empty() => vec![bound],
            true => config.advertise.clone(),
            false => Vec::new(),
        };
        // Without a network, the node is only reachable over loopback.
        let is_cut_off = follows && addrs.is_empty();
        let addrs = if is_cut_off { vec![(Ipv4Addr::LOCALHOST, bound.port()).into()] } else { addrs };
        Self {
            bound: follows.then_some(bound),
            addrs: RwLock::new(addrs),
            refreshed_at: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        self.addrs.read().clone()
    }

    pub(crate) fn any(&self, predicate: impl FnMut(&SocketAddr) -> bool) -> bool {
        self.addrs.read().iter().any(predicate)
    }

    /// Updates the addresses, at most once per [`REFRESH_INTERVAL`].
    pub(crate) fn refresh(&self) {
        let Some(bound) = self.bound else { return };
        {
            let mut refreshed_at = self.refreshed_at.lock();
            if refreshed_at.elapsed() < REFRESH_INTERVAL {
                return;
            }
            *refreshed_at = Instant::now();
        }
        let next = next(local_addrs(bound), &self.addrs(), |ip| UdpSocket::bind((ip, 0)).is_ok());
        if let Some(next) = next {
            tracing::info!(addrs = ?next, "this machine's addresses changed; advertising the new ones");
            *self.addrs.write() = next;
        }
    }
}

/// Returns the addresses to advertise, or `None` if they equal `current`. `found` holds the machine's
/// outgoing addresses.
///
/// Previous addresses are kept as long as they are assigned to this machine, because a VPN may take over the
/// default route while local peers still need the LAN address.
fn next(
    found: Vec<SocketAddr>,
    current: &[SocketAddr],
    is_local: impl Fn(IpAddr) -> bool,
) -> Option<Vec<SocketAddr>> {
    // While the network is down, the previous addresses are the best guess.
    if found.is_empty() {
        return None;
    }
    let is_former =
        |addr: &&SocketAddr| !found.contains(addr) && !addr.ip().is_loopback() && is_local(addr.ip());
    let former: Vec<SocketAddr> = current.iter().filter(is_former).copied().collect();
    let mut next = found;
    next.extend(former);
    next.truncate(CONTACT_ADDRS_MAX);
    (next != current).then_some(next)
}

/// Returns the addresses at which a wildcard socket is reachable: the source addresses of the default routes,
/// or else those of the directly connected networks.
fn local_addrs(bound: SocketAddr) -> Vec<SocketAddr> {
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

/// Returns the source address that the kernel would use for `to`. Connecting a UDP socket sends no packets.
fn source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip()).filter(|ip| !ip.is_unspecified())
}

/// Returns a host address in the network of a direct route, given a line of `/proc/net/route` such as
/// `eth0 0000A8C0 00000000 0001 …`. The numbers are in native byte order.
fn neighbour(route: &str) -> Option<Ipv4Addr> {
    let mut fields = route.split_whitespace().skip(1);
    let number = |word: Option<&str>| u32::from_str_radix(word?, 16).ok();
    let network = number(fields.next())?;
    let router = number(fields.next())?;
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
    fn addresses_are_advertised_while_assigned() {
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
        assert_eq!(
            next(addrs(&[lan]), &loopback, |_| true),
            Some(addrs(&[lan])),
            "loopback is replaced once the network is up"
        );
    }

    #[test]
    fn wildcard_listener_advertises_concrete_address() {
        let bound = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 4000));
        let config = QuicConfig::new(crate::Identity::generate(), bound);
        let advertised_addrs = AdvertisedAddrs::new(&config, bound);
        let is_one = |addr: &SocketAddr| !addr.ip().is_unspecified() && addr.port() == 4000;
        assert!(!advertised_addrs.addrs().is_empty() && advertised_addrs.addrs().iter().all(is_one));
        let chosen = QuicConfig { advertise: vec!["192.0.2.7:1".parse().unwrap()], ..config };
        assert_eq!(AdvertisedAddrs::new(&chosen, bound).addrs(), chosen.advertise);
    }
}
