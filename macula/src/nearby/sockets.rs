//! The sockets of the beacons: multicast that no router passes on.
//!
//! IPv4 uses the interface of the address at which others are told to reach the node, IPv6 every interface. A node that listens on the loopback alone speaks and hears there
//! alone.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::beacon::BEACON_BYTES_MAX;

/// The UDP port of beacons: the first one behind those that nodes take if nobody chose one.
const PORT: u16 = 4100;

/// Of the block for use within an organisation (RFC 2365).
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 109, 97);

/// Transient, and of link-local scope (RFC 4291 §2.7); the rest spells `macula`.
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0x6d61, 0x6375, 0x6c61);

/// Sockets of one or both families.
pub(super) struct Sockets {
    v4: Option<Family>,
    v6: Option<Family>,
}

struct Family {
    hears: UdpSocket,
    speaks: UdpSocket,
    /// The group, once for each interface.
    groups: Vec<SocketAddr>,
}

impl Sockets {
    /// Opens sockets for a node that listens at one address and tells others these.
    ///
    /// # Errors
    /// What the system says if no family works.
    pub(super) fn open(listen: IpAddr, told: &[SocketAddr]) -> io::Result<Self> {
        let (v4, v6): (_, Option<io::Result<Family>>) = match listen.to_canonical() {
            IpAddr::V4(own) if !own.is_unspecified() => (Some(Family::v4(own)), None),
            IpAddr::V4(_) => (Some(Family::v4_of(told)), None),
            IpAddr::V6(own) if own.is_unspecified() => (Some(Family::v4_of(told)), Some(Family::v6())),
            // Its beacons would come from another address, at which nobody finds it.
            IpAddr::V6(_) => {
                let why = "a node that listens at a single IPv6 address cannot be found by multicast: set `node.address` to `[::]:4000`";
                return Err(io::Error::new(io::ErrorKind::Unsupported, why));
            }
        };
        match (v4, v6) {
            (Some(Err(error)), None | Some(Err(_))) | (None, Some(Err(error))) => Err(error),
            (v4, v6) => Ok(Self { v4: v4.and_then(Result::ok), v6: v6.and_then(Result::ok) }),
        }
    }

    /// Says something wherever this node can be heard.
    ///
    /// # Errors
    /// What the system says if it reached no interface.
    pub(super) async fn speak(&self, bytes: &[u8]) -> io::Result<()> {
        let mut outcome: io::Result<()> = Err(io::ErrorKind::NetworkUnreachable.into());
        for family in self.v4.iter().chain(&self.v6) {
            for group in &family.groups {
                match family.speaks.send_to(bytes, group).await {
                    Ok(_) => outcome = Ok(()),
                    Err(error) if outcome.is_err() => outcome = Err(error),
                    Err(_) => {}
                }
            }
        }
        outcome
    }

    /// What somebody said, and from where; nothing if he may not be on the same link.
    pub(super) async fn hear(&self, buffer: &mut [u8; BEACON_BYTES_MAX]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let family = tokio::select! {
                ready = readable(&self.v4) => ready.map(|()| &self.v4)?,
                ready = readable(&self.v6) => ready.map(|()| &self.v6)?,
            };
            match family.iter().map(|family| family.hears.try_recv_from(buffer)).next() {
                Some(Ok((length, from))) => return Ok((if is_near(from.ip()) { length } else { 0 }, from)),
                Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
    }
}

impl Family {
    /// On the interface with one of these addresses, or that of the default route.
    fn v4_of(told: &[SocketAddr]) -> io::Result<Self> {
        let own = told.iter().find_map(|addr| match addr.ip() {
            IpAddr::V4(own) if !own.is_loopback() => Some(own),
            _ => None,
        });
        let any = || Self::v4(Ipv4Addr::UNSPECIFIED);
        // Behind a NAT the address is not this machine's.
        own.map_or_else(any, |own| Self::v4(own).or_else(|_| any()))
    }

    fn v4(own: Ipv4Addr) -> io::Result<Self> {
        // Bound to the group, so that nothing else comes.
        let hears =
            hearing(Domain::IPV4, (if cfg!(unix) { GROUP_V4 } else { Ipv4Addr::UNSPECIFIED }, PORT).into())?;
        #[cfg(target_os = "linux")]
        hears.set_multicast_all_v4(false)?;
        hears.join_multicast_v4(&GROUP_V4, &own)?;
        let speaks = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        speaks.bind(&SocketAddr::from((own, 0)).into())?;
        speaks.set_multicast_if_v4(&own)?;
        speaks.set_multicast_ttl_v4(1)?;
        Ok(Self { hears: watched(hears)?, speaks: watched(speaks)?, groups: vec![(GROUP_V4, PORT).into()] })
    }

    fn v6() -> io::Result<Self> {
        let hears = hearing(Domain::IPV6, (Ipv6Addr::UNSPECIFIED, PORT).into())?;
        #[cfg(target_os = "linux")]
        hears.set_multicast_all_v6(false)?;
        let speaks = Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
        speaks.set_only_v6(true)?;
        speaks.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
        speaks.set_multicast_hops_v6(1)?;
        let joined = interfaces()
            .into_iter()
            .filter(|interface| hears.join_multicast_v6(&GROUP_V6, *interface).is_ok());
        let groups: Vec<SocketAddr> =
            joined.map(|interface| SocketAddrV6::new(GROUP_V6, PORT, 0, interface).into()).collect();
        if groups.is_empty() {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        Ok(Self { hears: watched(hears)?, speaks: watched(speaks)?, groups })
    }
}

/// Waits until there is something to read, for ever where there is no socket.
async fn readable(family: &Option<Family>) -> io::Result<()> {
    match family {
        Some(family) => family.hears.readable().await,
        None => std::future::pending().await,
    }
}

/// A socket on the port that all nodes of this machine share.
fn hearing(domain: Domain, at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    // Elsewhere the port is shared only so; Linux would share it among the nodes of one user alone.
    #[cfg(all(unix, not(target_os = "linux")))]
    socket.set_reuse_port(true)?;
    socket.bind(&at.into())?;
    Ok(socket)
}

fn watched(socket: Socket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

/// Whether somebody with this address is on the same link. What comes to the IPv6 port may not have been multicast, and only what a router
/// does not pass on is sure to come from near.
fn is_near(from: IpAddr) -> bool {
    match from {
        IpAddr::V4(_) => true,
        IpAddr::V6(from) => from.is_unicast_link_local(),
    }
}

/// The interfaces with IPv6 multicast, which the loopback does not carry. Where the system does not list them, the one that it chooses.
fn interfaces() -> Vec<u32> {
    let Ok(groups) = std::fs::read_to_string("/proc/net/igmp6") else { return vec![0] };
    let mut interfaces: Vec<u32> = groups.lines().filter_map(interface).collect();
    interfaces.dedup();
    interfaces
}

/// Of a line such as `4    eth0     ff02000…01     1 0000000C 0`.
fn interface(line: &str) -> Option<u32> {
    let mut words = line.split_whitespace();
    let index = words.next()?.parse().ok()?;
    let name = words.next()?;
    (name != "lo").then_some(index)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn all_nodes_of_a_machine_hear_what_one_says_on_the_loopback() {
        let here = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let one = Sockets::open(here, &[]).unwrap();
        let other = Sockets::open(here, &[]).unwrap();
        let said: [u8; 16] = rand::random();
        one.speak(&said).await.unwrap();
        let mut buffer = [0; BEACON_BYTES_MAX];
        // Nodes of other tests speak there, too.
        let heard = async {
            loop {
                let (length, from) = other.hear(&mut buffer).await.unwrap();
                if buffer[..length] == said {
                    break from;
                }
            }
        };
        let from = tokio::time::timeout(Duration::from_secs(10), heard).await.unwrap();
        assert_eq!(from.ip(), here);
        assert!(Sockets::open(IpAddr::V6(Ipv6Addr::LOCALHOST), &[]).is_err());
    }

    #[test]
    fn the_loopback_is_no_interface_for_ipv6() {
        let line = "4    eth0            ff020000000000000000000000000001     1 0000000C 0";
        assert_eq!(
            (interface(line), interface(&line.replace("eth0", "lo")), interface("")),
            (Some(4), None, None)
        );
    }
}
