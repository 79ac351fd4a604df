//! A bounded history of a node's events.
//!
//! Each layer has its own buffer, so a flood in one layer, which a peer could cause, does not evict the
//! events of the others.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use macula_proto::{Clock as _, Events, LayerEvent, SystemClock};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Layer, NodeEvent, NodeEvents};

/// Maximum number of events retained per layer.
const HISTORY_MAX: usize = 150;

/// Maximum length of a field's value in bytes. Values may come from peers.
const VALUE_BYTES_MAX: usize = 512;

/// A node's recent events. Clones share the history.
#[derive(Clone, Default)]
pub struct EventLog(Arc<Shared>);

#[derive(Default)]
struct Shared {
    history: Mutex<History>,
    /// The sequence number of the next event, which receivers watch for changes.
    latest: watch::Sender<u64>,
    clock: SystemClock,
}

#[derive(Default)]
struct History {
    next: u64,
    by_layer: BTreeMap<Layer, VecDeque<Arc<NodeEvent>>>,
}

impl EventLog {
    /// Creates an event source whose events are attributed to `layer`.
    pub fn events(&self, layer: Layer) -> Events {
        let events = Events::default();
        self.follow(layer, &events);
        events
    }

    /// Records all future events of `events` under `layer`.
    pub fn follow(&self, layer: Layer, events: &Events) {
        let feed = self.clone();
        events.listen(move |event| feed.push(layer, event));
    }

    /// Returns a receiver of the retained and future events, which ends after `closed` is cancelled.
    pub fn subscribe(&self, closed: CancellationToken) -> NodeEvents {
        NodeEvents::of(self.clone(), closed)
    }

    fn push(&self, layer: Layer, event: LayerEvent) {
        let LayerEvent { severity, name, text, mut fields, .. } = event;
        for (_, value) in &mut fields {
            value.truncate(value.floor_char_boundary(VALUE_BYTES_MAX));
        }
        let at = self.0.clock.unix();
        let mut history = self.0.history.lock();
        let number = history.next;
        history.next += 1;
        let events = history.by_layer.entry(layer).or_default();
        if events.len() == HISTORY_MAX {
            events.pop_front();
        }
        events.push_back(Arc::new(NodeEvent { number, at, layer, severity, name, text, fields }));
        // Publish under the lock, so that the number never decreases.
        self.0.latest.send_replace(number + 1);
    }

    /// Returns the retained events from `number` onwards in order, and the number of the next event.
    pub(super) fn since(&self, number: u64) -> (Vec<Arc<NodeEvent>>, u64) {
        let history = self.0.history.lock();
        let is_wanted = |event: &&Arc<NodeEvent>| event.number >= number;
        let of_layer = |events: &VecDeque<Arc<NodeEvent>>| {
            let wanted = events.iter().rev().take_while(is_wanted).count();
            events.range(events.len() - wanted..).cloned().collect::<Vec<_>>()
        };
        let mut events: Vec<_> = history.by_layer.values().flat_map(of_layer).collect();
        macula_proto::sort::by_key(&mut events, |event| event.number);
        (events, history.next)
    }

    pub(super) fn latest(&self) -> watch::Receiver<u64> {
        self.0.latest.subscribe()
    }
}

impl fmt::Debug for EventLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Feed({} so far)", *self.0.latest.borrow())
    }
}

#[cfg(test)]
mod tests {
    use macula_membership::EventError;
    use macula_proto::report;

    use super::*;

    fn open() -> (EventLog, Events, Events) {
        let feed = EventLog::default();
        let loud = feed.events(Layer::Transport);
        let quiet = feed.events(Layer::Rpc);
        (feed, loud, quiet)
    }

    #[test]
    fn busy_layer_does_not_evict_other_layers() {
        let (feed, loud, quiet) = open();
        report!(quiet, Info, "registration_added", "a procedure was registered");
        for peer in 0..1_000 {
            report!(loud, Warn, "peer_refused", "refused a peer", peer = peer);
        }
        report!(feed.events(Layer::Node), Info, "node_started", "the node is up", name = "é".repeat(1_000));
        let (history, next) = feed.since(0);
        assert_eq!((history.len(), next), (HISTORY_MAX + 2, 1_002));
        assert_eq!((history[0].layer, history[0].number), (Layer::Rpc, 0));
        assert_eq!(history[1].fields, [("peer", "850".to_owned())], "the newest events should be retained");
        assert_eq!(history[HISTORY_MAX + 1].fields[0].1.len(), VALUE_BYTES_MAX);
    }

    #[tokio::test]
    async fn receiver_gets_history_new_events_and_lag() {
        let (feed, loud, quiet) = open();
        let closed = CancellationToken::new();
        report!(quiet, Info, "before", "before");
        let mut events = feed.subscribe(closed.clone());
        assert_eq!(events.recv().await.unwrap().name, "before");
        assert_eq!(events.try_recv().unwrap(), None);
        for _ in 0..HISTORY_MAX + 7 {
            report!(loud, Debug, "after", "after");
        }
        assert_eq!(events.recv().await.unwrap_err(), EventError::Lagged(7));
        for _ in 0..HISTORY_MAX {
            assert_eq!(events.recv().await.unwrap().name, "after");
        }
        report!(quiet, Info, "last", "last");
        closed.cancel();
        assert_eq!(events.recv().await.unwrap().name, "last", "pending events should survive closing");
        assert_eq!(events.recv().await.unwrap_err(), EventError::Closed);
    }
}
