//! Command errors, with their hints and exit codes.

use std::fmt::Display;
use std::io;
use std::process::ExitStatus;

use macula_console::api::{ErrorCode, ErrorInfo};
use serde_json::{Value, json};

use crate::sys::program::fatal_signal;

/// The error type of all commands.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// An error returned by the node.
    #[error("{}", .0.message)]
    Node(ErrorInfo),
    /// An error detected by this program.
    #[error("{message}")]
    Local { kind: Kind, message: String, hint: Option<String> },
}

/// Category of a locally detected error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The command line or its input is invalid.
    Usage,
    /// No matching node is running.
    NoNode,
    /// The connection to the node failed.
    Broken,
    /// The node exited while the command was running.
    NodeLost,
    /// A lock was lost, and the program running under it was killed.
    LockLost,
    /// A recipient or peer could not be reached.
    Unreachable,
    /// A policy denies the action.
    Forbidden,
    /// A check failed.
    CheckFailed,
    /// A plugin failed on an input, or failed to start on a node.
    PluginFailed,
    /// The required subscriber, provider or object does not exist.
    NotFound,
    NotStarted,
    /// The node could not start because another process uses its directory or port.
    InUse,
    /// The user interrupted the command.
    Interrupted {
        exit_code: u8,
    },
    /// The program running under a lock failed. Its exit code is passed on.
    Program {
        exit_code: u8,
    },
    /// Any other error, usually from the operating system.
    Other,
}

impl Kind {
    /// Returns the JSON error code, the exit code and the default hint.
    const fn properties(self) -> (&'static str, u8, Option<&'static str>) {
        let members = Some("`macula_ctl members` lists the members of the mesh");
        match self {
            Self::Usage => ("invalid", 2, None),
            Self::NoNode => ("no_node", 3, None),
            Self::Broken => {
                ("internal", 1, Some("see the node's log; `macula_ctl nodes` lists the running nodes"))
            }
            Self::NodeLost => (
                "node_lost",
                12,
                Some("`macula_ctl nodes` lists the running nodes; see the node's log for why it exited"),
            ),
            Self::LockLost => {
                ("lock_lost", 11, Some("`macula_ctl raft status` shows the group that grants locks"))
            }
            Self::Unreachable => ("unreachable", 10, members),
            Self::Forbidden => ("forbidden", 6, None),
            Self::CheckFailed => ("check_failed", 1, None),
            Self::PluginFailed => ("plugin_failed", 7, None),
            Self::NotFound => ("not_found", 4, members),
            Self::NotStarted => ("not_started", 1, None),
            Self::InUse => ("conflict", 9, None),
            Self::Interrupted { exit_code } => ("interrupted", exit_code, None),
            Self::Program { exit_code } => ("program_failed", exit_code, None),
            Self::Other => ("internal", 1, None),
        }
    }
}

impl CliError {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self::Local { kind, message: message.into(), hint: None }
    }

    pub(crate) fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Local { kind: Kind::Usage, message: message.into(), hint: Some(hint.into()) }
    }

    pub(crate) fn no_node(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Local { kind: Kind::NoNode, message: message.into(), hint: Some(hint.into()) }
    }

    /// Returns the error for a stream that ended because the node stopped.
    pub(crate) fn stopped() -> Self {
        let hint = "`macula_ctl nodes` lists the running nodes; restart the node, then rerun this command";
        Self::no_node("the node has stopped", hint)
    }

    pub(crate) fn broken(cause: impl Display) -> Self {
        Self::new(Kind::Broken, format!("the connection to the node broke: {cause}"))
    }

    pub(crate) fn io(what: impl Display) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::new(Kind::Other, format!("{what}: {cause}"))
    }

    /// Returns a startup error. `is_in_use` selects the exit code for a conflict.
    pub(crate) fn start(message: String, hint: Option<String>, is_in_use: bool) -> Self {
        Self::Local { kind: if is_in_use { Kind::InUse } else { Kind::NotStarted }, message, hint }
    }

    pub(crate) fn interrupted(done: String, signal: i32) -> Self {
        Self::new(Kind::Interrupted { exit_code: ended_by(signal) }, done)
    }

    /// Returns an error with the program's exit code, or 128 plus the signal number, as in a shell.
    pub(crate) fn program(name: &str, status: ExitStatus) -> Self {
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        let exit_code = code.unwrap_or_else(|| fatal_signal(status).map_or(1, ended_by));
        Self::new(Kind::Program { exit_code }, format!("{name}: {status}"))
    }

    /// Returns the suggested fix.
    pub(crate) fn hint(&self) -> Option<&str> {
        match self {
            Self::Node(info) => info.hint.as_deref(),
            Self::Local { kind, hint, .. } => hint.as_deref().or(kind.properties().2),
        }
    }

    /// Returns the error in the admin API's JSON format, with the exit code added.
    pub(crate) fn document(&self) -> Value {
        let mut error = match self {
            Self::Node(info) => json!(info),
            Self::Local { kind, message, .. } => json!({ "code": kind.properties().0, "message": message }),
        };
        error["exit_code"] = self.exit_code().into();
        if let Some(hint) = self.hint() {
            error["hint"] = hint.into();
        }
        json!({ "error": error })
    }

    /// Returns the exit code, as documented in `macula_ctl help exit-codes`.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Local { kind, .. } => kind.properties().1,
            Self::Node(info) => match info.code {
                ErrorCode::Invalid => 2,
                ErrorCode::Closed => 3,
                ErrorCode::NotFound => 4,
                ErrorCode::Timeout => 5,
                ErrorCode::Forbidden => 6,
                ErrorCode::Handler => 7,
                ErrorCode::Overloaded => 8,
                ErrorCode::Conflict => 9,
                ErrorCode::Unreachable => 10,
                _ => 1,
            },
        }
    }
}

fn ended_by(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(1)
}
