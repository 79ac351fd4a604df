//! The saved values of a node that is not running. [`ConfigEdit`](crate::ConfigEdit) changes those of a running node.

use super::SavedValues;
use super::file::SavedFile;
use crate::check::{self, Scrutiny};
use crate::data_dir::{BaseDirs, DataDir};
use crate::{Config, ConfigError, KEYS};

fn saved_values(config: &Config) -> Result<SavedValues, ConfigError> {
    SavedValues::open(config.clone(), BaseDirs::from_environment().data_dir(config).ok().as_deref())
}

/// Returns `config` with the saved values of its data directory on top, for settings that a program needs before the
/// node starts. Pass the original to `Node::start`, which reads the saved values itself.
pub fn preview(config: &Config) -> Config {
    saved_values(config).map_or_else(|_| config.clone(), |saved_values| saved_values.next)
}

/// Returns the warnings that a start with `config` would log about the saved values.
pub fn warnings(config: &Config) -> Vec<String> {
    let saved_values = match saved_values(config) {
        Ok(saved_values) => saved_values,
        Err(error) => return vec![error.to_string()],
    };
    saved_values
        .overrides()
        .into_iter()
        .chain(saved_values.problems().into_iter().map(|it| it.message))
        .collect()
}

/// Returns an error for each file that a start with `config` and its saved values could not load.
pub fn unusable_files(config: &Config) -> Vec<ConfigError> {
    let config = match saved_values(config)
        .and_then(|saved_values| saved_values.check_restrictions().map(|()| saved_values.next))
    {
        Ok(config) => config,
        Err(error) => return vec![error],
    };
    // A missing key is generated unless it has to match a certificate, whose check includes it.
    let keys: Vec<&str> = KEYS.iter().map(|key| key.name).filter(|key| *key != "quic.key_file").collect();
    check::named_files(&config, &keys, Scrutiny::Start)
}

/// Removes saved values from the data directory of a stopped node, and returns the keys that had one.
///
/// # Errors
/// [`ConfigError::Storage`] if the directory is missing, in use or not writable, and [`ConfigError::Unknown`] or
/// [`ConfigError::Unsavable`] for a key that cannot have a saved value.
pub fn unset(config: &Config, keys: &[String]) -> Result<Vec<String>, ConfigError> {
    let failed = |cause: &dyn ToString| ConfigError::Storage { cause: cause.to_string() };
    let path = BaseDirs::from_environment().data_dir(config).map_err(|error| failed(&error))?;
    if !path.is_dir() {
        return Err(failed(&format!("there is no data directory {}", path.display())));
    }
    let _lock = DataDir::open(&path).map_err(|error| failed(&error))?;
    let path = SavedFile::in_directory(&path);
    let read = SavedFile::read(&path).map_err(|damage| failed(&damage))?;
    let mut file = read.map(|read| read.value).unwrap_or_default();
    let mut removed = Vec::new();
    for key in keys {
        file.trials.remove(key);
        match file.values.remove(key) {
            Some(_) => removed.push(key.clone()),
            None if removed.contains(key) => {}
            None => config.check_savable(key)?,
        }
    }
    file.rollback = None;
    file.write(&path)?;
    Ok(removed)
}
