//! Remembers the configuration files, so that one that a power cut has emptied does not reset every key to its default.
//!
//! The copy of a file is in the data directory. Since the file may be what selects that directory, its
//! [`LOCATION_KEYS`] are also recorded in the user's state directory.

use std::fmt;
use std::path::PathBuf;

use macula_files::create_adopted;
use macula_files::last_good::LastGood;

use super::{parse_toml, read_text};
use crate::data_dir::BaseDirs;
use crate::{Config, ConfigError, Entry, Origin, RawConfig};

/// The keys that select the data directory. The first one that is set decides.
const LOCATION_KEYS: [&str; 2] = ["node.data_dir", "node.name"];

/// A configuration file as it was read.
#[derive(Clone)]
pub(crate) struct SourceFile {
    pub(crate) path: PathBuf,
    text: String,
    /// The directory for the record of the file's location keys.
    locations: Option<PathBuf>,
    /// The location keys as TOML, if the file has lost its settings.
    pub(super) lost_location: Option<String>,
}

/// Omits the text, which may contain a ticket.
impl fmt::Debug for SourceFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl SourceFile {
    pub(super) fn new(path: PathBuf, text: String, dirs: &BaseDirs) -> Self {
        let mut file = Self { path, text, locations: dirs.locations_dir(), lost_location: None };
        let records = file.locations.as_deref().filter(|_| !has_settings(&file.text)).map(LastGood::of);
        let record = records.and_then(|records| file.lost_text(&records, &LastGood::name_of(&file.path)));
        file.lost_location = record.and_then(|record| Some(record.split_once('\0')?.1.to_owned()));
        file
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.text.trim().is_empty()
    }

    /// Returns the copy called `name` if the file is what remains of it when it is cut off before its first setting.
    fn lost_text(&self, copies: &LastGood, name: &str) -> Option<String> {
        let copy = String::from_utf8(copies.get(name, &self.path)?).ok()?;
        let is_remnant = !has_settings(&self.text) && copy.trim_start().starts_with(self.text.trim());
        (is_remnant && has_settings(&copy)).then_some(copy)
    }

    /// Records the file's location keys, after the preamble by which [`lost_text`](Self::lost_text) recognizes it.
    fn keep_location(&self, is_in_use: bool) {
        let Some(directory) = &self.locations else { return };
        let name = LastGood::name_of(&self.path);
        let location = self.location();
        if location.is_empty() {
            LastGood::of(directory).forget(&name);
        // A node that cannot write here cannot start in a default data directory either.
        } else if is_in_use && create_adopted(directory).is_ok() {
            let record = format!("{}\0{location}", preamble(&self.text));
            LastGood::of(directory).keep(&name, &self.path, record.as_bytes());
        }
    }

    /// Returns the file's location keys as TOML.
    fn location(&self) -> String {
        let (table, _) = parse_toml(&self.text);
        let table = table.get_ref();
        let line = |key: &str| {
            let (section, field) = key.split_once('.')?;
            let value = table.get(key).or_else(|| table.get(section)?.get_ref().get(field))?;
            Some(format!("{key} = {}\n", self.text.get(value.span())?))
        };
        LOCATION_KEYS.into_iter().filter_map(line).collect()
    }
}

/// Returns the comments and section headers before the first setting.
fn preamble(text: &str) -> &str {
    let is_setting = |line: &&str| line.trim().starts_with(|first| !matches!(first, '#' | '['));
    &text[..text.split_inclusive('\n').take_while(|line| !is_setting(line)).map(str::len).sum()]
}

fn has_settings(text: &str) -> bool {
    preamble(text).len() < text.len()
}

impl Config {
    /// Keeps a copy of each file that this configuration was read from, unless the file has lost its settings.
    pub fn keep_files(&self, last_good: &LastGood) {
        for (setting, file) in self.named_files() {
            if !file.is_blank()
                && file.lost_location.is_none()
                && file.lost_text(last_good, &setting).is_none()
            {
                last_good.keep(&setting, &file.path, file.text.as_bytes());
                file.keep_location(self.is_located_by(file));
            }
        }
    }

    /// Takes the values of each file that has been emptied, or cut off before its first setting, from its
    /// [copy](Self::keep_files). Returns those files.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if the values conflict with those of other sources, and [`ConfigError::Unreadable`] if
    /// the data directory that such a file selected has no copy.
    pub fn recover_files(&mut self, last_good: &LastGood) -> Result<Vec<PathBuf>, ConfigError> {
        let mut copies = RawConfig::new();
        let mut recovered = Vec::new();
        for (setting, file) in self.named_files() {
            if let Some(copy) = file.lost_text(last_good, &setting) {
                copies = copies.text(&file.path, &copy);
                recovered.push(file.path.clone());
            } else if file.lost_location.is_some() && self.is_located_by(file) {
                let cause = "it has lost its settings, and its data directory has no copy; restore it, or write a new \
                             comment into it to use the defaults";
                return Err(ConfigError::Unreadable { path: file.path.clone(), cause: cause.into() });
            }
        }
        if !recovered.is_empty() {
            let is_lost = |(copy, own): &(Entry, Entry)| {
                copy.origin != Origin::Default
                    && own.origin == Origin::Default
                    && own.key.name != "node.data_dir"
            };
            let pairs = copies.resolve().0.entries().into_iter().zip(self.entries());
            self.restore(&pairs.filter(is_lost).map(|(copy, _)| copy).collect::<Vec<_>>())?;
        }
        Ok(recovered)
    }

    /// Describes the changes to this configuration's files that have yet to take effect. It quotes no value, and
    /// blocks on disk I/O.
    pub fn pending_file_changes(&self) -> Vec<String> {
        // A pipe cannot be read again.
        let files = self.files.iter().filter(|file| file.path.is_file());
        files
            .filter_map(|file| Some(format!("{} {}", file.path.display(), self.pending_change(file)?)))
            .collect()
    }

    fn pending_change(&self, file: &SourceFile) -> Option<String> {
        let text = match read_text(&file.path) {
            Ok(text) if text == file.text => return None,
            Ok(text) => text,
            Err(cause) => return Some(format!("can no longer be read: {cause}")),
        };
        let (old, old_errors) = RawConfig::new().text(&file.path, &file.text).resolve();
        let (new, new_errors) = RawConfig::new().text(&file.path, &text).resolve();
        if new_errors.len() > old_errors.len() {
            return Some(
                "has changed since the start, and has a mistake that would stop the next one".into(),
            );
        }
        let mut keys = Vec::new();
        for ((old, new), running) in old.entries().into_iter().zip(new.entries()).zip(self.entries()) {
            let is_overridden =
                !matches!(running.origin, Origin::Default | Origin::File { .. } | Origin::Runtime);
            // A node that has enrolled needs no other ticket, and one that waits says why.
            let is_later_ticket = old.key.name == "bootstrap.ticket" && old.origin != Origin::Default;
            if new.value != old.value && new.value != running.value && !is_overridden && !is_later_ticket {
                keys.push(format!("`{}`", new.key.name));
            }
        }
        (!keys.is_empty()).then(|| format!("has changed since the start, in {}", keys.join(", ")))
    }

    /// Returns whether `file` selects the data directory.
    fn is_located_by(&self, file: &SourceFile) -> bool {
        let mut origins = LOCATION_KEYS.into_iter().filter_map(|key| Some(self.entry(key).ok()?.origin));
        let origin = origins.find(|origin| *origin != Origin::Default);
        matches!(origin, Some(Origin::File { path, .. }) if *path == file.path)
    }

    /// Returns each file with the name of its copy.
    fn named_files(&self) -> impl Iterator<Item = (String, &SourceFile)> {
        self.files.iter().enumerate().map(|(index, file)| (format!("config.{index}"), file))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    const HEAD: &str = "# my site\n[node]\n";

    /// Prepares a start with a file of `text`. Returns the data directory and the value of `relay.enabled`.
    fn start(home: &Path, text: &str) -> Result<(PathBuf, bool), ConfigError> {
        let dirs = BaseDirs { state_home: Some(home.into()), ..BaseDirs::default() };
        let path = home.join("macula.toml");
        fs::write(&path, text).unwrap();
        let mut config = RawConfig::new().file_in(&path, &dirs).build().unwrap();
        let data = dirs.data_dir(&config).unwrap();
        config.keep_files(&LastGood::of(&data));
        config.recover_files(&LastGood::of(&data))?;
        Ok((data, config.relay.enabled))
    }

    #[test]
    fn file_that_has_lost_its_settings_is_recovered_wherever_its_data_directory_is() {
        for location in ["", "data_dir = 'own'\n", "name = \"van\" # mine\n"] {
            let home = tempfile::tempdir().unwrap();
            let start = |text: &str| start(home.path(), text).unwrap();
            let fresh = start("");
            let configured = start(&format!("{HEAD}{location}[relay]\nenabled = {}\n", !fresh.1));
            assert_ne!(configured.1, fresh.1);
            for remnant in ["", "\n", &HEAD[..5], HEAD, ""] {
                assert_eq!(start(remnant), configured, "{location}{remnant:?}");
            }
            assert_eq!([start("# defaults"), start("")], [fresh.clone(), fresh], "{location}");
        }
    }

    #[test]
    fn only_edits_that_a_restart_would_apply_are_pending() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("macula.toml");
        fs::write(&path, "routing.k = 8").unwrap();
        let mut config = RawConfig::new().file(&path).set("node.name", "van").build().unwrap();
        config.set("log.level", "debug").unwrap();
        let pending = |text: &str| {
            fs::write(&path, text).unwrap();
            config.pending_file_changes().concat()
        };
        assert_eq!(pending("# mine\nnode.name = 'shop'\nlog.level = 'debug'\n[routing]\nk = 8"), "");
        assert!(pending("routing.k = 9").ends_with("in `routing.k`"));
        assert!(pending("").ends_with("in `routing.k`"));
        assert!(pending("routing.k = 8\nrouting.j = 8").contains("has a mistake"));
    }

    #[test]
    fn emptied_file_prevents_the_start_if_its_data_directory_is_gone() {
        let home = tempfile::tempdir().unwrap();
        let (data, _) = start(home.path(), "node.data_dir = 'own'").unwrap();
        fs::remove_dir_all(data).unwrap();
        assert!(start(home.path(), "").unwrap_err().to_string().contains("has lost its settings"));

        let warnings = RawConfig::new().file(home.path().join("macula.toml")).check().warnings;
        assert!(warnings.iter().any(|warning| warning.ends_with("macula.toml is empty")), "{warnings:?}");
    }
}
