//! Two processes with one key, as on a machine that was made from a copy of another one's disk. Who was there first is served.
//!
//! A node that was restarted, or started anew elsewhere, has its old key, too. So a peer whose key this node knows from
//! another process is let in only if that one does not answer any more:
//!
//! ```text
//!   newcomer            member                    the process that was there first
//!      │───── HELLO ──────▶│ ───────── PING ──────────▶│
//!      │◀── DUPLICATE, at ─│ ◀──── acknowledgement ────│   (silence: the newcomer is welcome)
//!      │                                               │
//!      │───── HELLO, with how long it runs ───────────▶│   the younger of the two stands by
//! ```
//!
//! A member's word alone silences nobody: only a process that proves the key does. Whoever stands by closes its connections,
//! makes and takes no others, and comes back when the other one was silent for a minute.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp, report};
use quinn::{Connection, ConnectionError};
use tokio::time::{sleep, timeout};

use super::codes::ABANDONED;
use super::hello::{Acquaintance, HelloError, introduce, receive_introduction};
use super::link::Link;
use super::transport::Inner;
use crate::{CloseReason, Refusal, TransportError};

/// How long a process may take to show that it lives.
const PATIENCE: Duration = Duration::from_secs(1);
/// Of two processes whose ages differ by less, the one with the lower instance counts as the elder: their hellos take a moment.
const SAME_AGE: Duration = Duration::from_millis(500);
/// How often a process that stands by looks whether the other one is still there.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// After so many looks in vain it is gone; a restart must not take so long.
const LOOKS_IN_VAIN: u32 = 6;
/// Peers whose process is remembered.
const INSTANCES_MAX: usize = 4_096;

/// What a node knows of processes that share a key.
#[derive(Debug)]
pub(crate) struct Duplicates {
    /// Since when this process serves.
    since: Timestamp,
    /// Where the process is for which this one stands by.
    elder: Option<SocketAddr>,
    /// It is being looked for.
    is_looking: bool,
    /// The younger process that the log last spoke of.
    told: Option<u64>,
    /// Which process of each peer was let in last.
    instances: BTreeMap<NodeId, u64>,
}

impl Duplicates {
    pub(crate) const fn new(now: Timestamp) -> Self {
        Self { since: now, elder: None, is_looking: false, told: None, instances: BTreeMap::new() }
    }

    /// This process of the peer is let in.
    pub(crate) fn admit(&mut self, peer: NodeId, instance: u64) {
        if self.instances.len() >= INSTANCES_MAX && !self.instances.contains_key(&peer) {
            self.instances.pop_first();
        }
        self.instances.insert(peer, instance);
    }
}

impl Inner {
    /// For how long this process has served: not at all while it stands by.
    pub(crate) fn age(&self) -> Duration {
        let duplicates = self.duplicates.lock();
        match duplicates.elder {
            Some(_) => Duration::ZERO,
            None => self.config.clock.now().since(duplicates.since),
        }
    }

    /// Where the process is for which this one stands by, if it does.
    pub(crate) fn elder(&self) -> Option<SocketAddr> {
        self.duplicates.lock().elder
    }

    /// The error of everything that needs a connection while this process stands by.
    pub(crate) fn may_connect(&self) -> Result<(), TransportError> {
        self.elder().map_or(Ok(()), |at| Err(duplicate(at)))
    }

    /// Refuses a peer if another process with its key is there, and answers.
    pub(crate) async fn refuse_duplicate(
        self: &Arc<Self>,
        peer: NodeId,
        theirs: &Acquaintance,
        from: SocketAddr,
    ) -> Result<(), Refusal> {
        let linked = self.pool.lock().current(&peer);
        let other = match linked {
            Some(link) => Some(link),
            None => self.find_other(peer, theirs, from).await,
        };
        let Some(other) = other.filter(|other| other.peer.instance != theirs.instance) else { return Ok(()) };
        if !other.answers(PATIENCE).await {
            return Ok(());
        }
        let at = other.remote();
        tracing::info!(peer = %peer.short(), %from, %at, "refused a second process that uses this peer's key");
        Err(Refusal::Duplicate(Some(at)))
    }

    /// Looks for a peer at the other addresses where it is known to have been, unless it is the process that was let in last.
    async fn find_other(
        self: &Arc<Self>,
        peer: NodeId,
        theirs: &Acquaintance,
        from: SocketAddr,
    ) -> Option<Arc<Link>> {
        if self.duplicates.lock().instances.get(&peer) == Some(&theirs.instance) {
            return None;
        }
        let mut elsewhere = self.addresses_of(&peer);
        elsewhere.retain(|addr| !theirs.contact.addrs.contains(addr) && *addr != from);
        if elsewhere.is_empty() {
            return None;
        }
        timeout(PATIENCE, self.link_at(peer, elsewhere)).await.ok()?.ok()
    }

    /// A peer refused this node because of another process with its key, which is said to be at an address.
    pub(crate) fn look_for_duplicate(self: &Arc<Self>, at: SocketAddr) {
        if std::mem::replace(&mut self.duplicates.lock().is_looking, true) {
            return;
        }
        let inner = self.clone();
        let look = async move {
            inner.meet(vec![at]).await;
            inner.duplicates.lock().is_looking = false;
        };
        self.tasks.spawn_on(look, &self.runtime);
    }

    /// Goes to see a process with this node's key. The error says whether there is one that was there first.
    pub(crate) async fn meet(self: &Arc<Self>, mut addrs: Vec<SocketAddr>) -> TransportError {
        addrs.retain(|addr| !self.is_own(addr));
        if addrs.is_empty() {
            return TransportError::Myself;
        }
        let met = async {
            match self.race(addrs.clone(), Some(self.id())).await {
                Ok((connection, at)) => self.greet_own_key(&connection, at).await,
                Err(error) => error,
            }
        };
        let waited = self.config.handshake_timeout;
        timeout(waited, met).await.unwrap_or(TransportError::Unreachable { addrs, waited })
    }

    /// This node dialled somebody with its own key: itself, or another process.
    pub(crate) async fn greet_own_key(
        self: &Arc<Self>,
        connection: &Connection,
        at: SocketAddr,
    ) -> TransportError {
        let greeted =
            introduce(connection, &self.introduction(), &self.credentials.identity(), self.id()).await;
        let is_elder = match &greeted {
            Err(HelloError::Refused(Refusal::Duplicate(_))) => true,
            // A version that does not compare ends the connection, and would not stand by.
            Err(HelloError::Connection(ConnectionError::ApplicationClosed(close))) => {
                close.error_code == ABANDONED.into()
            }
            _ => false,
        };
        connection.close(ABANDONED.into(), b"");
        if !is_elder {
            return TransportError::Myself;
        }
        self.stand_by(at);
        duplicate(at)
    }

    /// The other side of it. The listener decides, by what both hellos say.
    pub(crate) async fn receive_own_key(self: &Arc<Self>, connection: &Connection, from: SocketAddr) {
        let me = self.introduction();
        let judge = |theirs: Acquaintance| {
            let age = me.age;
            let instance = me.instance;
            async move {
                if theirs.instance == instance {
                    return Err(Refusal::Crossed);
                }
                if is_elder((theirs.age, theirs.instance), (age, instance)) {
                    self.stand_by(from);
                    return Err(Refusal::Crossed);
                }
                if self.duplicates.lock().told.replace(theirs.instance) != Some(theirs.instance) {
                    let events = &self.config.events;
                    report!(
                        events,
                        Warn,
                        "key_shared",
                        "another process uses this node's key; it started later, and stands by",
                        from = from
                    );
                }
                Err(Refusal::Duplicate(None))
            }
        };
        let _ = receive_introduction(connection, &me, &self.credentials.identity(), self.id(), judge).await;
    }

    /// Gives way to a process that was there first, until it is gone.
    fn stand_by(self: &Arc<Self>, at: SocketAddr) {
        if self.duplicates.lock().elder.replace(at).is_some() {
            return;
        }
        report!(
            self.config.events,
            Error,
            "standing_by",
            "another process uses this node's key and started first, so this one stands by. If this machine is a copy of the other one, \
             stop the node here, remove its key file, and start it again: it then makes a key of its own",
            at = at
        );
        let links = self.pool.lock().every();
        links.iter().for_each(|link| link.close(CloseReason::Lost));
        let inner = self.clone();
        let wait = async move {
            tokio::select! {
                () = inner.elder_gone() => {}
                () = inner.stopping.cancelled() => return,
            }
            let now = inner.config.clock.now();
            {
                let mut duplicates = inner.duplicates.lock();
                (duplicates.elder, duplicates.since) = (None, now);
            }
            report!(
                inner.config.events,
                Warn,
                "taking_over",
                "the other process with this node's key is gone; connecting again"
            );
        };
        self.tasks.spawn_on(wait, &self.runtime);
    }

    async fn elder_gone(self: &Arc<Self>) {
        let mut in_vain = 0;
        while in_vain < LOOKS_IN_VAIN {
            sleep(LOOK_INTERVAL).await;
            let Some(at) = self.elder() else { return };
            let is_there = matches!(
                self.meet(vec![at]).await,
                TransportError::Refused { refusal: Refusal::Duplicate(_), .. }
            );
            in_vain = if is_there { 0 } else { in_vain + 1 };
        }
    }
}

/// Whether the first of two processes, each given by age and instance, was there first. One that does not serve was not, even if
/// the other one was only just restarted.
fn is_elder(one: (Duration, u64), other: (Duration, u64)) -> bool {
    if one.0.is_zero() {
        return false;
    }
    if one.0.abs_diff(other.0) < SAME_AGE { one.1 < other.1 } else { one.0 > other.0 }
}

fn duplicate(at: SocketAddr) -> TransportError {
    TransportError::Refused { addr: at, refusal: Refusal::Duplicate(Some(at)) }
}

#[cfg(test)]
#[path = "duplicate_test.rs"]
mod tests;
