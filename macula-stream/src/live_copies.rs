//! Lets a forwarded entry omit what the proxy has just received as a live message, so that it crosses the network once.
//!
//! ```text
//!   publisher: record ─▶ expected ── live copy sent ──▶ known ─▶ the forwarder abridges the entry
//!   proxy:                       live copy received ──▶ known ─▶ the receiver completes the entry
//! ```
//!
//! Each stream has its own copies. If one does not arrive, the proxy ends the stream, and the next one has the whole entry.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use macula_pubsub::LiveCopy;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::message::split_time;
use crate::position::{DurableCopy, OutboxPosition, split_series};

/// Backlog up to which new entries are abridged. It bounds the copies that the proxy has to keep.
pub(crate) const BACKLOG_BYTES_MAX: u64 = 64 * 1024;

/// Size of one stream's copies at which further ones are ignored.
const KEPT_BYTES_MAX: usize = 2 * BACKLOG_BYTES_MAX as usize;

/// How long an entry waits for its live copy to be sent.
const SEND_TIMEOUT: Duration = Duration::from_millis(5);

/// How long an abridged entry waits for its live copy, whose packet may have to be retransmitted.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a proxy asks for whole entries after a live copy was late. On a congested link, the next ones would be late too.
const SUSPENSION: Duration = Duration::from_mins(10);

/// The copies of all streams to and from proxies.
#[derive(Default)]
pub(crate) struct LiveCopies {
    /// Whether the pub/sub layer reports its messages.
    is_observing: AtomicBool,
    /// The latest stream by publisher and subscriber.
    streams: Mutex<BTreeMap<(NodeId, NodeId), Weak<StreamCopies>>>,
    /// The end of each publisher's [`SUSPENSION`].
    suspensions: Mutex<BTreeMap<NodeId, Instant>>,
}

/// One end of a stream's live copies whose entries have yet to pass.
#[derive(Default)]
pub(crate) struct StreamCopies(watch::Sender<Pending>);

#[derive(Default)]
struct Pending {
    /// The copies by sequence number, or `None` while the publisher expects to send one.
    copies: BTreeMap<u64, Option<SharedFields>>,
    bytes: usize,
    /// The sequence number of the last entry that has passed.
    passed: u64,
}

/// The encoded fields of a [`wire::DurableMessage`] that a live copy has too.
struct SharedFields {
    run: u64,
    /// The topic, the content type, the headers and the payload.
    leading: Vec<u8>,
    /// The series.
    trailing: Vec<u8>,
}

impl LiveCopies {
    /// Returns the callback through which the node `me` learns of live copies.
    pub(crate) fn observer(self: Arc<Self>, me: NodeId) -> impl Fn(LiveCopy<'_>) + Send + Sync + 'static {
        self.is_observing.store(true, Relaxed);
        move |copy| {
            if let Some(stream) = self.stream(copy.publisher, copy.subscriber) {
                stream.observe(copy, copy.publisher == me);
            }
        }
    }

    /// Collects the copies for a new stream until the result is dropped. Returns `None` if there is no observer.
    pub(crate) fn open(&self, publisher: NodeId, subscriber: NodeId) -> Option<Arc<StreamCopies>> {
        let stream = self.is_observing.load(Relaxed).then(Arc::default)?;
        let mut streams = self.streams.lock();
        if streams.insert((publisher, subscriber), Arc::downgrade(&stream)).is_none()
            && streams.len().is_power_of_two()
        {
            streams.retain(|_, stream| stream.strong_count() > 0);
        }
        Some(stream)
    }

    /// Starts a [`SUSPENSION`] for `publisher`.
    pub(crate) fn suspend(&self, publisher: NodeId) {
        let now = Instant::now();
        let mut suspensions = self.suspensions.lock();
        suspensions.retain(|_, end| *end > now);
        suspensions.insert(publisher, now + SUSPENSION);
    }

    pub(crate) fn is_suspended(&self, publisher: NodeId) -> bool {
        self.suspensions.lock().get(&publisher).is_some_and(|end| *end > Instant::now())
    }

    pub(crate) fn stream(&self, publisher: NodeId, subscriber: NodeId) -> Option<Arc<StreamCopies>> {
        self.streams.lock().get(&(publisher, subscriber))?.upgrade()
    }
}

impl StreamCopies {
    /// Announces that the live copy of an entry is about to be sent.
    pub(crate) fn expect(&self, sequence: u64) {
        self.0.send_modify(|pending| _ = pending.copies.insert(sequence, None));
    }

    fn observe(&self, copy: LiveCopy<'_>, is_outgoing: bool) {
        let (position, series) = split_series(copy.outbox_position);
        let Some(OutboxPosition { run, sequence, copy: DurableCopy::Queued(_) }) =
            OutboxPosition::decode(position, &copy.subscriber)
        else {
            return;
        };
        self.0.send_if_modified(|pending| {
            let is_wanted = match pending.copies.get(&sequence) {
                Some(known) => known.is_none(),
                None => !is_outgoing && sequence > pending.passed,
            };
            if !is_wanted || pending.bytes + copy.payload.bytes.len() > KEPT_BYTES_MAX {
                return false;
            }
            let leading = wire::DurableMessage {
                topic: copy.topic.to_string(),
                content_type: copy.payload.content_type.to_string(),
                headers: copy.payload.headers.to_wire(),
                payload: copy.payload.bytes.clone(),
                ..Default::default()
            };
            let trailing =
                wire::DurableMessage { series: Bytes::copy_from_slice(series), ..Default::default() };
            let fields =
                SharedFields { run, leading: leading.encode_to_vec(), trailing: trailing.encode_to_vec() };
            pending.bytes += fields.bytes();
            pending.copies.insert(sequence, Some(fields));
            true
        });
    }

    /// Abridges the entries whose live copies have been sent.
    pub(crate) async fn abridge(&self, entries: &mut [wire::DurableEntry]) {
        let is_expected = |pending: &Pending, entry: &wire::DurableEntry| {
            matches!(pending.copies.get(&entry.sequence), Some(None))
        };
        self.wait_while(SEND_TIMEOUT, entries, is_expected).await;
        self.pass(entries, |entry, fields| {
            let (time, rest) = split_time(&entry.message);
            // Tracing adds headers to the live copy alone.
            if let Some(flags) =
                rest.strip_prefix(&*fields.leading).and_then(|it| it.strip_suffix(&*fields.trailing))
            {
                entry.message = [time, flags].concat().into();
                entry.is_abridged = true;
            }
        });
    }

    /// Completes the abridged entries whose live copies arrive in time. Any others stay abridged.
    pub(crate) async fn complete(&self, entries: &mut [wire::DurableEntry]) {
        let is_missing = |pending: &Pending, entry: &wire::DurableEntry| {
            entry.is_abridged && !pending.copies.contains_key(&entry.sequence)
        };
        self.wait_while(RECEIVE_TIMEOUT, entries, is_missing).await;
        self.pass(entries, |entry, fields| {
            if std::mem::take(&mut entry.is_abridged) {
                let (time, flags) = split_time(&entry.message);
                entry.message = [time, &fields.leading, flags, &fields.trailing].concat().into();
            }
        });
    }

    async fn wait_while(
        &self,
        within: Duration,
        entries: &[wire::DurableEntry],
        waits: fn(&Pending, &wire::DurableEntry) -> bool,
    ) {
        let mut changes = self.0.subscribe();
        let _ =
            timeout(within, changes.wait_for(|pending| !entries.iter().any(|entry| waits(pending, entry))))
                .await;
    }

    /// Removes the copies up to the last of `entries`, and calls `convert` for each entry that has one.
    fn pass(&self, entries: &mut [wire::DurableEntry], convert: fn(&mut wire::DurableEntry, &SharedFields)) {
        self.0.send_modify(|pending| {
            for entry in entries {
                pending.passed = entry.sequence;
                for (sequence, fields) in pending.copies.extract_if(..=entry.sequence, |_, _| true) {
                    let Some(fields) = fields else { continue };
                    pending.bytes -= fields.bytes();
                    if (fields.run, sequence) == (entry.run, entry.sequence) {
                        convert(entry, &fields);
                    }
                }
            }
        });
    }
}

impl SharedFields {
    /// Returns the size with a share of the bookkeeping, which also bounds the number of small copies.
    const fn bytes(&self) -> usize {
        32 + self.leading.len() + self.trailing.len()
    }
}
