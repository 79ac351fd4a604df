//! How many connections there may be: in all, and from one address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

use crate::guesses::source;

/// The connections that a port, or several together, may have.
#[derive(Clone, Debug)]
pub struct Places {
    taken: Arc<Mutex<Taken>>,
    /// Told when there are none.
    vacated: Arc<Notify>,
    open: Gauge,
    opened: Counter,
    refused: Counter,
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
}

impl Places {
    /// At most `max`, of which one other machine, or one proxy, gets `max_of_one`.
    pub fn new(max: usize, max_of_one: usize) -> Self {
        let (taken, vacated, open, opened, refused) = Default::default();
        let places = Self { taken, vacated, open, opened, refused };
        places.resize(max, max_of_one);
        places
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
        let mut taken = self.taken.lock();
        let own = taken.by_source.get(&source).copied().unwrap_or_default();
        if taken.all >= taken.max || (own >= taken.max_of_one && !from.to_canonical().is_loopback()) {
            self.refused.inc();
            taken.last_refusal = Some((from.to_canonical(), Instant::now()));
            return None;
        }
        self.open.inc();
        self.opened.inc();
        taken.all += 1;
        taken.by_source.insert(source, own + 1);
        Some(Place { places: self.clone(), source })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        self.places.open.dec();
        taken.all -= 1;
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
