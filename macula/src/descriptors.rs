//! Detection of file descriptor exhaustion, which stops a process from accepting connections and opening
//! files.

pub use macula_diagnostics::probe::descriptors::{is_shortage, shortage};
