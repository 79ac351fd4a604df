//! The plugin's log, which `macula_ctl plugin logs` prints. `println!` has no effect in a plugin.

use crate::abi;

/// Severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Details for debugging.
    Debug = 0,
    /// Normal operation.
    Info = 1,
    /// A problem that the plugin can work around.
    Warning = 2,
    /// A failure.
    Error = 3,
}

/// Logs a line at the debug level.
pub fn debug(line: impl AsRef<str>) {
    abi::log(Level::Debug, line.as_ref());
}

/// Logs a line at the info level.
pub fn info(line: impl AsRef<str>) {
    abi::log(Level::Info, line.as_ref());
}

/// Logs a line at the warning level.
pub fn warn(line: impl AsRef<str>) {
    abi::log(Level::Warning, line.as_ref());
}

/// Logs a line at the error level.
pub fn error(line: impl AsRef<str>) {
    abi::log(Level::Error, line.as_ref());
}
