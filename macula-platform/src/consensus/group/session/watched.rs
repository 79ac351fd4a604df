//! What this node watches of a realm's group, and how that stands as far as it was told.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::consensus::GroupId;
use crate::consensus::group::session::feed::Interest;
use crate::consensus::objects::{
    Change, ElectionName, FencingToken, Leader, LockChange, LogId, LogIndex, LogName, LogOffset, RequestId,
    SessionId,
};

/// So many names are watched before any is forgotten that nobody uses.
const NAMES_KEPT: usize = 256;

/// An election, as this node sees it.
pub(crate) struct Observed {
    pub(crate) leader: watch::Sender<Option<Leader>>,
    /// By which command it became so; older news do not count.
    at: Mutex<LogIndex>,
    candidacy: Mutex<Candidacy>,
    /// The number of its last campaign in the present session.
    pub(crate) request: Mutex<RequestId>,
    /// Where this node resigned last: what it was granted before counts no more, whenever it is heard of.
    pub(crate) resigned: Mutex<FencingToken>,
}

/// Whether this node stands for an election.
#[derive(Default)]
struct Candidacy {
    /// With which value.
    value: Option<Bytes>,
    /// How many times it did, and does no more.
    ended: u32,
}

/// A request for a lock, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    Waiting,
    Granted(FencingToken),
    Over,
}

/// What this node stands for in a new session.
pub(crate) struct Campaign {
    pub(crate) election: ElectionName,
    pub(crate) observed: Arc<Observed>,
    pub(crate) request: RequestId,
    pub(crate) value: Bytes,
}

/// A log's bounds: which log of its name, the first and the next offset.
pub(crate) type Bounds = Option<(LogId, LogOffset, LogOffset)>;

/// Elections, logs, and requests for locks.
#[derive(Default)]
pub(crate) struct Watched {
    /// The group that tells of changes, or did last.
    group: Mutex<Option<GroupId>>,
    elections: Mutex<Elections>,
    logs: Mutex<Names<LogName, watch::Sender<Bounds>>>,
    holds: Mutex<BTreeMap<(SessionId, RequestId), watch::Sender<Hold>>>,
    /// What is watched since [`all`](Self::all) or [`take_fresh`](Self::take_fresh).
    fresh: watch::Sender<Interest>,
}

#[derive(Default)]
struct Elections {
    names: Names<ElectionName, Arc<Observed>>,
    /// Where this node resigned last from any that is forgotten.
    resigned: FencingToken,
}

/// What is kept by name until nobody uses it.
struct Names<K, V> {
    kept: BTreeMap<K, V>,
    /// Half of so many may be unused.
    sweep_at: usize,
}

impl<K, V> Default for Names<K, V> {
    fn default() -> Self {
        Self { kept: BTreeMap::new(), sweep_at: NAMES_KEPT }
    }
}

impl<K: Ord, V> Names<K, V> {
    fn insert(&mut self, name: K, value: V, is_used: impl Fn(&V) -> bool, mut forget: impl FnMut(&V)) {
        if self.kept.len() >= self.sweep_at {
            self.kept.retain(|_, value| {
                let is_used = is_used(value);
                if !is_used {
                    forget(value);
                }
                is_used
            });
            self.sweep_at = (self.kept.len() * 2).max(NAMES_KEPT);
        }
        self.kept.insert(name, value);
    }
}

impl Watched {
    /// All that is watched, but for the session.
    pub(crate) fn all(&self) -> Interest {
        self.take_fresh();
        Interest {
            session: None,
            elections: self.elections.lock().names.kept.keys().cloned().collect(),
            logs: self.logs.lock().kept.keys().cloned().collect(),
        }
    }

    /// Tells when there is more to watch.
    pub(crate) fn fresh(&self) -> watch::Receiver<Interest> {
        self.fresh.subscribe()
    }

    /// What is watched since it was last asked for.
    pub(crate) fn take_fresh(&self) -> Interest {
        let mut fresh = Interest::default();
        self.fresh.send_if_modified(|since| {
            std::mem::swap(since, &mut fresh);
            false
        });
        fresh
    }

    /// What this session has and waits for is watched from now on.
    pub(crate) fn begin_session(&self, session: Option<SessionId>) {
        self.fresh.send_modify(|fresh| fresh.session = session);
    }

    /// Changes of this group are told from now on. What was known of another does not make them old news.
    pub(crate) fn begin(&self, group: GroupId) {
        let before = self.group.lock().replace(group);
        if before.is_none_or(|before| before == group) {
            return;
        }
        let mut elections = self.elections.lock();
        elections.resigned = FencingToken::default();
        for observed in elections.names.kept.values() {
            *observed.at.lock() = LogIndex::default();
            *observed.resigned.lock() = FencingToken::default();
        }
        for bounds in self.logs.lock().kept.values() {
            bounds.send_replace(None);
        }
    }

    /// Takes in a change that was told. Returns whether an election has another leader.
    pub(crate) fn on_change(&self, change: &Change) -> bool {
        match change {
            Change::Election { at, election, leader } => {
                if let Some(observed) = self.elections.lock().names.kept.get(election) {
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
            Change::Log { log, id, bounds, .. } => {
                if let Some(watched) = self.logs.lock().kept.get(log) {
                    watched.send_replace(bounds.map(|(first, next)| (*id, first, next)));
                }
            }
            // The session's own keep-alives say so as well, and cannot be missed.
            Change::Session { .. } => {}
        }
        false
    }

    /// An election, watched from now on for as long as somebody has what is returned, or this node campaigns.
    pub(crate) fn election(&self, election: &ElectionName) -> Arc<Observed> {
        let observed = {
            let Elections { names, resigned } = &mut *self.elections.lock();
            if let Some(observed) = names.kept.get(election) {
                return observed.clone();
            }
            let is_used = |kept: &Arc<Observed>| Arc::strong_count(kept) > 1 || kept.is_candidate();
            let observed = Arc::new(Observed::default());
            names.insert(election.clone(), observed.clone(), is_used, |forgotten| {
                *resigned = (*resigned).max(*forgotten.resigned.lock());
            });
            // It may be one of those, and old news of it still on their way.
            *observed.resigned.lock() = *resigned;
            observed
        };
        self.fresh.send_modify(|fresh| _ = fresh.elections.insert(election.clone()));
        observed
    }

    /// What this node stands for, each with its new number and its value.
    pub(crate) fn campaigns(&self, next: impl Fn() -> RequestId) -> Vec<Campaign> {
        let campaign = |(election, observed): (&ElectionName, &Arc<Observed>)| {
            let value = observed.candidacy.lock().value.clone()?;
            let request = next();
            *observed.request.lock() = request;
            Some(Campaign { election: election.clone(), observed: observed.clone(), request, value })
        };
        self.elections.lock().names.kept.iter().filter_map(campaign).collect()
    }

    /// A log, watched from now on for as long as somebody has what is returned.
    pub(crate) fn log(&self, log: &LogName) -> watch::Receiver<Bounds> {
        let bounds = {
            let mut logs = self.logs.lock();
            if let Some(bounds) = logs.kept.get(log) {
                return bounds.subscribe();
            }
            let (told, bounds) = watch::channel(None);
            logs.insert(log.clone(), told, |kept| kept.receiver_count() > 0, |_| {});
            bounds
        };
        self.fresh.send_modify(|fresh| _ = fresh.logs.insert(log.clone()));
        bounds
    }

    /// A request for a lock that is watched until [`release_hold`](Self::release_hold).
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

    /// The session is lost, and with it all its locks.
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
    /// This node stands for the election, or with another value than before.
    pub(crate) fn stand(&self, value: Bytes) {
        self.candidacy.lock().value = Some(value);
    }

    /// It does no more.
    pub(crate) fn stand_down(&self) {
        {
            let mut candidacy = self.candidacy.lock();
            if candidacy.value.take().is_some() {
                candidacy.ended = candidacy.ended.wrapping_add(1);
            }
        }
        // Who watches looks again.
        self.leader.send_modify(|_| {});
    }

    pub(crate) fn is_candidate(&self) -> bool {
        self.candidacy.lock().value.is_some()
    }

    /// Returns when this node does not stand for the election any more as it does at the call.
    pub(crate) fn stood_down(self: Arc<Self>) -> impl Future<Output = ()> + Send + 'static {
        let mut told = self.leader.subscribe();
        let ended = self.candidacy.lock().ended;
        async move {
            while self.is_candidate() && self.candidacy.lock().ended == ended {
                if told.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// The leader, if that is this node by its session, and it has not resigned since.
    pub(crate) fn own(&self, me: NodeId, session: SessionId) -> Option<Leader> {
        let own = |leader: &&Leader| {
            let is_own = leader.session == session && leader.owner == me;
            self.is_candidate() && is_own && leader.token > *self.resigned.lock()
        };
        self.leader.borrow().as_ref().filter(own).cloned()
    }

    /// Returns whether somebody else leads now.
    fn note(&self, at: LogIndex, leader: Option<Leader>) -> bool {
        let mut last = self.at.lock();
        // A new epoch begins at lower indices, and with other tokens.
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
