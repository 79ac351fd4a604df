//! The settings that restrict a node, and that a start must therefore not replace by a value from another source.

use std::net::SocketAddr;

use crate::schema::rule::http_addr;
use crate::{Config, Value};

/// The keys that name a restricting file. If it is unusable, its reader refuses what the file may have refused.
const FILES: [&str; 6] = [
    "gateway.client_ca_file",
    "gateway.client_crl_file",
    "gateway.users_file",
    "quic.ca_file",
    "quic.crl_file",
    "security.policy_file",
];

/// The keys that confine a listener to an address.
const ADDRESSES: [&str; 9] = [
    "admin.http",
    "gateway.http",
    "gateway.http_tls",
    "gateway.listeners",
    "gateway.mqtt",
    "gateway.mqtt_tls",
    "gateway.mqtt_ws",
    "node.address",
    "tunnel.listen",
];

/// The other keys that decide who is admitted, or where messages go.
const ACCESS: [&str; 29] = [
    "admin.http_names",
    "admin.remote",
    "admin.site_metrics",
    "bootstrap.multicast",
    "fleet.keep_listeners",
    "forward.remote_additions",
    "forward.services",
    "gateway.anonymous",
    "gateway.filter_subscriptions",
    "gateway.ignore_unknown_users",
    "gateway.links_file",
    "gateway.origins",
    "history.certificate_file",
    "history.export_log",
    "history.export_url",
    "plugins.enabled",
    "quic.alpn",
    "relay.enabled",
    "scope.enabled",
    "scope.export",
    "scope.import",
    "scope.name",
    "scope.prefix",
    "scope.shared",
    "security.forwarded_header",
    "security.policy_from_mesh",
    "security.renewal_grace",
    "security.trusted_proxies",
    "tunnel.enabled",
];

/// Returns whether `key` names a restricting file.
pub(crate) fn is_restricting_file(key: &str) -> bool {
    FILES.contains(&key)
}

impl Config {
    /// Returns whether this configuration's value of `key` may allow something that the `saved` one refuses.
    pub fn may_allow_more_than(&self, key: &str, saved: &str) -> bool {
        let Ok(own) = self.entry(key) else { return false };
        let saved = own.key.read(&saved.into()).ok();
        if saved.as_ref() == Some(&own.value) {
            return false;
        }
        if !ADDRESSES.contains(&key) {
            return FILES.contains(&key) || ACCESS.contains(&key);
        }
        match (&own.value, saved) {
            (Value::Unset, _) => false,
            (Value::List(listeners), _) => !listeners.is_empty(),
            (Value::Text(own), Some(Value::Text(saved))) => {
                !http_addr(own).zip(http_addr(&saved)).is_some_and(|(own, saved)| is_within(own, saved))
            }
            _ => true,
        }
    }
}

/// Returns whether only hosts that can reach `wider` can reach `addr`.
fn is_within(addr: SocketAddr, wider: SocketAddr) -> bool {
    addr.ip().is_loopback() || wider.ip().is_unspecified() || addr.ip() == wider.ip()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawConfig;

    #[test]
    fn all_listed_keys_exist() {
        for key in FILES.iter().chain(&ADDRESSES).chain(&ACCESS) {
            assert!(Config::default().entry(key).is_ok(), "{key}");
        }
    }

    #[test]
    fn fallback_must_not_reach_further_than_the_saved_value() {
        for (key, own, saved, allows_more) in [
            ("rpc.default_timeout", "1s", "soon", false),
            ("future.key", "", "1", false),
            ("admin.remote", "read", "later-release", true),
            ("admin.remote", "off", "off", false),
            ("security.policy_file", "", "/policy.toml", true),
            ("gateway.mqtt", "", "1883", false),
            ("gateway.mqtt", "1884", "192.0.2.1:1883", false),
            ("gateway.mqtt", "192.0.2.1:1884", "0.0.0.0:1883", false),
            ("gateway.mqtt", "0.0.0.0:1883", "1884", true),
            ("node.address", "[::]:4000", "0.0.0.0:4001", false),
            ("node.address", "[::]:4000", "192.0.2.1:4000", true),
            ("gateway.listeners", "", "mqtt 1884", false),
            ("gateway.listeners", "mqtt 1884 anonymous", "mqtt 1885", true),
        ] {
            let config = if own.is_empty() { RawConfig::new() } else { RawConfig::new().set(key, own) };
            assert_eq!(
                config.build().unwrap().may_allow_more_than(key, saved),
                allows_more,
                "{key}: {saved}"
            );
        }
    }
}
