//! WebAssembly plugins: their descriptions, and the hooks through which their host attaches to a node.
//!
//! The `macula-plugin` crate implements [`PluginHost`], so a program that does not use it compiles no WebAssembly
//! engine. docs/reference/plugins.md is the manual.

mod rights;

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_proto::{Name, NodeId};
use macula_pubsub::Payload;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

pub use self::rights::principal;
use crate::BoxFuture;

/// Maximum size of a module in bytes. `plugins.module_bytes_max` can lower it.
pub const MODULE_BYTES_MAX: usize = 8 << 20;

/// The prefix of the shared objects, elections and logs that plugin hosts use. It is `$plugins.` in escaped form.
pub const OBJECT_PREFIX: &str = "-_24plugins.";

/// The interface of the service that deploys and runs plugins next to a [`Node`](crate::Node).
pub trait PluginHost: Send + Sync + 'static {
    /// Adds a plugin, or replaces its module and options. Returns once the deployment is stored, which is before
    /// the nodes have started it.
    ///
    /// In a closed mesh, this deploys to the node's first realm. In an open mesh, it affects only this node.
    fn deploy(
        &self,
        name: &str,
        module: Bytes,
        spec: PluginSpec,
    ) -> BoxFuture<'_, Result<PluginInfo, PluginError>>;

    /// Deploys a plugin's previous module and options as a new version.
    fn rollback(&self, name: &str) -> BoxFuture<'_, Result<PluginInfo, PluginError>>;

    /// Removes a plugin with its state and its backlog.
    fn remove(&self, name: &str) -> BoxFuture<'_, Result<(), PluginError>>;

    /// Returns the deployed plugins, sorted by name.
    fn list(&self) -> BoxFuture<'_, Result<Vec<PluginInfo>, PluginError>>;

    /// Returns a plugin's most recent log lines on `node`, or on this node if that is `None`.
    fn logs(&self, name: &str, node: Option<NodeId>) -> BoxFuture<'_, Result<Vec<LogLine>, PluginError>>;

    /// Asks the plugins that validate `topic` about a gateway client's message. Returns `None` if there are none.
    /// The plugins see the message only once the future is polled.
    fn validate(
        &self,
        user: &str,
        topic: &Name,
        payload: &Payload,
        is_retained: bool,
    ) -> Option<BoxFuture<'static, Result<(), Rejection>>>;

    /// Returns the status of each plugin that is assigned to this node, by name.
    fn statuses(&self) -> BTreeMap<String, PluginStatus>;

    /// Returns the current problems, each as a description and a suggested fix.
    fn problems(&self) -> Vec<(String, String)>;

    /// Registers the plugins' metrics. Called on every scrape.
    fn register(&self, registry: &mut Registry);

    /// Notifies the host that the node's configuration has changed. Must not block.
    fn config_changed(&self);

    /// Stops the plugins and saves their state. The node waits up to three seconds for this.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// The inputs, settings and placement of a plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PluginSpec {
    /// Patterns of the messages that the plugin receives.
    pub on: Vec<String>,
    /// Procedures that the plugin serves.
    pub serve: Vec<String>,
    /// Patterns of the gateway clients' messages that the plugin validates.
    pub validate: Vec<String>,
    /// Interval of the plugin's timer in milliseconds.
    pub every_ms: Option<u64>,
    /// Tags that a node must have to run the plugin.
    pub tags: BTreeMap<String, String>,
    /// Settings that the plugin can read.
    pub settings: BTreeMap<String, String>,
    /// Whether messages arrive through a durable subscription, so that each is processed once despite crashes.
    pub durable: bool,
    /// Whether the plugin receives only the messages that are published on its own node.
    pub local: bool,
    /// Whether only one of the matching nodes runs the plugin at a time.
    pub single: bool,
    /// Topic on which messages are republished if the plugin fails on them.
    pub errors: Option<String>,
}

/// A deployed plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PluginInfo {
    /// The plugin's name.
    pub name: String,
    /// A number that grows with each update and rollback.
    pub version: u32,
    /// SHA-256 of the module in hexadecimal.
    pub module: String,
    /// Size of the module in bytes.
    pub module_bytes: usize,
    /// The plugin's options.
    pub spec: PluginSpec,
    /// SHA-256 of the module that a rollback restores.
    pub previous_module: Option<String>,
    /// Id of the node that signed the deployment.
    pub deployed_by: String,
    /// Whether the plugin was deployed to the mesh, as opposed to this node alone.
    pub mesh_wide: bool,
    /// The last reported status on each node that is assigned the plugin, by node id.
    pub nodes: BTreeMap<String, PluginStatus>,
}

/// The status of a plugin on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PluginStatus {
    /// Name of the node.
    pub node_name: String,
    /// Whether the plugin is running.
    pub state: PluginState,
    /// The version that is running or on standby.
    pub version: Option<u32>,
    /// The newest version that the node knows.
    pub latest_version: u32,
    /// The reason why the newest version is not running. `None` while it is still starting.
    pub error: Option<String>,
    /// The work on which the running version keeps failing, such as its messages. `None` if it works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<String>,
    /// Counts since the plugin started. Only known for the local node.
    pub counts: Option<PluginCounts>,
}

/// Whether a plugin is running on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PluginState {
    /// The node is fetching or starting the module.
    #[default]
    Starting,
    /// The plugin is running, possibly in an earlier version.
    Running,
    /// The plugin runs on one node at a time, and this node has not been elected.
    Standby,
    /// No version is running.
    Failed,
}

/// A plugin's counters on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PluginCounts {
    /// Number of messages, calls, ticks and validations that were passed to the plugin.
    pub inputs: u64,
    /// Number of messages that the plugin has published.
    pub outputs: u64,
    /// Number of inputs and outputs that failed.
    pub errors: u64,
    /// Number of messages that were dropped because the plugin did not keep up or may not read them.
    pub dropped: u64,
}

/// A line of a plugin's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "PluginLogLine"))]
pub struct LogLine {
    /// Unix time in milliseconds.
    pub time_ms: u64,
    /// The line's severity.
    pub level: LogLevel,
    /// The text, which has no control characters.
    pub text: String,
}

/// The severity of a [`LogLine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "PluginLogLevel"))]
#[serde(rename_all = "snake_case")]
pub enum LogLevel {
    /// Detail for the plugin's author.
    Debug,
    /// Normal operation, including standard output.
    Info,
    /// A possible problem, including standard error.
    Warning,
    /// A failure.
    Error,
}

/// An error from deploying or inspecting plugins.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PluginError {
    /// The name, module or options are invalid, or the module fails to start.
    #[error("{0}")]
    Invalid(String),
    /// There is no such plugin, or it has no previous version.
    #[error("{0}")]
    NotFound(String),
    /// This node lacks the right to deploy plugins.
    #[error("{0}")]
    Forbidden(String),
    /// The mesh or the disk is unavailable. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The reason why a client's message has not passed [validation](PluginHost::validate).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The plugin has rejected the message, or has trapped on it.
    #[error("plugin `{plugin}` rejected the message: {reason}")]
    Invalid {
        /// The plugin's name.
        plugin: String,
        /// The plugin's explanation.
        reason: String,
    },
    /// The plugin did not answer in time. A retry may succeed.
    #[error("plugin `{0}` is overloaded, so it could not validate the message")]
    Overloaded(String),
}
