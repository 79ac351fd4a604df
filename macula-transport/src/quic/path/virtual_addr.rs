//! The virtual addresses at which QUIC sees relayed and tunnelled peers.
//!
//! They come from 0.0.0.0/8, which no real packet has as its destination. They must be IPv4 addresses,
//! because quinn refuses IPv6 destinations on an IPv4 socket. They never leave the transport.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Number of addresses for each kind of path: half of 0.0.0.0/8.
const RANGE: u32 = 1 << 23;

/// The kind of path that a connection uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PathKind {
    /// Over UDP between the two nodes.
    Direct,
    /// Through another member, which cannot decrypt the traffic.
    Relayed,
    /// Over TCP between the two nodes.
    Tunnelled,
}

impl PathKind {
    /// Returns the kind of path that leads to the canonical address `addr`.
    pub(crate) const fn of(addr: SocketAddr) -> Self {
        match addr.ip() {
            IpAddr::V4(ip) if ip.to_bits() == 0 => Self::Direct,
            IpAddr::V4(ip) if ip.to_bits() < RANGE => Self::Relayed,
            IpAddr::V4(ip) if ip.to_bits() < 2 * RANGE => Self::Tunnelled,
            _ => Self::Direct,
        }
    }

    /// Returns `direct`, `relayed` or `tunnelled`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Relayed => "relayed",
            Self::Tunnelled => "tunnelled",
        }
    }
}

impl fmt::Display for PathKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Returns whether the canonical address `addr` is virtual.
pub(crate) const fn is_virtual(addr: SocketAddr) -> bool {
    !matches!(PathKind::of(addr), PathKind::Direct)
}

/// A round-robin address allocator for one kind of path. Delays the reuse of released addresses.
#[derive(Debug)]
pub(super) struct VirtualAddrs {
    base: u32,
    last: u32,
}

impl VirtualAddrs {
    pub(super) fn new(kind: PathKind) -> Self {
        Self { base: if kind == PathKind::Tunnelled { RANGE } else { 0 }, last: 0 }
    }

    /// Returns the next free address. The caller must keep the number in use well below [`RANGE`].
    pub(super) fn next(&mut self, is_taken: impl Fn(&SocketAddr) -> bool) -> SocketAddr {
        loop {
            self.last = self.last % (RANGE - 1) + 1;
            let addr = SocketAddr::from((Ipv4Addr::from_bits(self.base + self.last), 1));
            if !is_taken(&addr) {
                return addr;
            }
        }
    }
}
