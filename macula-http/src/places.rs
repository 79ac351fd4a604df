//! How many connections there may be: in all, and from one address.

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

use crate::guesses::source;
use crate::proxy;

/// The connections that a port, or several together, may have.
#[derive(Clone, Debug)]
pub struct Places {
    taken: Arc<Mutex<Taken>>,
    /// Told when there are none.
    vacated: Arc<Notify>,
    open: Gauge,
    opened: Counter,
    refused: Counter,
    /// The node whose configuration names the trusted proxies.
    node: Option<WeakNode>,
}

#[derive(Debug, Default)]
struct Taken {
    max: usize,
    max_of_one: usize,
    all: usize,
    by_source: HashMap<IpAddr, usize>,
    last_refusal: Option<(IpAddr, Instant)>,
}

/// Held for as long as the connection is open.
#[derive(Debug)]
pub(crate) struct Place {
    places: Places,
    source: IpAddr,
    /// A proxy's client counts for its address only: the total includes the proxy's connection already.
    is_forwarded: bool,
}

impl Place {
    /// Returns the configuration that names the trusted proxies.
    pub(crate) fn config(&self) -> Option<Arc<Config>> {
        self.places.config()
    }

    /// Counts this connection of a proxy for the client that now uses it. Returns `None` if that client has too many.
    pub(crate) fn take_forwarded(&self, client: IpAddr) -> Option<Self> {
        let is_exempt = self.places.is_exempt(client);
        let mut taken = self.places.taken.lock();
        if !taken.add_source(source(client), is_exempt) {
            self.places.refused.inc();
            taken.last_refusal = Some((client, Instant::now()));
            return None;
        }
        Some(Self { places: self.places.clone(), source: source(client), is_forwarded: true })
    }
}

impl Taken {
    /// Counts a connection of `source`, unless it has too many.
    fn add_source(&mut self, source: IpAddr, is_exempt: bool) -> bool {
        let own = self.by_source.get(&source).copied().unwrap_or_default();
        if own >= self.max_of_one && !is_exempt {
            return false;
        }
        self.by_source.insert(source, own + 1);
        true
    }
}

impl Places {
    /// At most `max`, of which one other machine, or one proxy, gets `max_of_one`.
    pub fn new(max: usize, max_of_one: usize) -> Self {
        let (taken, vacated, open, opened, refused) = Default::default();
        let places = Self { taken, vacated, open, opened, refused, node: None };
        places.resize(max, max_of_one);
        places
    }

    /// Applies the node's `security.trusted_proxies` to these connections. The limit for one machine then applies to each
    /// client of such a proxy, and not to the proxy.
    #[must_use]
    pub fn with_trusted_proxies(self, node: &Node) -> Self {
        Self { node: Some(node.downgrade()), ..self }
    }

    fn config(&self) -> Option<Arc<Config>> {
        Some(self.node.as_ref()?.upgrade()?.config())
    }

    /// Returns whether the limit for one machine does not apply to an address.
    fn is_exempt(&self, from: IpAddr) -> bool {
        from.to_canonical().is_loopback()
            || self.config().is_some_and(|config| proxy::is_trusted(&config.security, from))
    }

    /// Has other limits count from now on. Nobody loses a place.
    pub fn resize(&self, max: usize, max_of_one: usize) {
        let mut taken = self.taken.lock();
        (taken.max, taken.max_of_one) = (max, max_of_one);
    }

    /// Adds what is counted to the metrics of a node.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("connections", "Connections of clients", self.open.clone());
        registry.register("connections_opened", "Clients that were let in", self.opened.clone());
        registry.register("connections_refused", "Clients for whom there was no room", self.refused.clone());
    }

    /// Returns the address and time of the last connection that was refused.
    pub fn last_refusal(&self) -> Option<(IpAddr, Instant)> {
        self.taken.lock().last_refusal
    }

    /// Waits until there are no connections.
    pub async fn until_empty(&self) {
        loop {
            let vacated = self.vacated.notified();
            if self.taken.lock().all == 0 {
                return;
            }
            vacated.await;
        }
    }

    /// `None` if there is no room.
    pub(crate) fn take(&self, from: IpAddr) -> Option<Place> {
        let source = source(from);
        let is_exempt = self.is_exempt(from);
        let mut taken = self.taken.lock();
        if taken.all >= taken.max || !taken.add_source(source, is_exempt) {
            self.refused.inc();
            taken.last_refusal = Some((from.to_canonical(), Instant::now()));
            return None;
        }
        self.open.inc();
        self.opened.inc();
        taken.all += 1;
        Some(Place { places: self.clone(), source, is_forwarded: false })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        if !self.is_forwarded {
            self.places.open.dec();
            taken.all -= 1;
        }
        if taken.all == 0 {
            self.places.vacated.notify_waiters();
        }
        match taken.by_source.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = taken.by_source.remove(&self.source),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_of_a_proxy_has_its_own_limit() {
        let places = Places::new(2, 1);
        let proxy = places.take("127.0.0.1".parse().unwrap()).unwrap();
        let forward = |client: &str| proxy.take_forwarded(client.parse().unwrap());
        let held = forward("192.0.2.1").unwrap();
        assert!(forward("192.0.2.1").is_none() && forward("192.0.2.2").is_some());
        assert_eq!(places.taken.lock().all, 1);
        drop(held);
        assert!(forward("192.0.2.1").is_some());
    }

    #[test]
    fn one_machine_cannot_take_all_places_and_gives_back_what_it_took() {
        let places = Places::new(256, 64);
        let take = |from: &str| places.take(from.parse().unwrap());
        let held: Vec<Place> = std::iter::from_fn(|| take("192.0.2.1")).collect();
        assert_eq!(held.len(), 64);
        let local: Vec<Place> = std::iter::from_fn(|| take("127.0.0.1")).collect();
        assert_eq!(local.len(), 256 - 64);
        assert!(take("192.0.2.2").is_none());
        assert_eq!(places.last_refusal().unwrap().0.to_string(), "192.0.2.2");
        drop(held);
        assert!(take("192.0.2.2").is_some());
        drop(local);
        places.resize(1, 1);
        assert!(take("192.0.2.2").is_some_and(|_held| take("192.0.2.3").is_none()));
        let taken = places.taken.lock();
        assert!(taken.all == 0 && taken.by_source.is_empty());
    }
}
