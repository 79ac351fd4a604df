//! Console events, under the names of the corresponding Unix signals.

use std::io;
use std::task::{Context, Poll};

use tokio::signal::windows::{self, CtrlBreak, CtrlC, CtrlClose, CtrlShutdown};

/// Events that would terminate this process.
pub(crate) const FATAL: [SignalKind; 4] =
    [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];

/// A console has no event for a new size. A full-screen view adapts when it is next drawn.
pub(crate) const SCREEN_CHANGES: [SignalKind; 0] = [];

/// A console event. Its value is the number of the corresponding signal, from which exit codes are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignalKind {
    /// The console is closing. Windows terminates the process after about five seconds.
    Close = 1,
    CtrlC = 2,
    CtrlBreak = 3,
    /// The system is shutting down, which only services are told.
    Shutdown = 15,
}

impl SignalKind {
    pub(crate) const fn hangup() -> Self {
        Self::Close
    }

    pub(crate) const fn interrupt() -> Self {
        Self::CtrlC
    }

    pub(crate) const fn quit() -> Self {
        Self::CtrlBreak
    }

    pub(crate) const fn terminate() -> Self {
        Self::Shutdown
    }

    pub(crate) const fn as_raw_value(self) -> i32 {
        self as i32
    }
}

/// A listener for one kind of event. An event without a listener terminates the process.
pub(crate) enum Signal {
    Close(CtrlClose),
    CtrlC(CtrlC),
    CtrlBreak(CtrlBreak),
    Shutdown(CtrlShutdown),
}

impl Signal {
    pub(crate) fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        match self {
            Self::Close(events) => events.poll_recv(context),
            Self::CtrlC(events) => events.poll_recv(context),
            Self::CtrlBreak(events) => events.poll_recv(context),
            Self::Shutdown(events) => events.poll_recv(context),
        }
    }
}

pub(crate) fn signal(kind: SignalKind) -> io::Result<Signal> {
    match kind {
        SignalKind::Close => windows::ctrl_close().map(Signal::Close),
        SignalKind::CtrlC => windows::ctrl_c().map(Signal::CtrlC),
        SignalKind::CtrlBreak => windows::ctrl_break().map(Signal::CtrlBreak),
        SignalKind::Shutdown => windows::ctrl_shutdown().map(Signal::Shutdown),
    }
}

/// Returns `false`, because Windows does not deliver an event that is ignored.
pub(crate) fn is_ignored(_signal: SignalKind) -> bool {
    false
}

/// Returns `true`, because every event asks a program to exit.
pub(crate) fn is_request_to_exit(_signal: SignalKind) -> bool {
    true
}
