//! The QUIC transport: one UDP port, mutual TLS 1.3 and one connection per peer.
//!
//! ```text
//!            QuicTransport ── pool (live links, eviction) ── backoff (failed dials)
//!     accept ─┐    │   ┌─ dial                    maintenance: idle, expired and silent links
//!   handshake │    │   │
//!   certify ◀─┤    │   │     (certificate requests never become links)
//!             ▼    ▼   ▼
//!             hello: certificate ↔ contact, realms, version, bound to the TLS session
//!                  │
//!                link ── lane writers (queue → stream)      drain: flush, go away, close
//!                  └──── receive (streams, lanes, datagrams → Inbound)   order: lanes across reconnects
//!
//!     dial ── attempt (addresses, relays, tunnels) ── path (relaying, hole punching, fallback)
//! ```

mod accept;
mod addresses;
mod advertised_addrs;
mod attempt;
mod backoff;
#[cfg(feature = "testing")]
mod bare;
mod board;
pub(crate) mod certificate;
mod certificate_warning;
mod certify;
mod chain;
mod codes;
mod config;
mod congestion;
mod crossing;
pub(crate) mod crypto;
mod dial;
mod drain;
mod duplicate;
mod endpoint;
mod first_packet;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod handshake;
mod handshake_limit;
mod hello;
mod inspect;
mod interfaces;
#[cfg(feature = "aws-lc-rs")]
pub(crate) mod key_exchange;
mod lane;
#[cfg(feature = "testing")]
mod line_faults;
mod link;
mod liveness;
mod maintenance;
#[cfg(feature = "testing")]
mod memory_udp;
mod order;
mod path;
mod peer_events;
mod peer_refusals;
mod pool;
mod random_loss;
mod receive;
mod refusal_log;
mod reload;
pub(crate) mod revocation;
mod stream;
pub(crate) mod tls;
mod transport;
mod trust;
mod warning;

#[cfg(feature = "testing")]
pub use bare::BareQuic;
pub use board::{Arrival, Board, BoardCheck, BoardVerdict};
pub use certificate::certificate_key;
pub use certificate_warning::CertificateWarning;
pub use certify::{Applicant, Issuer, ask_issuer};
pub use chain::{Certified, ChainChecker};
pub use config::{BindError, QuicConfig};
pub(crate) use crypto::provider;
#[cfg(feature = "tunnel")]
pub(crate) use handshake_limit::source;
pub use inspect::CertificateSummary;
pub use interfaces::{is_global, source_for};
#[cfg(feature = "testing")]
pub use line_faults::{Bottleneck, LineFaults};
#[cfg(feature = "testing")]
pub use memory_udp::{MemoryUdp, Router};
pub(crate) use path::PathMetrics;
pub use path::{IndirectReason, NetworkStatus, PathKind, PeerPath, RelayConfig, Tunnel, TunnelConnector};
pub use stream::{QuicRx, QuicTx};
#[cfg(feature = "tunnel")]
pub(crate) use tls::certified;
pub use transport::QuicTransport;
pub use trust::{Trust, TrustError};
pub use warning::dates_warning;

#[cfg(test)]
pub(crate) mod testing;
