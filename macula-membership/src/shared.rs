//! The state that the handles of a [`Swim`](crate::Swim) share with its driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use macula_proto::{Clock, NodeId, Timestamp};
use macula_transport::{FairLimiter, Target, Transport, TransportError};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};

use crate::effect::{Effect, Effects};
use crate::inbox::{Inbox, Input, IoTask};
use crate::machine::Machine;
use crate::metrics::SwimMetrics;
use crate::{Member, SwimConfig};

/// Maximum number of seeds remembered for retries.
pub(crate) const SEEDS_MAX: usize = 16;

/// The state that all clones share.
pub(crate) struct Shared<T> {
    pub(crate) id: NodeId,
    pub(crate) transport: T,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) config: SwimConfig,
    pub(crate) metrics: SwimMetrics,
    pub(crate) inbox: Inbox,
    /// Wakes the driver when an input arrived or a timer may have changed.
    pub(crate) wake: Notify,
    pub(crate) machine: Mutex<Machine>,
    /// Current version of the member list. The snapshot is rebuilt lazily when it falls behind.
    pub(crate) version: AtomicU64,
    pub(crate) snapshot: ArcSwap<Snapshot>,
    pub(crate) events: broadcast::Sender<crate::Event>,
    pub(crate) departed: watch::Sender<bool>,
    pub(crate) seeds: Mutex<Vec<Target>>,
    /// Serialises syncs with seeds, so that later ones only transfer the remaining differences.
    pub(crate) joining: tokio::sync::Mutex<()>,
    /// Held by an inbound sync that began while this node knew no other member.
    pub(crate) filling: tokio::sync::Mutex<()>,
    /// Limits concurrent inbound syncs.
    pub(crate) answering: FairLimiter,
    /// When another node last sent a membership message or answered a join.
    pub(crate) last_heard: Mutex<Timestamp>,
}

impl<T: Transport> Shared<T> {
    /// Calls the state machine and performs its effects. The lock is held throughout to keep versions, events
    /// and packets in order, so nothing here may block.
    pub(crate) fn with_machine<R>(&self, act: impl FnOnce(&mut Machine, Timestamp, &mut Effects) -> R) -> R {
        let mut machine = self.machine.lock();
        let mut out = Effects::new();
        let now = self.clock.now();
        machine.on_wall_clock(now, self.clock.unix(), &mut out);
        let result = act(&mut machine, now, &mut out);
        self.publish(&machine);
        for effect in out {
            self.perform(effect);
        }
        self.wake.notify_one();
        result
    }

    pub(crate) fn deadline(&self) -> Timestamp {
        self.machine.lock().deadline()
    }

    fn publish(&self, machine: &Machine) {
        self.metrics.suspects.set(machine.suspects_len() as i64);
        self.metrics.local_health.set(machine.health_score().into());
        self.metrics.members.set(if machine.has_left() { 1 } else { machine.members_len() as i64 });
        self.version.store(machine.version(), Ordering::Release);
    }

    /// Returns the current snapshot, rebuilding it if necessary. This is lazy because sorting thousands of
    /// members on every change would dominate the cost of the protocol.
    pub(crate) fn members(&self) -> Arc<[Member]> {
        let snapshot = self.snapshot.load();
        if snapshot.version == self.version.load(Ordering::Acquire) {
            return snapshot.members.clone();
        }
        let machine = self.machine.lock();
        let version = machine.version();
        let mut members: Vec<Member> =
            if machine.has_left() { vec![machine.local()] } else { machine.members().collect() };
        drop(machine);
        members.sort_unstable_by_key(Member::id);
        let members: Arc<[Member]> = members.into();
        self.snapshot.store(Arc::new(Snapshot { version, members: members.clone() }));
        members
    }

    fn perform(&self, effect: Effect) {
        match effect {
            Effect::Send { to, packet } => {
                // Send errors are treated as packet loss, except that the state machine must learn of a lost
                // connection.
                let sent = packet.to_frame().map(|frame| self.transport.datagram(to, frame));
                if matches!(sent, Ok(Err(TransportError::NotConnected(_)))) {
                    self.inbox.push_link(Input::LinkDown(to));
                }
            }
            Effect::Connect(contact) => self.inbox.push_io_task(IoTask::Dial(contact)),
            Effect::Sync(contact) => self.inbox.push_io_task(IoTask::Sync(contact)),
            Effect::RetrySeeds => self.inbox.push_io_task(IoTask::RetrySeeds),
            Effect::Event(event) => {
                tracing::debug!(?event, "membership");
                // Sending fails only if there are no subscribers.
                let _ = self.events.send(event);
            }
            Effect::Departed => {
                self.departed.send_replace(true);
            }
        }
    }

    pub(crate) fn remember(&self, seeds: &[Target]) {
        let mut known = self.seeds.lock();
        for seed in seeds {
            if !known.contains(seed) && known.len() < SEEDS_MAX {
                known.push(seed.clone());
            }
        }
    }
}

/// The members at one version of the member list, in order of id.
pub(crate) struct Snapshot {
    pub(crate) version: u64,
    pub(crate) members: Arc<[Member]>,
}
