//! Connects the [`Timeline`] to the node's clocks and to its log.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Clock, NodeId, PublicationTime, UnixMillis};
use macula_pubsub::Scope;
use parking_lot::{Mutex, MutexGuard};

use crate::store::{Entry, Ledger, TIMELINE_KEY};
use crate::timeline::{
    ClockTrust, PLAUSIBLE_MIN, PeerClock, Reading, Recipient, TOLERANCE_MS, Timeline, WallClock, difference,
};
use crate::{DurableConfig, Visibility};

/// Number of milliseconds by which a clock must change for its peers to follow. Any such step may settle a dispute.
const STEP_MIN_MS: u64 = TOLERANCE_MS.unsigned_abs();
/// Number of milliseconds by which two clocks must differ for one of them to count as wrong.
const SKEW_MIN_MS: u64 = 30_000;
/// Time that the clock reading in a digest is assumed to take at most to arrive.
const DIGEST_DELAY_MAX: Duration = Duration::from_secs(10);

/// A node's clock, compared with those of the connected peers that trust theirs.
#[derive(Clone, Copy)]
pub struct MeshClock<'a>(pub(crate) &'a MessageClock);

impl MeshClock<'_> {
    /// Returns whether the system clock shows a date that can be right.
    pub fn is_set(self) -> bool {
        self.0.read().wall.0 >= PLAUSIBLE_MIN
    }

    /// Returns whether most peers that trust their clocks confirm that the system clock is not behind.
    pub fn is_caught_up(self) -> bool {
        let peers = self.0.peers();
        2 * peers.leads.values().filter(|lead| **lead <= TOLERANCE_MS).count() > peers.leads.len()
    }

    /// Returns a peer and the milliseconds by which its clock is ahead of the system clock, if most peers disagree with that.
    pub fn skew(self) -> Option<(NodeId, i64)> {
        let peers = self.0.peers();
        let mut skewed = peers.leads.iter().filter(|(_, lead)| lead.unsigned_abs() >= SKEW_MIN_MS);
        let is_majority = 2 * skewed.clone().count() > peers.leads.len();
        skewed.next().filter(|_| is_majority).map(|(peer, lead)| (*peer, *lead))
    }
}

impl fmt::Debug for MeshClock<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MeshClock").field("skew", &self.skew()).finish()
    }
}

/// The source of the times of publication.
pub(crate) struct MessageClock {
    timer: Arc<dyn Clock>,
    wall: Option<Arc<dyn WallClock>>,
    sites: Arc<dyn Visibility>,
    scope: Option<Arc<Scope>>,
    /// Locked after the ledger.
    timeline: Mutex<Timeline>,
    /// Locked after the timeline.
    peers: Mutex<PeerClocks>,
}

/// The state of the exchange of clock readings with peers.
#[derive(Default)]
struct PeerClocks {
    /// Milliseconds by which each connected peer's trusted clock is ahead of the system clock.
    leads: BTreeMap<NodeId, i64>,
    /// The peer whose clock was compared last.
    source: Option<NodeId>,
    /// The peer that can withdraw the confirmation of this node's clock.
    witness: Option<NodeId>,
    /// Milliseconds by which the system clock was ahead of the timer at the last reading.
    wall_lead: i64,
    /// Whether the system clock has been set since the peers were last told.
    has_stepped: bool,
    /// Whether it was trusted then.
    was_trusted: bool,
}

impl PeerClocks {
    fn record(&mut self, peer: NodeId, clock: PeerClock) {
        let (low, high) = clock.leads();
        let low = low.saturating_sub(self.wall_lead);
        let high = high.saturating_sub(self.wall_lead);
        let lead = self.leads.entry(peer).or_default();
        if lead.abs_diff((*lead).clamp(low, high)) >= TOLERANCE_MS.unsigned_abs() {
            *lead = low;
        }
    }
}

impl MessageClock {
    pub(crate) fn load(timer: Arc<dyn Clock>, config: &DurableConfig, stored: &[u8], run: u64) -> Self {
        let wall = config.wall_clock.clone();
        let sites = config.visibility.clone();
        let scope = config.scope.clone();
        let trust = wall.as_ref().map_or(ClockTrust::Likely, |wall| wall.trust());
        let now = read(&*timer, wall.as_deref());
        let timeline = Timeline::new(stored, run, now, trust);
        let peers = PeerClocks {
            wall_lead: difference(now.wall, now.timer),
            was_trusted: timeline.reference(now.timer).is_some(),
            ..PeerClocks::default()
        };
        Self { timer, wall, sites, scope, timeline: Mutex::new(timeline), peers: Mutex::new(peers) }
    }

    /// Returns the [`stored_at`](Entry::stored_at) of new entries, and logs what is needed to date them.
    pub(crate) fn stamp(&self, ledger: &mut Ledger) -> UnixMillis {
        let (mut timeline, timer) = self.advance();
        if let Some(encoded) =
            timeline.take_change(timer, || ledger.readers().any(|(_, it)| !it.is_drained()))
        {
            ledger.set_metadata(TIMELINE_KEY, encoded);
        }
        timer
    }

    /// Logs any new correction for the entries of this run.
    pub(crate) fn tick(&self, ledger: &mut Ledger) {
        let is_in_use = self.advance().0.is_in_use();
        if is_in_use {
            self.stamp(ledger);
        }
    }

    pub(crate) fn refresh_trust(&self) {
        if let Some(trust) = self.wall.as_ref().map(|wall| wall.trust()) {
            self.advance().0.set_trust(trust);
        }
    }

    pub(crate) fn now(&self) -> PublicationTime {
        let (timeline, timer) = self.advance();
        timeline.now(timer)
    }

    /// Returns this node's clock for its peers in Unix milliseconds, or 0 if it is not trusted.
    pub(crate) fn reference(&self) -> u64 {
        let (timeline, timer) = self.advance();
        timeline.reference(timer).unwrap_or_default().0
    }

    /// Interprets a peer's [reference](Self::reference) in the reply to a request that was sent `round_trip` ago.
    pub(crate) fn read_reply(&self, reference: u64, round_trip: Duration) -> Option<PeerClock> {
        (reference > 0).then(|| PeerClock::replied(self.timer.unix(), UnixMillis(reference), round_trip))
    }

    /// Interprets the reference in a digest. Its delay is unknown, but at most `connection_age`.
    pub(crate) fn read_digest(&self, reference: u64, connection_age: Duration) -> Option<PeerClock> {
        let clock = PeerClock::new(self.timer.unix(), UnixMillis(reference), DIGEST_DELAY_MAX);
        (reference > 0).then(|| clock.on_connection(connection_age))
    }

    /// Lets a peer withdraw the confirmation of this node's clock, even if another one has given it.
    pub(crate) fn defer_to(&self, peer: NodeId) {
        if !self.is_other_site(&peer) {
            self.peers.lock().witness = Some(peer);
        }
    }

    /// Compares clocks with a peer. `None` means that it does not trust its own.
    pub(crate) fn compare(&self, peer: NodeId, clock: Option<PeerClock>) {
        let clock = clock.map(|it| it.subordinate(self.scope.is_none() && self.sites.is_site(&peer)));
        let (mut timeline, _) = self.advance();
        let mut peers = self.peers();
        let Some(clock) = clock else {
            let was_connected = peers.leads.remove(&peer).is_some();
            if peers.source == Some(peer) {
                // After a restart, it is unknown whether the peer's clock was wrong before or is wrong now.
                if was_connected { timeline.withdraw_confirmation() } else { timeline.doubt() }
            }
            return;
        };
        peers.record(peer, clock);
        if self.is_other_site(&peer) {
            return;
        }
        peers.source = Some(peer);
        if peers.witness == Some(peer) {
            timeline.reconsider(clock);
        }
        let was_confirmed = timeline.is_confirmed();
        timeline.compare(clock);
        if !was_confirmed {
            peers.witness = Some(peer);
            if timeline.is_confirmed() {
                // A reading's delay may have cancelled a difference. The changed lead makes the streams compare again.
                peers.record(peer, clock.without_delay());
            }
        }
    }

    /// Like [`compare`](Self::compare), but a node that goes by the clock of another connected peer continues to do so. A board
    /// also prefers the time that it has from an absent server to that of another board.
    pub(crate) fn observe(&self, peer: NodeId, clock: Option<PeerClock>) {
        if let Some(clock) = clock {
            let (timeline, _) = self.advance();
            let mut peers = self.peers();
            let is_preferred = |source: NodeId| {
                peers.leads.contains_key(&source) || (self.is_in_scope(&peer) && !self.is_in_scope(&source))
            };
            let has_source = peers.source.is_some_and(|source| source != peer && is_preferred(source));
            if has_source && timeline.is_borrowed() && !timeline.is_vindicated_by(clock) {
                return peers.record(peer, clock);
            }
        }
        self.compare(peer, clock);
    }

    fn is_in_scope(&self, peer: &NodeId) -> bool {
        self.scope.as_ref().is_some_and(|scope| scope.has_member(peer))
    }

    /// Returns whether this node and `peer` are different sites, neither of which may date the other's messages.
    fn is_other_site(&self, peer: &NodeId) -> bool {
        self.scope.is_some() && !self.is_in_scope(peer) && self.sites.is_site(peer)
    }

    /// Returns the milliseconds by which a peer's trusted clock is ahead. The value changes only if a clock does.
    pub(crate) fn lead_of(&self, peer: &NodeId) -> Option<i64> {
        self.peers().leads.get(peer).copied()
    }

    pub(crate) fn forget(&self, peer: &NodeId) {
        self.peers.lock().leads.remove(peer);
    }

    /// Returns whether the [reference](Self::reference) has jumped, appeared or gone since the last call.
    pub(crate) fn take_news(&self) -> bool {
        let is_trusted = self.reference() > 0;
        let mut peers = self.peers();
        let has_stepped = std::mem::take(&mut peers.has_stepped);
        std::mem::replace(&mut peers.was_trusted, is_trusted) != is_trusted || (has_stepped && is_trusted)
    }

    /// Locks the peers' clocks, and adjusts their leads if the system clock has been set.
    fn peers(&self) -> MutexGuard<'_, PeerClocks> {
        let mut peers = self.peers.lock();
        let now = self.read();
        let wall_lead = difference(now.wall, now.timer);
        let step = wall_lead.saturating_sub(std::mem::replace(&mut peers.wall_lead, wall_lead));
        if step.unsigned_abs() >= STEP_MIN_MS {
            peers.has_stepped = true;
            peers.leads.values_mut().for_each(|lead| *lead = lead.saturating_sub(step));
        }
        peers
    }

    fn read(&self) -> Reading {
        read(&*self.timer, self.wall.as_deref())
    }

    /// Dates an entry whose message has no time. For one from an older release, only the arrival is known.
    pub(crate) fn date(&self, entry: &Entry, recipient: Recipient) -> PublicationTime {
        let time = self.timeline.lock().date(entry.run, UnixMillis(entry.stored_at), recipient);
        if entry.origin.is_some() { PublicationTime::uncertain(time.at) } else { time }
    }

    /// Returns the time since this node stored an entry. Only across a restart does that depend on the system clock.
    pub(crate) fn age(&self, entry: &Entry) -> Duration {
        let (timeline, timer) = self.advance();
        timeline.elapsed(entry.run, UnixMillis(entry.stored_at), timer)
    }

    fn advance(&self) -> (MutexGuard<'_, Timeline>, UnixMillis) {
        let mut timeline = self.timeline.lock();
        let now = self.read();
        timeline.advance(now);
        (timeline, now.timer)
    }
}

fn read(timer: &dyn Clock, wall: Option<&dyn WallClock>) -> Reading {
    let timer = timer.unix();
    Reading { timer, wall: wall.map_or(timer, WallClock::now) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_digest_that_seems_to_settle_a_dispute_causes_another_comparison() {
        let timer: Arc<dyn Clock> =
            Arc::new(macula_transport::TokioClock::starting_at(UnixMillis(PLAUSIBLE_MIN)));
        let clock = MessageClock::load(timer.clone(), &DurableConfig::default(), &[], 1);
        let server = NodeId::from_bytes([1; 32]);
        let reply = || clock.compare(server, clock.read_reply(timer.unix().0 + 8_000, Duration::ZERO));
        reply();
        let lead = clock.lead_of(&server);
        clock.observe(server, clock.read_digest(timer.unix().0, Duration::MAX));
        assert_ne!(clock.lead_of(&server), lead);
        reply();
        assert!(clock.now().is_uncertain);
    }
}
