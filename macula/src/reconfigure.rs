//! Changing the configuration of a running node.

use std::sync::Arc;

use crate::config::{Config, ConfigError, Entry, Raw};
use crate::{Node, check, tags};

/// A change that [`Node::set_configs`] made, and that [`Node::revert_config`] can undo.
#[derive(Debug)]
pub struct ConfigChange {
    entries: Vec<Entry>,
    previous: Vec<Entry>,
}

impl ConfigChange {
    /// Returns the changed keys with their new values, in the order in which they were given.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

/// Changing several configuration keys at once.
impl Node {
    /// Changes several configuration keys in one step, such as a certificate and its private key. Rules between keys are checked on the
    /// result only.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let change = node.set_configs([("rpc.default_timeout", "2s"), ("rpc.cache_enabled", "false")])?;
    /// assert!(!node.config().rpc.cache_enabled);
    /// node.revert_config(change)?;
    /// assert!(node.config().rpc.cache_enabled);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`set_config`](Self::set_config). No key has changed then.
    pub fn set_configs<K: AsRef<str>, V: Into<Raw>>(
        &self,
        values: impl IntoIterator<Item = (K, V)>,
    ) -> Result<ConfigChange, ConfigError> {
        let values = values.into_iter().map(|(key, value)| (key.as_ref().to_owned(), value.into())).collect();
        let _one_at_a_time = self.inner.changing.lock();
        self.set_locked(values)
    }

    /// Gives the keys of a change their previous values and sources again.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if these break a rule because other keys have changed since, or if the previous policy file can no longer
    /// be used. No key has changed then.
    pub fn revert_config(&self, change: ConfigChange) -> Result<(), ConfigError> {
        let _one_at_a_time = self.inner.changing.lock();
        let mut config = Config::clone(&self.inner.config.load());
        config.restore(&change.previous)?;
        self.apply_config(config, &change.previous)
    }

    /// Changes one key to a value that is computed from the current configuration.
    pub(crate) fn change_config(
        &self,
        key: &str,
        value: impl FnOnce(&Config) -> Raw,
    ) -> Result<Entry, ConfigError> {
        let _one_at_a_time = self.inner.changing.lock();
        let value = value(&self.inner.config.load());
        let mut change = self.set_locked(vec![(key.to_owned(), value)])?;
        Ok(change.entries.remove(0))
    }

    /// The caller holds `changing`.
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
        // First, because it is the only step that can fail.
        if is_changed("security.policy_file") {
            let used = self.inner.authorization.use_file(config.security.policy_file.as_deref());
            used.map_err(|errors| check::invalid(&config, "security.policy_file", &errors))?;
        }
        if is_changed("bootstrap.seeds") {
            self.inner.presence.configured(&config.bootstrap.seeds);
        }
        if is_changed("node.tags") {
            tags::apply(&self.inner.core, &config, self.inner.groups.keeper_tag(&config));
        }
        self.inner.config.store(Arc::new(config));
        Ok(())
    }
}
