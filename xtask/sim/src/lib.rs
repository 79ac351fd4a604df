//! A deterministic simulator that runs the real state machines of many nodes in one process.
//!
//! ```text
//!   Scenario ─drives─▶ Simulation ◀──── EventQueue  events by (time, order)
//!                        │   │  ▲
//!                nodes ◀─┘   │  └────── Network     links, latency, loss, partitions: Faults
//!     Machine (membership)   │
//!     Node    (directory)    └────────▶ Invariant   checked during the run
//!                            └────────▶ Trace       hash of all events, fixed by the seed
//! ```
//!
//! Simulated time jumps from event to event, all randomness derives from the seed, and a run uses no threads
//! or tasks. The state machines and their messages are the production ones. Only their drivers, the transport
//! and signatures are simulated.
//!
//! Look up a scenario with [`scenario::named`] and [run](Scenario::run) it, run many in parallel with
//! [`sweep()`], or drive a [`Simulation`] directly.
//!
//! This crate must not use sockets, tasks or wall clocks, and must not duplicate any state machine logic.

mod faults;
mod figures;
mod forest;
mod gateways;
mod invariant;
mod network;
mod node;
mod observation;
mod queue;
mod replicas;
pub mod scenario;
mod signing;
mod simulation;
mod sweep;
mod trace;

pub use faults::{Direction, Faults, Partition};
pub use figures::Figures;
pub use invariant::Violation;
pub use node::{NodeIndex, NodeStatus, SimNode};
pub use observation::{Observation, ObservationKind};
pub use scenario::{Outcome, Scenario, Setting};
pub use simulation::{DirectoryFaults, Layers, Lies, Options, Simulation};
pub use sweep::sweep;
pub use trace::TraceHash;
