//! Detection of two processes that share a key, for example after cloning a disk. The older process wins.
//!
//! A node that was restarted or moved also reuses its key. To tell the cases apart, a mesh member that knows
//! another process with the same key admits the newcomer only if the other process no longer responds:
//!
//! ```text
//!   newcomer            member                    original process
//!      │───── HELLO ──────▶│ ───────── PING ──────────▶│
//!      │◀── DUPLICATE, at ─│ ◀──── acknowledgement ────│   (no response: the newcomer is admitted)
//!      │                                               │
//!      │───── HELLO, with its uptime ─────────────────▶│   the younger process goes on standby
//! ```
//!
//! A refusal by a member is not enough to put a process on standby. The original process must also prove that
//! it has the key. A process on standby closes its connections and neither dials nor accepts new ones, until
//! the original has been unreachable for a minute.
//!
//! If the two describe their [`Board`]s, the original wins regardless of its age, and a [`BoardCheck`] can refuse a clone even
//! while the original is off.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{NodeId, Timestamp, report};
use quinn::{Connection, ConnectionError};
use tokio::time::{sleep, timeout};

use super::attempt::Attempt;
use super::board::{Arrival, Board, BoardCheck, BoardVerdict};
use super::codes::ABANDONED;
use super::dial::DialTarget;
use super::hello::{HelloError, PeerHello, accept_hello, initiate_hello};
use super::link::Link;
use super::transport::Inner;
use crate::{CloseReason, PathKind, Refusal, TransportError};

/// How long to wait for a response when probing another process with the same key.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Uptimes that differ by less than this are considered equal, to allow for network delay. The process with
/// the lower instance number then wins.
const SAME_AGE: Duration = Duration::from_millis(500);
/// Interval at which a process on standby probes the original.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive failed probes after which a process leaves standby. These probes must take longer
/// than a restart of the original process.
const FAILED_PROBES_MAX: u32 = 6;
/// Time for which a refusal as a clone counts. A refused node asks again at least once a minute.
const CLONE_REFUSAL_LIFETIME: Duration = Duration::from_mins(3);
/// Maximum number of peers whose instance number is remembered.
const INSTANCES_MAX: usize = 4_096;

/// State for detecting processes that share a key.
#[derive(Debug)]
pub(crate) struct Duplicates {
    /// The time at which this process started serving.
    since: Timestamp,
    /// The address of the original process, while this one is on standby.
    original: Option<SocketAddr>,
    /// Whether a probe for a reported duplicate is in progress.
    is_probing: bool,
    /// The instance number of the last younger duplicate that was reported, to avoid repeated warnings.
    last_reported: Option<u64>,
    /// The instance number of each peer's most recently admitted process.
    instances: BTreeMap<NodeId, u64>,
    /// The last peer that has refused this process as a clone, and when.
    refused_as_clone: Option<(NodeId, Timestamp)>,
    pub(crate) check: Option<InstalledCheck>,
}

pub(crate) struct InstalledCheck(pub(crate) BoardCheck);

impl std::fmt::Debug for InstalledCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BoardCheck")
    }
}

impl Duplicates {
    pub(crate) const fn new(now: Timestamp) -> Self {
        Self {
            since: now,
            original: None,
            is_probing: false,
            last_reported: None,
            instances: BTreeMap::new(),
            refused_as_clone: None,
            check: None,
        }
    }

    /// Records the instance number of the process that was admitted as `peer`.
    pub(crate) fn admit(&mut self, peer: NodeId, instance: u64) {
        if self.instances.len() >= INSTANCES_MAX && !self.instances.contains_key(&peer) {
            self.instances.pop_first();
        }
        self.instances.insert(peer, instance);
        self.refused_as_clone.take_if(|(by, _)| *by == peer);
    }
}

impl Inner {
    /// Returns how long this process has been serving, or zero while it is on standby or is refused as a clone.
    pub(crate) fn age(&self) -> Duration {
        if self.refused_as_clone_by().is_some() {
            return Duration::ZERO;
        }
        let duplicates = self.duplicates.lock();
        match duplicates.original {
            Some(_) => Duration::ZERO,
            None => self.config.clock.now().since(duplicates.since),
        }
    }

    /// Returns the address of the original process, if this one is on standby.
    pub(crate) fn original(&self) -> Option<SocketAddr> {
        self.duplicates.lock().original
    }

    pub(crate) fn refused_as_clone_by(&self) -> Option<NodeId> {
        let (peer, at) = self.duplicates.lock().refused_as_clone?;
        (self.config.clock.now().since(at) < CLONE_REFUSAL_LIFETIME).then_some(peer)
    }

    pub(crate) fn note_refused_as_clone(&self, peer: NodeId) {
        self.duplicates.lock().refused_as_clone = Some((peer, self.config.clock.now()));
    }

    /// Decides about a peer's process at `from`. Without a check, only the original of a `rival` is preferred to it.
    pub(crate) fn judge(
        &self,
        peer: NodeId,
        theirs: &PeerHello,
        from: SocketAddr,
        rival: Option<&Board>,
    ) -> BoardVerdict {
        let check = self.duplicates.lock().check.as_ref().map(|check| check.0.clone());
        let address = Some(from).filter(|from| PathKind::of(*from) == PathKind::Direct);
        let arrival = Arrival { peer, board: &theirs.board, address, rival };
        match check.map_or(BoardVerdict::Undecided, |check| check(arrival)) {
            BoardVerdict::Undecided
                if !theirs.age.is_zero() && rival.is_some_and(|rival| theirs.board.is_ancestor_of(rival)) =>
            {
                BoardVerdict::Admit
            }
            verdict => verdict,
        }
    }

    /// Returns an error if this process is on standby or isolated.
    pub(crate) fn may_connect(&self) -> Result<(), TransportError> {
        if self.config.is_isolated {
            let refusal = Refusal::Policy("this node is isolated".into());
            return Err(TransportError::Refused { addr: self.paths.bound, refusal });
        }
        self.original().map_or(Ok(()), |at| Err(duplicate(at)))
    }

    /// Refuses a peer if it is a clone, or if another process with the same key is still responding.
    pub(crate) async fn refuse_duplicate(
        self: &Arc<Self>,
        peer: NodeId,
        theirs: &PeerHello,
        from: SocketAddr,
    ) -> Result<(), Refusal> {
        let linked = self.pool.lock().current(&peer);
        let other = match linked {
            Some(link) => Some(link),
            None => self.find_other(peer, theirs, from).await,
        };
        let rival = match other.filter(|other| other.peer.instance != theirs.instance) {
            Some(other) if other.answers(PROBE_TIMEOUT).await => Some(other),
            _ => None,
        };
        let verdict = self.judge(peer, theirs, from, rival.as_ref().map(|rival| &rival.peer.board));
        if let Some(refusal) = verdict.refusal() {
            return Err(refusal);
        }
        let Some(other) = rival.filter(|_| verdict == BoardVerdict::Undecided) else { return Ok(()) };
        let at = other.real_remote();
        tracing::info!(peer = %peer.short(), %from, %at, "refused a second process that uses this peer's key");
        Err(Refusal::Duplicate((other.path.kind == PathKind::Direct).then_some(at)))
    }

    /// Looks for another process with the key of `peer` by dialling the peer's other known addresses. Skips
    /// the search if the connecting process is the one that was admitted last.
    async fn find_other(
        self: &Arc<Self>,
        peer: NodeId,
        theirs: &PeerHello,
        from: SocketAddr,
    ) -> Option<Arc<Link>> {
        if self.duplicates.lock().instances.get(&peer) == Some(&theirs.instance) {
            return None;
        }
        let mut elsewhere = self.book.addrs(&peer);
        elsewhere.retain(|addr| !theirs.contact.addrs.contains(addr) && *addr != from);
        if elsewhere.is_empty() {
            return None;
        }
        timeout(PROBE_TIMEOUT, self.dial(DialTarget::Leg(peer), elsewhere)).await.ok()?.ok()
    }

    /// Probes `at` in the background. Called when a peer reports that a process at that address has this
    /// node's key.
    pub(crate) fn look_for_duplicate(self: &Arc<Self>, at: SocketAddr) {
        if std::mem::replace(&mut self.duplicates.lock().is_probing, true) {
            return;
        }
        let inner = self.clone();
        let probe = async move {
            inner.probe_duplicate(vec![at]).await;
            inner.duplicates.lock().is_probing = false;
        };
        self.tasks.spawn_on(boxed(probe), &self.runtime);
    }

    /// Probes a process that has this node's key. Returns a `Duplicate` refusal if the other process is
    /// older.
    pub(crate) async fn probe_duplicate(self: &Arc<Self>, mut addrs: Vec<SocketAddr>) -> TransportError {
        addrs.retain(|addr| !self.paths.is_own(addr));
        if addrs.is_empty() {
            return TransportError::Myself;
        }
        let met = async {
            match Attempt::new(self, Some(self.id())).race(addrs.clone()).await {
                Ok((connection, at)) => self.greet_own_key(&connection, at).await,
                Err(error) => error,
            }
        };
        let waited = self.config.handshake_timeout;
        timeout(waited, met).await.unwrap_or(TransportError::Unreachable { addrs, waited })
    }

    /// Runs the dialler's side of the hello with a listener that has this node's key. The listener may be
    /// this process or a duplicate.
    pub(crate) async fn greet_own_key(
        self: &Arc<Self>,
        connection: &Connection,
        at: SocketAddr,
    ) -> TransportError {
        let greeted =
            initiate_hello(connection, &self.local_hello(), &self.credentials.identity(), self.id()).await;
        let is_older = match &greeted {
            Err(HelloError::Refused(Refusal::Duplicate(_))) => true,
            // Older versions close the connection without comparing uptimes and never go on standby, so treat
            // the other process as the original.
            Err(HelloError::Connection(ConnectionError::ApplicationClosed(close))) => {
                close.error_code == ABANDONED.into()
            }
            _ => false,
        };
        connection.close(ABANDONED.into(), b"");
        if !is_older {
            return TransportError::Myself;
        }
        self.stand_by(at);
        duplicate(at)
    }

    /// Runs the listener's hello for a dialler with this node's key, and decides which process goes on
    /// standby.
    pub(crate) async fn receive_own_key(self: &Arc<Self>, connection: &Connection, from: SocketAddr) {
        let me = self.local_hello();
        let decide = |theirs: PeerHello| {
            let age = me.age;
            let instance = me.instance;
            let board = &self.config.board;
            async move {
                if theirs.instance == instance {
                    return Err(Refusal::Crossed);
                }
                if (Process { age: theirs.age, instance: theirs.instance, board: &theirs.board })
                    .is_older_than(Process { age, instance, board })
                {
                    self.stand_by(from);
                    return Err(Refusal::Crossed);
                }
                if self.duplicates.lock().last_reported.replace(theirs.instance) != Some(theirs.instance) {
                    let events = &self.config.events;
                    report!(
                        events,
                        Warn,
                        "key_shared",
                        "another process uses this node's key; it started later and is on standby",
                        from = from
                    );
                }
                Err(Refusal::Duplicate(None))
            }
        };
        let _ = accept_hello(connection, &me, &self.credentials.identity(), self.id(), decide).await;
    }

    /// Closes all connections and stays on standby until the original process is gone.
    fn stand_by(self: &Arc<Self>, at: SocketAddr) {
        if self.duplicates.lock().original.replace(at).is_some() {
            return;
        }
        report!(
            self.config.events,
            Error,
            "standing_by",
            "another process uses this node's key and started first, so this one stands by. If this machine is a copy of the other one, \
             stop the node here, remove its key file, and start it again to generate a new key",
            at = at
        );
        let links = self.pool.lock().every();
        links.iter().for_each(|link| link.close(CloseReason::Lost));
        let inner = self.clone();
        let wait = async move {
            tokio::select! {
                () = inner.until_original_gone() => {}
                () = inner.stopping.cancelled() => return,
            }
            let now = inner.config.clock.now();
            {
                let mut duplicates = inner.duplicates.lock();
                duplicates.original = None;
                duplicates.since = now;
            }
            report!(
                inner.config.events,
                Warn,
                "taking_over",
                "the other process with this node's key is gone; connecting again"
            );
        };
        self.tasks.spawn_on(boxed(wait), &self.runtime);
    }

    async fn until_original_gone(self: &Arc<Self>) {
        let mut failures = 0;
        while failures < FAILED_PROBES_MAX {
            sleep(PROBE_INTERVAL).await;
            let Some(at) = self.original() else { return };
            let is_there = matches!(
                self.probe_duplicate(vec![at]).await,
                TransportError::Refused { refusal: Refusal::Duplicate(_), .. }
            );
            failures = if is_there { 0 } else { failures + 1 };
        }
    }
}

/// One of the processes that share a key.
#[derive(Clone, Copy)]
struct Process<'a> {
    age: Duration,
    instance: u64,
    board: &'a Board,
}

impl Process<'_> {
    /// Returns whether this process takes precedence over `other`. A process on standby reports an age of
    /// zero and never does, even if `other` has just restarted.
    fn is_older_than(self, other: Self) -> bool {
        if self.age.is_zero() {
            return false;
        }
        if self.board.is_ancestor_of(other.board) {
            true
        } else if other.board.is_ancestor_of(self.board) {
            other.age.is_zero()
        } else if self.age.abs_diff(other.age) < SAME_AGE {
            self.instance < other.instance
        } else {
            self.age > other.age
        }
    }
}

fn duplicate(at: SocketAddr) -> TransportError {
    TransportError::Refused { addr: at, refusal: Refusal::Duplicate(Some(at)) }
}

#[cfg(test)]
#[path = "duplicate_test.rs"]
mod tests;
