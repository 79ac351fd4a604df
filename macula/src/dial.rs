//! Dials several addresses, any of which will do.

use std::net::SocketAddr;
use std::time::Duration;

use macula_transport::{PeerInfo, Target, Transport, TransportError};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The next address is dialled after so long without an answer. Sixteen targets of a domain then have their turn within 8 s.
const STAGGER: Duration = Duration::from_millis(500);

/// Connects to the first of these addresses that answers. They are dialled in their order, without waiting for long: behind a name that
/// stands for several nodes, some may be dead.
///
/// # Errors
/// [`TransportError::Myself`] if one of them is this node's own and no other answers, else why the last one failed.
pub(crate) async fn first_to_answer<T: Transport>(
    transport: &T,
    addrs: Vec<SocketAddr>,
) -> Result<(SocketAddr, PeerInfo), TransportError> {
    let mut failure = TransportError::Unreachable { addrs: Vec::new(), waited: Duration::ZERO };
    let mut left = addrs.into_iter();
    let mut dials = JoinSet::new();
    loop {
        if let Some(at) = left.next() {
            let transport = transport.clone();
            dials.spawn(async move { (at, transport.connect(Target::Addr(at)).await) });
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
