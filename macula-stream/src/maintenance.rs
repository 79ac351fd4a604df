//! Background maintenance: expiry, gap reports, lazy syncs, gauges and warnings.
//!
//! Expiry is based on uptime rather than wall-clock time, because many embedded boards have no real-time clock.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::pacing::pause_after_scan;
use macula_proto::report;
use macula_transport::Transport;
use tokio::time::sleep;

use crate::interest::{Gossip, Namesakes};
use crate::service::Shared;
use crate::store::{Ledger, Reader, ReaderId};
use crate::{DropReason, unrouted};

const TICK: Duration = Duration::from_secs(1);
/// Interval, in ticks, at which the log is synced even if no queue requires it.
const SYNC_TICKS: u64 = 30;
/// Minimum number of ticks between two warnings about one subscription.
const WARNING_TICKS: u64 = 60;

/// Per-subscription state for rate-limiting warnings about dropped messages.
#[derive(Clone, Copy, Default)]
struct Warned {
    dropped: u64,
    next_tick: u64,
}

impl Shared {
    /// Runs the maintenance loop. Never returns.
    pub(crate) async fn maintain<T: Transport>(&self, gossip: &Gossip<T>) {
        let initial = |(id, reader): (ReaderId, &Reader)| {
            (id, Warned { dropped: reader.progress.dropped, next_tick: 0 })
        };
        let mut warned = BTreeMap::<ReaderId, Warned>::new();
        warned.extend(self.store.ledger().readers().map(initial));
        let mut generation = None;
        let mut visibility = self.visibility.generation();
        let mut namesakes = Namesakes::at_start(self);
        let mut next_metrics_tick = 0;
        for tick in 1_u64.. {
            // A node without peers cannot distinguish their absence from its own loss of connectivity.
            let has_peers = gossip.has_peers();
            gossip.spread_later(self.remove_readers(&self.expire(has_peers)));
            if has_peers {
                self.age_announcements(TICK.as_secs());
                let _ = self
                    .collection_secs
                    .fetch_update(Relaxed, Relaxed, |secs| secs.checked_sub(TICK.as_secs()));
            }
            gossip.spread_later(self.succeed_namesakes(&mut namesakes, has_peers));
            gossip.spread_later(self.follow_assignments());
            // Announcements are sealed with realm keys, which change with the gate's generation.
            let has_new_keys = generation.replace(self.gate.generation()) != generation;
            gossip.spread_later(self.review_announcements(has_new_keys));

            if tick.is_multiple_of(SYNC_TICKS) {
                self.message_clock.refresh_trust();
            }
            self.message_clock.tick(&mut self.store.ledger());
            let has_revealed = std::mem::replace(&mut visibility, self.visibility.generation()) != visibility;
            if self.message_clock.take_news() || has_revealed {
                gossip.compare_with_all();
            }
            let now = self.clock.unix();
            let with_gaps = self.store.ledger().report_gaps(now);
            with_gaps.into_iter().for_each(|reader| self.wake_forwarder(reader));
            self.store.tick(now, tick.is_multiple_of(SYNC_TICKS));
            self.warn_of_drops(&mut warned, tick);
            if tick >= next_metrics_tick {
                let log_bytes = self.store.ledger().disk_bytes();
                let backlogs = self.backlogs();
                self.metrics.observe(&backlogs, log_bytes);
                next_metrics_tick = tick + pause_after_scan(backlogs.len()).as_secs() / TICK.as_secs();
            }
            sleep(TICK).await;
        }
    }

    /// Advances the idle times, and drops the backlogs that have expired. Returns the readers that are to be removed.
    fn expire(&self, has_peers: bool) -> Vec<ReaderId> {
        let mut ledger = self.store.ledger();
        self.expire_discarded(&mut ledger);
        self.expire_unclaimed(&mut ledger);
        let idle_secs = |id, reader: &Reader| match self.is_active(id, reader) {
            true => 0,
            false if has_peers || (reader.destination.is_local() && !unrouted::is_queue(reader)) => {
                reader.progress.idle_secs.saturating_add(TICK.as_secs())
            }
            false => reader.progress.idle_secs,
        };
        let updates: Vec<(ReaderId, u64, bool)> =
            ledger.readers().map(|(id, reader)| (id, idle_secs(id, reader), reader.is_expired())).collect();
        let mut ended = Vec::new();
        for (id, idle_secs, was_expired) in updates {
            ledger.set_idle(id, idle_secs);
            let Some(reader) = ledger.reader(id) else { continue };
            let destination = &reader.destination;
            if !reader.is_expired() {
                ended.extend(reader.is_obsolete().then_some(id));
                continue;
            }
            if !was_expired {
                report!(
                    self.events,
                    Warn,
                    "durable_expired",
                    "a durable subscription has expired; dropping its backlog",
                    name = destination.definition.name,
                    owner = destination.remote_owner().unwrap_or(self.me),
                    messages = reader.queued_messages(),
                );
            }
            if destination.is_local() || destination.is_closed || destination.is_inherited() {
                ended.push(id);
            } else {
                let reason = destination.expiry_reason();
                ledger.drop_all(id, reason);
            }
        }
        ended
    }

    /// Lets the subscriptions expire at once that an operator has discarded, as long as their nodes are absent.
    pub(crate) fn expire_discarded(&self, ledger: &mut Ledger) {
        let is_due = |(id, reader): &(ReaderId, &Reader)| {
            let destination = &reader.destination;
            destination.is_discarded
                && destination.successor.is_none()
                && !reader.is_expired()
                && !self.is_active(*id, reader)
        };
        let due: Vec<(ReaderId, u64)> = ledger
            .readers()
            .filter(is_due)
            .map(|(id, reader)| (id, reader.destination.expiry_secs))
            .collect();
        for (id, expiry_secs) in due {
            ledger.set_idle(id, expiry_secs);
            ledger.drop_all(id, DropReason::Deleted);
        }
    }

    fn warn_of_drops(&self, warned: &mut BTreeMap<ReaderId, Warned>, tick: u64) {
        let ledger = self.store.ledger();
        warned.retain(|id, _| ledger.reader(*id).is_some());
        for (id, reader) in ledger.readers() {
            let warned = warned.entry(id).or_default();
            // Expiry is logged separately. Skip these drops, which would repeat until the node returns.
            if reader.is_expired() {
                warned.dropped = reader.progress.dropped;
            }
            if reader.progress.dropped > warned.dropped && tick >= warned.next_tick {
                report!(
                    self.events,
                    Warn,
                    "durable_dropped",
                    "dropped messages for a durable subscription; its subscriber will see a gap",
                    name = reader.destination.definition.name,
                    owner = reader.destination.remote_owner().unwrap_or(self.me),
                    messages = reader.progress.dropped - warned.dropped,
                    cause =
                        ledger.failure().unwrap_or("the backlog is at its limit, or the policy denies them"),
                );
                *warned = Warned { dropped: reader.progress.dropped, next_tick: tick + WARNING_TICKS };
            }
        }
    }

    /// Logs a warning if an in-memory outbox still holds messages that will be lost on shutdown.
    pub(crate) fn report_unforwarded(&self) {
        let messages: u64 = self.store.ledger().readers().map(|(_, reader)| reader.queued_messages()).sum();
        if self.is_volatile && messages > 0 {
            report!(
                self.events,
                Warn,
                "durable_lost",
                "messages for durable subscriptions are lost, because this node has no data directory",
                messages = messages,
            );
        }
    }
}
