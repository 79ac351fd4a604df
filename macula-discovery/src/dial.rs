//! Staggered dialing of several alternative addresses.

use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_transport::{PeerInfo, Target, Transport, TransportError};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Delay before the next address is dialed. With the maximum of 16 SRV targets per domain, all attempts start
/// within 8 s.
const STAGGER: Duration = Duration::from_millis(500);

/// Connects to the first of `addrs` that answers.
///
/// Addresses are dialed in order. Each attempt starts 500 ms after the previous one, or as soon as an attempt
/// fails. If a name resolves to several nodes, a dead one therefore causes only a short delay.
///
/// # Errors
/// If all attempts fail, returns [`TransportError::Myself`] if one address was the local node's, and
/// otherwise the last error.
pub async fn first_to_answer<T: Transport>(
    transport: &T,
    addrs: Vec<SocketAddr>,
) -> Result<(SocketAddr, PeerInfo), TransportError> {
    let mut failure = TransportError::Unreachable { addrs: Vec::new(), waited: Duration::ZERO };
    let mut left = addrs.into_iter();
    let mut dials = JoinSet::new();
    loop {
        if let Some(at) = left.next() {
            let transport = transport.clone();
            dials.spawn(boxed(async move { (at, transport.connect(Target::Addr(at)).await) }));
        }
        let dialled = tokio::select! {
            dialled = dials.join_next() => dialled,
            () = sleep(STAGGER), if left.len() > 0 => continue,
        };
        match dialled {
            Some(Ok((at, Ok(peer)))) => return Ok((at, peer)),
            Some(Ok((_, Err(cause)))) if !matches!(failure, TransportError::Myself) => failure = cause,
            Some(_) => {}
            None => return Err(failure),
        }
    }
}
