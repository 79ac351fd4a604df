//! Configuration of a Macula node: one schema for files, environment variables, builders and run-time changes.
//!
//! ```text
//!  macula.toml ─┐
//!  MACULA_* ────┼─▶ RawConfig ── build() ──▶ Config
//!  the program ─┘   unvalidated values       typed fields, and the source of each value
//! ```
//!
//! [`RawConfig`] collects values and reports all errors together. The resulting [`Config`] exposes them as typed
//! fields and by key. [`KEYS`] describes every key, and [`reference_page`] renders that description as Markdown.
//! [`data_dir`] locates and locks the directory in which a node stores its files. [`credentials`] and
//! [`policy`] load the files that a configuration names, and [`check`] validates them before a node starts.
//!
//! # Example
//! ```
//! use std::time::Duration;
//!
//! use macula_config::{Origin, RawConfig};
//!
//! let mut config = RawConfig::new()
//!     .text("macula.toml", "[quic]\nidle_timeout = \"2m\"\n")
//!     .set("node.name", "edge-7")
//!     .build()?;
//! assert_eq!(config.quic.idle_timeout, Duration::from_secs(120));
//! assert_eq!(config.entry("node.name")?.origin, Origin::Program);
//!
//! // Some keys can change while the node runs, and others require a restart.
//! config.set("rpc.default_timeout", "2s")?;
//! assert!(config.set("node.name", "edge-8").is_err());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Features
//! - `dns`: accepts `bootstrap.dns_servers`, and seeds that are domains with SRV records.
//! - `otel`: accepts `log.traces`.
//! - `port-mapping`: accepts `node.port_mapping`.

#![warn(missing_debug_implementations)]

mod audited;
pub mod check;
mod config;
mod constraint;
pub mod credentials;
pub mod data_dir;
mod deprecated;
mod disclosure;
mod edit;
mod error;
pub mod fleet;
mod gateway;
mod guard;
mod hint;
mod ineffective;
mod machine;
pub mod policy;
mod saved;
pub mod saved_values;
mod schema;
mod scope;
mod source;
mod sys;
mod value;

#[doc(hidden)]
pub use audited::ConfigDifference;
pub use config::{Config, Entry};
pub use edit::ConfigEdit;
pub use error::{ConfigError, ConfigErrors, Origin};
pub use ineffective::IneffectiveSetting;
pub use machine::Machine;
pub use schema::field::{
    Anonymous, ClockSetting, ForwardedHeader, GroupTiming, ListenerKind, LogFormat, NameSource,
    NodeIdSetting, RemoteAdmin, RoutingStrategy, TopicSpelling, WhenFull,
};
pub use schema::key::{Change, Key};
pub use schema::reference::reference_page;
pub use schema::{
    AdminSection, BootstrapSection, DurableSection, FleetSection, ForwardSection, GatewaySection, KEYS,
    LogSection, MembershipSection, NodeSection, PlatformSection, PluginsSection, PubsubSection, QuicSection,
    RelaySection, RoutingSection, RpcSection, ScopeSection, Sections, SecuritySection, StateSection,
    SupervisionSection, TunnelSection,
};
pub use source::RawConfig;
pub use source::encoding::{TextError, decoded, first_line};
pub use source::path::expanded;
pub use value::ip_range::{IpRange, IpRangeError};
pub use value::listener::{AuthMethods, ListenerSetting};
pub use value::redacted;
pub use value::service::ServiceSetting;
pub use value::tag::{Tag, TagError};
pub use value::{Kind, Raw, Rule, Value};

#[cfg(test)]
#[path = "config_test.rs"]
mod tests;
