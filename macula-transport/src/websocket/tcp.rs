//! TCP connections to a host name that may have several addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};

use crate::race;

/// Delay before the next address is tried (section 5 of RFC 8305).
const STAGGER: Duration = Duration::from_millis(250);

/// Connects to the first address of `host` that answers. The caller sets the timeout.
///
/// The addresses in `failed` are tried after the others, in the order of that list.
///
/// # Errors
/// Fails if the name has no address, or with the last error if no address accepts the connection.
pub async fn connect_tcp(host: impl ToSocketAddrs, failed: &[SocketAddr]) -> io::Result<TcpStream> {
    let addrs = ordered(lookup_host(host).await?, failed);
    let connected = race(addrs.into_iter().map(TcpStream::connect), STAGGER).await;
    connected
        .map_err(|mut errors| errors.pop().unwrap_or_else(|| io::Error::other("the name has no address")))
}

/// Alternates between the address families, so that a broken one causes only one delay (section 4 of RFC 8305).
fn ordered(addrs: impl Iterator<Item = SocketAddr>, failed: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut counts = [0_usize; 2];
    let rank = |addr: SocketAddr| {
        let count = &mut counts[usize::from(addr.is_ipv6())];
        *count += 1;
        (failed.iter().position(|other| *other == addr), *count, addr)
    };
    let mut ranked: Vec<_> = addrs.map(rank).collect();
    macula_proto::sort::by_key(&mut ranked, |&(failure, count, _)| (failure, count));
    ranked.into_iter().map(|(_, _, addr)| addr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_alternate_and_failed_addresses_come_last() {
        let addrs = ["[::2]:1", "[::1]:1", "127.0.0.1:1", "127.0.0.2:1"].map(|addr| addr.parse().unwrap());
        let [a, b, c, d] = addrs;
        assert_eq!(ordered(addrs.into_iter(), &[]), [a, c, b, d]);
        assert_eq!(ordered(addrs.into_iter(), &[c, a]), [b, d, c, a]);
    }
}
