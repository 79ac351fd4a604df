//! Windows.

pub(crate) mod file;
pub(crate) mod process;
pub(crate) mod program;
pub(crate) mod restart;
pub(crate) mod script;
pub(crate) mod signal;
pub(crate) mod socket;
pub(crate) mod terminal;
