//! The durable subscription through which persistent sessions get the QoS 1 and 2 messages of other nodes.
//!
//! One subscription covers all sessions and replicas of the gateway. Publishers therefore store messages for it
//! while it is down or unreachable, without knowing its sessions.
//!
//! The subscription also announces the sessions' shared subscriptions. Their messages do not pass through it:
//! publishers store those that no member acknowledges, and retry the live delivery.
//!
//! The copies of a session identify a message by its outbox position.
//! A gateway's own messages therefore also take this path if other gateways have sessions, and while it
//! restores its sessions.

mod driver;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use macula::NodeId;
use macula::pubsub::{Group, Pattern};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::cover::includes;
use super::host::Host;
use super::lookups::Lookups;
use super::state::Session;

/// The patterns of the durable subscription.
pub struct Inbox {
    host: Arc<Host>,
    lookups: Arc<Lookups>,
    announced: watch::Sender<Announced>,
    is_outdated: Notify,
    /// The gateways from which sessions have come since the last update, and those with new subscriptions.
    adopted: Mutex<BTreeMap<NodeId, Vec<Weak<Session>>>>,
    /// Number of messages that are routed, and stay in the subscription only until their deferred write.
    deferred: AtomicU64,
}

#[derive(Default)]
struct Announced {
    patterns: BTreeSet<Pattern>,
    groups: BTreeSet<(Group, Pattern)>,
    /// Whether `groups` lacks some that the policy allows, of sessions that this gateway owns.
    lacks_groups: bool,
    /// The reason why publishers do not store all messages for the sessions, if they do not.
    problem: Option<String>,
    /// Whether the gateway cannot use a durable subscription.
    is_disabled: bool,
    /// Number of updates started and finished, respectively.
    begun: u64,
    ended: u64,
}

impl Inbox {
    pub(super) fn new(host: Arc<Host>, lookups: Arc<Lookups>) -> Self {
        Self {
            host,
            lookups,
            announced: watch::Sender::default(),
            is_outdated: Notify::new(),
            adopted: Mutex::default(),
            deferred: AtomicU64::new(0),
        }
    }

    /// Schedules an update of the patterns.
    pub(super) fn update(&self) {
        self.is_outdated.notify_one();
    }

    /// Tells publishers that their backlogs for `gateways` may have messages for this gateway's sessions.
    pub(super) fn adopt(&self, gateways: BTreeSet<NodeId>) {
        for gateway in gateways {
            self.adopted.lock().entry(gateway).or_default();
            self.update();
        }
    }

    /// Like [`adopt`](Self::adopt), for a session that needs those backlogs from their start.
    pub(super) fn renew_adoptions(&self, gateways: BTreeSet<NodeId>, session: &Arc<Session>) {
        let mut adopted = self.adopted.lock();
        for gateway in gateways {
            adopted.entry(gateway).or_default().push(Arc::downgrade(session));
        }
        self.update();
    }

    /// Returns whether the gateway cannot use a durable subscription.
    pub(super) fn is_disabled(&self) -> bool {
        self.announced.borrow().is_disabled
    }

    /// Returns whether publishers store all QoS 1 and 2 messages for this gateway's sessions.
    pub(super) fn is_complete(&self) -> bool {
        let announced = self.announced.borrow();
        !announced.is_disabled && announced.problem.is_none()
    }

    /// Returns how many of the subscription's messages wait for nothing but their deferred write.
    pub(super) fn deferred(&self) -> u64 {
        self.deferred.load(Relaxed)
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.announced.borrow().patterns.is_empty()
    }

    /// Waits until the reachable publishers store messages for patterns that sessions have just added.
    pub(super) async fn include(&self, patterns: &[Pattern]) {
        let is_included = |now: &Announced| {
            now.is_disabled
                || patterns.iter().all(|pattern| now.patterns.iter().any(|wider| includes(wider, pattern)))
        };
        if !patterns.is_empty() {
            self.update_unless(is_included).await;
        }
    }

    /// Waits until the reachable publishers know a shared subscription that a session has just added.
    pub(super) async fn include_group(&self, group: &(Group, Pattern)) {
        self.update_unless(|now| now.groups.contains(group)).await;
    }

    async fn update_unless(&self, is_included: impl FnOnce(&Announced) -> bool) {
        let mut announced = self.announced.subscribe();
        let awaited = {
            let now = announced.borrow();
            // Only return early if no update is in progress, since it could be removing what the caller needs.
            if now.begun == now.ended && is_included(&now) {
                return;
            }
            now.begun + 1
        };
        self.update();
        let _ = announced.wait_for(|announced| announced.ended >= awaited).await;
    }
}
