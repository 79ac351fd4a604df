//! The transport over QUIC: one UDP port, mutual TLS 1.3, one connection a peer.
//!
//! ```text
//!            QuicTransport ── pool (who is linked, who must go) ── backoff (whom not to dial yet)
//!     accept ─┐    │   ┌─ dial                    upkeep: idle, expired, silent
//!   handshake │    │   │
//!   certify ◀─┤    │   │     (who came for a certificate gets that, and no connection)
//!             ▼    ▼   ▼
//!             hello: certificate ↔ contact, realms, version, bound to the TLS session
//!                  │
//!                link ── lane writers (queue → stream)      drain: flush, go away, close
//!                  └──── receive (streams, lanes, datagrams → Inbound)   order: one connection after another
//! ```

mod accept;
mod backoff;
#[cfg(feature = "testing")]
mod bare;
pub(crate) mod certificate;
mod certify;
mod chain;
mod codes;
mod config;
mod congestion;
mod crossing;
mod dial;
mod drain;
mod duplicate;
mod endpoint;
#[cfg(feature = "aws-lc-rs")]
mod exchange;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod handshake;
mod hello;
mod inspect;
mod lane;
#[cfg(feature = "testing")]
mod line_faults;
mod link;
#[cfg(feature = "testing")]
mod memory_udp;
mod order;
mod pace;
mod pool;
mod receive;
mod refusal_log;
mod refusers;
mod reload;
mod revocation;
mod shown;
mod silence;
#[cfg(unix)]
mod socket;
mod stream;
mod tls;
mod transport;
mod trust;
mod upkeep;
mod warning;
mod whereabouts;

#[cfg(feature = "testing")]
pub use bare::BareQuic;
pub use certificate::certificate_key;
pub use certify::{Applicant, Issuer, ask_issuer};
pub use chain::{Certified, ChainChecker};
pub use config::{BindError, QuicConfig};
pub use inspect::CertificateSummary;
#[cfg(feature = "testing")]
pub use line_faults::LineFaults;
#[cfg(feature = "testing")]
pub use memory_udp::MemoryUdp;
pub use stream::{QuicRx, QuicTx};
pub(crate) use tls::provider;
pub use transport::QuicTransport;
pub use trust::{Trust, TrustError};
pub use warning::{CertificateWarning, dates_warning};

#[cfg(test)]
mod testing;
