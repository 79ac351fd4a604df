//! Builds a node's [`Scope`] from its configuration.

use macula_pubsub::{Scope, ScopeRules};

use crate::check::invalid;
use crate::value::filter;
use crate::{Config, ConfigError, NameSource, sys};

impl Config {
    /// Returns the node's scope, if it has one. `certified` is the name of the scope in the node's certificate.
    ///
    /// # Errors
    /// Fails if the scope has no name, or not the certified one.
    pub fn build_scope(&self, certified: Option<&str>) -> Result<Option<Scope>, ConfigError> {
        let section = &self.scope;
        if !section.enabled {
            return Ok(None);
        }
        let derived = self.derived_scope_name();
        let Some(name) = section.name.as_deref().or(certified).or(derived.as_deref()) else {
            if section.name_from != NameSource::Node {
                let rule =
                    "this machine has none that is readable and has at most 32 characters: set `scope.name`";
                return Err(invalid(self, "scope.name_from", &rule));
            }
            let rule = "a scope needs a name: set `scope.name` or `node.name`, or join with a ticket from \
                        `macula_ctl invite --scope NAME`";
            return Err(invalid(self, "scope.enabled", &rule));
        };
        if let Some(certified) = certified.filter(|certified| *certified != name) {
            let rule = format!("the node's certificate is for the scope `{certified}`: remove this key");
            return Err(invalid(self, "scope.name", &rule));
        }
        // The schema has checked them.
        let patterns =
            |filters: &[String]| filters.iter().filter_map(|it| filter::pattern(it).ok()).collect();
        let mut rules = ScopeRules::default();
        rules.export = patterns(&section.export);
        rules.export.extend(filter::pattern("$fleet/#").ok().filter(|_| self.fleet.report));
        rules.import = patterns(&section.import);
        rules.shared = patterns(&section.shared);
        let root = filter::topic(&section.prefix).map_err(|rule| invalid(self, "scope.prefix", &rule))?;
        let realm = self.node.realms.first().cloned().unwrap_or_default();
        let scope =
            Scope::new(realm, &root, name, rules).map_err(|rule| invalid(self, "scope.prefix", &rule))?;
        if self.node.realms.contains(scope.store_realm()) {
            let rule = format!("a node with a scope cannot be in the realm `{}`", scope.store_realm());
            return Err(invalid(self, "node.realms", &rule));
        }
        Ok(Some(scope))
    }

    /// Returns the name that the node reports with a ticket, which a fleet ticket makes its scope.
    pub fn enrolment_name(&self) -> String {
        let derived = self.derived_scope_name();
        let is_node_name = self.scope.name_from == NameSource::Node && derived.is_some();
        self.scope
            .name
            .clone()
            .filter(|_| !is_node_name)
            .or(derived)
            .unwrap_or_else(|| self.node.name.clone())
    }

    fn derived_scope_name(&self) -> Option<String> {
        let files = match self.scope.name_from {
            // Many nodes have the default name, and must not end up in one scope.
            NameSource::Node => {
                return Some(self.node.name.clone()).filter(|name| *name != Self::default().node.name);
            }
            NameSource::Hostname => sys::HOST_NAME_FILES,
            NameSource::Serial => sys::SERIAL_FILES,
        };
        files.iter().find_map(|file| machine_name(&std::fs::read_to_string(file).ok()?))
    }
}

/// Converts a host name or a serial number to the name of a scope.
fn machine_name(text: &str) -> Option<String> {
    let name = text.split('.').next()?.trim_end_matches(['\0', '\n']).to_ascii_lowercase();
    macula_membership::names::check_name(&name).ok().map(|()| name)
}

#[cfg(test)]
mod tests {
    use crate::RawConfig;

    fn prefix(settings: &str, certified: Option<&str>) -> Result<String, String> {
        let config = RawConfig::new().text("site.toml", &format!("scope.enabled = true\n{settings}")).build();
        let scope = config.map_err(|errors| errors.to_string())?.build_scope(certified);
        Ok(scope.map_err(|error| error.to_string())?.unwrap().prefix().to_string())
    }

    #[test]
    fn a_machine_is_named_by_its_first_label_or_not_at_all() {
        assert_eq!(super::machine_name("Van-7.example.org\n").as_deref(), Some("van-7"));
        assert_eq!(super::machine_name("10000000A3f9\0").as_deref(), Some("10000000a3f9"));
        assert_eq!(super::machine_name("To Be Filled By O.E.M.\n"), None);
    }

    #[test]
    fn the_certified_name_takes_precedence() {
        assert_eq!(prefix("node.name = 'pi'", None).unwrap(), "sites.pi");
        assert_eq!(prefix("node.name = 'pi'", Some("van")).unwrap(), "sites.van");
        assert_eq!(prefix("scope.name = 'a.b'\nscope.prefix = 'acme/eu'", None).unwrap(), "acme.eu.a-_2eb");
        assert!(prefix("scope.name = 'shop'", Some("van")).unwrap_err().contains("for the scope `van`"));
        assert!(prefix("", None).unwrap_err().contains("needs a name"));
    }

    #[test]
    fn a_filter_that_would_match_nothing_is_an_error() {
        for filter in ["lamps/*/set", "lamps/#/set", "lamps/a+", "lamps/# ", "{scope}/#", "$share/g/a", "a.>"]
        {
            assert!(prefix(&format!("scope.export = ['{filter}']"), Some("van")).is_err(), "{filter}");
        }
        for filter in ["#", "+", "+/+/set", "spBv1.0/#", "home/Küche oben", "/a/#", "meter.#"] {
            prefix(&format!("scope.export = ['{filter}']"), Some("van")).unwrap();
        }
    }
}
