//! Changing the configuration of a running node.

use std::sync::Arc;

use macula_config::check::{self, OWN_FILES};

use crate::config::{Config, ConfigChange, ConfigError, Entry, Raw};
use crate::node::wiring::{durable, tags};
use crate::{Node, Operator};

impl Node {
    /// Changes one key to a value that is computed from the current configuration.
    pub(crate) fn change_config(
        &self,
        key: &str,
        value: impl FnOnce(&Config) -> Raw,
    ) -> Result<Entry, ConfigError> {
        let _guard = self.inner.config_lock.lock();
        let value = value(&self.inner.config.load());
        let mut change = self.set_locked(vec![(key.to_owned(), value)])?;
        Ok(change.entries.remove(0))
    }

    /// Changes several keys. The caller must hold `config_lock`.
    fn set_locked(&self, values: Vec<(String, Raw)>) -> Result<ConfigChange, ConfigError> {
        let mut config = Config::clone(&self.inner.config.load());
        let previous = values.iter().map(|(key, _)| config.entry(key)).collect::<Result<_, _>>()?;
        let entries = config.set_all(values)?;
        let keys: Vec<&str> = entries.iter().map(|entry| entry.key.name).collect();
        if let Some(error) = check::listener_files(&config, &keys).into_iter().next() {
            return Err(error);
        }
        self.apply_config(config, &entries)?;
        Ok(ConfigChange { entries, previous })
    }

    fn apply_config(&self, config: Config, changed: &[Entry]) -> Result<(), ConfigError> {
        let is_changed = |key: &str| changed.iter().any(|entry| entry.key.name == key);
        // Run the fallible steps first, so that an error leaves the node unchanged.
        tags::check_supported(&self.inner.core, &config)?;
        if is_changed("node.advertise") && self.inner.advertiser.is_none() {
            let why = "a custom transport reads it when the node starts";
            return Err(ConfigError::Fixed { key: "node.advertise", why });
        }
        let own_file = OWN_FILES.into_iter().find(|key| is_changed(key));
        let identity = own_file
            .map(|key| check::replacement_identity(&self.operator().config(), &config, self.node_id(), key))
            .transpose()?;
        if is_changed("security.policy_file") {
            let used = self.inner.authorization.use_file(config.security.policy_file.as_deref());
            used.map_err(|errors| check::invalid(&config, "security.policy_file", &errors))?;
        }
        if let Some((identity, quic)) = identity.zip(self.inner.core.transport.as_quic()) {
            self.inner.credentials.set_own_files(config.quic.cert_file.clone(), config.quic.key_file.clone());
            let _runtime = self.inner.runtime.enter();
            quic.reload_identity(identity).expect("the key was checked to be this node's");
        }
        self.inner.authorization.deployed.set_applied(config.security.policy_from_mesh);
        if is_changed("bootstrap.seeds") {
            self.inner.discovery.set_configured_seeds(&config.bootstrap.seeds);
        }
        if let Some(advertiser) = self.inner.advertiser.as_ref().filter(|_| is_changed("node.advertise")) {
            let _runtime = self.inner.runtime.enter();
            advertiser.set(config.advertised());
        }
        if is_changed("node.tags") {
            tags::apply(&self.inner.core, &config, self.inner.groups.replica_tag());
        }
        self.inner.core.durable.set_limits(durable::limits(&config));
        self.inner.config.store(Arc::new(config));
        if let Some(plugins) = self.inner.plugins.get() {
            plugins.config_changed();
        }
        Ok(())
    }
}

/// Atomic configuration changes.
impl Operator<'_> {
    /// Changes several configuration keys atomically, such as a certificate and its private key. Constraints
    /// between keys are checked only on the result.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let values = [("rpc.default_timeout", "2s"), ("rpc.cache_enabled", "false")];
    /// let change = node.operator().set_configs(values)?;
    /// assert!(!node.operator().config().rpc.cache_enabled);
    /// node.operator().revert_config(change)?;
    /// assert!(node.operator().config().rpc.cache_enabled);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`set_config`](Self::set_config). The configuration is then unchanged.
    pub fn set_configs<K: AsRef<str>, V: Into<Raw>>(
        self,
        values: impl IntoIterator<Item = (K, V)>,
    ) -> Result<ConfigChange, ConfigError> {
        let values = values.into_iter().map(|(key, value)| (key.as_ref().to_owned(), value.into())).collect();
        let _guard = self.node.inner.config_lock.lock();
        self.node.set_locked(values)
    }

    /// Restores the values and sources that the keys had before `change`.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if the old values conflict with keys that have changed since, or if the old
    /// policy or certificate is no longer usable. The configuration is then unchanged.
    pub fn revert_config(self, change: ConfigChange) -> Result<(), ConfigError> {
        let _guard = self.node.inner.config_lock.lock();
        let mut config = Config::clone(&self.node.inner.config.load());
        config.restore(&change.previous)?;
        self.node.apply_config(config, &change.previous)
    }
}
