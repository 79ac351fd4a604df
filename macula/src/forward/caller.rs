//! The caller's side: opens a connection, and a new stream for it whenever the path changes.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::NodeId;
use macula_proto::erase::boxed;
use macula_proto::wire::Forward;
use macula_transport::resumable::printable;
use macula_transport::resumable::{self, Carrier, Leg, RESUME_TIMEOUT, ServiceStream};
use macula_transport::{AnyTransport, ResetCode, StreamError, StreamRx as _, StreamTx as _, Transport as _};
use tokio::time::{Instant, sleep, timeout};

use super::departure::Departures;

/// Maximum time for reaching a site and receiving its answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum interval between two attempts to resume.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum length of a name that is sent. No service has such a long one.
const NAME_BYTES_MAX: usize = 255;

/// An error from connecting to a service of another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// The site does not let this node use the service, for the given reason.
    #[error("{0}")]
    Forbidden(String),
    /// The site offers no service of this name.
    #[error("{0}")]
    NotOffered(String),
    /// The site cannot connect to the service, or has too many connections.
    #[error("{0}")]
    Unavailable(String),
    /// The site runs a release that cannot forward connections.
    #[error("it runs an older release, which offers no services")]
    Unsupported,
    /// The site could not be reached.
    #[error("{0}")]
    Unreachable(String),
}

struct Route {
    transport: AnyTransport,
    site: NodeId,
    connection: u64,
    departures: Departures,
}

/// Opens a connection. Must run on the node's thread.
pub(super) async fn connect(
    transport: AnyTransport,
    site: NodeId,
    service: String,
    departures: Departures,
) -> Result<ServiceStream, ServiceError> {
    if !(1..=NAME_BYTES_MAX).contains(&service.len()) {
        return Err(ServiceError::NotOffered("the name of the service is empty or too long".into()));
    }
    let route = Route { transport, site, connection: rand::random(), departures };
    let leg = route.open(Forward { service, ..Forward::default() }).await?;
    let (stream, carrier) = resumable::pair();
    tokio::spawn(boxed(route.run(carrier, leg)));
    Ok(stream)
}

impl Route {
    async fn run(self, carrier: Carrier, leg: Leg) {
        let mut carrying = pin!(self.carry(&carrier, leg));
        tokio::select! {
            () = &mut carrying => return,
            () = self.departures.own() => carrier.abort("the caller's node is shutting down"),
        }
        carrying.await;
    }

    async fn carry(&self, carrier: &Carrier, mut leg: Leg) {
        loop {
            let pause = sleep(RETRY_INTERVAL);
            // A connection drains when a better path replaces it.
            leg.tx.draining().run_until_cancelled(carrier.carry(leg)).await;
            if carrier.is_closed() {
                return;
            }
            pause.await;
            let resumed = tokio::select! {
                resumed = self.resume(carrier) => resumed,
                how = self.departures.of_peer() => return carrier.fail(&format!("the site {how}")),
            };
            leg = match resumed {
                Ok(next) => next,
                Err(error) => return carrier.fail(&error.to_string()),
            };
        }
    }

    async fn resume(&self, carrier: &Carrier) -> Result<Leg, ServiceError> {
        let deadline = Instant::now() + RESUME_TIMEOUT;
        loop {
            match self.open(carrier.greeting()).await {
                Err(ServiceError::Unreachable(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    async fn open(&self, greeting: Forward) -> Result<Leg, ServiceError> {
        let greeting = Forward { connection: self.connection, ..greeting };
        let silent = |_| ServiceError::Unreachable(format!("no answer within {} s", OPEN_TIMEOUT.as_secs()));
        let leg = timeout(OPEN_TIMEOUT, boxed(self.greet(greeting))).await.map_err(silent)??;
        let reason = printable(leg.greeting.closed.as_bytes());
        match leg.greeting {
            Forward { is_forbidden: true, .. } => Err(ServiceError::Forbidden(reason)),
            Forward { is_unknown: true, .. } => Err(ServiceError::NotOffered(reason)),
            _ if reason.is_empty() => Ok(leg),
            _ => Err(ServiceError::Unavailable(reason)),
        }
    }

    async fn greet(&self, greeting: Forward) -> Result<Leg, ServiceError> {
        let opened = self.transport.stream(self.site, resumable::frame(&greeting, Bytes::new())).await;
        let (tx, mut rx) = opened.map_err(|error| match error {
            macula_transport::TransportError::Refused { .. } => ServiceError::Forbidden(error.to_string()),
            _ => ServiceError::Unreachable(error.to_string()),
        })?;
        match rx.recv().await {
            Ok(Some(answer)) => {
                Ok(Leg { tx, rx, greeting: answer.header().map_err(|_| ServiceError::Unsupported)? })
            }
            Ok(None) | Err(StreamError::Reset(ResetCode::UNKNOWN | ResetCode::PROTOCOL)) => {
                Err(ServiceError::Unsupported)
            }
            Err(error) => Err(ServiceError::Unreachable(error.to_string())),
        }
    }
}
