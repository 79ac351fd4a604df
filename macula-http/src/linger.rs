//! Closing a connection in stages, so that the client can read the last response (RFC 9112, section 9.6).
//!
//! Data that reaches a closed socket resets the connection, and a client on Windows then loses what it has not read
//! yet. It would see the reset instead of the reason why its request was refused.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{self, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Maximum time for which a client's remaining data is discarded.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of lingering connections of one listener. They no longer count against its connection limits.
const CONNECTIONS_MAX: usize = 8;

/// The connections of a listener that are being closed. Beyond [`CONNECTIONS_MAX`], they are closed at once.
#[derive(Clone)]
pub(crate) struct Linger {
    permits: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Linger {
    /// Creates an empty set, whose connections are closed when `stop` is cancelled.
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self { permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)), stop }
    }

    /// Ends the output of `stream`, and closes it once the client has done the same.
    pub(crate) fn close(&self, mut stream: TcpStream) {
        let Ok(runtime) = Handle::try_current() else { return };
        let Ok(permit) = self.permits.clone().try_acquire_owned() else { return };
        let discard = async move {
            let _permit = permit;
            stream.shutdown().await?;
            timeout(LINGER_TIMEOUT, io::copy(&mut stream, &mut io::sink())).await?
        };
        runtime.spawn(self.stop.clone().run_until_cancelled_owned(discard));
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the client's and the server's end of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn unread_request_does_not_reset_the_connection() {
        let (mut client, mut server) = connection().await;
        client.write_all(b"head").await.unwrap();
        server.write_all(b"refused").await.unwrap();
        server.readable().await.unwrap();
        Linger::new(CancellationToken::new()).close(server);

        client.write_all(b"body").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "refused");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_clients_linger_in_limited_number_and_for_a_limited_time() {
        let mut connections = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            connections.push(connection().await);
        }
        let linger = Linger::new(CancellationToken::new());
        let (_clients, servers): (Vec<_>, Vec<_>) = connections.into_iter().unzip();
        servers.into_iter().for_each(|server| linger.close(server));
        assert_eq!(Handle::current().metrics().num_alive_tasks(), CONNECTIONS_MAX);
        let all_closed = linger.permits.acquire_many(CONNECTIONS_MAX as u32);
        assert!(timeout(2 * LINGER_TIMEOUT, all_closed).await.is_ok());
    }
}
