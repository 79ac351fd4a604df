//! Loopback ports that stay available while nothing is bound to them.
//!
//! A port that was bound as port 0 and then closed can be handed to any other socket at once. That breaks tests
//! that restart a node at the same address, or that need an address before they start a program. The ports here lie
//! below the ephemeral range, so the kernel never assigns them. Processes claim an even port by listening on the odd
//! port above it until they exit.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u32 = 20_000;
/// Ends the range below 32768, where Linux begins its ephemeral ports.
const PAIRS: u32 = 6_000;

/// Returns a port that is free for TCP and UDP, and reserves it until this process exits.
///
/// # Panics
/// If all ports of the range are in use.
pub fn reserve_port() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Processes begin at different offsets, which avoids ports that an earlier one left in TIME_WAIT.
    let offset = std::process::id() % PAIRS * 61;
    for _ in 0..PAIRS {
        let pair = (offset + TRIED.fetch_add(1, Ordering::Relaxed)) % PAIRS;
        let port = (FIRST_PORT + 2 * pair) as u16;
        let Ok(claim) = TcpListener::bind(loopback(port + 1)) else { continue };
        if TcpListener::bind(loopback(port)).is_ok() && UdpSocket::bind(loopback(port)).is_ok() {
            std::mem::forget(claim);
            return port;
        }
    }
    panic!("no free port between {FIRST_PORT} and {}", FIRST_PORT + 2 * PAIRS);
}

/// Returns a loopback address with a port from [`reserve_port`].
pub fn reserve_addr() -> SocketAddr {
    loopback(reserve_port())
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_port_is_free_but_cannot_be_claimed_again() {
        let addr = reserve_addr();
        assert_ne!(reserve_addr(), addr);
        assert!(TcpListener::bind(addr).is_ok() && UdpSocket::bind(addr).is_ok());
        assert!(TcpListener::bind(loopback(addr.port() + 1)).is_err());
    }
}
