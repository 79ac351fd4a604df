//! Bookkeeping of saved values and of remote changes on trial. It has no timers and sends nothing.
//!
//! A trial has two parts. The running part restores the value in force, and ends with the process. The saved part
//! restores the saved value, and is confirmed only while that value is in force. A start resumes the running part of
//! every saved trial, which is how a key that needs a restart gets its trial.

mod file;
pub mod offline;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_files::last_good::{LastGood, MirroredFile};
use macula_proto::NodeId;

pub use self::file::SavedFile;
use self::file::{SavedTrial, put};
use crate::ConfigEdit;
use crate::check::Scrutiny;
use crate::{Config, ConfigError, Entry, Origin, Raw};

/// Time within which a change of live keys must be confirmed.
const LIVE_TRIAL: Duration = Duration::from_secs(60);

/// The same for keys that need a restart. It includes joining the mesh.
const START_TRIAL: Duration = Duration::from_secs(180);

/// Maximum number of starts with an unconfirmed change, which ends a crash loop.
const STARTS_MAX: u8 = 3;

/// The opt-ins to remote changes.
const LOCAL_KEYS: [&str; 2] = ["admin.remote", "forward.remote_additions"];

/// The only key that needs no trial. The process applies it, so the node could not roll it back.
const LOG_LEVEL_KEY: &str = "log.level";

/// The saved values and trials of a node.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct SavedValues {
    /// The configuration without saved values.
    base: Config,
    /// The configuration that the next start would have.
    pub next: Config,
    /// `None` without a data directory.
    path: Option<MirroredFile>,
    file: SavedFile,
    /// The content on disk. `None` if the file and its copy differ.
    written: Option<SavedFile>,
    /// The problem for which the file was restored from its copy.
    damage: Option<String>,
    /// The configuration files that have lost their settings, and whose last good copies are used.
    emptied: Vec<PathBuf>,
    /// The saved keys that made the previous start fail, each with its error.
    skipped: BTreeMap<String, String>,
    /// The saved keys that are invalid.
    rejected: BTreeMap<String, ConfigError>,
    running: BTreeMap<&'static str, RunningTrial>,
    /// Whether a rolled-back value stays in force until a restart.
    pub needs_restart: bool,
    /// Number of remote changes. A check confirms only those that were made before it began.
    pub generation: u64,
}

#[derive(Clone, Debug)]
struct RunningTrial {
    requester: NodeId,
    previous: Entry,
}

/// A problem with the saved values, and its fix.
#[derive(Debug)]
#[doc(hidden)]
pub struct Problem {
    pub message: String,
    pub advice: String,
}

impl SavedValues {
    /// Reads the saved values for a start with `base`, and resumes their trials. Writes nothing.
    ///
    /// Fails if the values are lost, because they may have restricted the node.
    pub fn open(mut base: Config, data_dir: Option<&Path>) -> Result<Self, ConfigError> {
        let emptied = base.recover_files(&data_dir.map(LastGood::of).unwrap_or_default())?;
        let path = data_dir.map(SavedFile::in_directory);
        let (file, damage, is_intact) = match path.as_ref().map_or(Ok(None), SavedFile::read)? {
            Some(read) => (read.value, read.damage, read.is_intact),
            None => (SavedFile::default(), None, true),
        };
        let mut saved_values = Self {
            next: base.clone(),
            base,
            path,
            written: is_intact.then(|| file.clone()),
            file,
            damage,
            emptied,
            skipped: BTreeMap::new(),
            rejected: BTreeMap::new(),
            running: BTreeMap::new(),
            needs_restart: false,
            generation: 0,
        };
        let mut skipped = std::mem::take(&mut saved_values.file.skipped);
        skipped.retain(|key, _| !saved_values.is_restriction(key));
        saved_values.skipped = skipped;
        saved_values.recompute(Scrutiny::Start);
        saved_values.resume_trials();
        Ok(saved_values)
    }

    fn resume_trials(&mut self) {
        if self.file.trials.is_empty() {
            return;
        }
        let mut confirmed = self.file.clone();
        self.file.trials.keys().for_each(|key| confirmed.roll_back(key));
        let (fallback, _) = self.base.with_saved(&confirmed.values, Scrutiny::Start);
        for (key, trial) in &mut self.file.trials {
            if let (Ok(previous), Ok(requester)) = (fallback.entry(key), trial.requester.parse()) {
                trial.starts = trial.starts.saturating_add(1);
                self.running.insert(previous.key.name, RunningTrial { requester, previous });
            }
        }
        let unusable = self.running.keys().find_map(|key| self.rejected.get(*key));
        let is_exhausted = |key: &&str| self.file.trials[*key].starts > STARTS_MAX;
        if let Some(error) = unusable.map(ToString::to_string) {
            self.roll_back(&error);
        } else if self.running.keys().any(is_exhausted) {
            self.roll_back(&format!("the node started {STARTS_MAX} times without confirming it"));
        }
    }

    fn recompute(&mut self, scrutiny: Scrutiny) {
        let mut values = self.file.values.clone();
        values.retain(|key, _| !self.skipped.contains_key(key));
        (self.next, self.rejected) = self.base.with_saved(&values, scrutiny);
    }

    /// Fails if a saved value is left out in favour of one that may allow more.
    pub fn check_restrictions(&self) -> Result<(), ConfigError> {
        self.rejected
            .iter()
            .find(|(key, _)| self.is_restriction(key))
            .map_or(Ok(()), |(_, error)| Err(error.clone()))
    }

    /// Returns whether the node may allow more without the saved value of `key`.
    fn is_restriction(&self, key: &str) -> bool {
        self.file.values.get(key).is_some_and(|saved| self.base.may_allow_more_than(key, saved))
    }

    /// Returns whether `key` has a saved value that a start may leave out.
    pub fn has_fallback(&self, key: &str) -> bool {
        self.file.values.contains_key(key) && !self.is_restriction(key)
    }

    /// Writes the file if its content has changed, or if it needs a repair.
    pub fn write(&mut self) -> Result<(), ConfigError> {
        let is_unchanged = self.written.as_ref() == Some(&self.file);
        let Some(path) = self.path.as_ref().filter(|_| !is_unchanged) else { return Ok(()) };
        self.file.write(path)?;
        self.written = Some(self.file.clone());
        Ok(())
    }

    /// Records `edit`, and makes its changes in `running`. Returns the names of the keys that exist. After an error,
    /// the caller must discard both the saved values and `running`.
    pub fn edit(
        &mut self,
        edit: &ConfigEdit,
        running: &mut Config,
    ) -> Result<Vec<&'static str>, ConfigError> {
        let local_key = LOCAL_KEYS.into_iter().find(|local| edit.keys().any(|key| key == *local));
        if let Some(key) = local_key.filter(|_| edit.requester.is_some()) {
            return Err(ConfigError::LocalOnly { key });
        }
        let offered = [&*running, &self.next].map(|config| config.forward.services.clone());
        for (key, raw) in edit.assignments() {
            running.check_file_kind(key, raw, edit.requester.is_some())?;
        }
        let mut in_force: Vec<Entry> = edit.keys().filter_map(|key| running.entry(key).ok()).collect();
        let keys: Vec<&'static str> = in_force.iter().map(|entry| entry.key.name).collect();
        if edit.is_saved {
            self.edit_saved(edit, running)?;
            let next: Vec<Entry> = keys.iter().map(|key| self.next.entry(key)).collect::<Result<_, _>>()?;
            let applies_now =
                |next: &Entry| next.runtime || running.get(next.key.name).as_ref() == Ok(&next.value);
            let next: Vec<Entry> = next.into_iter().filter(applies_now).collect();
            in_force.retain(|entry| next.iter().any(|next| next.key.name == entry.key.name));
            running.restore(&next)?;
        } else {
            running.set_all(edit.assignments().map(|(key, raw)| (key.to_owned(), raw.clone())).collect())?;
        }
        if edit.requester.is_some() && !running.forward.remote_additions {
            for (config, before) in [&*running, &self.next].into_iter().zip(offered) {
                if let Some(added) = config.forward.services.iter().find(|it| !before.contains(it)) {
                    return Err(ConfigError::ServiceAddition(added.name.clone()));
                }
            }
        }
        match edit.requester {
            Some(requester) => self.begin_trials(requester, in_force),
            None => self.running.retain(|key, _| !keys.contains(key)),
        }
        Ok(keys)
    }

    fn begin_trials(&mut self, requester: NodeId, previous: Vec<Entry>) {
        for previous in previous.into_iter().filter(|entry| entry.key.name != LOG_LEVEL_KEY) {
            let trial = self.running.entry(previous.key.name).or_insert(RunningTrial { requester, previous });
            trial.requester = requester;
            self.generation += 1;
        }
    }

    fn edit_saved(&mut self, edit: &ConfigEdit, running: &Config) -> Result<(), ConfigError> {
        self.damage = None;
        self.recompute(Scrutiny::Change);
        let known = std::mem::take(&mut self.rejected);
        let mut seen = BTreeSet::new();
        for (key, raw) in &edit.values {
            let text = raw.as_ref().map(|raw| self.text_to_save(key, raw, running)).transpose()?;
            // A key of a newer release can be removed, although it is unknown.
            if !self.file.values.contains_key(key) {
                self.base.check_savable(key)?;
            }
            if !seen.insert(key) && text.is_some() {
                return Err(crate::check::invalid(running, key, &"the key is given twice"));
            }
            self.save(key, text, edit.requester);
        }
        self.recompute(Scrutiny::Change);
        let mut rejected = self.rejected.iter();
        if let Some((_, error)) = rejected.find(|(key, _)| seen.contains(key) || !known.contains_key(*key)) {
            let mut error = error.clone();
            if let ConfigError::Invalid { origin: origin @ Origin::Saved, .. } = &mut error {
                *origin = Origin::Runtime;
            }
            return Err(error);
        }
        self.recompute(Scrutiny::Start);
        Ok(())
    }

    fn text_to_save(&self, key: &str, raw: &Raw, running: &Config) -> Result<String, ConfigError> {
        let text = running.text_to_save(key, raw)?;
        match self.path {
            Some(_) => Ok(text),
            None => Err(ConfigError::Storage { cause: "the node has no data directory".into() }),
        }
    }

    fn save(&mut self, key: &str, text: Option<String>, requester: Option<NodeId>) {
        let previous = put(&mut self.file.values, key.to_owned(), text.clone());
        let previous = self.file.trials.remove(key).map_or(previous, |trial| trial.previous);
        self.skipped.remove(key);
        let needs_trial = previous != text && key != LOG_LEVEL_KEY && self.base.entry(key).is_ok();
        if let Some(requester) = requester.filter(|_| needs_trial) {
            let trial = SavedTrial { requester: requester.to_string(), previous, starts: 0 };
            self.file.trials.insert(key.to_owned(), trial);
        }
    }

    /// Restores the records that `keys` had in an earlier state of this saved_values.
    pub fn revert(&mut self, keys: &[&'static str], earlier: &Self) {
        let values = self.file.values.clone();
        self.file.rollback = self.file.rollback.take().or_else(|| earlier.file.rollback.clone());
        for &key in keys {
            put(&mut self.file.values, key.to_owned(), earlier.file.values.get(key).cloned());
            put(&mut self.file.trials, key.to_owned(), earlier.file.trials.get(key).cloned());
            put(&mut self.skipped, key.to_owned(), earlier.skipped.get(key).cloned());
            put(&mut self.running, key, earlier.running.get(key).cloned());
        }
        if values != self.file.values || earlier.skipped.keys().any(|key| keys.contains(&key.as_str())) {
            self.recompute(Scrutiny::Start);
        }
    }

    /// Returns the keys whose value in force is on trial, each with the node that changed it.
    pub fn on_trial(&self) -> impl Iterator<Item = (&'static str, NodeId)> {
        self.running.iter().map(|(key, trial)| (*key, trial.requester))
    }

    /// Returns the time that the current trial may take, or `None` if there is no trial.
    pub fn trial_timeout(&self) -> Option<Duration> {
        self.running.values().map(|trial| if trial.previous.runtime { LIVE_TRIAL } else { START_TRIAL }).max()
    }

    /// Returns the names of the keys on trial, for a message.
    pub fn trial_keys(&self) -> String {
        self.running.keys().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ")
    }

    /// Ends the trial of the values that are in force in `running`.
    pub fn confirm(&mut self, running: &Config) {
        for key in std::mem::take(&mut self.running).into_keys() {
            if running.get(key) == self.next.get(key) {
                self.file.trials.remove(key);
            }
        }
    }

    /// Restores the saved values of the keys on trial, and returns the entries to put in force.
    pub fn roll_back(&mut self, reason: &str) -> Vec<Entry> {
        let keys = self.trial_keys();
        self.file.rollback = Some(format!("a remote change of {keys} was rolled back: {reason}"));
        let running = std::mem::take(&mut self.running);
        running.keys().for_each(|key| self.file.roll_back(key));
        self.recompute(Scrutiny::Start);
        running.into_values().map(|trial| trial.previous).collect()
    }

    /// Returns the description of the last rollback, unless a change has followed it.
    pub fn last_rollback(&self) -> Option<&str> {
        self.file.rollback.as_deref()
    }

    pub fn forget_rollback(&mut self) {
        self.file.rollback = None;
    }

    /// Prepares the file for another start after one that failed with `error`. Returns `false` if no saved value can
    /// have caused the failure, or only a restriction. Each `true` takes a value away, so that repeated starts end.
    pub fn blame(&mut self, error: &str, is_suspect: impl Fn(&str) -> bool) -> bool {
        if self.running.is_empty() {
            let is_in_force = |key: &&String| self.next.entry(key).is_ok_and(|it| it.origin == Origin::Saved);
            let is_named = |key: &&String| is_suspect(key) || error.contains(&format!("`{key}`"));
            let suspects = self.file.values.keys().filter(is_in_force).filter(is_named);
            let blamed: Vec<String> = suspects.filter(|key| !self.is_restriction(key)).cloned().collect();
            if blamed.is_empty() {
                return false;
            }
            self.skipped.extend(blamed.into_iter().map(|key| (key, error.to_owned())));
        } else {
            self.roll_back(&format!("the node could not start: {error}"));
        }
        self.file.skipped = self.skipped.clone();
        true
    }

    /// Returns a note for each saved value that hides a different one from another source.
    pub fn overrides(&self) -> Vec<String> {
        let pairs = self.next.entries().into_iter().zip(self.base.entries());
        let hiding = pairs.filter(|(next, base)| base.origin != Origin::Default && base.value != next.value);
        let note = |(Entry { key, .. }, base): (Entry, Entry)| {
            let key = key.name;
            let source = match base.origin {
                Origin::Program => "the command line or the program".into(),
                origin => origin.to_string(),
            };
            format!(
                "the saved value of `{key}` overrides {source}; `macula_ctl config unset {key}` removes it"
            )
        };
        hiding.map(note).collect()
    }

    /// Returns the saved values that are not used, and the last rollback.
    pub fn problems(&self) -> Vec<Problem> {
        let rollback = self.file.rollback.iter().map(|rollback| Problem {
            message: rollback.clone(),
            advice: match self.needs_restart {
                true => "restart the node, which still runs with the change".into(),
                false => {
                    "correct the value; the next `config set` or `config unset` clears this warning".into()
                }
            },
        });
        let damage = self.damage.iter().map(|damage| Problem {
            message: format!("{damage}, so the saved values were restored from its copy"),
            advice: "check the disk; `config unset KEY` removes a value, and a restart clears this warning"
                .into(),
        });
        let emptied = self.emptied.iter().map(|path| Problem {
            message: format!("{} is empty or cut off, so its last good copy is used", path.display()),
            advice: "restore the file, or write a new comment into it to use the defaults, and restart"
                .into(),
        });
        let rejected = self.rejected.iter().map(|(key, error)| (key, error.to_string()));
        let skipped = self.skipped.iter().map(|(key, error)| (key, error.clone()));
        let unused = rejected.chain(skipped).map(|(key, cause)| Problem {
            message: format!(
                "the saved value of `{key}` is not used: {}",
                cause.trim_start_matches("saved: ")
            ),
            advice: format!("remove the cause and restart, save another value, or run `config unset {key}`"),
        });
        rollback.chain(damage).chain(emptied).chain(unused).collect()
    }
}

#[cfg(test)]
#[path = "saved_values_test.rs"]
mod tests;
