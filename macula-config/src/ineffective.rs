//! Finds valid settings that have no effect. They are not errors, because one file may serve many nodes, and the missing key
//! may be set later.

use macula_proto::patterns::{intersection, matches_plus};
use macula_proto::spelling::{canonical, push_level, to_mqtt};

use crate::error::Origin;
use crate::schema::Sections;
use crate::schema::field::{ListenerKind, RemoteAdmin};

/// A setting that has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IneffectiveSetting {
    /// The setting's source, its key and the cause.
    pub message: String,
    /// Whether messages therefore do not go where the setting says. Otherwise it is merely unused.
    pub affects_routing: bool,
}

/// Keys that apply only under a condition.
struct Dependency {
    keys: &'static [&'static str],
    is_met: fn(&Sections) -> bool,
    cause: &'static str,
}

const WITHOUT_SCOPE: &str = "all topics belong to the whole mesh unless `scope.enabled` is true";

const DEPENDENCIES: &[Dependency] = &[
    Dependency {
        keys: &["node.port_mapping"],
        is_met: |all| !all.node.address.ip().is_loopback(),
        cause: "`node.address` is a loopback address",
    },
    Dependency {
        keys: &["relay.reservations_max", "relay.rate_bytes_max", "relay.rate_total_bytes_max"],
        is_met: |all| all.relay.enabled,
        cause: "`relay.enabled` is false",
    },
    Dependency {
        keys: &["relay.rate_bytes_max"],
        is_met: |all| {
            all.relay.rate_total_bytes_max.is_none_or(|total| all.relay.rate_bytes_max <= Some(total))
        },
        cause: "`relay.rate_total_bytes_max` is lower",
    },
    Dependency {
        keys: &["durable.backlog_bytes_max"],
        is_met: |all| all.durable.backlog_bytes_max <= all.durable.bytes_max,
        cause: "`durable.bytes_max` is lower, and limits each backlog too",
    },
    Dependency {
        keys: &["plugins.count_max"],
        is_met: |all| all.plugins.enabled,
        cause: "the node runs no plugins unless `plugins.enabled` is true",
    },
    Dependency {
        keys: &["rpc.cache_age_max", "rpc.cache_bytes_max"],
        is_met: |all| all.rpc.cache_enabled,
        cause: "`rpc.cache_enabled` is false",
    },
    Dependency {
        keys: &["platform.founders_expected"],
        is_met: |all| all.platform.founders.is_empty(),
        cause: "the nodes in `platform.founders` found the group",
    },
    Dependency {
        keys: &["security.certificate_life", "security.renewal_grace"],
        is_met: |all| all.quic.cert_file.is_none(),
        cause: "a node with `quic.cert_file` issues no certificates",
    },
    Dependency {
        keys: &["security.forwarded_header"],
        is_met: |all| !all.security.trusted_proxies.is_empty(),
        cause: "`security.trusted_proxies` is empty",
    },
    Dependency {
        keys: &["tunnel.listen"],
        is_met: |all| all.tunnel.enabled,
        cause: "`tunnel.enabled` is false",
    },
    Dependency {
        keys: &["admin.https_cert_file"],
        is_met: |all| all.admin.http.is_some() || has_gateway(all) && all.gateway.cert_file.is_none(),
        cause: "no listener uses it yet, such as `admin.http`",
    },
    Dependency {
        keys: &["forward.remote_additions"],
        is_met: |all| all.admin.remote == RemoteAdmin::Change,
        cause: "the node refuses all remote changes unless `admin.remote` is `change`",
    },
    Dependency {
        keys: &[
            "gateway.cert_file",
            "gateway.rsa_cert_file",
            "gateway.client_ca_file",
            "gateway.mqtt_tls_record_bytes_max",
        ],
        is_met: has_gateway,
        cause: "no listener uses it yet, such as `gateway.mqtt_tls` or `gateway.http_tls`",
    },
    Dependency {
        keys: &[
            "gateway.anonymous",
            "gateway.users_file",
            "gateway.clients_max",
            "gateway.filter_subscriptions",
            "gateway.rate_messages_max",
            "gateway.rate_bytes_max",
        ],
        is_met: has_gateway,
        cause: "the gateway has no listener yet, such as `gateway.mqtt` or `gateway.http`",
    },
    Dependency {
        keys: &["gateway.anonymous"],
        is_met: |all| !has_gateway(all) || all.gateway.all_listeners().iter().any(|it| it.methods.is_none()),
        cause: "each entry of `gateway.listeners` names its own authentication methods",
    },
    Dependency {
        keys: &["gateway.origins", "gateway.http_tls_record_bytes_max"],
        is_met: |all| {
            all.gateway
                .all_listeners()
                .iter()
                .any(|it| !matches!(it.kind, ListenerKind::Mqtt | ListenerKind::MqttTls))
        },
        cause: "no listener serves HTTP or WebSocket yet, such as `gateway.http`",
    },
    Dependency {
        keys: &["gateway.queue_bytes_max"],
        is_met: |all| all.gateway.queue_bytes_max <= all.gateway.queue_total_bytes_max,
        cause: "`gateway.queue_total_bytes_max` is lower, and limits each queue too",
    },
    Dependency {
        keys: &["gateway.acknowledge_forbidden_subscriptions"],
        is_met: |all| all.gateway.filter_subscriptions,
        cause: "`gateway.filter_subscriptions` is false",
    },
    Dependency {
        keys: &["scope.name", "scope.export", "scope.import", "scope.shared"],
        is_met: |all| all.scope.enabled,
        cause: WITHOUT_SCOPE,
    },
    Dependency {
        keys: &["scope.prefix"],
        // A server finds its sites' reports under the prefix.
        is_met: |all| all.scope.enabled || all.fleet.monitor,
        cause: WITHOUT_SCOPE,
    },
];

/// Returns the ineffective settings. `origin` returns the source of a key whose value is not the default, and `is_scope_chosen`
/// tells whether `scope.enabled` is set at all.
pub(crate) fn find(
    all: &Sections,
    origin: &dyn Fn(&str) -> Option<Origin>,
    is_scope_chosen: bool,
    certified_scope: Option<&str>,
) -> Vec<IneffectiveSetting> {
    let mut found = Vec::new();
    let mut report = |key: &str, problem: &str, affects_routing| {
        if let Some(origin) = origin(key) {
            found
                .push(IneffectiveSetting { message: format!("{origin}: `{key}`{problem}"), affects_routing });
        }
    };
    for Dependency { keys, cause, .. } in DEPENDENCIES.iter().filter(|it| !(it.is_met)(all)) {
        for key in *keys {
            report(key, &format!(" has no effect: {cause}"), key.starts_with("scope.") && !is_scope_chosen);
        }
    }
    let scope = &all.scope;
    let name = scope.name.as_deref().or(certified_scope).unwrap_or(&all.node.name);
    let lists =
        [("scope.export", &scope.export), ("scope.import", &scope.import), ("scope.shared", &scope.shared)];
    for (key, filters) in lists.into_iter().filter(|_| scope.enabled) {
        let is_shared = key == "scope.shared";
        // Other sites' topics can be shared, and a chosen prefix such as `home` may also be a local topic.
        let name = (is_shared || origin("scope.prefix").is_some()).then_some(name);
        for filter in filters {
            let pattern = canonical(filter);
            if let Some(cause) = reserved(&pattern).or_else(|| prefixed(&pattern, &scope.prefix, name)) {
                report(key, &format!(": `{filter}` has no effect: {cause}"), true);
            } else if !is_shared
                && let Some(shared) = scope.shared.iter().find(|it| covers(&canonical(it), &pattern))
            {
                report(
                    key,
                    &format!(": `{filter}` has no effect: `{shared}` in `scope.shared` takes precedence"),
                    false,
                );
            }
        }
    }
    found
}

fn has_gateway(all: &Sections) -> bool {
    !all.gateway.all_listeners().is_empty()
}

/// Describes a pattern for topics that a gateway serves itself, and never publishes.
fn reserved(pattern: &str) -> Option<String> {
    let filter = to_mqtt(pattern);
    let cause = match filter.split_once('/')? {
        // The states of bridges are ordinary messages.
        ("$SYS", rest) if rest.starts_with("broker/connection/") => return None,
        ("$SYS", _) => {
            "a gateway's statistics go only to its own clients; use `macula_ctl --site NAME metrics`"
        }
        ("$answer", _) => "answers return to their caller without an entry",
        _ => return None,
    };
    Some(cause.into())
}

/// Describes a pattern that starts with the prefix of the scope `name`, or of any scope.
fn prefixed(pattern: &str, root: &str, name: Option<&str>) -> Option<String> {
    let rest = pattern.strip_prefix(&*canonical(root))?.strip_prefix('.')?;
    let (scope, local) = rest.split_once('.').unwrap_or((rest, "#"));
    let is_match = name.is_none_or(|name| {
        let mut own = String::new();
        push_level(name, &mut own);
        scope == own
    });
    is_match.then(|| {
        format!("the list takes the topics that the site's devices use, such as `{}`", to_mqtt(local))
    })
}

/// Returns whether the scope's `rule` matches every topic of `pattern`.
fn covers(rule: &str, pattern: &str) -> bool {
    (matches_plus(pattern) || !rule.starts_with(['*', '#']))
        && intersection(rule, pattern).is_some_and(|parts| parts.contains(pattern))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawConfig;
    use crate::schema::key_index;

    /// Returns `affects_routing` of each finding.
    fn findings(text: &str) -> Vec<bool> {
        let config = RawConfig::new().text("site.toml", text).build().unwrap();
        config.ineffective_settings(Some("van")).iter().map(|it| it.affects_routing).collect()
    }

    #[test]
    fn a_key_is_reported_until_its_condition_is_met() {
        assert!(DEPENDENCIES.iter().flat_map(|it| it.keys).all(|key| key_index(key).is_some()));
        assert_eq!(findings("scope.export = ['a']"), [true]);
        assert_eq!(findings("scope.export = ['a']\nscope.enabled = false"), [false]);
        assert_eq!(findings("tunnel.listen = [':443']\ntunnel.enabled = false"), [false]);
        assert!(findings("scope.export = []\nplugins.count_max = 16").is_empty(), "these are the defaults");

        let mut config = RawConfig::new().set("durable.backlog_bytes_max", "2GiB").build().unwrap();
        assert!(config.warnings()[0].contains("`durable.bytes_max` is lower"));
        config.set("durable.bytes_max", "4GiB").unwrap();
        assert_eq!(config.ineffective_settings(None), []);
    }

    #[test]
    fn a_filter_that_moves_nothing_is_reported() {
        for (lists, expected) in [
            ("export = ['sites/van/meter/#', 'sites.*.meter', 'meter/#']", &[true, true][..]),
            ("import = ['sites/#']", &[true]),
            ("export = ['$SYS/#', '$SYS/broker/connection/+/state']", &[true]),
            ("shared = ['sites/van/#', 'sites/shop/#']", &[true]),
            ("prefix = 'home'\nexport = ['home/van/#', 'home/#', 'home/hall']", &[true]),
            ("export = ['a/+', '$app/a']\nshared = ['#']", &[false]),
            ("export = ['#']\nshared = ['a/#']", &[]),
        ] {
            assert_eq!(findings(&format!("[scope]\nenabled = true\n{lists}")), expected, "{lists}");
        }
    }
}
