//! Configuration and limits.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Realm, wire};
use macula_pubsub::{Scope, WhenFull};

use crate::visibility::{AllVisible, Visibility};
use crate::{LINK_PREFIX, WallClock};

const MIB: u64 = 1024 * 1024;

/// Configuration of a [`Durable`](crate::Durable).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DurableConfig {
    /// The realms that this node belongs to. Defaults to the default realm.
    pub realms: BTreeSet<Realm>,
    /// Location of the log. Defaults to [`Storage::Memory`].
    pub storage: Storage,
    /// Size limits.
    pub limits: Limits,
    /// The node's name, by which other nodes identify its subscriptions while it is absent. Empty by default.
    pub node_name: String,
    /// Whether this node takes over a subscription from an absent node with the same name that it has never met, once
    /// it has one with the same name and patterns. Off by default.
    pub succeeds_namesakes: bool,
    /// Whether the node is going to join other nodes. If it has never learnt their subscriptions, it then keeps its
    /// acknowledged messages until it has, and has [joined](crate::Durable::set_joined). Off by default, and without effect
    /// on a log in memory.
    pub has_seeds: bool,
    /// The node's scope, whose topics are stored for other nodes only if they are exported. None by default.
    pub scope: Option<Arc<Scope>>,
    /// The system clock, by which messages are dated. By default, [`Environment::clock`](crate::Environment::clock) is
    /// taken to be right.
    pub wall_clock: Option<Arc<dyn WallClock>>,
    /// The nodes that learn each subscription. By default, all do.
    pub visibility: Arc<dyn Visibility>,
}

/// Location of a node's log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Storage {
    /// A dedicated directory, created on first use.
    Directory(PathBuf),
    /// An in-memory log of up to 32 MiB. Messages are forwarded on a best-effort basis while the node is
    /// running, and the node cannot create durable subscriptions.
    Memory,
    /// A simulated disk.
    #[cfg(feature = "testing")]
    Simulated(crate::MemoryDisk),
}

/// Storage limits for a node. These can be changed at runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of the log, in bytes. Each subscription may exceed it by 64 KiB, so that a full log does
    /// not block subscribers that keep up. Defaults to 1 GiB.
    ///
    /// The log also leaves a quarter of the space that it could use on its disk free, or 64 MiB if that is less.
    pub bytes_max: u64,
    /// Maximum backlog of one subscription on this node, in bytes. Defaults to 512 MiB.
    pub backlog_bytes_max: u64,
    /// Action to take when either limit is reached. [`WhenFull::DropOldest`] applies to all backlogs, and
    /// [`WhenFull::Refuse`] to the subscriptions that have not chosen their own.
    pub when_full: WhenFull,
    /// The action for proxies, queue groups, links and bridges instead of [`WhenFull::Refuse`]. Defaults to
    /// [`WhenFull::DropOldest`].
    pub when_full_for_gateways: WhenFull,
    /// Whether the full backlog of a [site's](Visibility::is_site) subscription may refuse publishers. Otherwise it drops
    /// its oldest messages, whatever the subscription has chosen. On by default.
    pub sites_may_refuse: bool,
    /// Default idle expiry for this node's subscriptions. Defaults to 30 days.
    pub expiry: Duration,
}

impl Default for DurableConfig {
    fn default() -> Self {
        Self {
            realms: BTreeSet::from([Realm::default()]),
            storage: Storage::Memory,
            limits: Limits::default(),
            node_name: String::new(),
            succeeds_namesakes: false,
            has_seeds: false,
            scope: None,
            wall_clock: None,
            visibility: Arc::new(AllVisible),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            bytes_max: 1024 * MIB,
            backlog_bytes_max: 512 * MIB,
            when_full: WhenFull::Refuse,
            when_full_for_gateways: WhenFull::DropOldest,
            sites_may_refuse: true,
            expiry: Duration::from_secs(30 * 24 * 60 * 60),
        }
    }
}

impl Limits {
    /// Returns the size at which the log rolls over to a new log file.
    pub(crate) fn log_file_bytes(&self) -> u64 {
        (self.bytes_max.min(self.backlog_bytes_max) / 16).clamp(4 * 1024, 8 * MIB)
    }

    /// Returns the policy for a subscription's backlog.
    pub(crate) fn policy_for(&self, definition: &wire::DurableDefinition) -> WhenFull {
        match definition.drops_oldest {
            _ if self.when_full == WhenFull::DropOldest => WhenFull::DropOldest,
            Some(true) => WhenFull::DropOldest,
            None if definition.is_proxy() || definition.name.starts_with(LINK_PREFIX) => {
                self.when_full_for_gateways
            }
            Some(false) | None => WhenFull::Refuse,
        }
    }

    /// Returns the size limit for a subscription's backlog.
    pub(crate) fn bytes_max_for(&self, definition: &wire::DurableDefinition) -> u64 {
        own_bytes_max(definition).unwrap_or(u64::MAX).min(self.backlog_bytes_max)
    }

    /// Clamps the limits to the maximum size of an in-memory log.
    pub(crate) fn in_memory(self) -> Self {
        Self {
            bytes_max: self.bytes_max.min(32 * MIB),
            backlog_bytes_max: self.backlog_bytes_max.min(16 * MIB),
            ..self
        }
    }
}

/// Returns the size limit that a subscription has chosen for itself, if any.
pub(crate) fn own_bytes_max(definition: &wire::DurableDefinition) -> Option<u64> {
    (definition.backlog_bytes_max > 0).then(|| definition.backlog_bytes_max.max(64 * 1024))
}
