//! An in-memory transport for running whole meshes in one process, with injected faults and paused time.
//!
//! ```text
//!   MemoryTransport ── connect ──► handshake ──► Connection ─┬─ pipes (lanes, streams): reliable, ordered, bounded
//!                                                            └─ datagrams: lost, duplicated, reordered
//!   MemoryNetwork: listen addresses · Faults · partitions · pauses · crashes · one seeded generator
//! ```
//!
//! It provides the guarantees of [`Transport`](crate::Transport) and passes the same [conformance
//! suite](crate::conformance) as QUIC. The network's [`Faults`] control delivery:
//!
//! - Datagrams can be lost, duplicated and reordered.
//! - Lanes and streams are reliable, so loss appears as retransmission delay. A partition or pause stalls
//!   them. If it outlasts the peer timeout, both sides close with [`TimedOut`](crate::CloseReason::TimedOut).
//!
//! On a current-thread runtime with paused time, the simulation is deterministic: the same seed and calls
//! produce the same faults at the same virtual times. To keep it so, this module never iterates over a
//! randomly seeded hash map.
//!
//! Certificates, dial backoff, congestion and the delay of flow control updates are not simulated.

mod config;
mod connection;
mod datagrams;
mod dial;
mod endpoint;
mod faults;
mod network;
mod pipe;
mod pool;
mod serve;
mod stream;
mod transport;

pub use config::MemoryConfig;
pub use faults::Faults;
pub use network::MemoryNetwork;
pub use stream::{MemoryRx, MemoryTx};
pub use transport::MemoryTransport;
