//! Saved values, which an operator sets on a running node and which override all other sources.

use std::collections::BTreeMap;
use std::path::{Path, absolute};

use crate::check::{self, Scrutiny};
use crate::constraint::CONSTRAINTS;
use crate::guard::is_restricting_file;
use crate::{Config, ConfigError, Entry, Kind, Origin, Raw, Value};

/// The keys that cannot be saved, each with the reason.
const UNSAVABLE: [(&str, &str); 6] = [
    ("node.id", "it is part of the node's identity"),
    ("node.realms", "it is part of the node's identity"),
    ("node.name", "it selects the data directory, which holds the saved values"),
    ("node.data_dir", "it selects the data directory, which holds the saved values"),
    ("admin.socket", "commands find the node by it"),
    ("bootstrap.ticket", "it is a secret, which the node needs only once"),
];

impl Config {
    /// Fails unless `key` exists and can be saved.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] or [`ConfigError::Unsavable`].
    pub fn check_savable(&self, key: &str) -> Result<(), ConfigError> {
        self.entry(key)?;
        match UNSAVABLE.into_iter().find(|(name, _)| *name == key) {
            Some((key, why)) => Err(ConfigError::Unsavable { key, why }),
            None => Ok(()),
        }
    }

    /// Validates a single value, and returns the text to save for it. A path becomes absolute.
    ///
    /// # Errors
    /// As for [`check_savable`](Self::check_savable), or [`ConfigError::Invalid`].
    pub fn text_to_save(&self, key: &str, raw: &Raw) -> Result<String, ConfigError> {
        self.check_savable(key)?;
        let entry = self.parse(key, raw, Origin::Runtime)?;
        let (Kind::Path, Value::Text(path)) = (entry.key.kind, &entry.value) else {
            return Ok(entry.value.to_string());
        };
        let path = absolute(path).map_or_else(|_| path.clone(), |path| path.display().to_string());
        Ok(Value::Text(path).to_string())
    }

    /// Returns the text to save in place of `text`, if that is a path inside the directory `from`, which has moved to `to`.
    pub fn moved_path(&self, key: &str, text: &str, from: &Path, to: &Path) -> Option<String> {
        let entry = self.parse(key, &text.into(), Origin::Saved).ok()?;
        let (Kind::Path, Value::Text(path)) = (entry.key.kind, &entry.value) else { return None };
        let moved = to.join(Path::new(path).strip_prefix(from).ok()?);
        Some(Value::Text(moved.display().to_string()).to_string())
    }

    /// Returns this configuration with the `saved` values on top. A value that is invalid, conflicts with another key
    /// or names an unusable file is left out, and returned with its error. At a start, the name of a restricting file is
    /// kept in any case, as if the configuration file had it.
    ///
    /// ```
    /// use macula_config::check::Scrutiny;
    /// use macula_config::{Config, Origin};
    ///
    /// let saved = [("routing.k", "8"), ("routing.alpha", "9")];
    /// let saved = saved.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    /// let (config, rejected) = Config::default().with_saved(&saved, Scrutiny::Start);
    /// assert_eq!(config.entry("routing.k")?.origin, Origin::Saved);
    /// assert!(rejected["routing.alpha"].to_string().contains("must not exceed"));
    /// # Ok::<(), macula_config::ConfigError>(())
    /// ```
    pub fn with_saved(
        &self,
        saved: &BTreeMap<String, String>,
        scrutiny: Scrutiny,
    ) -> (Self, BTreeMap<String, ConfigError>) {
        let mut rejected = BTreeMap::new();
        let mut entries = Vec::new();
        for (key, text) in saved {
            match self.check_savable(key).and_then(|()| self.parse(key, &text.into(), Origin::Saved)) {
                Ok(entry) => entries.push(entry),
                Err(error) => _ = rejected.insert(key.clone(), error),
            }
        }
        // Leaving out one value, such as a certificate, can invalidate another.
        loop {
            let mut config = self.clone();
            let keys: Vec<&str> = entries.iter().map(|entry| entry.key.name).collect();
            let errors = match config.restore(&entries) {
                Ok(()) => {
                    let mut errors = check::named_files(&config, &keys, scrutiny);
                    errors.retain(|error| scrutiny != Scrutiny::Start || !concerns_restricting_file(error));
                    errors
                }
                Err(error) => vec![error],
            };
            let Some((index, error)) = errors.into_iter().find_map(|it| Some((culprit(&entries, &it)?, it)))
            else {
                return (config, rejected);
            };
            rejected.insert(entries.remove(index).key.name.to_owned(), error);
        }
    }
}

fn concerns_restricting_file(error: &ConfigError) -> bool {
    matches!(error, ConfigError::Invalid { key, .. } if is_restricting_file(key))
}

/// Returns the index of the entry that has caused `error`, which may name a related key from another source.
fn culprit(entries: &[Entry], error: &ConfigError) -> Option<usize> {
    let ConfigError::Invalid { key, .. } = error else { return None };
    let is_related = |entry: &Entry| {
        let name = entry.key.name;
        CONSTRAINTS.iter().any(|constraint| constraint.keys.contains(key) && constraint.keys.contains(&name))
    };
    entries.iter().position(|entry| entry.key.name == *key).or_else(|| entries.iter().position(is_related))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KEYS, RawConfig};

    fn with_saved(base: &Config, saved: &[(&str, &str)]) -> (Config, Vec<String>) {
        let saved = saved.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        let (config, rejected) = base.with_saved(&saved, Scrutiny::Start);
        (config, rejected.into_keys().collect())
    }

    #[test]
    fn saved_text_reads_back_as_the_same_value() {
        let base = Config::default();
        let defaults = KEYS.iter().map(|key| (key.name, key.default.unwrap_or_default()));
        let others = [
            ("gateway.mqtt", "1883"),
            ("gateway.links_file", if cfg!(windows) { r#"C:\a "b"\c"# } else { r#"/a "b"/c\d"# }),
            ("node.tags", "a=b, c=d"),
            ("quic.idle_timeout", "1m30.5s"),
            ("log.level", "info,macula=debug"),
        ];
        for (key, written) in defaults.chain(others).filter(|(key, _)| base.check_savable(key).is_ok()) {
            let text = base.text_to_save(key, &written.into()).unwrap();
            let (config, rejected) = with_saved(&base, &[(key, &text)]);
            assert_eq!(rejected, [""; 0]);
            assert_eq!(
                config.get(key),
                RawConfig::new().set(key, written).build().unwrap().get(key),
                "{key}"
            );
        }
    }

    #[test]
    fn unusable_restricting_file_is_kept_at_a_start_and_rejected_as_a_change() {
        for key in ["security.policy_file", "gateway.users_file", "gateway.client_ca_file"] {
            let saved = [(key.to_owned(), "/no/such".to_owned())].into();
            let (config, rejected) = Config::default().with_saved(&saved, Scrutiny::Start);
            assert_eq!((config.entry(key).unwrap().origin, rejected.len()), (Origin::Saved, 0));
            assert!(Config::default().with_saved(&saved, Scrutiny::Change).1.contains_key(key));
        }
    }

    #[test]
    fn only_unusable_values_are_left_out() {
        let base = RawConfig::new().set("routing.alpha", "8").set("quic.keep_alive", "5s").build().unwrap();
        let unusable = [
            ("future.key", "1"),
            ("gateway.cert_file", "/no/such.pem"),
            ("gateway.key_file", "/no/such.key"),
            ("node.name", "other"),
            ("quic.key_file", "/no/such.key"),
            ("routing.k", "4"),
            ("rpc.default_timeout", "soon"),
            ("security.passphrase_file", "/no/such"),
        ];
        let (config, rejected) = with_saved(&base, &[&unusable[..], &[("quic.keep_alive", "7s")]].concat());
        assert_eq!(rejected, unusable.map(|(key, _)| key));
        assert_eq!(config.quic.keep_alive.as_secs(), 7);
        assert_eq!(config.entries().iter().filter(|entry| entry.origin == Origin::Saved).count(), 1);
    }
}
