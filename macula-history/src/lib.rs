//! Reports on a node's captured logs in its health, and exports one to a time-series database.
//!
//! ```text
//!   captured log ──▶ LineWriter ── HTTP POST ──▶ InfluxDB, VictoriaMetrics, QuestDB or Telegraf
//!        │                             │
//!        └── usage ──▶ health ◀── progress, in export.json
//! ```
//!
//! The keys of the configuration's section `history` control the export. `macula-console` runs a [`History`] for its node.
//!
//! This crate must not know about listeners, tokens or the command line.

#![warn(missing_debug_implementations)]

mod database;
mod export;
mod health;
mod line;
mod progress;
mod service;
mod settings;
mod status;

pub use self::health::{describe_span, span_held};
pub use self::line::LineWriter;
pub use self::service::History;
