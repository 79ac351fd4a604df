//! Signals.

use std::sync::LazyLock;

pub(crate) use tokio::signal::unix::{Signal, SignalKind, signal};

use super::kernel;

/// Catchable signals that would terminate this process.
pub(crate) const FATAL: [SignalKind; 7] = [
    SignalKind::interrupt(),
    SignalKind::terminate(),
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::alarm(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// Signals after which a full-screen view must be drawn again.
pub(crate) const SCREEN_CHANGES: [SignalKind; 2] =
    [SignalKind::window_change(), SignalKind::from_raw(rustix::process::Signal::CONT.as_raw())];

/// Bit mask of the signals that were ignored at startup. It must be read before any handler is installed.
static IGNORED: LazyLock<u64> = LazyLock::new(kernel::ignored_signals);

/// Returns whether the signal was ignored at startup.
pub(crate) fn is_ignored(signal: SignalKind) -> bool {
    *IGNORED >> (signal.as_raw_value() - 1) & 1 == 1
}

/// Returns whether a signal in [`FATAL`] asks a program to exit, as opposed to having a meaning that it defines.
pub(crate) fn is_request_to_exit(signal: SignalKind) -> bool {
    signal != SignalKind::user_defined1() && signal != SignalKind::user_defined2()
}
