//! Changing the configuration of a running node.

use std::sync::Arc;

use macula_config::check::{self, OWN_FILES};
use macula_proto::report;

use crate::config::{Config, ConfigChange, ConfigEdit, ConfigError, Entry, Raw, SavedValues, redacted};
use crate::node::start_check;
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
        let mut change = self.edit_locked(&ConfigEdit::set([(key, value)]))?;
        Ok(change.entries.remove(0))
    }

    /// Changes several keys. The caller must hold `config_lock`.
    fn edit_locked(&self, edit: &ConfigEdit) -> Result<ConfigChange, ConfigError> {
        let current = self.operator().config();
        let earlier = self.inner.saved_values.load_full();
        let mut config = Config::clone(&current);
        let mut saved_values = SavedValues::clone(&earlier);
        let keys = saved_values.edit(edit, &mut config)?;
        let previous = entries_of(&current, &keys);
        let entries = entries_of(&config, &keys);
        // Setting a path again reloads the file.
        let changed = match edit.assignments().next() {
            Some(_) => entries.iter().filter(|entry| entry.runtime).cloned().collect(),
            None => self.differing(&entries),
        };
        let changed_keys: Vec<&str> = changed.iter().map(|entry| entry.key.name).collect();
        if let Some(error) = check::listener_files(&config, &changed_keys).into_iter().next() {
            return Err(error);
        }
        // Write first, because a policy ends subscriptions as soon as it is applied.
        if edit.is_saved() {
            start_check::check_edit(self, &earlier, &saved_values)?;
            saved_values.write()?;
        }
        if let Err(error) = self.apply_config(config, &changed) {
            saved_values.revert(&keys, &earlier);
            saved_values.generation = earlier.generation;
            self.store_saved_values(saved_values);
            return Err(error);
        }
        let saved_values = Arc::new(saved_values);
        self.inner.saved_values.store(saved_values.clone());
        if saved_values.generation != earlier.generation {
            self.start_trial(&saved_values);
        }
        self.report_edit(edit, &keys);
        Ok(ConfigChange { entries, previous, saved_values: earlier, is_remote: edit.requester().is_some() })
    }

    /// Replaces the saved values, even if it cannot be written. The caller must hold `config_lock`.
    pub(super) fn store_saved_values(&self, mut saved_values: SavedValues) {
        if let Err(error) = saved_values.write() {
            tracing::warn!(%error, "the file of saved values is out of date");
        }
        self.inner.saved_values.store(Arc::new(saved_values));
    }

    fn report_edit(&self, edit: &ConfigEdit, keys: &[&'static str]) {
        let (action, entries) = match (edit.is_saved(), edit.assignments().next()) {
            (false, _) => ("set", entries_of(&self.operator().config(), keys)),
            (true, Some(_)) => ("save", entries_of(&self.inner.saved_values.load().next, keys)),
            (true, None) => ("unset", entries_of(&self.inner.saved_values.load().next, keys)),
        };
        let Some(peer) = edit.requester() else { return report_local_edit(self, action, &entries) };
        let name = self.inner.core.naming.label(&peer).unwrap_or_default();
        for Entry { key, value, .. } in entries {
            report!(
                self.inner.core.events,
                Info,
                "config_changed",
                "another node changed the configuration",
                action = action,
                key = key.name,
                value = redacted(&value.to_string()),
                peer = peer,
                name = name,
            );
        }
    }

    /// Returns the entries whose value is not the one in force.
    pub(super) fn differing(&self, entries: &[Entry]) -> Vec<Entry> {
        let config = self.inner.config.load();
        entries
            .iter()
            .filter(|entry| config.get(entry.key.name).as_ref() != Ok(&entry.value))
            .cloned()
            .collect()
    }

    pub(super) fn apply_config(&self, config: Config, changed: &[Entry]) -> Result<(), ConfigError> {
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
        self.inner.authorization.configure(&config);
        if is_changed("security.policy_from_mesh") {
            tags::update_segment(&self.inner.core);
        }
        if is_changed("bootstrap.seeds") {
            self.inner.discovery.set_configured_seeds(&config.bootstrap.seeds);
        }
        if let Some(advertiser) = self.inner.advertiser.as_ref().filter(|_| is_changed("node.advertise")) {
            let _runtime = self.inner.runtime.enter();
            advertiser.set(config.advertised());
        }
        if is_changed("node.tags") {
            tags::apply(
                &self.inner.core,
                &config,
                self.inner.groups.replica_tag(),
                self.operator().data_dir().is_some(),
            );
        }
        self.inner.core.durable.set_limits(durable::limits(&config));
        self.inner.config.store(Arc::new(config));
        self.inner.sites.monitor_changed.notify_one();
        if let Some(plugins) = self.inner.plugins.get() {
            plugins.config_changed();
        }
        Ok(())
    }
}

fn entries_of(config: &Config, keys: &[&str]) -> Vec<Entry> {
    keys.iter().filter_map(|key| config.entry(key).ok()).collect()
}

/// Atomic configuration changes.
impl Operator<'_> {
    /// Sets, saves or unsets several keys atomically, and clears the health warning about the last rollback.
    ///
    /// ```
    /// use macula::config::ConfigEdit;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// let node = macula::Node::builder().listen("127.0.0.1:0").data_dir(&dir).start().await?;
    /// let operator = node.operator();
    /// operator.edit_config(&ConfigEdit::save([("rpc.cache_enabled", "false"), ("node.metered", "true")]))?;
    /// assert_eq!(operator.get_config("rpc.cache_enabled")?.origin.to_string(), "saved");
    /// assert_eq!(operator.get_config_at_next_start("node.metered")?.value.to_string(), "true");
    /// operator.edit_config(&ConfigEdit::unset(["rpc.cache_enabled"]))?;
    /// assert!(operator.config().rpc.cache_enabled);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`set_config`](Self::set_config), or [`ConfigError::Unsavable`], [`ConfigError::Storage`] or
    /// [`ConfigError::LocalOnly`]. Saved values must also suit the configuration of the next start. Nothing has
    /// changed after an error.
    pub fn edit_config(self, edit: &ConfigEdit) -> Result<ConfigChange, ConfigError> {
        let _guard = self.node.inner.config_lock.lock();
        let change = self.node.edit_locked(edit)?;
        if change.saved_values.last_rollback().is_some() {
            let mut saved_values = SavedValues::clone(&self.node.inner.saved_values.load());
            saved_values.forget_rollback();
            self.node.store_saved_values(saved_values);
        }
        Ok(change)
    }

    /// Returns the value that a key would have after a restart, unless the file, the environment or the program changes.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key.
    pub fn get_config_at_next_start(self, key: &str) -> Result<Entry, ConfigError> {
        self.node.inner.saved_values.load().next.entry(key)
    }

    /// Returns a description of the last rollback of a remote change, unless another change has followed it.
    pub fn config_rollback(self) -> Option<String> {
        self.node.inner.saved_values.load().last_rollback().map(String::from)
    }

    /// Returns the keys whose value in force is a [remote change](ConfigEdit::requested_by) that may still be rolled
    /// back.
    pub fn config_on_trial(self) -> Vec<&'static str> {
        self.node.inner.saved_values.load().on_trial().map(|(key, _)| key).collect()
    }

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
        let edit = ConfigEdit::set(values);
        let _guard = self.node.inner.config_lock.lock();
        self.node.edit_locked(&edit)
    }

    /// Restores the values, sources and saved values that the keys had before `change`.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if the old values conflict with keys that have changed since, or if the old
    /// policy or certificate is no longer usable. The configuration is then unchanged.
    pub fn revert_config(self, change: ConfigChange) -> Result<(), ConfigError> {
        let _guard = self.node.inner.config_lock.lock();
        let mut config = Config::clone(&self.node.inner.config.load());
        config.restore(&change.previous)?;
        self.node.apply_config(config, &self.node.differing(&change.previous))?;
        let keys: Vec<_> = change.previous.iter().map(|entry| entry.key.name).collect();
        let mut saved_values = SavedValues::clone(&self.node.inner.saved_values.load());
        saved_values.revert(&keys, &change.saved_values);
        self.node.store_saved_values(saved_values);
        if !change.is_remote {
            report_local_edit(self.node, "revert", &change.previous);
        } else if !keys.is_empty() {
            let change = format!("a remote change of `{}` could not be applied", keys.join("`, `"));
            report!(
                self.node.inner.core.events,
                Warn,
                "config_rolled_back",
                "rolled back a remote change",
                change = change
            );
        }
        Ok(())
    }
}

/// Reports a change that was made at this node, if it has an audit trail.
fn report_local_edit(node: &Node, action: &str, entries: &[Entry]) {
    if !node.operator().config().fleet.report {
        return;
    }
    for Entry { key, value, .. } in entries {
        report!(
            node.inner.core.events,
            Info,
            "config_changed_locally",
            "changed the configuration",
            action = action,
            key = key.name,
            value = redacted(&value.to_string()),
        );
    }
}
