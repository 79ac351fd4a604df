//! Finds the values of a fleet file that are valid, but would not work at a site.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::patterns::intersection;
use macula_proto::spelling::canonical;
use macula_proto::{NodeId, Realm};
use macula_trust::policy::{Principal, Right, SCOPE_ROLE_PREFIX};

use super::{FleetFile, UserEntry, hidden_part};
use crate::policy::Policy;
use crate::schema::key_index;
use crate::{Config, Entry, KEYS, Origin, Raw, Value};

/// Maximum number of users that one warning names.
const NAMED_MAX: usize = 5;

impl FleetFile {
    /// Returns the warnings that `config check` would give at the sites, if they had no settings of their own, and
    /// those about passwords with a [hidden part](hidden_part).
    pub fn warnings(&self) -> Vec<String> {
        let mut checked = BTreeSet::new();
        let mut warnings = BTreeSet::new();
        for name in self.by_name.keys() {
            let settings = self.settings_for(name);
            if !checked.insert(Vec::from_iter(settings.iter().map(|(key, (_, raw))| (*key, raw.to_string()))))
            {
                continue;
            }
            let mut values = vec![None; KEYS.len()];
            let own =
                settings.into_iter().map(|(key, (entry, raw))| (key, raw.clone(), entry.origin.clone()));
            for (key, raw, origin) in own.chain([("scope.enabled", true.into(), Origin::Runtime)]) {
                values[key_index(key).expect("the keys are valid")] = Some((raw, origin));
            }
            let (config, errors) = Config::from_raw(values, Vec::new(), Vec::new(), Vec::new());
            warnings.extend(config.warnings().iter().cloned().chain(errors.iter().map(ToString::to_string)));
        }
        for UserEntry { section, name, passwords, .. } in self.users() {
            for part in passwords.iter().filter_map(|password| hidden_part(password)) {
                warnings.insert(format!(
                    "the password of `{name}` in [{section}] {part}, which its devices must send too"
                ));
            }
        }
        warnings.into_iter().collect()
    }

    /// Describes the prefixes and shared topics that `policy` keeps from the sites, and the users that it leaves without rights.
    pub fn policy_warnings(&self, policy: &Policy, realm: &Realm) -> Vec<String> {
        let mut warnings = BTreeSet::new();
        let site = Principal::Node(NodeId::from_bytes([0; 32]));
        for name in self.by_name.keys() {
            let scope = name.replace('*', "any");
            let roles = [format!("{SCOPE_ROLE_PREFIX}{scope}")];
            let own_topics = canonical(&format!("{scope}/#")).into_owned();
            let settings = self.settings_for(name);
            if let Some((Entry { value: Value::Text(prefix), .. }, _)) = settings.get("scope.prefix")
                && !policy.allows_part(
                    &site,
                    &roles,
                    realm,
                    Right::Publish,
                    &format!("{}.{own_topics}", canonical(prefix)),
                )
            {
                warnings.insert(format!(
                    "the policy does not let the sites publish under `{prefix}`, which the fleet file has as `scope.prefix`, so \
                     they drop their devices' messages: change the policy and the server's captures first"
                ));
            }
            let Some((Entry { value: Value::List(shared), .. }, _)) = settings.get("scope.shared") else {
                continue;
            };
            for filter in shared {
                if !policy.allows_part(&site, &roles, realm, Right::Subscribe, &canonical(filter)) {
                    warnings.insert(format!(
                        "the policy does not let the sites read `{filter}`, which the fleet file has in `scope.shared`: \
                         add it to `subscribe` and `durable` under `[all_nodes]`"
                    ));
                }
            }
        }

        let has_rights = |name: &&String| {
            let client = Principal::Client { user: (*name).clone(), id: "any".into() };
            [Right::Publish, Right::Subscribe]
                .into_iter()
                .any(|right| policy.allows_part(&client, &[], realm, right, "#"))
        };
        let mut users = BTreeSet::new();
        users.extend(
            self.users().into_iter().filter(|user| !user.passwords.is_empty()).map(|user| &user.name),
        );
        users.retain(|name| !has_rights(name));
        if !users.is_empty() {
            let named =
                Vec::from_iter(users.iter().take(NAMED_MAX).map(|name| format!("`{name}`"))).join(", ");
            let more = if users.len() > NAMED_MAX {
                format!(" and {} more", users.len() - NAMED_MAX)
            } else {
                String::new()
            };
            warnings.insert(format!(
                "the policy gives these users of the fleet file no rights, so the sites drop their messages: {named}{more}; \
                 give each a section `[user.NAME]`"
            ));
        }
        warnings.into_iter().collect()
    }

    /// Returns whether any site gets a value for `key`.
    pub fn has_key(&self, key: &str) -> bool {
        self.by_name.keys().any(|name| self.settings_for(name).contains_key(key))
    }

    /// Describes the prefixes that a server would miss. It has `own_prefix`, and its logs capture the patterns in `captures`.
    pub fn server_warnings(&self, own_prefix: &str, captures: &[String]) -> Vec<String> {
        let (of_reports, of_readings): (Vec<_>, Vec<_>) =
            captures.iter().partition(|it| it.contains("$fleet"));
        let default_prefix = Config::default().scope.prefix.clone();
        let mut warnings = BTreeSet::new();
        for name in self.by_name.keys() {
            let prefix = match self.settings_for(name).get("scope.prefix") {
                Some((Entry { value: Value::Text(prefix), .. }, _)) => prefix,
                _ => &default_prefix,
            };
            for (patterns, subject, levels) in
                [(&of_readings, "readings", "+/#"), (&of_reports, "audit trail", "$fleet/audit")]
            {
                let topics =
                    canonical(&format!("{prefix}/{}/{levels}", name.replace('*', "any"))).into_owned();
                let is_captured = |pattern: &&String| {
                    let pattern = canonical(pattern);
                    // A pattern that selects one topic under any prefix is not the history.
                    let is_selective = levels == "+/#" && pattern.starts_with('*') && !pattern.ends_with('#');
                    !is_selective && intersection(&pattern, &topics).is_none_or(|it| !it.is_empty())
                };
                if !patterns.is_empty() && !patterns.iter().any(is_captured) {
                    warnings.insert(format!(
                        "no log captures the {subject} of the sites whose `scope.prefix` is `{prefix}`: see `macula_ctl log capture`"
                    ));
                }
            }
            if canonical(prefix) != canonical(own_prefix) {
                warnings.insert(format!(
                    "sites get `{prefix}` as `scope.prefix`, but this server has `{own_prefix}`, so it misses their reports of problems"
                ));
            }
        }
        warnings.into_iter().collect()
    }

    /// Returns the settings of the sites that have `name`, or that only its final `*` selects.
    fn settings_for(&self, name: &str) -> BTreeMap<&'static str, &(Entry, Raw)> {
        let mut settings = BTreeMap::new();
        for section in self.sections_for(&[name.to_owned()]) {
            settings.extend(section.settings.iter().map(|setting| (setting.0.key.name, setting)));
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_without_a_unit_or_an_effect_is_reported_with_its_line() {
        let warnings = |text: &str| FleetFile::parse("f", text).unwrap().warnings();
        assert_eq!(warnings("[all]\nscope.export = ['#']\ngateway.mqtt = '0.0.0.0:1883'"), [""; 0]);
        let found = warnings(
            "[all]\nscope.shared = ['a/#']\n[site.van]\nscope.export = ['a/b']\nrpc.default_timeout = 30",
        );
        assert!(
            found.len() == 2 && found[0].starts_with("f:4: ") && found[1].starts_with("f:5: "),
            "{found:?}"
        );
    }

    #[test]
    fn a_password_with_a_hidden_part_is_reported_without_its_text() {
        let text =
            "[all]\nusers.a = 'my\u{a0}secret'\nusers.b = ['my secret', 'secret ']\nusers.c = 'my secret'";
        let found = FleetFile::parse("f", text).unwrap().warnings();
        assert!(found.len() == 2 && !found.concat().contains("secret"), "{found:?}");
        assert!(
            found[0].contains("\\u{a0}") && found[1].contains("`b` in [all] begins or ends"),
            "{found:?}"
        );
    }

    #[test]
    fn a_policy_must_cover_the_prefix() {
        let policy = Policy::parse("p", "[all_nodes]\npublish = ['sites/{scope}/#', 'homes/news']").unwrap();
        for (prefix, count) in [("sites", 0), ("homes", 1)] {
            let file =
                FleetFile::parse("f", &format!("[all]\nscope.prefix = '{prefix}'\n[site.'van.example']"))
                    .unwrap();
            assert_eq!(file.policy_warnings(&policy, &Realm::default()).len(), count, "{prefix}");
        }
    }

    #[test]
    fn a_server_must_capture_and_monitor_the_prefix() {
        let file = FleetFile::parse("f", "[all]\nscope.prefix = 'homes'").unwrap();
        let count = |prefix, captures: &[&str]| {
            file.server_warnings(prefix, &Vec::from_iter(captures.iter().map(ToString::to_string))).len()
        };
        assert_eq!(count("sites", &["sites/#"]), 2);
        assert_eq!(count("homes", &["sites/#", "homes/+/$fleet/audit"]), 1);
        assert_eq!(count("homes", &["homes/#", "sites/+/$fleet/audit"]), 1);
        assert_eq!(count("homes", &["+/alarm", "homes/van/#"]), 1);
        assert_eq!(count("homes", &["sites/#", "homes/+/meter/#"]), 0);
        assert_eq!(count("homes", &["sites/#", "+/+/alarm"]), 1);
        assert_eq!(count("homes", &["+/+/#", "+/+/$fleet/audit"]), 0);
        assert_eq!(count("homes", &["homes/#", "sites/+/$fleet/audit", "homes/+/$fleet/health"]), 1);
        assert_eq!(count("homes", &[]), 0, "a server without a history misses nothing");
        let with_default = FleetFile::parse("f", "[all]").unwrap();
        assert_eq!(with_default.server_warnings("homes", &["homes/#".into()]).len(), 2);
    }

    #[test]
    fn a_policy_must_cover_the_shared_topics_and_the_users() {
        let file = "[all]\nscope.shared = ['fleet/#']\nusers.meter = 'p'\n\
                    [group.vans]\nsites = ['van-*']\nscope.shared = ['cmnd/#']\nusers.plug = 'p'\nusers.gone = []";
        let file = FleetFile::parse("f", file).unwrap();
        let warnings =
            |policy: &str| file.policy_warnings(&Policy::parse("p", policy).unwrap(), &Realm::default());
        assert_eq!(
            warnings("[all_nodes]\nsubscribe = ['#']\n[all_users]\npublish = ['a/{client}']"),
            [""; 0]
        );
        let found = warnings(
            "[all_nodes]\nsubscribe = ['fleet/#', 'sites/{scope}/#']\n[user.meter]\npublish = ['a']",
        );
        assert!(
            found.len() == 2 && found[0].contains("`cmnd/#`") && found[1].contains(": `plug`;"),
            "{found:?}"
        );
    }
}
