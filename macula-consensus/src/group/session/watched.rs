//! The objects that this node watches, with their last known state.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::GroupId;
use crate::group::session::feed::Interest;
use crate::group::session::log_watch::{LogWatch, WatchedLog};
use crate::objects::{
    Change, ElectionName, FencingToken, Leader, LockChange, LogIndex, LogName, RequestId, SessionId,
};

/// Minimum number of watched names before unused ones are swept.
const SWEEP_THRESHOLD: usize = 256;

/// The local state of an election.
pub(crate) struct Observed {
    pub(crate) leader: watch::Sender<Option<Leader>>,
    /// Log index of the last applied change. Older notifications are ignored.
    at: Mutex<LogIndex>,
    candidacy: Mutex<Candidacy>,
    /// Id of the last campaign request in the current session.
    pub(crate) request: Mutex<RequestId>,
    /// Log position of the last resignation. Earlier grants are void, even if they arrive late.
    pub(crate) resigned: Mutex<FencingToken>,
}

/// This node's candidacy in an election.
#[derive(Default)]
struct Candidacy {
    /// The campaign value, or `None` if this node is not a candidate.
    value: Option<Bytes>,
    /// Number of candidacies that have ended.
    ended: u32,
}

/// The local state of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    Waiting,
    Granted(FencingToken),
    Over,
}

/// A campaign to repeat in a new session.
pub(crate) struct Campaign {
    pub(crate) election: ElectionName,
    pub(crate) observed: Arc<Observed>,
    pub(crate) request: RequestId,
    pub(crate) value: Bytes,
}

/// The watched elections, logs and lock requests.
#[derive(Default)]
pub(crate) struct Watched {
    /// The group that most recently supplied changes.
    group: Mutex<Option<GroupId>>,
    elections: Mutex<Elections>,
    logs: Mutex<Names<LogName, WatchedLog>>,
    holds: Mutex<BTreeMap<(SessionId, RequestId), watch::Sender<Hold>>>,
    /// Subscriptions added since the last call to [`all`](Self::all) or [`take_fresh`](Self::take_fresh).
    fresh: watch::Sender<Interest>,
}

#[derive(Default)]
struct Elections {
    names: Names<ElectionName, Arc<Observed>>,
    /// Position of the latest resignation among all elections that were dropped as unused.
    resigned: FencingToken,
}

/// A map that periodically drops unused entries.
struct Names<K, V> {
    entries: BTreeMap<K, V>,
    /// Size that triggers the next sweep.
    sweep_at: usize,
}

impl<K, V> Default for Names<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), sweep_at: SWEEP_THRESHOLD }
    }
}

impl<K: Ord, V> Names<K, V> {
    fn insert(&mut self, name: K, value: V, is_used: impl Fn(&V) -> bool, forget: impl FnMut(&V)) {
        if self.entries.len() >= self.sweep_at {
            self.sweep(is_used, forget);
        }
        self.entries.insert(name, value);
    }

    fn sweep(&mut self, is_used: impl Fn(&V) -> bool, mut forget: impl FnMut(&V)) {
        self.entries.retain(|_, value| {
            let is_used = is_used(value);
            if !is_used {
                forget(value);
            }
            is_used
        });
        self.sweep_at = (self.entries.len() * 2).max(SWEEP_THRESHOLD);
    }
}

impl Watched {
    /// Returns all subscriptions except the session.
    pub(crate) fn all(&self) -> Interest {
        self.take_fresh();
        Interest {
            session: None,
            elections: self.elections.lock().names.entries.keys().cloned().collect(),
            logs: self.logs.lock().entries.keys().cloned().collect(),
        }
    }

    /// Drops the unused subscriptions, and returns whether any remain.
    pub(crate) fn retain_used(&self) -> bool {
        let has_elections = {
            let Elections { names, resigned } = &mut *self.elections.lock();
            names.sweep(Observed::is_used, |forgotten| {
                *resigned = (*resigned).max(*forgotten.resigned.lock());
            });
            !names.entries.is_empty()
        };
        let mut logs = self.logs.lock();
        logs.sweep(WatchedLog::is_used, |_| {});
        has_elections || !logs.entries.is_empty()
    }

    /// Returns whether this node has a lock request or a candidacy.
    pub(crate) fn needs_session(&self) -> bool {
        let has_holds = !self.holds.lock().is_empty();
        has_holds || self.elections.lock().names.entries.values().any(|observed| observed.is_candidate())
    }

    /// Returns a receiver that is notified of new subscriptions.
    pub(crate) fn fresh(&self) -> watch::Receiver<Interest> {
        self.fresh.subscribe()
    }

    /// Takes the subscriptions added since the last call.
    pub(crate) fn take_fresh(&self) -> Interest {
        let mut fresh = Interest::default();
        self.fresh.send_if_modified(|since| {
            std::mem::swap(since, &mut fresh);
            false
        });
        fresh
    }

    /// Subscribes to the lock requests of `session`.
    pub(crate) fn begin_session(&self, session: Option<SessionId>) {
        self.fresh.send_modify(|fresh| fresh.session = session);
    }

    /// Starts receiving changes from `group`. If it differs from the previous group, resets the recorded log
    /// positions, so that the new group's changes are not mistaken for stale ones.
    pub(crate) fn begin(&self, group: GroupId) {
        let before = self.group.lock().replace(group);
        if before.is_none_or(|before| before == group) {
            return;
        }
        let mut elections = self.elections.lock();
        elections.resigned = FencingToken::default();
        for observed in elections.names.entries.values() {
            *observed.at.lock() = LogIndex::default();
            *observed.resigned.lock() = FencingToken::default();
        }
    }

    /// Records that changes are no longer received.
    pub(crate) fn end(&self) {
        self.logs.lock().entries.values().for_each(WatchedLog::on_watch_ended);
    }

    /// Calls `update` if the log is watched.
    pub(crate) fn with_log(&self, log: &LogName, update: impl FnOnce(&WatchedLog)) {
        if let Some(watched) = self.logs.lock().entries.get(log) {
            update(watched);
        }
    }

    /// Applies a change. Returns whether an election's leader changed.
    pub(crate) fn on_change(&self, change: &Change) -> bool {
        match change {
            Change::Election { at, election, leader } => {
                if let Some(observed) = self.elections.lock().names.entries.get(election) {
                    return observed.note(*at, leader.clone());
                }
            }
            Change::Lock { session, request, change, .. } => {
                if let Some(hold) = self.holds.lock().get(&(*session, *request)) {
                    hold.send_replace(match change {
                        LockChange::Granted { token, .. } => Hold::Granted(*token),
                        LockChange::Released | LockChange::Withdrawn => Hold::Over,
                    });
                }
            }
            Change::Log { log, .. } => self.with_log(log, |watched| watched.invalidate(true)),
            // Keep-alives already detect the end of the session reliably.
            Change::Session { .. } => {}
        }
        false
    }

    /// Watches an election for as long as the result is referenced or this node is a candidate.
    pub(crate) fn election(&self, election: &ElectionName) -> Arc<Observed> {
        let observed = {
            let Elections { names, resigned } = &mut *self.elections.lock();
            if let Some(observed) = names.entries.get(election) {
                return observed.clone();
            }
            let observed = Arc::new(Observed::default());
            names.insert(election.clone(), observed.clone(), Observed::is_used, |forgotten| {
                *resigned = (*resigned).max(*forgotten.resigned.lock());
            });
            // An earlier entry for this election may have been dropped while stale grants were still in
            // flight.
            *observed.resigned.lock() = *resigned;
            observed
        };
        self.fresh.send_modify(|fresh| _ = fresh.elections.insert(election.clone()));
        observed
    }

    /// Returns this node's candidacies, each with a new request id.
    pub(crate) fn campaigns(&self, next: impl Fn() -> RequestId) -> Vec<Campaign> {
        let campaign = |(election, observed): (&ElectionName, &Arc<Observed>)| {
            let value = observed.candidacy.lock().value.clone()?;
            let request = next();
            *observed.request.lock() = request;
            Some(Campaign { election: election.clone(), observed: observed.clone(), request, value })
        };
        self.elections.lock().names.entries.iter().filter_map(campaign).collect()
    }

    /// Watches a log for as long as the returned handle exists.
    pub(crate) fn log(&self, log: &LogName) -> LogWatch {
        let watch = {
            let mut logs = self.logs.lock();
            if let Some(watched) = logs.entries.get(log) {
                return watched.subscribe();
            }
            let watched = WatchedLog::default();
            let watch = watched.subscribe();
            logs.insert(log.clone(), watched, WatchedLog::is_used, |_| {});
            watch
        };
        self.fresh.send_modify(|fresh| _ = fresh.logs.insert(log.clone()));
        watch
    }

    /// Watches a lock request until [`release_hold`](Self::release_hold) is called.
    pub(crate) fn hold(&self, session: SessionId, request: RequestId) -> watch::Receiver<Hold> {
        self.holds
            .lock()
            .entry((session, request))
            .or_insert_with(|| watch::Sender::new(Hold::Waiting))
            .subscribe()
    }

    pub(crate) fn release_hold(&self, session: SessionId, request: RequestId) {
        self.holds.lock().remove(&(session, request));
    }

    /// Marks all lock requests of a lost session as ended.
    pub(crate) fn lose_holds(&self, session: SessionId) {
        self.holds.lock().retain(|(of, _), hold| {
            let lost = *of == session;
            if lost {
                hold.send_replace(Hold::Over);
            }
            !lost
        });
    }
}

impl Default for Observed {
    fn default() -> Self {
        Self {
            leader: watch::Sender::new(None),
            at: Mutex::default(),
            candidacy: Mutex::default(),
            request: Mutex::default(),
            resigned: Mutex::default(),
        }
    }
}

impl Observed {
    fn is_used(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.is_candidate()
    }

    /// Starts the candidacy or updates its value.
    pub(crate) fn start_candidacy(&self, value: Bytes) {
        self.candidacy.lock().value = Some(value);
    }

    /// Ends the candidacy.
    pub(crate) fn end_candidacy(&self) {
        {
            let mut candidacy = self.candidacy.lock();
            if candidacy.value.take().is_some() {
                candidacy.ended = candidacy.ended.wrapping_add(1);
            }
        }
        // Wake the watchers.
        self.leader.send_modify(|_| {});
    }

    pub(crate) fn is_candidate(&self) -> bool {
        self.candidacy.lock().value.is_some()
    }

    /// Completes when the current candidacy ends.
    pub(crate) fn candidacy_ended(self: Arc<Self>) -> impl Future<Output = ()> + Send + 'static {
        let mut changes = self.leader.subscribe();
        let ended = self.candidacy.lock().ended;
        async move {
            while self.is_candidate() && self.candidacy.lock().ended == ended {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns the leader if it is this node's session and the grant is newer than the last resignation.
    pub(crate) fn own(&self, me: NodeId, session: SessionId) -> Option<Leader> {
        let own = |leader: &&Leader| {
            let is_own = leader.session == session && leader.owner == me;
            self.is_candidate() && is_own && leader.token > *self.resigned.lock()
        };
        self.leader.borrow().as_ref().filter(own).cloned()
    }

    /// Records a leader. Returns whether the leading node changed.
    fn note(&self, at: LogIndex, leader: Option<Leader>) -> bool {
        let mut last = self.at.lock();
        // Indices can restart lower in a new epoch, so compare the tokens too.
        let is_older = at < *last
            && leader.as_ref().is_none_or(|leader| {
                self.leader.borrow().as_ref().is_some_and(|known| known.token >= leader.token)
            });
        if is_older {
            return false;
        }
        *last = at;
        let owner = |leader: &Option<Leader>| leader.as_ref().map(|leader| leader.owner);
        let mut is_other = false;
        self.leader.send_if_modified(|known| {
            is_other = owner(known) != owner(&leader);
            let changed = *known != leader;
            *known = leader;
            changed
        });
        is_other
    }
}

#[cfg(test)]
#[path = "watched_test.rs"]
mod tests;
