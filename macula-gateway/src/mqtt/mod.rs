//! MQTT 3.1, 3.1.1 and 5.
//!
//! ```text
//!   client ◄──► link ◄── frames, bytes ──► machine ◄── requests, deliveries ──► serve ◄──► session, mesh
//!                            codec                           topics, payload
//! ```

mod calls;
mod codec;
#[cfg(feature = "testing")]
mod fuzzing;
mod in_order;
mod link;
mod machine;
mod open;
mod pace;
mod payload;
mod serve;
mod statistics;
mod topics;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use codec::{Fault, Reason};
use link::Link;
use tokio::time::timeout;

use crate::hub::Hub;
use crate::listen::Connection;
use crate::progress::Progress;

/// How long a client may take until it has said who it is and is let in.
const OPENING_MAX: Duration = Duration::from_secs(15);

/// Why a connection ended.
#[derive(Debug)]
enum Ended {
    /// The client is gone without a word.
    Gone(io::Error),
    /// The client did what it must not do.
    Fault(Fault),
    /// The gateway ended it.
    Told(Reason),
    /// The client said goodbye.
    Left,
}

impl Ended {
    /// What the client is told.
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Fault(fault) => Some(fault.reason),
            Self::Told(reason) => Some(*reason),
            Self::Gone(_) | Self::Left => None,
        }
    }
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        Self::Gone(error)
    }
}

impl From<Fault> for Ended {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// Serves a connection until it ends.
pub(crate) fn serve(hub: Arc<Hub>, connection: Connection) -> impl Future<Output = ()> {
    serve_with(hub, connection, Progress::default())
}

/// Serves a connection whose stream holds bytes back, as a WebSocket does, and records their arrival in `progress`.
pub(crate) async fn serve_with(hub: Arc<Hub>, connection: Connection, progress: Progress) {
    let Connection { stream, line } = connection;
    // In a box of its own, so that a connection costs no room for it afterwards.
    let opening = Box::pin(timeout(OPENING_MAX, open::open(&hub, Link::new(stream, progress), &line)));
    let ended = match opening.await {
        Ok(Ok(served)) => served.run().await,
        Ok(Err(ended)) => ended,
        Err(_) => Ended::Told(Reason::KeepAliveTimeout),
    };
    match ended {
        Ended::Fault(Fault { reason, why }) => {
            tracing::info!(from = %line.from, ?reason, why, "an MQTT client is disconnected");
        }
        Ended::Gone(error) => tracing::debug!(from = %line.from, %error, "an MQTT client is gone"),
        Ended::Told(reason) => tracing::debug!(from = %line.from, ?reason, "ended an MQTT connection"),
        Ended::Left => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// That of what a function returns, in bytes.
    fn size_of_result<A, B, R>(_: impl FnOnce(A, B) -> R) -> usize {
        size_of::<R>()
    }

    #[test]
    fn an_idle_client_takes_little_memory() {
        let bytes = size_of_result(serve);
        assert!(bytes <= 2 * 1024, "{bytes} bytes for each connection");
    }
}
