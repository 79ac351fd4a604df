//! Signal handling for graceful shutdown.

use std::future::poll_fn;
use std::task::Poll;

use parking_lot::Mutex;

use crate::error::{CliError, Kind};
use crate::sys::file::stdout_closed;
use crate::sys::signal::{Signal, SignalKind, is_ignored, signal};

/// Signals that request a shutdown. A second one makes it immediate.
const STOP: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit()];

/// SIGTERM listener for PID 1, held until a command takes it over.
static EARLY: Mutex<Option<Signal>> = Mutex::new(None);

/// Waits for a SIGTERM that no command handles yet. This is needed for PID 1 in a container, where the kernel
/// discards the signal instead of terminating the process.
pub(crate) fn terminated_early() -> impl Future<Output = ()> {
    if std::process::id() == 1 {
        *EARLY.lock() = signal(SignalKind::terminate()).ok();
    }
    poll_fn(|context| EARLY.lock().as_mut().map_or(Poll::Pending, |early| early.poll_recv(context).map(drop)))
}

fn listen(kind: SignalKind) -> std::io::Result<Signal> {
    let early = EARLY.lock().take_if(|_| kind == SignalKind::terminate());
    early.map_or_else(|| signal(kind), Ok)
}

/// A merged stream of several signals.
pub(crate) struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// Installs handlers for `kinds`, except for signals that were ignored at startup. `nohup` ignores
    /// SIGHUP, and shells ignore SIGINT and SIGQUIT for background jobs in scripts. SIGTERM is always
    /// handled.
    pub(crate) fn of(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Self, CliError> {
        let is_handled = |kind: &SignalKind| *kind == SignalKind::terminate() || !is_ignored(*kind);
        let handled = kinds.into_iter().filter(is_handled);
        let listeners: Result<Vec<_>, std::io::Error> =
            handled.map(|kind| listen(kind).map(|signal| (kind, signal))).collect();
        let failed = |error| CliError::new(Kind::Other, format!("cannot install signal handlers: {error}"));
        listeners.map(Self).map_err(failed)
    }

    pub(crate) async fn next(&mut self) -> SignalKind {
        poll_fn(|context| {
            let mut pending = self.0.iter_mut();
            let received =
                pending.find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Waits for SIGINT, SIGTERM, SIGQUIT or SIGHUP, and returns the signal.
pub(crate) fn stop_signal() -> impl Future<Output = Result<SignalKind, CliError>> {
    let signals = Signals::of(STOP.into_iter().chain([SignalKind::hangup()]));
    async { Ok(signals?.next().await) }
}

pub(crate) fn stop_requested() -> impl Future<Output = Result<(), CliError>> {
    let pending = stop_signal();
    async { pending.await.map(drop) }
}

/// Waits for a stop signal, or for the reader of stdout to close the pipe, as `head` does.
pub(crate) fn stop_or_stdout_closed() -> impl Future<Output = Result<(), CliError>> {
    let pending = stop_requested();
    async {
        tokio::select! {
            outcome = pending => outcome,
            () = stdout_closed() => Ok(()),
        }
    }
}

/// Waits for a second stop signal. SIGHUP does not count, because a closing terminal sends it repeatedly and
/// service managers send it after SIGTERM.
pub(crate) fn second_stop_signal() -> impl Future<Output = Result<(), CliError>> {
    let signals = Signals::of(STOP);
    async {
        signals?.next().await;
        Ok(())
    }
}
