//! Linux and macOS. `kernel` has what differs between them.

pub(crate) mod file;
#[cfg_attr(target_os = "linux", path = "unix/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "unix/macos.rs")]
mod kernel;
pub(crate) mod process;
pub(crate) mod program;
pub(crate) mod restart;
pub(crate) mod script;
pub(crate) mod signal;
pub(crate) mod socket;
pub(crate) mod terminal;
