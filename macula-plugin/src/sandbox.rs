//! Runs a WebAssembly module within limits, without a node and without I/O.
//!
//! docs/reference/plugin-abi.md specifies the interface that modules see.
//!
//! ```
//! use macula_plugin::sandbox::{Environment, Guest, Handler, Input, Limits, Module};
//!
//! let wasm = wat::parse_str(r#"(module
//!     (memory (export "memory") 1)
//!     (func (export "macula_abi_1"))
//!     (func (export "on_tick") (result i32) (loop (br 0)) (i32.const 0)))"#)?;
//! let mut limits = Limits::default();
//! limits.fuel_max = 10_000;
//! let mut guest = Guest::new(Module::compile(&wasm, &limits)?, limits, Environment::default());
//! assert_eq!(guest.run(Handler::Tick, Input::default()).unwrap_err().kind(), "fuel");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod abi;
mod context;
mod guest;
mod log;
mod module;
mod state;
mod wasi;

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::pubsub::Payload;
use macula::{Config, Name, NodeId};

pub use self::guest::Guest;
pub(crate) use self::log::log_line;
pub use self::module::Module;
pub(crate) use self::state::{GuestState, StateChange};

/// Header that lists the plugins through which a message has passed, separated by commas.
pub const PATH_HEADER: &str = "plugin-path";

/// Returns whether a topic or procedure starts with `$`. Plugins may neither publish nor serve such names.
pub(crate) fn is_reserved(name: &Name) -> bool {
    name.as_str().starts_with("-_24")
}

/// The resources that a guest may use. The defaults are those of the `[plugins]` configuration section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum fuel for one handler, and for starting an instance. It grows with a payload above 64 KiB.
    pub fuel_max: u64,
    /// Maximum size of the guest's memory in bytes.
    pub memory_bytes_max: usize,
    /// Maximum number of outputs of one handler.
    pub outputs_max: usize,
    /// Maximum size of an output's payload in bytes.
    pub payload_bytes_max: usize,
    /// Maximum size of a module in bytes.
    pub module_bytes_max: usize,
}

impl From<&Config> for Limits {
    fn from(config: &Config) -> Self {
        Self {
            fuel_max: config.plugins.fuel_max,
            memory_bytes_max: config.plugins.memory_max,
            outputs_max: config.plugins.outputs_max,
            payload_bytes_max: config.pubsub.payload_bytes_max,
            module_bytes_max: config.plugins.module_bytes_max,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::from(&Config::default())
    }
}

/// The read-only data that a guest can access in every handler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// The plugin's settings.
    pub settings: BTreeMap<String, String>,
    /// Name of the node.
    pub node_name: String,
    /// The node's tags.
    pub tags: BTreeMap<String, String>,
}

/// An entry point of a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Handler {
    /// Handles a message.
    Message,
    /// Answers a call.
    Call,
    /// Handles a tick of the timer.
    Tick,
    /// Accepts or rejects a gateway client's message.
    Validate,
}

impl Handler {
    pub(crate) const ALL: [Self; 4] = [Self::Message, Self::Call, Self::Tick, Self::Validate];

    /// Returns the name of the handler's export.
    pub const fn export(self) -> &'static str {
        match self {
            Self::Message => "on_message",
            Self::Call => "on_call",
            Self::Tick => "on_tick",
            Self::Validate => "on_validate",
        }
    }
}

/// The message or call that a handler is given. The default is that of a tick.
#[derive(Clone, Debug, Default)]
pub struct Input {
    /// The topic or procedure.
    pub topic: Option<Name>,
    /// The payload with its content type and headers.
    pub payload: Payload,
    /// Whether the message is or becomes its topic's retained value.
    pub is_retained: bool,
    /// The source of the input.
    pub sender: Sender,
}

/// The source of an [`Input`].
#[derive(Clone, Debug, Default)]
pub enum Sender {
    /// The input has no sender.
    #[default]
    None,
    /// A publishing or calling node.
    Node(NodeId),
    /// The user of a gateway client.
    User(Arc<str>),
}

/// The result of a successful handler.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The emitted messages, in order.
    pub outputs: Vec<Output>,
    /// The reply, if the input was a call.
    pub reply: Option<Payload>,
    /// The fuel that the handler has used.
    pub fuel: u64,
}

/// A message that a guest has emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Output {
    /// The topic.
    pub topic: Name,
    /// The payload with its content type and headers.
    pub payload: Payload,
    /// Whether to retain the message. An empty payload clears the retained value.
    pub retain: bool,
}

/// The failure of a module or handler. A handler that fails has no effects other than its log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The module is invalid, too large or does not follow the ABI.
    #[error("{0}")]
    Module(String),
    /// The handler has returned an error.
    #[error("{0}")]
    Returned(String),
    /// The guest has trapped, or has misused a host function.
    #[error("trapped: {0}")]
    Trap(String),
    /// The guest has used all its fuel.
    #[error("ran out of fuel after {0} units: look for an endless loop, or raise `plugins.fuel_max`")]
    Fuel(u64),
    /// The guest has asked for too much memory.
    #[error("needs more than {0} bytes of memory: look for a leak, or raise `plugins.memory_max`")]
    Memory(usize),
    /// The guest has emitted too much.
    #[error("{0}")]
    Outputs(String),
    /// The guest's state would exceed its limit.
    #[error("its state would exceed {} KiB: remove keys that are no longer needed", state::BYTES_MAX / 1024)]
    State,
}

impl Fault {
    /// Returns the fault's category, as used in the metric `macula_plugin_errors_total`.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Module(_) => "module",
            Self::Returned(_) => "returned",
            Self::Trap(_) => "trap",
            Self::Fuel(_) => "fuel",
            Self::Memory(_) => "memory",
            Self::Outputs(_) => "outputs",
            Self::State => "state",
        }
    }
}
