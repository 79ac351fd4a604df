//! Sends a snapshot of the retained values when a link's queue may have missed updates.
//!
//! The transfer stays pending until the peer has confirmed every value from a complete lookup. A marker file
//! preserves the pending state across restarts.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use macula::data_dir::file::replace_unsynced;
use macula::pubsub::{DeferredValue, SubscribeOptions};
use macula::{Answer, Message, Name, Node};
use macula_proto::Backoff;
use tokio::time::Instant;

use crate::context::LinkContext;

/// Bounds of the interval between lookups on one connection. It doubles after each incomplete lookup.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// The state of a link's transfer of retained values.
pub(crate) struct Snapshot {
    link: Arc<LinkContext>,
    is_owed: bool,
    needs_lookup: bool,
    lookup: Option<BoxFuture<'static, Lookup>>,
    /// Earliest time of the next lookup on this connection.
    not_before: Instant,
    interval: Duration,
    /// Values that have been looked up and not queued yet.
    values: BTreeMap<Name, Message>,
    /// Large values, which are loaded one at a time after `values` have been queued.
    deferred: BTreeMap<Name, DeferredValue>,
    loading: Option<(Name, Answer<Option<Message>>)>,
}

struct Lookup {
    values: BTreeMap<Name, Message>,
    deferred: BTreeMap<Name, DeferredValue>,
    is_complete: bool,
}

impl Snapshot {
    /// Resumes a transfer that a restart has interrupted, if there is one.
    pub(crate) fn new(link: &Arc<LinkContext>) -> Self {
        let is_owed = marker(&link.hub.node, &link.name).is_some_and(|path| path.exists());
        Self {
            link: link.clone(),
            is_owed,
            needs_lookup: is_owed,
            lookup: None,
            not_before: Instant::now(),
            interval: BACKOFF.min,
            values: BTreeMap::new(),
            deferred: BTreeMap::new(),
            loading: None,
        }
    }

    /// Requests a new lookup. With `is_durable`, the request survives a restart.
    pub(crate) fn request(&mut self, is_durable: bool) {
        self.is_owed = true;
        self.needs_lookup = true;
        let path = marker(&self.link.hub.node, &self.link.name);
        let Some(path) = path.filter(|path| is_durable && !path.exists()) else { return };
        // Ignore errors: the directory usually exists already, and any other failure also fails the write below.
        let _ = path.parent().map(fs::create_dir);
        if let Err(error) = replace_unsynced(&path, b"") {
            tracing::debug!(%error, path = %path.display(), "could not record that a link owes retained values");
        }
    }

    /// Returns the time at which the next lookup should start, if one is needed.
    pub(crate) fn lookup_at(&self) -> Option<Instant> {
        self.needs_lookup.then_some(self.not_before)
    }

    /// Cancels any lookup left over from a previous connection, and lets the next one start immediately.
    pub(crate) fn restart_lookup(&mut self) {
        self.lookup = None;
        self.not_before = Instant::now();
    }

    /// Replaces the values with the current ones. Cancel-safe.
    pub(crate) async fn look_up(&mut self) {
        let link = self.link.clone();
        let running = self.lookup.get_or_insert_with(|| retained_values(link).boxed());
        let Lookup { values, deferred, is_complete } = running.await;
        self.lookup = None;
        self.values = values;
        self.deferred = deferred;
        self.loading = None;
        self.needs_lookup = !is_complete;
        self.interval = if is_complete { BACKOFF.min } else { BACKOFF.after(self.interval) };
        self.not_before = Instant::now() + self.interval;
    }

    /// Drops `topic` from the snapshot because an update is being sent, which the old value must not overwrite.
    pub(crate) fn supersede(&mut self, topic: &Name) {
        self.values.remove(topic);
        self.deferred.remove(topic);
    }

    /// Returns the next values to queue, or none if all have been. Cancel-safe.
    pub(crate) async fn take_values(&mut self) -> Vec<Message> {
        while self.values.is_empty()
            && let Some((first, value)) = self.deferred.first_key_value()
        {
            let node = &self.link.hub.node;
            let (_, loading) = self.loading.get_or_insert_with(|| (first.clone(), node.load_retained(value)));
            let loaded = loading.await;
            let Some((topic, _)) = self.loading.take() else { break };
            // The value may have been superseded while this call was cancelled.
            if self.deferred.remove(&topic).is_some() {
                if loaded.is_err() {
                    // A new lookup sends all values again, so let this transfer finish first.
                    self.needs_lookup = true;
                    self.not_before = Instant::now() + BACKOFF.max;
                }
                self.values.extend(loaded.ok().flatten().map(|message| (topic, message)));
            }
        }
        std::mem::take(&mut self.values).into_values().collect()
    }

    /// Returns whether all values have been queued and the transfer is only waiting for confirmations.
    pub(crate) fn is_queued(&self) -> bool {
        self.is_owed && !self.needs_lookup && self.values.is_empty() && self.deferred.is_empty()
    }

    /// Records that the peer has confirmed all values.
    pub(crate) fn finish(&mut self) {
        self.is_owed = false;
        delete_marker(&self.link.hub.node, &self.link.name);
    }
}

/// Deletes the marker of the link whose subscription is `name`, if there is one.
pub(crate) fn delete_marker(node: &Node, name: &str) {
    let _ = marker(node, name).map(fs::remove_file);
}

fn marker(node: &Node, name: &str) -> Option<PathBuf> {
    Some(node.operator().data_dir()?.join("links").join(format!("{name}.values-owed")))
}

/// Looks up the retained values of the topics that the link sends.
async fn retained_values(link: Arc<LinkContext>) -> Lookup {
    let node = &link.hub.node;
    let feed = node.feed(&SubscribeOptions::default());
    let mut lookup = Lookup { values: BTreeMap::new(), deferred: BTreeMap::new(), is_complete: true };
    for pattern in &link.scope.sent {
        match node.retained_deferring(feed.handle(), link.realm.clone(), pattern.as_str()).await {
            Ok(found) => {
                lookup.values.extend(found.values.into_iter().map(|value| (value.topic.clone(), value)));
                lookup
                    .deferred
                    .extend(found.deferred.into_iter().map(|value| (value.topic().clone(), value)));
                lookup.is_complete &= found.failed == 0;
            }
            Err(_) => lookup.is_complete = false,
        }
    }
    lookup
}
