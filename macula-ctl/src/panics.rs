//! The panic hook.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::{panic, thread};

use tracing::Level;

use crate::{output, stderr, terminal};

/// Installs a panic hook that restores the terminal and asks for a bug report, through the log if it is
/// enabled.
pub(crate) fn explain_panics() {
    panic::set_hook(Box::new(|panic| {
        terminal::restore();
        let thread = thread::current();
        let trace = Backtrace::capture();
        let thread = thread.name().unwrap_or("unnamed");
        let trace = match trace.status() {
            BacktraceStatus::Captured => format!("\n{trace}"),
            _ => String::new(),
        };
        let what = "this program has a bug, please report it";
        if tracing::enabled!(Level::ERROR) {
            tracing::error!(thread, "{what}: {panic}{trace}");
        } else {
            output::say(&format!("{what}: thread `{thread}` {panic}{trace}"));
        }
        stderr::flush();
    }));
}
