//! Announces the sessions' patterns, and routes the messages that publishers have stored for them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use macula::Message;
use macula::authorization::{Principal, Right};
use macula::pubsub::durable::{Delivery, DurableError, DurableSubscription};
use macula::pubsub::{Group, Pattern};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::TaskTracker;

use super::Inbox;
use crate::delivery::Subscription;
use crate::session::cover::{PATTERNS_MAX, cover, fit_groups, group_bytes, includes};
use crate::session::state::{Session, SessionState};
use crate::store::Store;

/// Interval at which unused patterns are removed.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of sessions for each maintenance that is skipped while none of them changes, and the limit of such skips.
const SESSIONS_PER_SKIP: usize = 500;
const SKIPS_MAX: usize = 11;

/// Minimum interval between writes that only record the sessions' progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(120);

/// Delay before retrying after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Minimum interval between disconnects caused by gaps. They are rate-limited because any publisher can cause a gap.
const GAP_DISCONNECT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of messages that are acknowledged together.
const BATCH_MAX: usize = 256;

/// Maximum number of batches waiting to be written to disk.
const UNWRITTEN_BATCHES_MAX: usize = 16;

/// Number and size of routed messages at which their writes are no longer deferred. After a crash, clients may receive
/// them again.
const DEFERRED_MESSAGES_MAX: usize = 128;
const DEFERRED_BYTES_MAX: usize = 256 * 1024;

/// Pause in the flow of messages after which deferred writes have nothing to gain from waiting.
const PAUSE: Duration = Duration::from_secs(3);

/// Minimum interval between the writes that pauses cause, so that infrequent messages share commits too.
const PAUSE_WRITE_INTERVAL: Duration = Duration::from_secs(15);

/// The queue groups of the persistent sessions.
#[derive(Default)]
struct DurableGroups {
    /// Includes the groups of replicas, so that a group stays announced while its session moves.
    all: BTreeSet<(Group, Pattern)>,
    owned: BTreeSet<(Group, Pattern)>,
    /// The reason why the policy excludes some groups.
    problem: Option<String>,
}

/// The part of a pattern for which the policy lets publishers store messages for this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StoredTopics {
    All,
    /// Every topic to which this node may subscribe.
    Readable,
    /// Not every topic to which this node may subscribe.
    Partial,
    Nothing,
}

/// Routed messages that may not be on disk yet. If dropped, they are redelivered.
struct Unwritten {
    messages: Vec<Message>,
    /// Pending retained-value lookups. Sessions may buffer these messages until the lookups finish, so the
    /// batch is not acknowledged before then.
    lookups: TaskTracker,
    /// The store's time at the end of routing, or `None` if one of `lookups` was still pending.
    routed_at: Option<Instant>,
}

impl Inbox {
    /// Maintains and consumes the durable subscription until the node stops.
    pub(in crate::session) async fn run(self: Arc<Self>, restoring: TaskTracker) {
        let closed = self.host.node().closed();
        let exists = Notify::new();
        let consume = async {
            restoring.wait().await;
            self.host.node().operator().proxy().set_restored();
            self.consume(&exists).await;
        };
        closed.run_until_cancelled(async { tokio::join!(self.announce(&exists), consume) }).await;
        self.announced.send_modify(|announced| announced.ended = u64::MAX);
    }

    async fn announce(&self, exists: &Notify) {
        let operator = self.host.node().operator();
        let mut was_created = operator.proxy().subscription().is_some();
        let mut last_problem = None;
        let mut progress_due = Instant::now();
        loop {
            self.announced.send_modify(|announced| announced.begun += 1);
            let changes = self.host.store().map(Store::session_changes);
            let adopted = std::mem::take(&mut *self.adopted.lock());
            for (gateway, sessions) in adopted {
                if sessions.is_empty() {
                    let _ = operator.proxy().adopt_clients(gateway).await;
                } else if let Ok(adoption) = operator.proxy().renew_adoption(gateway).await {
                    sessions.iter().filter_map(Weak::upgrade).for_each(|session| session.announced(adoption));
                }
            }
            // Disable the subscription while older gateways are present. They identify messages by the live
            // copy and cannot replicate durable ones.
            let is_disabled = !operator.is_outbox_persistent() || self.host.replication().has_older();
            let (mut patterns, mut problem) =
                if is_disabled { Default::default() } else { self.durable_patterns() };
            let DurableGroups { all: mut groups, owned, problem: mut group_problem } = self.durable_groups();
            let mut lacks_groups = !fit_groups(&mut groups, &owned, &self.announced.borrow().groups);
            if lacks_groups {
                group_problem =
                    Some("too many persistent shared subscriptions; spread them over more gateways".into());
            }
            let has_groups = !groups.is_empty();
            if was_created || !patterns.is_empty() || has_groups {
                match operator
                    .proxy()
                    .set_patterns(patterns.iter().flat_map(|it| self.stored_parts(it)).collect())
                    .await
                {
                    Ok(()) => exists.notify_one(),
                    Err(error) => {
                        patterns.clear();
                        problem = Some(error.to_string());
                    }
                }
                if let Err(error) = operator.proxy().set_groups(self.mesh_groups(&groups)).await {
                    groups.clear();
                    lacks_groups = !owned.is_empty();
                    group_problem = Some(error.to_string());
                }
                was_created = true;
            }
            let may_miss_plain = is_disabled || problem.is_some();
            let pattern_problem = problem.clone();
            let problem = problem.or(group_problem);
            if let Some(cause) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(%cause, "persistent sessions may miss messages while this gateway is unreachable");
            }
            if may_miss_plain {
                // Sessions can no longer assume that they have every message, since some may reach only the replicas.
                self.host.all().iter().for_each(|session| session.state.lock().ownership.set_original(false));
            }
            last_problem = problem;
            self.announced.send_modify(|announced| {
                if !announced.patterns.is_subset(&patterns) {
                    self.host.router().interrupt_series();
                }
                announced.patterns = patterns;
                announced.groups = groups;
                announced.lacks_groups = lacks_groups;
                announced.problem = pattern_problem;
                announced.is_disabled = is_disabled;
                announced.ended = announced.begun;
            });
            tokio::select! {
                () = self.is_outdated.notified() => {}
                // Withdraw a group promptly, or its next member would get messages from before it subscribed.
                () = self.host.router().group_left.notified(), if has_groups => {}
                () = self.maintenance_due(changes, last_problem.is_some()) => {
                    if progress_due <= Instant::now() && self.host.store().is_some_and(Store::write_progress) {
                        progress_due = Instant::now() + PROGRESS_INTERVAL;
                    }
                }
            }
        }
    }

    /// Waits until the sessions should be scanned again. `changes` is the store's count from before the last scan.
    async fn maintenance_due(&self, changes: Option<u64>, has_problem: bool) {
        sleep(MAINTENANCE_INTERVAL).await;
        let skips = if has_problem { 0 } else { self.host.len() / SESSIONS_PER_SKIP };
        for _ in 0..skips.min(SKIPS_MAX) {
            if self.host.store().map(Store::session_changes) != changes {
                return;
            }
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Returns a message and a fix for each reason why publishers do not store all messages for this gateway's sessions.
    pub fn warnings(&self) -> Vec<(String, String)> {
        let announced = self.announced.borrow();
        let patterns = announced.problem.iter().map(|cause| {
            let message =
                format!("persistent sessions miss messages while this gateway is unreachable: {cause}");
            (message, "grant this node `subscribe` and `durable` for the topics of its clients".to_owned())
        });
        let message =
            "publishers do not store messages for all persistent shared subscriptions of this gateway";
        let fix = "see the log for the cause; if there are too many, move clients to another gateway";
        patterns.chain(announced.lacks_groups.then(|| (message.into(), fix.into()))).collect()
    }

    fn durable_groups(&self) -> DurableGroups {
        if !self.host.node().operator().is_outbox_persistent() {
            return DurableGroups::default();
        }
        let mut all = BTreeSet::new();
        let mut owned = BTreeSet::new();
        let mut problem = None;
        for session in self.host.all() {
            let state = session.state.lock();
            let groups = if state.ownership.is_owner() { &mut owned } else { &mut all };
            problem = state.add_durable_groups(groups).or(problem);
        }
        all.extend(owned.iter().cloned());
        for group in all.extract_if(.., |(_, pattern)| self.stored_topics(pattern) == StoredTopics::Nothing) {
            problem = Some(describe_forbidden(&group.1));
            owned.remove(&group);
        }
        DurableGroups { all, owned, problem }
    }

    /// Returns the patterns that the sessions need, and the reason if some had to be left out.
    fn durable_patterns(&self) -> (BTreeSet<Pattern>, Option<String>) {
        let mut patterns = BTreeSet::new();
        for session in self.host.all() {
            let state = session.state.lock();
            let all = state.subscriptions.values().map(|subscribed| &subscribed.subscription);
            let durable = all.filter(|subscription| subscription.is_durable());
            patterns.extend(
                durable.filter(|_| state.is_persistent()).map(|subscription| subscription.pattern.clone()),
            );
        }
        let mut problem = None;
        patterns.retain(|pattern| {
            let stored = self.stored_topics(pattern);
            if matches!(stored, StoredTopics::Partial | StoredTopics::Nothing) {
                problem = Some(describe_forbidden(pattern));
            }
            stored != StoredTopics::Nothing
        });
        let is_allowed = |pattern: &Pattern| self.stored_topics(pattern) == StoredTopics::All;
        // Keep wider patterns while they are used, so that the list changes rarely. While there is room, each wildcard
        // pattern is listed as well, because its series makes the completed spans of its sessions compact.
        let has_room = patterns.iter().filter(|pattern| !pattern.is_exact()).count() <= PATTERNS_MAX / 2;
        let announced = self.announced.borrow().patterns.clone();
        for wider in announced.into_iter().filter(|pattern| !pattern.is_exact() && is_allowed(pattern)) {
            let is_replaced = |it: &Pattern| (it.is_exact() || !has_room) && includes(&wider, it);
            if patterns.extract_if(.., is_replaced).count() > 0 {
                patterns.insert(wider);
            }
        }
        (cover(patterns, is_allowed), problem)
    }

    fn mesh_groups(&self, groups: &BTreeSet<(Group, Pattern)>) -> Vec<(Group, Pattern)> {
        let mut all = Vec::new();
        for (group, pattern) in groups {
            let group = self.host.router().namespace.mesh_group(group);
            all.extend(self.stored_parts(pattern).into_iter().map(|part| (group.clone(), part)));
        }
        all
    }

    /// Returns the mesh patterns of a client's pattern for which any message may be stored.
    fn stored_parts(&self, pattern: &Pattern) -> Vec<Pattern> {
        let mut parts = self.host.router().namespace.mesh_patterns(pattern).unwrap_or_default();
        // The caller has checked the pattern as a whole.
        if parts.len() > 1 {
            parts.retain(|part| self.stored_mesh_topics(part) != StoredTopics::Nothing);
        }
        parts
    }

    fn stored_topics(&self, pattern: &Pattern) -> StoredTopics {
        let parts = self.host.router().namespace.mesh_patterns(pattern).unwrap_or_default();
        let combine = |one: StoredTopics, other| {
            if one == other { one } else { one.max(other).min(StoredTopics::Partial) }
        };
        parts
            .iter()
            .map(|part| self.stored_mesh_topics(part))
            .reduce(combine)
            .unwrap_or(StoredTopics::Nothing)
    }

    fn stored_mesh_topics(&self, pattern: &Pattern) -> StoredTopics {
        let pattern = pattern.as_str();
        let me = Principal::Node(self.host.node().node_id());
        let realm = self.host.node().realm();
        // A policy that was written before the right `durable` existed does not have to grant it to gateways.
        let needs_durable =
            self.host.node().operator().policy().policy.is_none_or(|policy| policy.uses_durable());
        let effective = |right: Right| if needs_durable { right } else { Right::Subscribe };
        let allows = |right: Right, names: &str| {
            self.host.node().operator().allows(&me, &realm, effective(right), names)
        };
        let allowed_parts =
            |right: Right| self.host.node().operator().allowed_parts(&me, &realm, effective(right), pattern);
        if allows(Right::Subscribe, pattern) && allows(Right::Durable, pattern) {
            return StoredTopics::All;
        }
        let readable = allowed_parts(Right::Subscribe);
        if readable.is_empty() || allowed_parts(Right::Durable).is_empty() {
            StoredTopics::Nothing
        } else if readable.iter().all(|part| allows(Right::Durable, part.as_str())) {
            StoredTopics::Readable
        } else {
            StoredTopics::Partial
        }
    }

    async fn consume(&self, exists: &Notify) {
        loop {
            exists.notified().await;
            let Some(subscription) = self.host.node().operator().proxy().subscription() else { continue };
            self.host.router().reset_cursors();
            let (routed, unwritten) = mpsc::channel(UNWRITTEN_BATCHES_MAX);
            let (error, ()) =
                tokio::join!(self.route_durable(subscription, routed), self.acknowledge(unwritten));
            if error == DurableError::Closed {
                return;
            }
            tracing::warn!(%error, "cannot read the messages for persistent sessions; retrying");
            sleep(RETRY_DELAY).await;
            self.update();
        }
    }

    /// Keeps a durable copy behind the messages that this node's clients published before it began to store them, as it does
    /// once it learns of a second gateway.
    async fn follow_live_messages(&self, copy: &Message) {
        let has_live_only = &self.host.router().has_live_only;
        if has_live_only.load(Relaxed) && copy.publisher == self.host.node().node_id() {
            self.host.flush_publishes().await;
            has_live_only.store(false, Relaxed);
        }
    }

    async fn route_durable(
        &self,
        mut subscription: DurableSubscription,
        routed: mpsc::Sender<Unwritten>,
    ) -> DurableError {
        let mut last_disconnect: Option<Instant> = None;
        loop {
            let mut batch = Unwritten { messages: Vec::new(), lookups: TaskTracker::new(), routed_at: None };
            let mut next = Some(subscription.recv().await);
            while let Some(delivery) = next.take() {
                match delivery {
                    Ok(Delivery::Message(message)) => {
                        let mut copy = message.clone();
                        // Acknowledge the copy up front, so that a full session cannot decline it. The batch
                        // decides the outcome.
                        copy.acknowledge();
                        self.host.router().namespace.localize(&mut copy);
                        batch.messages.push(message);
                        self.lookups.claims.step();
                        self.follow_live_messages(&copy).await;
                        self.host.router().route_durable(&copy).await;
                        self.lookups.claims.step();
                    }
                    Ok(Delivery::Gap(gap)) => {
                        let is_due = last_disconnect.is_none_or(|at| at.elapsed() >= GAP_DISCONNECT_INTERVAL);
                        if is_due {
                            last_disconnect = Some(Instant::now());
                        }
                        self.host.report_gap(gap.messages, is_due);
                    }
                    Err(error) => return error,
                }
                if batch.messages.len() < BATCH_MAX {
                    next = subscription.recv().now_or_never();
                }
            }
            if let Some(store) = self.host.store() {
                store.routed(self.host.router().resendable.lock().take_unsaved());
            }
            batch.lookups = self.lookups.lookups_so_far();
            batch.routed_at = self.host.store().filter(|_| batch.lookups.is_empty()).map(Store::now);
            let _ = routed.send(batch).await;
        }
    }

    /// Acknowledges each batch once the sessions have delivered it or have it on disk.
    async fn acknowledge(&self, mut unwritten: mpsc::Receiver<Unwritten>) {
        let mut next_pause_write = Instant::now();
        let mut queued_at = None;
        let mut unrepeatable = 0;
        while let Some(first) = unwritten.recv().await {
            let mut batches = vec![first];
            self.defer(&mut batches, &mut unwritten, &mut next_pause_write).await;
            for batch in &batches {
                batch.lookups.wait().await;
                // A lookup also buffers the messages of later batches.
                queued_at = queued_at.max(batch.routed_at.or_else(|| self.host.store().map(Store::now)));
            }
            while let Some(store) = self.host.store()
                && !store.is_settled(queued_at.unwrap_or_else(|| store.now())).await
            {
                sleep(RETRY_DELAY).await;
            }
            self.end_repeats(&batches, &mut unrepeatable).await;
            self.deferred.store(0, Relaxed);
            batches.iter_mut().for_each(|batch| batch.messages.clear());
        }
    }

    /// Stores the sessions' progress if a power cut would repeat earlier messages of the subscription, but not this node's own
    /// in `batches`, which are never written. `unrepeatable` is the sequence number up to which that has been done.
    async fn end_repeats(&self, batches: &[Unwritten], unrepeatable: &mut u64) {
        let node = self.host.node();
        let mut messages = batches.iter().flat_map(|batch| &batch.messages);
        // A replica that has missed the completions gets these messages later, and would pass on those that a crash has undone.
        // A board that replaces another gets them again too, from that board's backlog and with each claim.
        if let Some(store) = self.host.store()
            && messages.clone().any(|message| message.publisher != node.node_id())
            && (self.host.replication().is_cut_off()
                || node.operator().proxy().is_replacement()
                || !self.host.replication().flush(false).await)
        {
            return store.end_repeats().await;
        }
        let Some(own) = messages.rfind(|message| message.publisher == node.node_id()) else { return };
        let repeatable = node.operator().proxy().repeatable_sequence();
        if let Some(store) =
            self.host.store().filter(|_| (*unrepeatable + 1..own.sequence).contains(&repeatable))
        {
            store.end_repeats().await;
            *unrepeatable = repeatable;
        }
    }

    /// Collects further batches until the store has written its deferred changes, or they should not wait any longer.
    async fn defer(
        &self,
        batches: &mut Vec<Unwritten>,
        unwritten: &mut mpsc::Receiver<Unwritten>,
        next_pause_write: &mut Instant,
    ) {
        let Some(store) = self.host.store() else { return };
        let me = self.host.node().node_id();
        let mut written = std::pin::pin!(store.written_eventually());
        let mut messages = 0;
        let mut bytes = 0;
        while let Some(newest) = batches.last() {
            messages += newest.messages.len();
            bytes += newest.messages.iter().map(|message| message.payload.len()).sum::<usize>();
            // This node's publishers wait for the subscription.
            let is_awaited = newest.messages.iter().any(|message| message.publisher == me);
            let is_full = messages.max(batches.len()) >= DEFERRED_MESSAGES_MAX || bytes >= DEFERRED_BYTES_MAX;
            if is_awaited || is_full || !newest.lookups.is_empty() {
                return;
            }
            self.deferred.store(messages as u64, Relaxed);
            tokio::select! {
                biased;
                () = &mut written => return,
                next = unwritten.recv() => match next {
                    Some(next) => batches.push(next),
                    None => return,
                },
                () = sleep_until((Instant::now() + PAUSE).max(*next_pause_write)) => {
                    *next_pause_write = Instant::now() + PAUSE_WRITE_INTERVAL;
                    return;
                }
            }
        }
    }
}

impl Session {
    /// Returns the space that a shared subscription needs in the announcement, if it has to be announced.
    pub(crate) fn announced_bytes(&self, subscription: &Subscription) -> Option<usize> {
        subscription.durable_group().filter(|_| self.is_persistent()).map(|group| group_bytes(&group))
    }

    /// Returns whether the session already has this shared subscription at QoS 1 or 2.
    pub(crate) fn has_durable_group(&self, subscription: &Subscription) -> bool {
        let state = self.state.lock();
        state
            .subscriptions
            .get(&subscription.place())
            .is_some_and(|known| known.subscription.durable_group().is_some())
    }
}

impl SessionState {
    /// Adds a persistent session's queue groups to `groups`. Returns the reason if a part had to be left out.
    fn add_durable_groups(&self, groups: &mut BTreeSet<(Group, Pattern)>) -> Option<String> {
        if !self.is_persistent() {
            return None;
        }
        let mut problem = None;
        let shared =
            self.subscriptions.values().filter_map(|subscribed| subscribed.subscription.durable_group());
        for (group, pattern) in shared {
            if self.permissions.rights.allows(Right::Subscribe, pattern.as_str()) {
                groups.insert((group, pattern));
                continue;
            }
            // Announce only what the member may read, since a message that nobody takes blocks the backlog.
            for part in self.permissions.rights.readable_parts(pattern.as_str()) {
                if self.permissions.rights.allows(Right::Subscribe, &part) {
                    groups.extend(part.parse::<Pattern>().ok().map(|part| (group.clone(), part)));
                } else {
                    problem = Some(format!("a deny rule overlaps the shared subscription to `{pattern}`"));
                }
            }
        }
        problem
    }
}

fn describe_forbidden(pattern: &Pattern) -> String {
    format!("the policy denies this node the right `subscribe` or `durable` for `{pattern}`")
}

impl Drop for Unwritten {
    fn drop(&mut self) {
        self.messages.iter_mut().for_each(Message::decline);
    }
}
