//! A UDP socket for quinn on Windows. Unlike quinn's own, it can be closed, and can limit the hops of a packet.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use parking_lot::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The UDP socket of an endpoint. It reports every failure to send, which must not be passed on to quinn.
#[derive(Debug)]
pub(crate) struct Port {
    /// `None` after [`close`](Self::close).
    socket: RwLock<Option<UdpSocket>>,
    local_addr: SocketAddr,
    /// `None` if the system lacks the socket options for ECN or path MTU discovery, as Wine and older Windows do.
    state: Option<UdpSocketState>,
    senders: Arc<BlockedSenders>,
}

/// The connections that wait for room in the send buffer. The socket itself remembers only one waker.
#[derive(Debug, Default)]
struct BlockedSenders(Mutex<Vec<Waker>>);

impl Wake for BlockedSenders {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Port {
    pub(crate) fn open(socket: std::net::UdpSocket) -> io::Result<Arc<Self>> {
        let state = UdpSocketState::new((&socket).into())
            .inspect_err(|error| tracing::debug!(%error, "using UDP without ECN and path MTU discovery"))
            .ok();
        let local_addr = socket.local_addr()?;
        let socket = RwLock::new(Some(UdpSocket::from_std(socket)?));
        Ok(Arc::new(Self { socket, local_addr, state, senders: Arc::default() }))
    }

    /// Closes the socket immediately. Afterwards, outgoing packets are discarded and no packets are received.
    pub(crate) fn close(&self) {
        self.socket.write().take();
        self.senders.wake_by_ref();
    }

    /// Sends one packet with the given TTL. Other threads cannot send while the socket has that setting.
    pub(crate) fn send_with_hop_limit(
        &self,
        to: SocketAddr,
        packet: &[u8],
        hop_limit: u32,
    ) -> io::Result<()> {
        let exclusive = self.socket.write();
        let Some(socket) = exclusive.as_ref().map(SockRef::from) else { return Ok(()) };
        crate::sys::with_hop_limit(&socket, to, hop_limit, || socket.send_to(packet, &to.into()))
    }

    fn receive(
        &self,
        socket: &UdpSocket,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> io::Result<usize> {
        if let Some(state) = &self.state {
            return socket.try_io(Interest::READABLE, || state.recv(socket.into(), buffers, metas));
        }
        let (len, addr) = socket.try_recv_from(&mut buffers[0])?;
        metas[0] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
        Ok(1)
    }
}

impl AsyncUdpSocket for Port {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let socket = self.socket.read();
        let Some(socket) = socket.as_ref() else { return Ok(()) };
        if let Some(state) = &self.state {
            return socket.try_io(Interest::WRITABLE, || state.try_send(socket.into(), transmit));
        }
        socket.try_send_to(transmit.contents, transmit.destination).map(drop)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let socket = self.socket.read();
        let Some(socket) = socket.as_ref() else { return Poll::Pending };
        loop {
            ready!(socket.poll_recv_ready(cx))?;
            // Windows reports oversized datagrams, and ICMP errors about earlier ones, as failures to receive. None of
            // them may end the endpoint.
            if let Ok(count) = self.receive(socket, buffers, metas) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }

    fn may_fragment(&self) -> bool {
        self.state.as_ref().is_none_or(UdpSocketState::may_fragment)
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.as_ref().map_or(1, UdpSocketState::max_gso_segments)
    }

    fn max_receive_segments(&self) -> usize {
        self.state.as_ref().map_or(1, UdpSocketState::gro_segments)
    }
}

/// Waits for the socket to become writable, on behalf of one connection.
#[derive(Debug)]
struct WritePoller(Arc<Port>);

impl UdpPoller for WritePoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = self.0.socket.read();
        let Some(socket) = socket.as_ref() else { return Poll::Ready(Ok(())) };
        let all = Waker::from(self.0.senders.clone());
        let poll = || socket.poll_send_ready(&mut Context::from_waker(&all));
        if let Poll::Ready(ready) = poll() {
            return Poll::Ready(ready);
        }
        let mut blocked = self.0.senders.0.lock();
        if !blocked.iter().any(|waker| waker.will_wake(cx.waker())) {
            blocked.push(cx.waker().clone());
        }
        drop(blocked);
        // The socket may have become writable before the waker was added.
        poll()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    fn port() -> Arc<Port> {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        Port::open(socket).unwrap()
    }

    async fn send(from: &Arc<Port>, destination: SocketAddr, contents: &[u8]) {
        let mut poller = from.clone().create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        from.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None })
            .unwrap();
    }

    #[tokio::test]
    async fn closed_peers_and_oversized_datagrams_do_not_stop_reception() {
        let [receiver, sender, closed] = [port(), port(), port()];
        closed.close();
        send(&receiver, closed.local_addr, b"lost").await;
        send(&sender, receiver.local_addr, &[0; 200]).await;
        sender.send_with_hop_limit(receiver.local_addr, b"probe", 2).unwrap();
        let mut content = [0; 100];
        let mut metas = [RecvMeta::default()];
        poll_fn(|cx| receiver.poll_recv(cx, &mut [IoSliceMut::new(&mut content)], &mut metas)).await.unwrap();
        assert_eq!(&content[..metas[0].len], b"probe");
        std::net::UdpSocket::bind(closed.local_addr).expect("the port is free");
    }
}
