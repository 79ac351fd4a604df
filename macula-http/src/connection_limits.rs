//! Limits on the number of connections, in total and per source address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use macula::config::Config;
use macula::{Node, WeakNode};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

use crate::proxy;
use crate::sign_in_limiter::source;

/// Connection limits for one listener, or shared by several.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    counts: Arc<Mutex<ConnectionCounts>>,
    /// Notified when the last connection closes.
    emptied: Arc<Notify>,
    open: Gauge,
    opened: Counter,
    refused: Counter,
    /// The node whose configuration names the trusted proxies.
    node: Option<WeakNode>,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    max: usize,
    max_per_source: usize,
    all: usize,
    by_source: HashMap<IpAddr, usize>,
    last_refusal: Option<(IpAddr, Instant)>,
}

/// Counts one connection against the limits until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    limits: ConnectionLimits,
    source: IpAddr,
    /// Whether the permit is for a client behind a proxy. Such a permit counts only towards the per-address
    /// limit, because the total already includes the proxy's connection.
    is_forwarded: bool,
}

impl ConnectionPermit {
    /// Returns the configuration that names the trusted proxies.
    pub(crate) fn config(&self) -> Option<Arc<Config>> {
        self.limits.config()
    }

    /// Returns a permit for a client whose request a proxy has forwarded on this connection, or `None` if the
    /// client has reached its connection limit.
    pub(crate) fn take_forwarded(&self, client: IpAddr) -> Option<Self> {
        let is_exempt = self.limits.is_exempt(client);
        let mut counts = self.limits.counts.lock();
        if !counts.add_source(source(client), is_exempt) {
            self.limits.refused.inc();
            counts.last_refusal = Some((client, Instant::now()));
            return None;
        }
        Some(Self { limits: self.limits.clone(), source: source(client), is_forwarded: true })
    }
}

impl ConnectionCounts {
    /// Counts a connection from `source`. Returns false if the source is at its limit.
    fn add_source(&mut self, source: IpAddr, is_exempt: bool) -> bool {
        let own = self.by_source.get(&source).copied().unwrap_or_default();
        if own >= self.max_per_source && !is_exempt {
            return false;
        }
        self.by_source.insert(source, own + 1);
        true
    }
}

impl ConnectionLimits {
    /// Creates limits of `max` connections in total and `max_per_source` per remote address.
    pub fn new(max: usize, max_per_source: usize) -> Self {
        let limits = Self {
            counts: Arc::default(),
            emptied: Arc::default(),
            open: Gauge::default(),
            opened: Counter::default(),
            refused: Counter::default(),
            node: None,
        };
        limits.resize(max, max_per_source);
        limits
    }

    /// Applies the node's `security.trusted_proxies` to these connections. The per-address limit then applies
    /// to each client behind a trusted proxy instead of to the proxy itself.
    #[must_use]
    pub fn with_trusted_proxies(self, node: &Node) -> Self {
        Self { node: Some(node.downgrade()), ..self }
    }

    fn config(&self) -> Option<Arc<Config>> {
        Some(self.node.as_ref()?.upgrade()?.operator().config())
    }

    /// Returns whether an address is exempt from the per-address limit.
    fn is_exempt(&self, from: IpAddr) -> bool {
        from.to_canonical().is_loopback()
            || self.config().is_some_and(|config| proxy::is_trusted(&config.security, from))
    }

    /// Changes the limits. Existing connections stay open.
    pub fn resize(&self, max: usize, max_per_source: usize) {
        let mut counts = self.counts.lock();
        counts.max = max;
        counts.max_per_source = max_per_source;
    }

    /// Registers the connection metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("connections", "Open client connections", self.open.clone());
        registry.register("connections_opened", "Client connections accepted", self.opened.clone());
        registry.register(
            "connections_refused",
            "Client connections refused at a connection limit",
            self.refused.clone(),
        );
    }

    /// Returns the address and time of the last connection that was refused.
    pub fn last_refusal(&self) -> Option<(IpAddr, Instant)> {
        self.counts.lock().last_refusal
    }

    /// Waits until there are no connections.
    pub async fn until_empty(&self) {
        loop {
            let emptied = self.emptied.notified();
            if self.counts.lock().all == 0 {
                return;
            }
            emptied.await;
        }
    }

    /// Returns a permit for a connection from `from`, or `None` if a limit is reached.
    pub(crate) fn take(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let source = source(from);
        let is_exempt = self.is_exempt(from);
        let mut counts = self.counts.lock();
        if counts.all >= counts.max || !counts.add_source(source, is_exempt) {
            self.refused.inc();
            counts.last_refusal = Some((from.to_canonical(), Instant::now()));
            return None;
        }
        self.open.inc();
        self.opened.inc();
        counts.all += 1;
        Some(ConnectionPermit { limits: self.clone(), source, is_forwarded: false })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limits.counts.lock();
        if !self.is_forwarded {
            self.limits.open.dec();
            counts.all -= 1;
        }
        if counts.all == 0 {
            self.limits.emptied.notify_waiters();
        }
        match counts.by_source.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.by_source.remove(&self.source),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_of_a_proxy_has_its_own_limit() {
        let limits = ConnectionLimits::new(2, 1);
        let proxy = limits.take("127.0.0.1".parse().unwrap()).unwrap();
        let forward = |client: &str| proxy.take_forwarded(client.parse().unwrap());
        let held = forward("192.0.2.1").unwrap();
        assert!(forward("192.0.2.1").is_none() && forward("192.0.2.2").is_some());
        assert_eq!(limits.counts.lock().all, 1);
        drop(held);
        assert!(forward("192.0.2.1").is_some());
    }

    #[test]
    fn per_source_limit_applies_and_permits_are_released() {
        let limits = ConnectionLimits::new(256, 64);
        let take = |from: &str| limits.take(from.parse().unwrap());
        let held: Vec<ConnectionPermit> = std::iter::from_fn(|| take("192.0.2.1")).collect();
        assert_eq!(held.len(), 64);
        let local: Vec<ConnectionPermit> = std::iter::from_fn(|| take("127.0.0.1")).collect();
        assert_eq!(local.len(), 256 - 64);
        assert!(take("192.0.2.2").is_none());
        assert_eq!(limits.last_refusal().unwrap().0.to_string(), "192.0.2.2");
        drop(held);
        assert!(take("192.0.2.2").is_some());
        drop(local);
        limits.resize(1, 1);
        assert!(take("192.0.2.2").is_some_and(|_held| take("192.0.2.3").is_none()));
        let counts = limits.counts.lock();
        assert!(counts.all == 0 && counts.by_source.is_empty());
    }
}
