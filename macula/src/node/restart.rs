//! Starts that saved values are involved in: the restart on request, and the one after a failed start.

use std::fmt::Display;
use std::path::Path;
use std::sync::atomic::Ordering;

use macula_proto::report;
use macula_transport::BindError;

use crate::config::{Config, ConfigErrors, Entry, Origin, SavedValues, Value};
use crate::data_dir::DataDir;
use crate::{Node, Operator, StartError};

/// Begins a restart, or returns the reason why it would fail.
pub(crate) type RestartHook = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Reads the saved values for a start. Fails if the node would allow more without those that are unusable.
pub(super) fn open_saved_values(base: Config, data: Option<&DataDir>) -> Result<SavedValues, StartError> {
    let failed = |error| StartError::Config(ConfigErrors(vec![error]));
    data.iter().for_each(|data| base.keep_files(&data.last_good()));
    let mut saved_values = SavedValues::open(base, data.map(DataDir::path)).map_err(failed)?;
    // Without a record of this start, a change that crashes the node would never be rolled back.
    if let Err(error) = saved_values.write()
        && saved_values.trial_timeout().is_some()
    {
        saved_values.roll_back(&error.to_string());
    }
    saved_values.check_restrictions().map_err(failed)?;
    saved_values.overrides().iter().for_each(|note| tracing::warn!("{note}"));
    saved_values.problems().iter().for_each(|problem| tracing::warn!("{}", problem.message));
    Ok(saved_values)
}

/// Wraps the error of a start if saved values may have caused it, and leaves those out of the next start.
pub(super) fn blame_saved_values(mut saved_values: SavedValues, error: StartError) -> StartError {
    let is_suspect = |key: &str| match &error {
        StartError::Bind(BindError::Trust(_)) | StartError::Identity(_) => {
            key.starts_with("quic.") && key.ends_with("_file")
        }
        StartError::Bind(_) => key == "node.address",
        StartError::Mesh(_) => key == "bootstrap.enrol_in_background",
        StartError::Membership(_) => key.starts_with("membership."),
        _ => false,
    };
    match saved_values.blame(&error.to_string(), is_suspect) && saved_values.write().is_ok() {
        true => StartError::SavedConfig(Box::new(error)),
        false => error,
    }
}

impl Node {
    /// Reports the last rollback, and resumes the trial of remotely saved values.
    pub(super) fn resume_trial(&self) {
        self.report_rollback();
        self.start_trial(&self.inner.saved_values.load());
    }
}

/// Restarts.
impl Operator<'_> {
    /// Lets the node be restarted, by `macula_ctl restart` or to roll back a remote change. `restart` must not block:
    /// it arranges for the program to shut the node down and start it again, or returns the reason why it cannot.
    ///
    /// Returns `false` if the node already has such a function.
    pub fn on_restart(self, restart: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> bool {
        self.node.inner.restart.set(Box::new(restart)).is_ok()
    }

    /// Asks the program to restart the node, through the function given to [`on_restart`](Self::on_restart).
    ///
    /// # Errors
    /// Returns the reason why the node cannot restart. It then keeps running.
    pub fn restart(self) -> Result<(), String> {
        let embedded = "it is part of a program other than `macula_ctl start`, so restart that program";
        self.node.inner.restart.get().ok_or(embedded)?()?;
        self.node.inner.is_restarting.store(true, Ordering::Relaxed);
        report!(self.node.inner.core.events, Info, "node_restarting", "restarting");
        Ok(())
    }

    /// Records that a starting service could load the file that `key` names.
    pub fn record_usable_file(self, key: &str) {
        if let (Some(data), Ok(Value::Text(path))) = (&self.node.inner.data, self.config().get(key)) {
            data.last_good().keep(key, Path::new(&path), &[]);
        }
    }

    /// Returns whether the file that `key` names [was usable](Self::record_usable_file) before. If it no longer is, the
    /// setting is not mistyped, so the service should start and refuse what the file may have refused.
    pub fn was_file_usable(self, key: &str) -> bool {
        let Ok(Entry { value: Value::Text(path), origin, .. }) = self.config().entry(key) else {
            return false;
        };
        let is_recorded = |data: &DataDir| data.last_good().get(key, Path::new(&path)).is_some();
        origin == Origin::Saved || self.node.inner.data.as_ref().is_some_and(is_recorded)
    }

    /// Reports that a service of this node, such as its gateway, could not start. Returns `true` if saved values may
    /// have caused `error`. The next start then leaves them out, so the program should start the node again.
    pub fn report_start_failure(self, error: &dyn Display) -> bool {
        let _guard = self.node.inner.config_lock.lock();
        let mut saved_values = SavedValues::clone(&self.node.inner.saved_values.load());
        let is_blamed = saved_values.blame(&error.to_string(), |_| false) && saved_values.write().is_ok();
        self.node.inner.saved_values.store(saved_values.into());
        is_blamed
    }
}
