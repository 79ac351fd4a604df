//! A spare tokio runtime for the timers and tasks of callers that have none.
//!
//! A node's own runtime cannot take this role: it ends with the node, and a timer panics if it outlives its runtime.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::LazyLock;
use std::{io, thread};

use macula_proto::erase::boxed;
use tokio::runtime::{Builder, EnterGuard, Handle};

/// Returns the spare runtime. Its thread starts on first use, and runs until the process exits. Returns `None` if the
/// system could not create it.
pub fn spare() -> Option<&'static Handle> {
    static SPARE: LazyLock<Option<Handle>> = LazyLock::new(|| {
        start()
            .inspect_err(
                |error| tracing::error!(%error, "could not start a runtime for callers outside tokio"),
            )
            .ok()
    });
    SPARE.as_ref()
}

fn start() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new()
        .name("macula-spare".into())
        .spawn(move || runtime.block_on(boxed(pending::<()>())))?;
    Ok(handle)
}

/// Enters the spare runtime if this thread is in no other.
#[inline]
pub fn enter_if_none() -> Option<EnterGuard<'static>> {
    // The first test is cheaper, because it does not clone a handle that other threads share.
    if tokio::task::try_id().is_some() || Handle::try_current().is_ok() {
        return None;
    }
    spare().map(Handle::enter)
}

/// Lets any executor poll a future that needs tokio's timers or tasks.
pub async fn anywhere<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let _runtime = enter_if_none();
        future.as_mut().poll(cx)
    })
    .await
}
