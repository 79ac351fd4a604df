//! The node's configuration, provided by [`macula_config`].
//!
//! [`RawConfig`] collects values from files, the environment and the program, and validates them into a
//! [`Config`]. [`KEYS`] and `docs/reference/configuration.md` describe every key.

use std::sync::Arc;

pub use macula_config::check::Findings;
pub(crate) use macula_config::saved_values::SavedValues;
#[doc(inline)]
pub use macula_config::saved_values::offline as saved;
pub use macula_config::{
    AdminSection, Anonymous, AuthMethods, BootstrapSection, Change, ClockSetting, Config, ConfigEdit,
    ConfigError, ConfigErrors, DurableSection, Entry, FleetSection, ForwardSection, ForwardedHeader,
    GatewaySection, GroupTiming, IneffectiveSetting, IpRange, IpRangeError, KEYS, Key, Kind, ListenerKind,
    ListenerSetting, LogFormat, LogSection, Machine, MembershipSection, NameSource, NodeIdSetting,
    NodeSection, Origin, PlatformSection, PluginsSection, PubsubSection, QuicSection, Raw, RawConfig,
    RelaySection, RemoteAdmin, RoutingSection, RoutingStrategy, RpcSection, Rule, ScopeSection, Sections,
    SecuritySection, ServiceSetting, StateSection, SupervisionSection, Tag, TagError, TextError,
    TopicSpelling, TunnelSection, Value, WhenFull, decoded, expanded, first_line, fleet, redacted,
    reference_page,
};
pub use macula_discovery::AdvertisedAddr;
pub use macula_transport::tls_files;

/// A change made by [`Operator::edit_config`](crate::Operator::edit_config), which
/// [`Operator::revert_config`](crate::Operator::revert_config) can undo.
#[derive(Debug)]
pub struct ConfigChange {
    pub(crate) entries: Vec<Entry>,
    pub(crate) previous: Vec<Entry>,
    /// The saved values and trials before the change.
    pub(crate) saved_values: Arc<SavedValues>,
    pub(crate) is_remote: bool,
}

impl ConfigChange {
    /// Returns the changed keys with the values now in force, in the order in which they were given.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}
