//! Plain QUIC, as a baseline for benchmarks.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{Connection, Endpoint, TokioRuntime};

use super::config::{BindError, QuicConfig};
use super::endpoint;
use super::tls::{Credentials, SERVER_NAME};

/// A quinn endpoint with the same TLS, connection and socket settings as
/// [`QuicTransport`](crate::QuicTransport).
///
/// It has no hello, pool, lanes or framing, and uses quinn's own socket I/O.
#[derive(Debug)]
pub struct BareQuic {
    /// The endpoint, which accepts any peer that proves possession of its key.
    pub endpoint: Endpoint,
    credentials: Arc<Credentials>,
    transport: Arc<quinn::TransportConfig>,
}

impl BareQuic {
    /// Opens the endpoint on the current tokio runtime.
    ///
    /// # Errors
    /// As [`QuicTransport::bind`](crate::QuicTransport::bind).
    pub fn bind(config: &QuicConfig) -> Result<Self, BindError> {
        config.validate()?;
        let credentials = Credentials::new(config)?;
        let transport = Arc::new(endpoint::transport(config)?);
        let server = endpoint::server(config, &credentials, transport.clone())?;
        let socket = endpoint::bind(config, endpoint::plain_port)?;
        let endpoint = endpoint::open(config, server, socket, Arc::new(TokioRuntime))?;
        Ok(Self { endpoint, credentials, transport })
    }

    /// Connects to any node that listens at `addr`.
    ///
    /// # Errors
    /// Returns a description of the failure.
    pub async fn connect(&self, addr: SocketAddr) -> Result<Connection, String> {
        let mut client =
            self.credentials.client(None, None, Arc::new(Mutex::new(None))).map_err(|e| e.to_string())?;
        client.transport_config(self.transport.clone());
        let connecting = self.endpoint.connect_with(client, addr, SERVER_NAME).map_err(|e| e.to_string())?;
        connecting.await.map_err(|e| e.to_string())
    }
}
