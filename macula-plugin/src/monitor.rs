//! The status, counters and log of one plugin on this node.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::Name;
use macula::plugin::{LogLevel, LogLine, PluginCounts, PluginState, PluginStatus};
use macula::pubsub::spelling::readable;
use macula_proto::{Events, report};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use crate::failure_detector::{Activity, FailureDetector};
use crate::runner::Validator;
use crate::sandbox::log_line;
use crate::storage::Version;

const LINES_MAX: usize = 500;

/// Time for which an error affects the node's health, and minimum interval between errors in the node's log.
const ERROR_PERIOD: Duration = Duration::from_secs(60);

/// The state that a plugin's thread shares with the rest of the node.
pub(crate) struct Monitor {
    pub(crate) name: String,
    pub(crate) inputs: Counter,
    pub(crate) outputs: Counter,
    pub(crate) dropped: Counter,
    pub(crate) rejected: Counter,
    pub(crate) fuel: Counter,
    status: Mutex<Status>,
    errors: Mutex<Errors>,
    failures: Mutex<FailureDetector>,
    lines: Mutex<VecDeque<LogLine>>,
    validator: RwLock<Option<Arc<Validator>>>,
    events: Events,
    /// Wakes the reconciler.
    changed: Arc<Notify>,
}

#[derive(Default)]
struct Status {
    latest_version: u32,
    running: Option<Version>,
    is_standby: bool,
    /// The reason why the reconciler cannot pass the latest version to the runner.
    obstacle: Option<String>,
    /// The reason why the runner does not run the version that it prefers.
    failure: Option<String>,
}

#[derive(Default)]
struct Errors {
    by_kind: BTreeMap<&'static str, u64>,
    last: Option<(Instant, String)>,
    reported: Option<Instant>,
    /// The time at which a denied message was last logged.
    denied: Option<Instant>,
}

impl Monitor {
    pub(crate) fn new(name: &str, events: Events, changed: Arc<Notify>) -> Self {
        Self {
            name: name.to_owned(),
            inputs: Counter::default(),
            outputs: Counter::default(),
            dropped: Counter::default(),
            rejected: Counter::default(),
            fuel: Counter::default(),
            status: Mutex::default(),
            errors: Mutex::default(),
            failures: Mutex::default(),
            lines: Mutex::default(),
            validator: RwLock::default(),
            events,
            changed,
        }
    }

    pub(crate) fn status(&self, node_name: &str) -> PluginStatus {
        let mut counts = PluginCounts::default();
        counts.inputs = self.inputs.get();
        counts.outputs = self.outputs.get();
        counts.errors = self.errors.lock().by_kind.values().sum();
        counts.dropped = self.dropped.get();
        let failing = self.failures.lock().verdict(tokio::time::Instant::now());

        let status = self.status.lock();
        let mut result = PluginStatus::default();
        result.node_name = node_name.to_owned();
        result.version = status.running.as_ref().map(|running| running.number);
        result.latest_version = status.latest_version;
        result.error = status.obstacle.clone().or_else(|| status.failure.clone());
        result.counts = Some(counts);
        result.state = match (&status.running, &result.error) {
            (Some(_), _) if status.is_standby => PluginState::Standby,
            (Some(_), _) => PluginState::Running,
            (None, Some(_)) => PluginState::Failed,
            (None, None) => PluginState::Starting,
        };
        result.failing = failing.filter(|_| result.state == PluginState::Running);
        result
    }

    /// Returns the current problem and its fix, for the node's health.
    pub(crate) fn problem(&self) -> Option<(String, String)> {
        let name = &self.name;
        let problem = match self.status("") {
            PluginStatus { error: Some(error), version: None, .. } => {
                format!("plugin `{name}` is not running: {error}")
            }
            PluginStatus { error: Some(error), version: Some(version), .. } => {
                format!("plugin `{name}` still runs version {version}: {error}")
            }
            PluginStatus { failing, .. } => {
                match self.errors.lock().last.as_ref().filter(|(at, _)| at.elapsed() < ERROR_PERIOD) {
                    Some((_, error)) => format!("plugin `{name}` had an error in the last minute: {error}"),
                    None => format!("plugin `{name}`: {}", failing?),
                }
            }
        };
        Some((problem, format!("see `macula_ctl plugin logs {name}`, then fix the plugin or roll it back")))
    }

    pub(crate) fn running(&self) -> Option<Version> {
        self.status.lock().running.clone()
    }

    /// Records the latest version, and the reason why it cannot be tried.
    pub(crate) fn set_latest(&self, version: u32, obstacle: Option<String>) {
        let mut status = self.status.lock();
        if status.latest_version != version {
            status.failure = None;
        }
        status.latest_version = version;
        if let Some(error) = obstacle.as_ref().filter(|_| status.obstacle != obstacle) {
            self.report_failure(error);
        }
        status.obstacle = obstacle;
    }

    pub(crate) fn set_running(&self, version: Option<Version>) {
        if let Some(Version { number, .. }) = &version {
            *self.failures.lock() = FailureDetector::default();
            self.log(LogLevel::Info, format_args!("started version {number}"));
            report!(
                self.events,
                Info,
                "plugin_started",
                "a plugin has started",
                plugin = self.name,
                version = number
            );
        }
        self.status.lock().running = version;
        self.changed.notify_one();
    }

    pub(crate) fn set_standby(&self, is_standby: bool) {
        self.status.lock().is_standby = is_standby;
        self.changed.notify_one();
    }

    pub(crate) fn set_failure(&self, failure: Option<String>) {
        let mut status = self.status.lock();
        if let Some(error) = failure.as_ref().filter(|_| status.failure != failure) {
            self.report_failure(error);
        }
        status.failure = failure;
        self.changed.notify_one();
    }

    fn report_failure(&self, error: &str) {
        self.log(LogLevel::Error, error);
        report!(self.events, Warn, "plugin_failed", "a plugin cannot run", plugin = self.name, error = error);
    }

    /// Records that an input was handled or an output was published.
    pub(crate) fn succeeded(&self, activity: Activity) {
        if activity == Activity::Output {
            self.outputs.inc();
        }
        self.failures.lock().record_success(activity);
    }

    /// Counts and logs an input or output that has failed.
    pub(crate) fn failed(&self, activity: Activity, kind: &'static str, error: impl Display) {
        self.error(kind, error);
        if self.failures.lock().record_failure(activity, kind, tokio::time::Instant::now()) {
            self.changed.notify_one();
        }
    }

    /// Counts and logs an error for which the plugin itself is not to blame.
    pub(crate) fn error(&self, kind: &'static str, error: impl Display) {
        *self.errors.lock().by_kind.entry(kind).or_default() += 1;
        self.warn(error);
    }

    /// Counts and logs messages that never reached the plugin.
    pub(crate) fn drop_messages(&self, count: u64, cause: &str) {
        self.dropped.inc_by(count);
        self.warn(format_args!("dropped {count} messages, {cause}"));
    }

    /// Counts a message that the plugin may not read. The policy intends this, so it does not affect the node's health.
    pub(crate) fn skip_denied(&self, topic: &Name) {
        self.dropped.inc();
        let mut errors = self.errors.lock();
        if errors.denied.is_none_or(|at| at.elapsed() >= ERROR_PERIOD) {
            errors.denied = Some(Instant::now());
            let topic = readable(topic.as_str());
            self.log(
                LogLevel::Warning,
                format_args!("skipping messages that the policy denies, such as on `{topic}`"),
            );
        }
    }

    fn warn(&self, error: impl Display) {
        let line = log_line(LogLevel::Error, error.to_string().as_bytes());
        let mut errors = self.errors.lock();
        if errors.reported.is_none_or(|at| at.elapsed() >= ERROR_PERIOD) {
            errors.reported = Some(Instant::now());
            report!(
                self.events,
                Warn,
                "plugin_error",
                "a plugin has had an error",
                plugin = self.name,
                error = line.text
            );
        }
        errors.last = Some((Instant::now(), line.text.clone()));
        drop(errors);
        self.append(vec![line]);
    }

    pub(crate) fn errors_by_kind(&self) -> BTreeMap<&'static str, u64> {
        self.errors.lock().by_kind.clone()
    }

    pub(crate) fn log(&self, level: LogLevel, text: impl Display) {
        self.append(vec![log_line(level, text.to_string().as_bytes())]);
    }

    pub(crate) fn append(&self, new: Vec<LogLine>) {
        if !new.is_empty() {
            let mut lines = self.lines.lock();
            lines.extend(new);
            let excess = lines.len().saturating_sub(LINES_MAX);
            lines.drain(..excess);
        }
    }

    pub(crate) fn lines(&self) -> Vec<LogLine> {
        self.lines.lock().iter().cloned().collect()
    }

    pub(crate) fn set_validator(&self, validator: Option<Validator>) {
        *self.validator.write() = validator.map(Arc::new);
    }

    pub(crate) fn validator_for(&self, topic: &Name) -> Option<Arc<Validator>> {
        self.validator.read().as_ref().filter(|validator| validator.matches(topic)).cloned()
    }
}
