//! Ranges of IP addresses in CIDR notation.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// An IP address, or a network such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpRange {
    network: IpAddr,
    prefix_bits: u32,
}

/// An error from parsing an [`IpRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IpRangeError(String);

impl IpRange {
    /// Returns whether `address` is in this range. An IPv4-mapped IPv6 address counts as the IPv4 address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_ipv4() == self.network.is_ipv4() && masked(address, self.prefix_bits) == self.network
    }
}

const fn address_bits(address: IpAddr) -> u32 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Clears all but the first `prefix_bits` bits. `prefix_bits` must be at least 1.
fn masked(address: IpAddr, prefix_bits: u32) -> IpAddr {
    let host_bits = address_bits(address) - prefix_bits;
    match address {
        IpAddr::V4(address) => IpAddr::V4((u32::from(address) >> host_bits << host_bits).into()),
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> host_bits << host_bits).into(),
    }
}

impl FromStr for IpRange {
    type Err = IpRangeError;

    fn from_str(text: &str) -> Result<Self, IpRangeError> {
        let error = |cause: &str| IpRangeError(format!("`{text}` {cause}"));
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        let address = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let address: IpAddr = address
            .parse()
            .map_err(|_| error("is not an IP address: host names and ports are not allowed"))?;
        let bits_max = address_bits(address);
        if address.to_canonical() != address {
            return Err(error(&format!("is an IPv4 address: write {}", address.to_canonical())));
        }
        let prefix_bits = match prefix.map_or(Ok(bits_max), str::parse) {
            Ok(0) => return Err(error("includes every client")),
            Ok(bits) if bits <= bits_max => bits,
            _ => return Err(error(&format!("needs a prefix length of 1 to {bits_max}"))),
        };
        let range = Self { network: masked(address, prefix_bits), prefix_bits };
        if range.network != address {
            return Err(error(&format!(
                "is ambiguous: write {address} for the host or {range} for its network"
            )));
        }
        if address.is_unspecified() {
            return Err(error("is not the address of any machine"));
        }
        Ok(range)
    }
}

impl fmt::Display for IpRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix_bits == address_bits(self.network) {
            return write!(f, "{}", self.network);
        }
        write!(f, "{}/{}", self.network, self.prefix_bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_contains_addresses_with_its_prefix() {
        for (range, inside, outside) in [
            ("127.0.0.1", "::ffff:127.0.0.1", "127.0.0.2"),
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("[::1]", "::1", "127.0.0.1"),
            ("2001:db8::/33", "2001:db8:7fff::1", "2001:db8:8000::1"),
        ] {
            let range: IpRange = range.parse().unwrap();
            assert!(range.contains(inside.parse().unwrap()), "{range}");
            assert!(!range.contains(outside.parse().unwrap()), "{range}");
        }
    }

    #[test]
    fn ranges_that_match_nothing_or_everything_are_errors() {
        for text in [
            "",
            "localhost",
            "10.0.0.1:80",
            "10.0.0.0/33",
            "10.0.0.1/8",
            "0.0.0.0",
            "0.0.0.0/0",
            "::/0",
            "::ffff:10.0.0.1",
        ] {
            assert!(text.parse::<IpRange>().is_err(), "{text}");
        }
    }
}
