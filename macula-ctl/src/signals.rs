//! The signals that end this process in order.

use std::future::poll_fn;
use std::sync::LazyLock;
use std::task::Poll;

use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{CliError, Kind};
use crate::output;

/// Signals that ask this process to end. A second one says not to wait any longer.
const STOP: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit()];

/// The signals that were ignored when this process started, a bit for each. A handler of ours would undo that, so they are looked up
/// before there is one.
static IGNORED: LazyLock<u64> =
    LazyLock::new(|| ignored(&std::fs::read_to_string("/proc/self/status").unwrap_or_default()));

/// SIGTERM for the first process of a container, until a command takes it over.
static EARLY: Mutex<Option<Signal>> = Mutex::new(None);

/// Waits for a SIGTERM that no command handles yet. The system ends any other process then, but drops the signal if it is for the
/// first one of a container.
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

/// Signals as they come.
pub(crate) struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// Handles these signals from here on, but for those that this process goes on ignoring. `nohup` has it ignore SIGHUP, to outlive its
    /// terminal; a script that starts it in the background, SIGINT and SIGQUIT, which are for what runs in the foreground. SIGTERM is always
    /// meant for this process.
    pub(crate) fn of(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Self, CliError> {
        let is_heeded = |kind: &SignalKind| *kind == SignalKind::terminate() || !has(*IGNORED, *kind);
        let heeded = kinds.into_iter().filter(is_heeded);
        let listeners: Result<Vec<_>, std::io::Error> =
            heeded.map(|kind| listen(kind).map(|signal| (kind, signal))).collect();
        let failed =
            |error| CliError::new(Kind::Other, format!("signals cannot be handled on this system: {error}"));
        listeners.map(Self).map_err(failed)
    }

    pub(crate) async fn next(&mut self) -> SignalKind {
        poll_fn(|context| {
            let mut told = self.0.iter_mut();
            let came = told.find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Waits for Ctrl-C, SIGTERM, SIGQUIT, or SIGHUP, which comes when the terminal goes away, and says which one came.
pub(crate) fn stop_signal() -> impl Future<Output = Result<SignalKind, CliError>> {
    let signals = Signals::of(STOP.into_iter().chain([SignalKind::hangup()]));
    async { Ok(signals?.next().await) }
}

pub(crate) fn told_to_stop() -> impl Future<Output = Result<(), CliError>> {
    let told = stop_signal();
    async { told.await.map(drop) }
}

/// Waits until nobody wants more of what a command prints: it is told to stop, or its stdout was closed, as `head` does once it has
/// enough.
pub(crate) fn unwanted() -> impl Future<Output = Result<(), CliError>> {
    let told = told_to_stop();
    async {
        tokio::select! {
            outcome = told => outcome,
            () = output::unread() => Ok(()),
        }
    }
}

/// Waits until somebody who told this process to stop does not want to wait any longer. SIGHUP does not count: a closing
/// terminal sends it more than once, and service managers send it after SIGTERM.
pub(crate) fn told_again() -> impl Future<Output = Result<(), CliError>> {
    let signals = Signals::of(STOP);
    async {
        signals?.next().await;
        Ok(())
    }
}

/// Reads them from a process's `/proc/PID/status`: a hexadecimal number with a bit for each.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

fn has(mask: u64, signal: SignalKind) -> bool {
    mask >> (signal.as_raw_value() - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_status() {
        let mask = ignored("Name:\tx\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000002\n");
        assert!(has(mask, SignalKind::hangup()) && has(mask, SignalKind::pipe()));
        assert!(!has(mask, SignalKind::interrupt()));
        assert_eq!(ignored(""), 0);
    }
}
