//! Configuration: one schema for files, the environment, builders and run-time changes.
//!
//! ```text
//!  macula.toml ─┐
//!  MACULA_* ────┼─▶ RawConfig ──build()────▶ Config ──▶ config.quic.idle_timeout
//!  builder ─────┘   (as written,             (checked   config.get(key), set(key, value), entries()
//!                    with its source)         once)
//! ```
//!
//! The table in `schema.rs` declares each key once; everything else follows from it, also the reference page
//! `docs/CONFIGURATION.md`.

mod error;
mod field;
mod hint;
mod ip_range;
mod key;
mod path;
mod quantity;
mod raw;
mod reference;
mod resolved;
pub(crate) mod rule;
mod schema;
mod tag;
mod text;
mod value;
mod variable;
mod web_origin;

pub use error::{ConfigError, ConfigErrors, Origin};
pub use field::{Anonymous, ForwardedHeader, GroupTiming, LogFormat, NodeIdSetting, RoutingStrategy};
pub(crate) use hint::{edits, nearest};
pub use ip_range::{IpRange, IpRangeError};
pub use key::{Change, Key};
pub use path::expanded;
pub use raw::RawConfig;
pub(crate) use raw::{explained, parse_toml, read_text};
pub use reference::reference_page;
pub use resolved::{Config, Entry};
pub use schema::{
    AdminSection, BootstrapSection, GatewaySection, KEYS, LogSection, MembershipSection, NodeSection,
    PubsubSection, QuicSection, RoutingSection, RpcSection, Sections, SecuritySection, SupervisionSection,
};
pub use tag::{Tag, TagError};
pub use text::{TextError, decoded, first_line};
pub use value::{Kind, Raw, Rule, Value};

/// The place of a key in [`KEYS`].
fn key_index(name: &str) -> Option<usize> {
    KEYS.iter().position(|key| key.name == name)
}

#[cfg(test)]
#[path = "config_test.rs"]
mod tests;
