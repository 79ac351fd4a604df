//! Everything that depends on the operating system. `unix` and `windows` have the same modules:
//!
//! | Module | Purpose |
//! |---|---|
//! | `file` | Paths, standard output and shell words |
//! | `process` | The state and limits of processes, and facts about the machine |
//! | `program` | Child processes and their descendants |
//! | `restart` | Starting `macula_ctl start` again |
//! | `script` | Finding a program, and explaining why it cannot run |
//! | `signal` | Signals, or console events on Windows |
//! | `socket` | Connections to admin sockets, and the owners of sockets |
//! | `terminal` | Terminal modes and size |

#[cfg(not(target_os = "linux"))]
mod system_info;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;
