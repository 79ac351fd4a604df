//! Groups contacts by subnet and counts them.
//!
//! An attacker can generate any number of ids but has a limited range of addresses. The routing table,
//! lookups and the store therefore each limit their entries per subnet.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use macula_proto::Contact;

use super::config::SubnetLimits;

/// An IPv4 /24 or IPv6 /48, the typical allocation of a single owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subnet([u8; 6]);

/// A count for each subnet.
#[derive(Debug, Default)]
pub(super) struct SubnetCounts(BTreeMap<Subnet, usize>);

impl SubnetCounts {
    pub(super) fn of(&self, subnet: &Subnet) -> usize {
        self.0.get(subnet).copied().unwrap_or(0)
    }

    /// Returns whether the count of each of `subnets` is below `max`.
    pub(super) fn has_room(&self, subnets: &[Subnet], max: usize) -> bool {
        subnets.iter().all(|subnet| self.of(subnet) < max)
    }

    pub(super) fn add(&mut self, subnets: &[Subnet]) {
        subnets.iter().for_each(|subnet| *self.0.entry(*subnet).or_default() += 1);
    }

    pub(super) fn remove(&mut self, subnets: &[Subnet]) {
        for subnet in subnets {
            if let Some(count) = self.0.get_mut(subnet) {
                *count -= 1;
                if *count == 0 {
                    self.0.remove(subnet);
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl SubnetLimits {
    /// Returns the distinct, non-exempt subnets of a contact's addresses.
    pub(super) fn subnets(&self, contact: &Contact) -> Vec<Subnet> {
        let mut subnets: Vec<Subnet> = contact
            .addrs
            .iter()
            .map(|addr| addr.ip().to_canonical())
            .filter(|ip| !self.exempts(ip))
            .map(|ip| Subnet::of(&ip))
            .collect();
        subnets.sort_unstable();
        subnets.dedup();
        subnets
    }

    fn exempts(&self, ip: &IpAddr) -> bool {
        let private = match ip {
            IpAddr::V4(ip) => ip.is_private() || ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
        };
        self.exempt_loopback && ip.is_loopback() || self.exempt_private && private
    }
}

impl Subnet {
    /// Returns the subnet of `ip`. IPv4 addresses are encoded separately, because as IPv4-mapped IPv6
    /// addresses they would all fall within one /48.
    fn of(ip: &IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => {
                let [a, b, c, _] = ip.octets();
                Self([0, 0, 4, a, b, c])
            }
            IpAddr::V6(ip) => Self(first_48(ip)),
        }
    }
}

fn first_48(ip: &Ipv6Addr) -> [u8; 6] {
    let [a, b, c, d, e, f, ..] = ip.octets();
    [a, b, c, d, e, f]
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use macula_proto::NodeId;

    use super::*;

    fn at(addrs: &[&str]) -> Contact {
        let addrs = addrs.iter().map(|addr| addr.parse::<SocketAddr>().unwrap()).collect();
        Contact { id: NodeId::from_bytes([1; 32]), addrs }
    }

    #[test]
    fn subnets_are_ipv4_24_or_ipv6_48_except_private() {
        let limits = SubnetLimits::default();
        let one = limits.subnets(&at(&["203.0.113.1:1", "203.0.113.200:2", "[::ffff:203.0.113.9]:3"]));
        assert_eq!(one, limits.subnets(&at(&["203.0.113.77:9"])), "mapped IPv4 is IPv4");
        assert_eq!(one.len(), 1);
        assert_ne!(one, limits.subnets(&at(&["203.0.114.1:1"])));
        let six = limits.subnets(&at(&["[2001:db8:1::1]:1", "[2001:db8:1:ffff::1]:1", "[2001:db8:2::1]:1"]));
        assert_eq!(six.len(), 2);
        for exempt in ["127.0.0.1:1", "[::1]:1", "10.0.0.1:1", "192.168.0.1:1", "[fe80::1]:1", "[fd00::1]:1"]
        {
            assert!(limits.subnets(&at(&[exempt])).is_empty(), "{exempt}");
        }
        let strict = SubnetLimits { exempt_loopback: false, exempt_private: false, ..limits };
        assert_eq!(strict.subnets(&at(&["127.0.0.1:1", "10.0.0.1:1"])).len(), 2);
    }

    #[test]
    fn removal_frees_subnet_capacity() {
        let subnets = SubnetLimits::default().subnets(&at(&["203.0.113.1:1"]));
        let mut tally = SubnetCounts::default();
        tally.add(&subnets);
        tally.add(&subnets);
        assert!(!tally.has_room(&subnets, 2) && tally.has_room(&[], 0));
        tally.remove(&subnets);
        assert!(tally.has_room(&subnets, 2));
        tally.remove(&subnets);
        assert!(tally.is_empty());
    }
}
