//! Counts the bytes that a UDP socket puts on the wire and takes from it.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::TransportMetrics;

/// Estimate of the bytes that TCP, TLS and WebSocket add to a tunnelled packet, with a share of the acknowledgements.
pub(super) const TUNNEL_OVERHEAD_BYTES: usize = 110;

#[derive(Debug)]
pub(super) struct Counted {
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
    pub(super) metrics: TransportMetrics,
}

impl Counted {
    /// Counts `bytes` of payload in packets of `stride` bytes.
    fn count(&self, peer: SocketAddr, bytes: usize, stride: usize) {
        let (header_bytes, is_nearby) = match peer.ip().to_canonical() {
            IpAddr::V4(ip) => (28, ip.is_private() || ip.is_loopback() || ip.is_link_local()),
            IpAddr::V6(ip) => (48, ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()),
        };
        self.metrics.on_wire(bytes + header_bytes * bytes.div_ceil(stride.max(1)), !is_nearby);
    }
}

impl AsyncUdpSocket for Counted {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (to, bytes) = (transmit.destination, transmit.contents.len());
        match self.socket.try_send(transmit) {
            Ok(()) => self.count(to, bytes, transmit.segment_size.unwrap_or(bytes)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            // The system refuses packets without a route, and MTU probes that are too large for the interface. QUIC
            // treats them as lost, whereas an error would end the connection.
            Err(error) => tracing::debug!(%to, bytes, %error, "could not send a packet"),
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.socket.poll_recv(cx, buffers, metas))?;
        metas[..count].iter().for_each(|meta| self.count(meta.addr, meta.len, meta.stride));
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::UdpSocket;

    use super::*;
    use crate::sys::Port;

    #[tokio::test]
    async fn packets_that_the_system_refuses_are_not_counted() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let destination = socket.local_addr().unwrap();
        let metrics = TransportMetrics::default();
        let counted = Arc::new(Counted { socket: Port::open(socket).unwrap(), metrics: metrics.clone() });
        let mut poller = counted.clone().create_io_poller();
        for contents in [&[0; 100][..], &vec![0; 70_000]] {
            poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
            let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
            counted.try_send(&transmit).unwrap();
        }
        assert_eq!(metrics.bytes_by_purpose()[0], ("connections", 128));
    }
}
