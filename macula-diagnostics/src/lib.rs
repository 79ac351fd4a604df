//! Health, checks and traces of a Macula node, evaluated from collected facts.
//!
//! Every diagnostic works the same way. The caller collects facts about a node into plain structs, and an
//! evaluation turns them into [`Finding`]s that tell an operator what is wrong and what to do about it.
//!
//! | Module | Purpose | Subject of its findings |
//! |---|---|---|
//! | [`startup`] | Finds files that would prevent a node from starting | a configuration key |
//! | [`health`] | Determines whether a running node is healthy, live and ready | the name of a health check |
//! | [`checkup`] | Finds network problems and unsafe production settings | [`checkup::Subject`] |
//! | [`trace`] | Explains why a message or call does not arrive | [`trace::TraceSubject`] |
//!
//! [`health`] and [`checkup`] perform no I/O. [`probe`] collects the facts that need only the operating
//! system or a transport, and [`trace::TraceService`] queries other nodes for the facts that a trace needs.
//!
//! [`events`] records a node's recent events. With the feature `otel`, [`spans`] traces messages and calls,
//! and `telemetry` exports the spans to an OpenTelemetry collector.
//!
//! [`supervisor`] restarts failed tasks and reports their state, [`usage`] measures traffic and disk writes, and [`sites`]
//! holds a server's knowledge of its sites.
//!
//! Applications normally use these diagnostics through `Node` in the `macula` crate.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//!
//! use macula_diagnostics::Severity;
//! use macula_diagnostics::checkup::{PeerFacts, PeerReport, network};
//!
//! let peer = PeerFacts {
//!     rtt: Duration::from_millis(3),
//!     mtu: Some(1452),
//!     clock_ahead_ms: Some(5_000),
//!     build: "macula/0.2.0".into(),
//! };
//! let reports = [PeerReport { name: "kitchen".into(), outcome: Ok(peer) }];
//!
//! let finding = network::clock(&reports).expect("the peer reported its time");
//! assert_eq!(finding.severity, Severity::Warning);
//! assert_eq!(finding.message, "this machine's clock is 5.0s behind that of the other node");
//! assert!(finding.advice.is_some());
//! ```

#![warn(missing_debug_implementations)]

pub mod checkup;
pub mod events;
mod finding;
pub mod health;
pub mod probe;
pub mod sites;
#[cfg_attr(not(feature = "otel"), path = "no_spans.rs")]
pub mod spans;
pub mod startup;
pub mod supervisor;
mod sys;
#[cfg(feature = "otel")]
pub mod telemetry;
pub mod text;
pub mod trace;
pub mod usage;

pub use finding::{Finding, Severity, worst};
