//! Port mapping: asks the local router to forward a UDP port to this node, by PCP (RFC 6887), NAT-PMP
//! (RFC 6886) or UPnP IGD.
//!
//! A mapping does not prove that the node is reachable, since the router may be behind another NAT. The
//! transport therefore tests the mapped port before it considers the node public.

mod lease;
mod router;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use macula_proto::{Backoff, Events, report};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::lease::Lease;
use self::router::Router;

/// Minimum and maximum retry delay. The delay doubles after each failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// Timeout for removing the mapping. If removal fails, the mapping expires with its lease.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The external end of a port mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MappedPort {
    /// The port that the router forwards to the node.
    pub port: u16,
    /// The router's external address, if it reports one. Behind a second NAT, this is a private address.
    pub external_ip: Option<IpAddr>,
}

/// Maintains a mapping for a node's UDP port on the IPv4 router of its network.
pub struct PortMapper {
    listen: SocketAddr,
    apply: Box<dyn Fn(Option<MappedPort>) + Send + Sync>,
    events: Events,
}

impl PortMapper {
    /// Creates a mapper for a node bound to `listen`. `apply` is called whenever the router has granted or
    /// renewed the mapping, and with `None` when the mapping is lost.
    pub fn new(
        listen: SocketAddr,
        events: Events,
        apply: impl Fn(Option<MappedPort>) + Send + Sync + 'static,
    ) -> Self {
        Self { listen, apply: Box::new(apply), events }
    }

    /// Creates and renews the mapping until `stop` is cancelled, and then removes it.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        self.run_with(|| Router::find(self.listen), stop).await;
    }

    async fn run_with(&self, find_router: impl Fn() -> io::Result<Router>, stop: CancellationToken) {
        let mut lease = None;
        stop.run_until_cancelled(self.maintain(&mut lease, find_router)).await;
        let Some(lease) = lease else { return };
        (self.apply)(None);
        let port = lease.external_port();
        match remove(lease).await {
            Ok(()) => report!(self.events, Info, "port_unmapped", "removed the port mapping", port = port),
            Err(error) => tracing::warn!(port, %error, "could not remove the port mapping"),
        }
    }

    async fn maintain(&self, lease: &mut Option<Lease>, find_router: impl Fn() -> io::Result<Router>) {
        let mut applied = None;
        let mut retry: Option<Duration> = None;
        loop {
            // The machine may have moved to another network.
            let outcome = match find_router() {
                Ok(router) => refresh(lease, router).await,
                Err(error) => Err(error.to_string()),
            };
            discard(lease.take_if(|lease| outcome.is_err() && lease.has_expired())).await;
            if let Some(lease) = lease.as_mut().filter(|_| outcome.is_ok()) {
                lease.update_external_ip().await;
            }
            let port = lease.as_ref().map(Lease::external_port);
            let has_changed = std::mem::replace(&mut applied, port) != port;
            if has_changed || outcome.is_ok() {
                let external_ip = lease.as_ref().and_then(|lease| lease.external_ip);
                (self.apply)(port.map(|port| MappedPort { port, external_ip }));
            }
            let delay = match outcome {
                Ok(renew_after) => {
                    let has_recovered = retry.take().is_some();
                    if let Some(lease) = lease.as_ref().filter(|_| has_changed || has_recovered) {
                        self.report_mapped(lease);
                    }
                    renew_after
                }
                Err(error) => {
                    if retry.is_none() {
                        self.report_failed(&error);
                    }
                    *retry.insert(retry.map_or(BACKOFF.min, |last| BACKOFF.after(last)))
                }
            };
            sleep(delay).await;
        }
    }

    fn report_mapped(&self, lease: &Lease) {
        report!(
            self.events,
            Info,
            "port_mapped",
            "the router forwards a port to this node",
            port = lease.external_port(),
            protocol = lease.protocol()
        );
    }

    fn report_failed(&self, error: &str) {
        report!(
            self.events,
            Warn,
            "port_mapping_failed",
            "could not map a port; retrying. Check that the router has PCP, NAT-PMP or UPnP enabled",
            error = error
        );
    }
}

impl fmt::Debug for PortMapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortMapper").field("listen", &self.listen).finish_non_exhaustive()
    }
}

/// Renews the lease or else acquires a new one, and returns the time until the next renewal.
///
/// After a failure the old lease remains, because its mapping may still work, and a PCP server refuses a
/// second mapping for the same port.
async fn refresh(lease: &mut Option<Lease>, router: Router) -> Result<Duration, String> {
    discard(lease.take_if(|lease| lease.router != router)).await;
    if let Some(lease) = lease {
        match lease.renew().await {
            Ok(()) => return Ok(lease.renew_after()),
            Err(error) => tracing::debug!(%error, "could not renew the port mapping"),
        }
    }
    let new = Lease::acquire(router).await?;
    let old = lease.take().filter(|old| old.external_port() != new.external_port());
    let new = lease.insert(new);
    if old.is_some() {
        discard(old).await;
        // PCP and NAT-PMP remove mappings by their internal port, which may have included the new one.
        new.renew().await?;
    }
    Ok(new.renew_after())
}

/// Removes the mapping of a lease that is no longer used. Some routers would keep it forever.
async fn discard(lease: Option<Lease>) {
    let Some(lease) = lease else { return };
    if let Err(error) = remove(lease).await {
        tracing::debug!(%error, "could not remove an obsolete port mapping");
    }
}

async fn remove(lease: Lease) -> Result<(), String> {
    timeout(REMOVE_TIMEOUT, lease.remove()).await.unwrap_or_else(|late| Err(late.to_string()))
}

// The mock routers need several loopback addresses, and macOS has only one.
#[cfg(test)]
#[cfg(not(target_os = "macos"))]
mod mock;
#[cfg(test)]
#[cfg(not(target_os = "macos"))]
#[path = "port_mapping/port_mapping_test.rs"]
mod tests;
