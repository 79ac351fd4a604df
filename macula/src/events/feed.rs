//! The last events of a node. Each layer has a place of its own, so that one in which much happens, maybe because another node wants it to,
//! does not push out what happened in others.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use macula_proto::{Clock as _, Events, LayerEvent, SystemClock};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Layer, NodeEvent};

/// Events of each layer that are kept.
const KEPT_MAX: usize = 150;

/// The longest value of a field, in bytes: it may come from another node.
const VALUE_BYTES_MAX: usize = 512;

/// A node's events. Clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Feed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    kept: Mutex<Kept>,
    /// The number of the next event: changes with each one.
    latest: watch::Sender<u64>,
    clock: SystemClock,
}

#[derive(Default)]
struct Kept {
    next: u64,
    by_layer: BTreeMap<Layer, VecDeque<Arc<NodeEvent>>>,
}

impl Feed {
    /// For what happens in a layer and is told outside of it.
    pub(crate) fn events(&self, layer: Layer) -> Events {
        let events = Events::default();
        self.follow(layer, &events);
        events
    }

    /// Takes in all that happens in a layer from now on.
    pub(crate) fn follow(&self, layer: Layer, events: &Events) {
        let feed = self.clone();
        events.listen(move |event| feed.push(layer, event));
    }

    fn push(&self, layer: Layer, event: LayerEvent) {
        let LayerEvent { severity, name, text, mut fields, .. } = event;
        for (_, value) in &mut fields {
            value.truncate(value.floor_char_boundary(VALUE_BYTES_MAX));
        }
        let at = self.0.clock.unix();
        let mut kept = self.0.kept.lock();
        let number = kept.next;
        kept.next += 1;
        let events = kept.by_layer.entry(layer).or_default();
        if events.len() == KEPT_MAX {
            events.pop_front();
        }
        events.push_back(Arc::new(NodeEvent { number, at, layer, severity, name, text, fields }));
        // Under the lock, so that it only grows.
        self.0.latest.send_replace(number + 1);
    }

    /// The kept events from a number on, in order, and the number of the next one.
    pub(super) fn since(&self, number: u64) -> (Vec<Arc<NodeEvent>>, u64) {
        let kept = self.0.kept.lock();
        let is_wanted = |event: &&Arc<NodeEvent>| event.number >= number;
        let of_layer = |events: &VecDeque<Arc<NodeEvent>>| {
            let wanted = events.iter().rev().take_while(is_wanted).count();
            events.range(events.len() - wanted..).cloned().collect::<Vec<_>>()
        };
        let mut events: Vec<_> = kept.by_layer.values().flat_map(of_layer).collect();
        events.sort_by_key(|event| event.number);
        (events, kept.next)
    }

    pub(super) fn latest(&self) -> watch::Receiver<u64> {
        self.0.latest.subscribe()
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Feed({} so far)", *self.0.latest.borrow())
    }
}

#[cfg(test)]
mod tests {
    use macula_membership::EventError;
    use macula_proto::report;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::events::NodeEvents;

    fn open() -> (Feed, Events, Events) {
        let feed = Feed::default();
        let loud = feed.events(Layer::Transport);
        let quiet = feed.events(Layer::Rpc);
        (feed, loud, quiet)
    }

    #[test]
    fn a_loud_layer_does_not_push_out_the_others() {
        let (feed, loud, quiet) = open();
        report!(quiet, Info, "registration_added", "a procedure was registered");
        for peer in 0..1_000 {
            report!(loud, Warn, "peer_refused", "refused a peer", peer = peer);
        }
        report!(feed.events(Layer::Node), Info, "node_started", "the node is up", name = "é".repeat(1_000));
        let (kept, next) = feed.since(0);
        assert_eq!((kept.len(), next), (KEPT_MAX + 2, 1_002));
        assert_eq!((kept[0].layer, kept[0].number), (Layer::Rpc, 0));
        assert_eq!(kept[1].fields, [("peer", "850".to_owned())], "the last ones are kept");
        assert_eq!(kept[KEPT_MAX + 1].fields[0].1.len(), VALUE_BYTES_MAX);
    }

    #[tokio::test]
    async fn readers_get_what_was_and_what_follows_and_are_told_what_they_missed() {
        let (feed, loud, quiet) = open();
        let closed = CancellationToken::new();
        report!(quiet, Info, "before", "before");
        let mut events = NodeEvents::of(feed, closed.clone());
        assert_eq!(events.recv().await.unwrap().name, "before");
        assert_eq!(events.try_recv().unwrap(), None);
        for _ in 0..KEPT_MAX + 7 {
            report!(loud, Debug, "after", "after");
        }
        assert_eq!(events.recv().await.unwrap_err(), EventError::Lagged(7));
        for _ in 0..KEPT_MAX {
            assert_eq!(events.recv().await.unwrap().name, "after");
        }
        report!(quiet, Info, "last", "last");
        closed.cancel();
        assert_eq!(events.recv().await.unwrap().name, "last", "nothing is lost at the end");
        assert_eq!(events.recv().await.unwrap_err(), EventError::Closed);
    }
}
