//! Builds a node's [`Scope`] from its configuration.

use macula_pubsub::{Scope, ScopeRules};

use crate::check::invalid;
use crate::value::filter;
use crate::{Config, ConfigError};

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
        // Many nodes have the default name, and must not end up in one scope.
        let node_name = Some(self.node.name.as_str()).filter(|name| *name != Self::default().node.name);
        let Some(name) = section.name.as_deref().or(certified).or(node_name) else {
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
