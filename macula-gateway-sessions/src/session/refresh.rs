//! Schedules the [refreshes](crate::router::Router::refresh) of retained values.
//!
//! Any node that joins, returns or refutes a suspicion may have been on the other side of an outage. Shared state is
//! repaired some time later, so the refresh is repeated at growing intervals.
//!
//! In a large fleet some site is always returning. Returns that are unlikely to concern this site therefore cause at
//! most one series of refreshes per [`POSTPONED_INTERVAL`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::membership::MemberState;
use macula::pubsub::{MESSAGE_ID, Pattern, RetainedEntry};
use macula::{Member, NodeId};
use macula_gateway_clients::publish::{Outgoing, Will};
use macula_proto::sort::CollectTree as _;
use tokio::time::{Instant, sleep};

use super::Session;
use super::host::Host;
use super::inbox::Inbox;
use super::state::SessionState;
use crate::router::STORE_LAG;

/// Interval between checks of the members and subscriptions, and the first delay between refreshes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Longest delay between refreshes. They end once it is reached, unless the last one was incomplete.
const DELAY_MAX: Duration = Duration::from_secs(256);

/// Minimum interval between the series of refreshes for the outages of other sites.
const POSTPONED_INTERVAL: Duration = Duration::from_secs(3_600);

/// Upper bound on what ordinary changes and refutations add to an incarnation between two checks.
const INCARNATION_STEP_MAX: u64 = 1_000;

/// Time after an outage by which the wills that other gateways have published are in the store.
const WILL_CHECK_DELAY: Duration = Duration::from_secs(60);

/// The tag of the members that have a scope.
const SCOPE_TAG: &str = "@scope";

impl Host {
    /// Refreshes retained values whenever subscribers may have missed some. Never returns.
    pub(super) async fn refresh_retained(self: Arc<Self>, inbox: Arc<Inbox>) {
        tokio::join!(self.refresh_after_outages(&inbox), self.refresh_new_subscriptions());
    }

    /// Sends new subscribers the values that were crossing the boundary of a scope during their lookups.
    async fn refresh_new_subscriptions(&self) {
        let mut taken_at = Instant::now();
        let mut since = taken_at;
        let mut lagging = BTreeSet::new();
        loop {
            // The same subscribers are checked again until the store has caught up.
            if lagging.is_empty() || since.elapsed() > STORE_LAG.end {
                lagging.clear();
                since = taken_at;
            }
            taken_at = Instant::now();
            let patterns = self.router().take_looked_up(&mut lagging);
            sleep(POLL_INTERVAL).await;
            let members = self.node().members();
            if !patterns.is_empty()
                && members.len() > 1
                && members.iter().any(|it| it.tags.contains_key(SCOPE_TAG))
            {
                lagging = self.router().refresh_patterns(patterns, Some(since)).await.lagging;
            }
        }
    }

    async fn refresh_after_outages(&self, inbox: &Inbox) {
        let router = self.router();
        let mut members = Arc::<[Member]>::default();
        let mut due = None;
        let mut delay = POLL_INTERVAL;
        let mut began_at = Instant::now();
        let mut is_refresh_postponed = false;
        let mut will_check = None;
        loop {
            let previous = std::mem::replace(&mut members, self.node().members());
            let has_changed = !Arc::ptr_eq(&previous, &members);
            let previous: BTreeMap<NodeId, &Member> =
                previous.iter().filter(|_| has_changed).map(|it| (it.id(), it)).collect_tree();
            let mut has_returned = false;
            for member in members.iter().filter(|_| has_changed && members.len() > 1) {
                let before =
                    previous.get(&member.id()).copied().filter(|before| before.instance == member.instance);
                if before.is_some_and(|before| before.incarnation == member.incarnation) {
                    continue;
                }
                if member.id() == self.node().node_id() && before.is_some() {
                    will_check = Some(Instant::now() + WILL_CHECK_DELAY);
                }
                if member.id() == self.node().node_id() && previous.len() > 1 && was_outranked(member, before)
                {
                    // Publishers have briefly taken an earlier process for this one, and dropped its subscriptions.
                    self.disconnect_reliable_subscribers(inbox.is_in_use());
                }
                router.known_values.lock().peer_returned();
                let is_urgent = self.may_have_missed_values(&member.id(), before);
                has_returned |= is_urgent;
                is_refresh_postponed |= !is_urgent;
            }
            has_returned |= is_refresh_postponed && began_at.elapsed() >= POSTPONED_INTERVAL;
            if router.has_missed.swap(false, Relaxed) || has_returned {
                router.known_values.lock().peer_returned();
                is_refresh_postponed = false;
                began_at = Instant::now();
                due = Some(Instant::now());
                delay = POLL_INTERVAL;
            }
            if router.has_wrong_will.swap(false, Relaxed) {
                will_check = Some(Instant::now() + WILL_CHECK_DELAY);
            }
            if will_check.take_if(|due| *due <= Instant::now()).is_some() {
                self.correct_statuses().await;
            }
            self.record_baselines().await;
            if due.is_some_and(|due| due <= Instant::now()) {
                let has_clients =
                    self.all().iter().any(|session| session.state.lock().presence.has_mqtt_client());
                let is_complete = !has_clients || router.refresh().await;
                due = (delay <= DELAY_MAX || !is_complete).then(|| Instant::now() + delay.min(DELAY_MAX));
                delay = delay.saturating_mul(2);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether subscribers are likely to have missed values while a member was away. `before` is the previous
    /// record of the same process, if it was live.
    fn may_have_missed_values(&self, id: &NodeId, before: Option<&Member>) -> bool {
        if self.replication().is_unrelated(id) {
            return self.router().known_values.lock().is_publisher(id);
        }
        // A server refutes the suspicions of every site that has lost its uplink.
        let was_reachable = before.is_some_and(|before| before.state == MemberState::Alive);
        let is_beyond_scope = self.node().operator().scope().is_some_and(|scope| !scope.has_member(id));
        !(was_reachable && (is_beyond_scope || self.replication().is_registered_with(id)))
    }

    /// Disconnects the clients whose wills another gateway has retained during their connections, so that they announce
    /// themselves again. That gateway normally reports this, but may have lost its disk first.
    async fn correct_statuses(&self) {
        for session in self.all() {
            let topic = session.state.lock().status_will().map(|will| will.topic.clone());
            let Some(topic) = topic else { continue };
            let stored = self.router().stored(topic.as_str()).await;
            let Some(RetainedEntry::Value(value)) = stored.by_topic.get(&topic) else { continue };
            let mut state = session.state.lock();
            // Each connection's will has an id of its own.
            let is_current = |will: &Outgoing| will.payload.headers.get(MESSAGE_ID) == value.id();
            // That of an earlier connection outranks the announcement if the other gateway's clock was ahead.
            let is_earlier = value.id().is_some_and(|id| Will::is_id(id))
                && value.publisher != self.node().node_id()
                && state.presence.elapsed() >= WILL_CHECK_DELAY / 2;
            if state.status_will().is_some_and(|will| is_earlier || is_current(will)) {
                state.force_reconnect();
            }
        }
    }

    /// Reads the store for the subscriptions that made no lookup here, because they were resumed or declined retained
    /// values. Their clients are only sent later changes.
    async fn record_baselines(&self) {
        if self.router().known_values.lock().reset_if_full() {
            self.all().iter().for_each(|session| session.state.lock().subscriptions.forget_lookups());
        }
        let mut missing: BTreeMap<Pattern, Vec<Arc<Session>>> = BTreeMap::new();
        for session in self.to_review() {
            let state = session.state.lock();
            if !state.presence.has_mqtt_client() || state.starts.is_waiting() {
                continue;
            }
            for subscribed in state.subscriptions.values() {
                if subscribed.subscription.group.is_none() && subscribed.looked_up_at.is_none() {
                    missing.entry(subscribed.subscription.pattern.clone()).or_default().push(session.clone());
                }
            }
        }
        for (pattern, sessions) in missing {
            self.router().read_entries(pattern.as_str()).await;
            let now = self.router().known_values.lock().now();
            for session in sessions {
                session.state.lock().subscriptions.set_looked_up(&pattern, Some(now));
            }
        }
    }
}

/// Returns whether a member has had to refute the record of an earlier process, whose clock was ahead of its own.
fn was_outranked(member: &Member, before: Option<&Member>) -> bool {
    before.is_some_and(|before| {
        member.incarnation.0.saturating_sub(before.incarnation.0) > INCARNATION_STEP_MAX
    })
}

impl Session {
    /// Returns the time of the latest lookup for one of `patterns`, if an MQTT client is connected and awaits none.
    pub(crate) fn last_lookup(&self, patterns: &BTreeSet<Pattern>) -> Option<Instant> {
        let state = self.state.lock();
        let looked_up_at =
            |pattern: &Pattern| state.subscriptions.get(&(pattern.clone(), None))?.looked_up_at;
        let latest = patterns.iter().filter_map(looked_up_at).max();
        latest.filter(|_| state.presence.has_mqtt_client() && !state.starts.is_waiting())
    }
}

impl SessionState {
    /// Returns the will of a connected MQTT client, if it is retained.
    fn status_will(&self) -> Option<&Outgoing> {
        self.will
            .as_ref()
            .map(|will| &will.message)
            .filter(|will| will.retain && self.presence.has_mqtt_client())
    }
}
