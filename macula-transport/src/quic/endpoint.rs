//! The UDP socket and quinn's settings.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{
    AsyncTimer, AsyncUdpSocket, Connection, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    Runtime, ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use sha2::{Digest as _, Sha256};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::Handle;

use super::config::{BindError, QuicConfig};
use super::congestion::ProbingConfig;
use super::first_packet::FirstPacketFilter;
use super::handshake::Handshake;
use super::interfaces::unspecified_like;
use super::tls::Credentials;
use crate::hmac::MacKey;
use crate::sys::{Port, UDP_BUFFER_ADVICE};
use crate::{Identity, LaneId, spawn_shared};

/// Maximum number of unidirectional streams that a peer may open. This allows for all lanes, a GO_AWAY stream
/// and future extensions.
const UNI_STREAMS_MAX: usize = LaneId::COUNT + 8;
/// Receive window before the peer's hello is accepted, in bytes. Large enough for a hello or a certificate
/// request.
const PRE_HELLO_WINDOW_BYTES: u32 = 64 * 1024;
/// Size of the datagram send and receive buffers, in bytes.
const DATAGRAM_BUFFER_BYTES: usize = 256 * 1024;
/// Limits on the connection attempts that wait for the accept loop, and on the bytes that they buffer.
const INCOMING_MAX: usize = 1_024;
const INCOMING_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A node's UDP socket, which can be closed while quinn still refers to it.
#[derive(Debug, Default)]
pub(crate) struct NodeSocket {
    port: std::sync::OnceLock<Arc<Port>>,
    /// The in-memory network and the address on it, if the node uses one.
    #[cfg(feature = "testing")]
    pub(crate) memory: std::sync::OnceLock<(super::MemoryUdp, SocketAddr)>,
}

impl NodeSocket {
    /// Wraps the bound socket for quinn.
    pub(crate) fn wrap(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let port = Port::open(socket)?;
        Ok(self.port.get_or_init(|| port).clone())
    }

    /// Sends one packet that expires after `hop_limit` hops.
    pub(crate) fn send_with_hop_limit(&self, to: SocketAddr, packet: &[u8], hop_limit: u32) {
        #[cfg(feature = "testing")]
        if let Some((network, from)) = self.memory.get() {
            network.send(*from, to, packet, hop_limit);
        }
        if let Some(port) = self.port.get()
            && let Err(error) = port.send_with_hop_limit(to, packet, hop_limit)
        {
            tracing::debug!(%to, %error, "could not send a probe");
        }
    }

    pub(crate) fn close(&self) {
        if let Some(port) = self.port.get() {
            port.close();
        }
    }
}

/// Wraps a socket with quinn's default implementation.
#[cfg(feature = "testing")]
pub(crate) fn plain_port(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    TokioRuntime.wrap_udp_socket(socket)
}

/// Builds the base server configuration. [`Handshake`] replaces its TLS settings for each connection.
pub(crate) fn server(
    config: &QuicConfig,
    credentials: &Arc<Credentials>,
    transport: Arc<TransportConfig>,
) -> Result<ServerConfig, BindError> {
    let (_, tls) = Handshake::begin(credentials, config.listen)?;
    let mut server = ServerConfig::with_crypto(Arc::new(FirstPacketFilter(Arc::new(tls))));
    server
        .transport_config(transport)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_MAX)
        .retry_token_lifetime(Duration::from_secs(15));
    Ok(server)
}

/// Opens the endpoint. Its driver runs on the current tokio runtime.
pub(crate) fn open(
    config: &QuicConfig,
    server: ServerConfig,
    socket: Arc<dyn AsyncUdpSocket>,
    runtime: Arc<dyn Runtime>,
) -> Result<Endpoint, BindError> {
    let key = ResetKey::of(&config.identity);
    let connection_ids = key.connection_id_key();
    let mut endpoint = EndpointConfig::new(Arc::new(key));
    // The first byte of a packet distinguishes QUIC from relayed packets and probes.
    endpoint.grease_quic_bit(false);
    endpoint.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(connection_ids)));
    endpoint
        .max_udp_payload_size(config.mtu_max.max(1_472))
        .map_err(|_| BindError::Config { setting: "mtu_max", rule: "must be from 1,200 to 65,527" })?;
    Endpoint::new_with_abstract_socket(endpoint, Some(server), socket, runtime)
        .map_err(|cause| BindError::of(config.listen, cause))
}

/// Binds a real socket, or one on the configured in-memory network.
pub(crate) fn bind(
    config: &QuicConfig,
    wrap: impl FnOnce(UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>>,
) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    let failed = |cause| BindError::of(config.listen, cause);
    #[cfg(feature = "testing")]
    if let Some(network) = &config.memory_udp {
        return Ok(with_faults(config, network.bind(config.listen).map_err(failed)?));
    }
    Ok(with_faults(config, socket(config).and_then(wrap).map_err(failed)?))
}

/// Sends one packet from a port that this node has not used before.
pub(crate) fn send_from_new_port(config: &QuicConfig, to: SocketAddr, packet: &[u8]) -> io::Result<()> {
    let listen = config.listen.ip();
    #[cfg(feature = "testing")]
    if let Some(network) = &config.memory_udp {
        network.send(SocketAddr::new(listen, rand::random_range(20_000..30_000)), to, packet, 64);
        return Ok(());
    }
    let socket =
        UdpSocket::bind((if listen.is_unspecified() { unspecified_like(to.ip()) } else { listen }, 0))?;
    socket.set_nonblocking(true)?;
    socket.send_to(packet, to).map(drop)
}

/// A tokio runtime for quinn that spawns connection drivers with [`spawn_shared`], so that applications can
/// poll them inline.
#[derive(Debug, Default)]
pub(crate) struct NodeRuntime {
    /// Whether the endpoint driver has been spawned. It is the first task that quinn spawns, and is never
    /// polled inline because it receives packets for all connections.
    has_endpoint: AtomicBool,
}

impl Runtime for NodeRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.has_endpoint.swap(true, Ordering::Relaxed) {
            spawn_shared(&Handle::current(), task);
        } else {
            TokioRuntime.spawn(task);
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[cfg(feature = "testing")]
fn with_faults(config: &QuicConfig, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
    match &config.line_faults {
        Some(faults) => faults.on(socket),
        None => socket,
    }
}

#[cfg(not(feature = "testing"))]
fn with_faults(_config: &QuicConfig, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
    socket
}

/// The key for stateless reset tokens (RFC 9000 §10.3.2), derived from the node's private key.
///
/// A restarted node produces the same tokens, so peers detect the restart with their next packet instead of
/// timing out.
struct ResetKey(MacKey);

impl ResetKey {
    fn of(identity: &Identity) -> Self {
        let key = Sha256::new()
            .chain_update(b"macula/1 reset\0")
            .chain_update(identity.secret().to_pkcs8())
            .finalize();
        Self(MacKey::new(&key))
    }

    /// Derives the key that authenticates connection ids. Packets with invalid ids are silently dropped, so
    /// the key must survive a restart for old connections to receive a reset.
    fn connection_id_key(&self) -> u64 {
        let mac = self.0.mac(&[b"macula/1 connection ids"]);
        mac.iter().take(8).fold(0, |key, byte| key << 8 | u64::from(*byte))
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(&self.0.mac(&[data]));
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        if self.0.verify(data, signature) { Ok(()) } else { Err(CryptoError) }
    }
}

/// Builds the connection settings for both incoming and outgoing connections.
pub(crate) fn transport(config: &QuicConfig) -> Result<TransportConfig, BindError> {
    let idle = IdleTimeout::try_from(config.dead_after)
        .map_err(|_| BindError::Config { setting: "dead_after", rule: "is too long" })?;
    let mut discovery = MtuDiscoveryConfig::default();
    // A search costs up to 50 kB, and can only find an increase. A decrease is detected as a black hole.
    discovery.upper_bound(config.mtu_max).interval(Duration::from_hours(24));
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(config.keep_alive))
        .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX as u32))
        // Allow one extra stream for the hello.
        .max_concurrent_bidi_streams(VarInt::from_u32(config.streams_max.saturating_add(1)))
        .stream_receive_window(VarInt::from_u32(config.stream_window_bytes))
        .receive_window(VarInt::from_u32(config.connection_window_bytes))
        .send_window(u64::from(config.connection_window_bytes))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(Arc::new(ProbingConfig::new(config.mtu_max)));
    Ok(transport)
}

/// Like [`transport`], but allows only one stream and a small receive window. [`raise_limits`] lifts these
/// limits after the hello.
pub(crate) fn transport_before_hello(config: &QuicConfig) -> Result<TransportConfig, BindError> {
    let mut transport = transport(config)?;
    transport
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .receive_window(VarInt::from_u32(config.connection_window_bytes.min(PRE_HELLO_WINDOW_BYTES)));
    Ok(transport)
}

/// Like [`transport_before_hello`], for relayed and tunnelled connections. They keep the minimum MTU, because
/// their relay may change.
pub(crate) fn indirect_transport(config: &QuicConfig) -> Result<TransportConfig, BindError> {
    let mut transport = transport_before_hello(config)?;
    transport.mtu_discovery_config(None);
    Ok(transport)
}

/// Raises a connection's window and stream limits to those of [`transport`].
pub(crate) fn raise_limits(connection: &Connection, config: &QuicConfig) {
    connection.set_receive_window(VarInt::from_u32(config.connection_window_bytes));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX as u32));
    // The hello stream may still be open.
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(config.streams_max.saturating_add(1)));
}

fn socket(config: &QuicConfig) -> io::Result<UdpSocket> {
    let open =
        |addr| Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP)).map(|it| (it, addr));
    let (socket, addr) = match open(config.listen) {
        // Fall back to the IPv4 wildcard on kernels without IPv6.
        Err(_) if config.listen.ip() == Ipv6Addr::UNSPECIFIED => {
            open((Ipv4Addr::UNSPECIFIED, config.listen.port()).into())?
        }
        opened => opened?,
    };
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    enlarge_buffers(&socket, config.socket_buffer_bytes);
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// Requests larger socket buffers to avoid packet loss in bursts. Failure is only logged.
fn enlarge_buffers(socket: &Socket, bytes: usize) {
    let receive = socket.set_recv_buffer_size(bytes).and_then(|()| socket.recv_buffer_size()).unwrap_or(0);
    let send = socket.set_send_buffer_size(bytes).and_then(|()| socket.send_buffer_size()).unwrap_or(0);
    if receive.min(send) < bytes {
        tracing::warn!(
            wanted = bytes,
            receive,
            send,
            "the kernel limits the UDP buffers, so bursts of packets may be lost{UDP_BUFFER_ADVICE}"
        );
    }
}

#[cfg(test)]
mod tests {
    use crate::quic::addresses::canonical;

    #[test]
    fn only_link_local_addresses_keep_their_interface() {
        for (seen, kept) in [
            ("[::ffff:192.0.2.1]:1", "192.0.2.1:1"),
            ("[2001:db8::1%7]:1", "[2001:db8::1]:1"),
            ("[fe80::1%7]:1", "[fe80::1%7]:1"),
        ] {
            assert_eq!(canonical(seen.parse().unwrap()), kept.parse().unwrap(), "{seen}");
        }
    }
}
