//! TCP sockets that detect dead peers, with a timeout that the protocol can raise after its handshake.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::linger::Linger;

/// Default value of [`DeadPeerTimeout`].
const DEFAULT_TIMEOUT_SECS: u32 = 60;

/// The time after which the operating system drops a connection whose client stops acknowledging or reading
/// data. It defaults to one minute. Clones share the value.
#[derive(Clone, Debug)]
pub struct DeadPeerTimeout(Arc<AtomicU32>);

impl Default for DeadPeerTimeout {
    fn default() -> Self {
        Self(Arc::new(AtomicU32::new(DEFAULT_TIMEOUT_SECS)))
    }
}

impl DeadPeerTimeout {
    /// Raises the timeout to at least `timeout`. This takes effect with the next write to the connection.
    pub fn raise_to(&self, timeout: Duration) {
        let secs = u32::try_from(timeout.as_millis().div_ceil(1_000)).unwrap_or(u32::MAX);
        self.0.fetch_max(secs, Relaxed);
    }
}

/// A TCP stream that follows a [`DeadPeerTimeout`]. The stream applies changes itself, because TLS and
/// WebSocket layers hide it from the protocol, and a second descriptor would count against the open file limit.
pub(crate) struct Socket {
    /// `None` only while the socket is being dropped.
    stream: Option<TcpStream>,
    timeout: DeadPeerTimeout,
    applied_secs: u32,
    linger: Linger,
    /// Set while the connection must end with a reset, even if the process is killed.
    resets_on_close: Arc<AtomicBool>,
    is_reset_applied: bool,
}

impl Socket {
    pub(crate) fn new(
        stream: TcpStream,
        timeout: DeadPeerTimeout,
        linger: Linger,
        resets_on_close: Arc<AtomicBool>,
    ) -> Self {
        let mut socket = Self {
            stream: Some(stream),
            timeout,
            applied_secs: 0,
            linger,
            resets_on_close,
            is_reset_applied: false,
        };
        socket.apply_options();
        socket
    }

    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.stream.as_mut().expect("the socket has not been dropped"))
    }

    fn apply_options(&mut self) {
        let resets = self.resets_on_close.load(Relaxed);
        if std::mem::replace(&mut self.is_reset_applied, resets) != resets {
            let _ = socket2::SockRef::from(&*self.stream()).set_linger(resets.then_some(Duration::ZERO));
        }
        let secs = self.timeout.0.load(Relaxed);
        if std::mem::replace(&mut self.applied_secs, secs) == secs {
            return;
        }
        crate::sys::set_dead_peer_timeout(&self.stream(), Duration::from_secs(secs.into()));
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.apply_options();
        if let Some(stream) = self.stream.take().filter(|_| !self.is_reset_applied) {
            self.linger.close(stream);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, into)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.apply_options();
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.apply_options();
        self.stream().poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(TcpStream::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use socket2::SockRef;

    use super::*;

    #[tokio::test]
    async fn a_raised_timeout_reaches_the_socket_with_the_next_write() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let timeout = DeadPeerTimeout::default();
        let mut socket =
            Socket::new(stream, timeout.clone(), Linger::new(CancellationToken::new()), Arc::default());
        for (wanted, probe_delay, user_timeout) in
            [(15, 60, 60), (1_800, 1_800, 1_800), (98_303, 32_767, 98_303)]
        {
            timeout.raise_to(Duration::from_secs(wanted));
            socket.write_all(b"x").await.unwrap();
            let options = SockRef::from(socket.stream.as_ref().unwrap());
            assert_eq!(options.tcp_keepalive_time().unwrap().as_secs(), probe_delay);
            assert_eq!(options.tcp_user_timeout().unwrap(), Some(Duration::from_secs(user_timeout)));
        }
    }
}
