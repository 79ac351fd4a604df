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
        self.build_named_scope(self.scope.name.as_deref(), certified)
    }

    fn build_named_scope(
        &self,
        configured: Option<&str>,
        certified: Option<&str>,
    ) -> Result<Option<Scope>, ConfigError> {
        let section = &self.scope;
        if !section.enabled {
            return Ok(None);
        }
        let derived = self.derived_scope_name();
        let Some(name) = configured.or(certified).or(derived.as_deref()) else {
            if section.name_from != NameSource::Node {
                let cause = self.machine_name().err().unwrap_or_default();
                return Err(invalid(
                    self,
                    "scope.name_from",
                    &format!("{cause}; correct that, or set `scope.name`"),
                ));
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
        rules.export_delay = section.export_delay;
        rules.urgent = patterns(&section.urgent);
        rules.urgent.extend(filter::pattern("$fleet/#").ok());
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

    /// Like [`build_scope`](Self::build_scope), for a name that an operator has assigned. It overrides `scope.name`.
    ///
    /// # Errors
    /// Fails if `scope.prefix` leaves no room for the name.
    pub fn build_assigned_scope(&self, name: &str) -> Result<Option<Scope>, ConfigError> {
        self.build_named_scope(None, Some(name))
    }

    /// Returns the machine's current host name, if a scope that is not certified would be named after it.
    pub fn scope_host_name(&self) -> Option<String> {
        let is_source = self.scope.name_from == NameSource::Hostname && self.scope.name.is_none();
        is_source.then(|| self.machine_name().ok())?
    }

    /// Like [`scope_host_name`](Self::scope_host_name), for the host name that the machine has after its next boot.
    pub fn saved_scope_host_name(&self) -> Option<String> {
        self.scope_host_name().and_then(|_| read_name(sys::SAVED_HOST_NAME_FILES, false).ok())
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
        match self.scope.name_from {
            // Many nodes have the default name, and must not end up in one scope.
            NameSource::Node => {
                Some(self.node.name.clone()).filter(|name| *name != Self::default().node.name)
            }
            NameSource::Hostname | NameSource::Serial => self.machine_name().ok(),
        }
    }

    /// Returns the host name or the serial number, or the reason why there is none.
    fn machine_name(&self) -> Result<String, String> {
        let is_serial = self.scope.name_from == NameSource::Serial;
        // The boards of a fleet keep their certified names, whereas any other scope would be renamed.
        let is_whole = is_serial && self.bootstrap.enrol_in_background;
        read_name(if is_serial { sys::SERIAL_FILES } else { sys::HOST_NAME_FILES }, is_whole)
    }
}

/// Returns the first valid name in `files`. Unless it `is_whole`, it ends at the first dot.
fn read_name(files: &[&str], is_whole: bool) -> Result<String, String> {
    let mut cause = format!("this machine has none in {}", files.join(", "));
    for file in files {
        match std::fs::read_to_string(file) {
            Ok(text) => {
                let text = text.trim_matches(['\0', '\n', ' ', '.']);
                match machine_name(&text.replace('.', if is_whole { "-" } else { "." })) {
                    Some(name) => return Ok(name),
                    None => {
                        cause =
                            format!("{file} has {text:?}, which is not 1 to 32 letters, digits, `-` and `_`");
                    }
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => cause = format!("this user cannot read {file}: {error}"),
        }
    }
    Err(cause)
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
    fn a_serial_number_is_read_as_firmware_writes_it() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["absent", "serial"].map(|name| directory.path().join(name));
        let read = |content: &str| {
            std::fs::write(&paths[1], content).unwrap();
            super::read_name(&paths.each_ref().map(|path| path.to_str().unwrap()), true)
        };
        assert_eq!(read("10000000A3f9\0").unwrap(), "10000000a3f9");
        assert_eq!(read("PF2ABC    \n").unwrap(), "pf2abc");
        assert_eq!(read(".7XK.CN123.\n").unwrap(), "7xk-cn123");
        assert!(read("Default string\n").unwrap_err().contains("has \"Default string\""));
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
