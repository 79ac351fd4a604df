//! A UDP socket for quinn that avoids unnecessary wake-ups.
//!
//! quinn's default socket is always registered for writability, which causes a wake-up for every packet sent.
//! This one only registers after a send would have blocked. It also skips the extra receive call after a
//! partial batch.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The UDP socket of an endpoint. It reports every failure to send, which must not be passed on to quinn.
#[derive(Debug)]
pub(crate) struct Port {
    /// Registered for readability only. `None` after [`close`](Self::close).
    socket: RwLock<Option<AsyncFd<UdpSocket>>>,
    local_addr: SocketAddr,
    state: UdpSocketState,
    /// Whether a send has failed because the socket buffer was full.
    is_full: AtomicBool,
}

impl Port {
    pub(crate) fn open(socket: UdpSocket) -> io::Result<Arc<Self>> {
        let state = UdpSocketState::new((&socket).into())?;
        let local_addr = socket.local_addr()?;
        let socket = RwLock::new(Some(watched(socket, Interest::READABLE)?));
        Ok(Arc::new(Self { socket, local_addr, state, is_full: AtomicBool::new(false) }))
    }

    /// Closes the socket immediately. quinn would otherwise keep it open until the last handle to the
    /// endpoint or to a connection is dropped.
    ///
    /// Afterwards, outgoing packets are discarded and no packets are received.
    pub(crate) fn close(&self) {
        self.socket.write().take();
    }

    /// Sends one packet with the given TTL. Other threads cannot send while the socket has that setting.
    pub(crate) fn send_with_hop_limit(
        &self,
        to: SocketAddr,
        packet: &[u8],
        hop_limit: u32,
    ) -> io::Result<()> {
        let exclusive = self.socket.write();
        let Some(socket) = exclusive.as_ref().map(AsyncFd::get_ref) else { return Ok(()) };
        crate::sys::with_hop_limit(&socket.into(), to, hop_limit, || socket.send_to(packet, to))
    }

    fn socket(&self) -> Option<MappedRwLockReadGuard<'_, AsyncFd<UdpSocket>>> {
        RwLockReadGuard::try_map(self.socket.read(), Option::as_ref).ok()
    }
}

#[expect(
    deprecated,
    reason = "the replacement is unsafe to allow for types that do not own their descriptor, but a socket owns it"
)]
fn watched(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for Port {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller { port: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(socket) = self.socket() else { return Ok(()) };
        let sent = self.state.try_send(socket.get_ref().into(), transmit);
        if matches!(&sent, Err(cause) if cause.kind() == io::ErrorKind::WouldBlock) {
            self.is_full.store(true, Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some(socket) = self.socket() else { return Poll::Pending };
        loop {
            let mut ready = ready!(socket.poll_read_ready(cx))?;
            let received = self.state.recv(socket.get_ref().into(), buffers, metas);
            match &received {
                // A partial batch means that the socket is drained, so wait for the next readiness event.
                Ok(count) if *count < buffers.len().min(BATCH_SIZE) => ready.clear_ready(),
                Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => {
                    ready.clear_ready();
                    continue;
                }
                _ => {}
            }
            return Poll::Ready(received);
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Waits for the socket to become writable, on behalf of one connection.
#[derive(Debug)]
struct WritePoller {
    port: Arc<Port>,
    /// A duplicate of the socket, registered for writability only while the buffer is full.
    waiting: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.port.is_full.load(Relaxed) {
            if self.waiting.is_none() {
                let duplicate = self.port.socket().map(|socket| socket.get_ref().try_clone()).transpose()?;
                self.waiting = duplicate.map(|socket| watched(socket, Interest::WRITABLE)).transpose()?;
            }
            if let Some(waiting) = &self.waiting {
                let _ = ready!(waiting.poll_write_ready(cx))?;
            }
            self.port.is_full.store(false, Relaxed);
        }
        self.waiting = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
#[path = "unix_port_test.rs"]
mod tests;
