//! Background maintenance: expiry, gap reports, lazy syncs, gauges and warnings.
//!
//! Expiry is based on uptime rather than wall-clock time, because many embedded boards have no real-time clock.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::pacing::pause_after_scan;
use macula_proto::report;
use macula_transport::Transport;
use tokio::time::sleep;

use crate::context::DeliveryContext;
use crate::forward::Forwarding;
use crate::interest::{Gossip, Namesakes, Registry, Replacement};
use crate::store::{Reader, ReaderId};
use crate::unclaimed::UnclaimedQueues;
use crate::unrouted;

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

/// The state of the maintenance task.
pub(crate) struct Maintenance<'a> {
    pub(crate) context: &'a DeliveryContext,
    pub(crate) forwarding: &'a Forwarding,
    pub(crate) registry: &'a Registry,
    pub(crate) replacement: &'a Replacement,
    pub(crate) unclaimed: &'a UnclaimedQueues,
    /// `None` unless the node [succeeds its namesakes](crate::DurableConfig::succeeds_namesakes).
    pub(crate) namesakes: Option<Namesakes>,
}

impl Maintenance<'_> {
    /// Runs the maintenance loop. Never returns.
    pub(crate) async fn run<T: Transport>(mut self, gossip: &Gossip<T>) {
        let initial = |(id, reader): (ReaderId, &Reader)| {
            (id, Warned { dropped: reader.progress.dropped, next_tick: 0 })
        };
        let mut warned = BTreeMap::<ReaderId, Warned>::new();
        warned.extend(self.context.store.ledger().readers().map(initial));
        let mut generation = None;
        let mut visibility = gossip.visibility().generation();
        let mut next_metrics_tick = 0;
        for tick in 1..u64::MAX {
            // A node without peers cannot distinguish their absence from its own loss of connectivity.
            let has_peers = gossip.has_peers();
            gossip.spread_later(self.registry.remove_readers(&self.expire(has_peers)));
            if has_peers {
                self.registry.age_announcements(TICK.as_secs());
                self.unclaimed.age(TICK.as_secs());
            }
            gossip.spread_later(self.namesakes.as_mut().and_then(|namesakes| namesakes.succeed(has_peers)));
            gossip.spread_later(self.replacement.follow_assignments());
            // Announcements are sealed with realm keys, which change with the gate's generation.
            let has_new_keys = generation.replace(self.context.gate.generation()) != generation;
            gossip.spread_later(self.registry.review_announcements(has_new_keys));

            if tick.is_multiple_of(SYNC_TICKS) {
                self.context.message_clock.refresh_trust();
                self.forwarding.expire_copies();
            }
            self.context.message_clock.tick(&mut self.context.store.ledger());
            let has_revealed =
                std::mem::replace(&mut visibility, gossip.visibility().generation()) != visibility;
            if self.context.message_clock.take_news() || has_revealed {
                gossip.compare_with_all();
            }
            let now = self.context.clock.unix();
            let with_gaps = self.context.store.ledger().report_gaps(now);
            with_gaps.into_iter().for_each(|reader| self.context.wake_forwarder(reader));
            self.review_transit(gossip.transport());
            self.context.store.tick(now, tick.is_multiple_of(SYNC_TICKS));
            self.warn_of_drops(&mut warned, tick);
            if tick >= next_metrics_tick {
                let log_bytes = self.context.store.ledger().disk_bytes();
                let backlogs = self.registry.backlogs();
                self.context.metrics.observe(&backlogs, log_bytes);
                next_metrics_tick = tick + pause_after_scan(backlogs.len()).as_secs() / TICK.as_secs();
            }
            sleep(TICK).await;
        }
    }

    fn review_transit(&self, transport: &impl Transport) {
        let is_responsive = |peer: &NodeId| transport.is_connected(peer) && !transport.is_ack_late(peer);
        let mut ledger = self.context.store.ledger();
        ledger.in_transit = self.context.attached.in_transit(&ledger, &is_responsive);
        self.context.attached.extend_reservations(TICK, &|peer| transport.is_ack_late(peer));
    }

    /// Advances the idle times, and drops the backlogs that have expired. Returns the readers that are to be removed.
    fn expire(&self, has_peers: bool) -> Vec<ReaderId> {
        let mut ledger = self.context.store.ledger();
        self.context.expire_discarded(&mut ledger);
        self.unclaimed.expire_unclaimed(&mut ledger);
        let idle_secs = |id, reader: &Reader| match self.context.is_active(id, reader) {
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
                    self.context.events,
                    Warn,
                    "durable_expired",
                    "a durable subscription has expired; dropping its backlog",
                    name = destination.definition.name,
                    owner = destination.remote_owner().unwrap_or(self.context.me),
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

    fn warn_of_drops(&self, warned: &mut BTreeMap<ReaderId, Warned>, tick: u64) {
        let ledger = self.context.store.ledger();
        warned.retain(|id, _| ledger.reader(*id).is_some());
        for (id, reader) in ledger.readers() {
            let warned = warned.entry(id).or_default();
            // Expiry is logged separately. Skip these drops, which would repeat until the node returns.
            if reader.is_expired() {
                warned.dropped = reader.progress.dropped;
            }
            if reader.progress.dropped > warned.dropped && tick >= warned.next_tick {
                report!(
                    self.context.events,
                    Warn,
                    "durable_dropped",
                    "dropped messages for a durable subscription; its subscriber will see a gap",
                    name = reader.destination.definition.name,
                    owner = reader.destination.remote_owner().unwrap_or(self.context.me),
                    messages = reader.progress.dropped - warned.dropped,
                    cause =
                        ledger.failure().unwrap_or("the backlog is at its limit, or the policy denies them"),
                );
                *warned = Warned { dropped: reader.progress.dropped, next_tick: tick + WARNING_TICKS };
            }
        }
    }
}
