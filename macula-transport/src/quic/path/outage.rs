//! Limits the cost of redialling while a private or metered node has no uplink.
//!
//! A handshake that gets no answer sends about 20 kB, and several layers retry one every few seconds. During an
//! outage, a dial therefore waits until its address has answered a probe of 45 bytes. Dials to live members
//! are never delayed, except to a lost relay that has yet to be declared dead.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Capabilities, NodeId, Reachability, Timestamp};
use tokio::time::sleep;

use super::packet::ANY_NODE;
use super::probe::Prober;
use super::verdicts::Distance;
use super::{PathKind, Paths};
use crate::quic::interfaces::is_global;
use crate::quic::link::Link;

/// Time without an uplink after which all dials are limited. Those to a lost relay are limited at once.
const GRACE: Duration = Duration::from_secs(20);

/// Time without an uplink after which a lost relay that ignores probes gets its first handshake.
const RELAY_HANDSHAKE_AFTER: Duration = Duration::from_secs(600);

/// The interval between attempts is this fraction of the outage so far, up to the limits below.
const OUTAGE_SHARE: u32 = 10;

const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(500);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(10);
const METERED_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Maximum interval between tunnels to one address, if the lost uplink was a tunnel and if it was not.
const TUNNEL_INTERVAL_MAX: Duration = Duration::from_secs(40);
const SPARE_TUNNEL_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Interval between probes of all addresses together that are unlikely to lead to a relay.
const OTHERS_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between probes of an address in the LAN. It may belong to another site that uses the same range.
const LAN_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between handshakes with an address that ignores probes. An older release answers only those that
/// name it, and it may have taken the expected node's place.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(4 * 3_600);

/// Replaces [`HANDSHAKE_INTERVAL`] for an address whose node is unknown, until this node has had an uplink.
const UNKNOWN_HANDSHAKE_INTERVAL_MAX: Duration = Duration::from_secs(45);

/// Maximum interval between handshakes with an unexpected node that answers probes. It may be a rebuilt server,
/// or belong to another mesh.
const STRANGER_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Time for which an address is dialled freely after it has answered.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

/// Time for which a dial to a returning relay's address lets a dial to its id go first, to save a second handshake.
const ADDRESS_DIAL_DELAY: Duration = Duration::from_millis(500);

/// Interval at which a waiting dial checks whether it may proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of tracked addresses. All are forgotten when it is exceeded.
const ADDRS_MAX: usize = 4_096;

/// The state of a node's uplink, and its attempts to restore it. Performs no I/O.
#[derive(Debug, Default)]
pub(super) struct Outage {
    is_metered: bool,
    /// Start of the current outage.
    since: Option<Timestamp>,
    /// The peers that formed the uplink when it last worked.
    uplink: Vec<NodeId>,
    /// Those of them that were relays, and are therefore known to answer probes, with their addresses.
    relays: Vec<(NodeId, SocketAddr)>,
    was_tunnelled: bool,
    /// Whether a higher layer has reported the uplink as lost.
    is_cut_off: bool,
    addrs: HashMap<SocketAddr, Attempts>,
    others_probed_at: Option<Timestamp>,
}

/// The latest attempts to reach one address.
#[derive(Debug, Default)]
struct Attempts {
    /// The node that was last expected there, for dials that know only the address.
    node: Option<NodeId>,
    probed_at: Option<Timestamp>,
    answered_at: Option<Timestamp>,
    handshake_at: Option<Timestamp>,
    tunnel_at: Option<Timestamp>,
    any_probed_at: Option<Timestamp>,
    any_answered_at: Option<Timestamp>,
}

impl Attempts {
    fn has_just_answered(&self, now: Timestamp) -> bool {
        self.answered_at.is_some_and(|at| now.since(at) < ANSWER_LIFETIME)
    }
}

/// The next step of a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Handshake,
    Probe(NodeId),
    /// Sends a probe that any node answers.
    ProbeAny,
    Wait,
}

impl Outage {
    pub(super) fn new(is_metered: bool) -> Self {
        Self { is_metered, ..Self::default() }
    }

    /// Lifts the limits, because the uplink works or this node's network has changed.
    pub(super) fn end(&mut self) {
        self.since = None;
        self.addrs.clear();
    }

    pub(super) fn set_lost_hubs(&mut self, hubs: Vec<NodeId>, was_tunnelled: bool) {
        self.is_cut_off = !hubs.is_empty();
        if self.uplink.is_empty() {
            self.uplink = hubs;
            self.was_tunnelled = was_tunnelled;
        }
    }

    /// Returns the duration of the outage, once it exceeds [`GRACE`].
    fn duration(&self, now: Timestamp) -> Option<Duration> {
        self.since.map(|since| now.since(since)).filter(|duration| *duration >= GRACE)
    }

    fn attempts(&mut self, addr: SocketAddr, expected: Option<NodeId>) -> &mut Attempts {
        if self.addrs.len() >= ADDRS_MAX && !self.addrs.contains_key(&addr) {
            self.addrs.clear();
        }
        let node = expected.or_else(|| self.node_at(addr));
        let attempts = self.addrs.entry(addr).or_default();
        attempts.node = node;
        attempts
    }

    /// Returns the node that a dial to `addr` is likely to be meant for, such as the server behind a seed.
    fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        let relay = || self.relays.iter().find(|(_, at)| *at == addr).map(|(id, _)| *id);
        self.addrs.get(&addr).and_then(|attempts| attempts.node).or_else(relay)
    }

    /// Returns whether a dial leads to a relay that this node has lost in the current outage.
    fn is_lost_relay(&self, addr: SocketAddr, expected: Option<NodeId>) -> bool {
        let node = expected.or_else(|| self.node_at(addr));
        self.since.is_some() && self.relays.iter().any(|(id, _)| Some(*id) == node)
    }

    /// Returns whether a relay may listen at `addr`. Private members have global IPv6 addresses too.
    fn may_be_relay(&self, addr: SocketAddr, node: Option<NodeId>) -> bool {
        addr.is_ipv4() && is_global(addr.ip()) || node.is_none_or(|node| self.uplink.contains(&node))
    }

    fn next_step(&mut self, addr: SocketAddr, expected: Option<NodeId>, now: Timestamp) -> Step {
        let Some(duration) = self.since.map(|since| now.since(since)) else { return Step::Handshake };
        let node = self.attempts(addr, expected).node;
        let was_relay = self.is_lost_relay(addr, node);
        if duration < GRACE && !was_relay {
            return Step::Handshake;
        }
        let interval = duration / OUTAGE_SHARE;
        let interval_max = if self.is_metered { METERED_PROBE_INTERVAL_MAX } else { PROBE_INTERVAL_MAX };
        let probe_interval = interval.clamp(PROBE_INTERVAL_MIN, interval_max);
        let may_be_relay = self.may_be_relay(addr, node);
        let may_ignore_probes = may_be_relay && (!was_relay || duration >= RELAY_HANDSHAKE_AFTER);
        let handshake_interval = match node {
            None if self.uplink.is_empty() => interval.min(UNKNOWN_HANDSHAKE_INTERVAL_MAX),
            _ => HANDSHAKE_INTERVAL,
        };
        let attempts = self.attempts(addr, expected);
        if attempts.has_just_answered(now)
            || may_ignore_probes && take_turn(&mut attempts.handshake_at, handshake_interval, now)
        {
            return Step::Handshake;
        }
        let stranger_interval = interval.min(STRANGER_INTERVAL_MAX);
        let accepts_any = expected.is_none()
            && attempts.any_answered_at.is_none_or(|at| now.since(at) >= stranger_interval);
        if accepts_any && take_turn(&mut attempts.any_probed_at, probe_interval, now) {
            return Step::ProbeAny;
        }
        let Some(node) = node else { return Step::Wait };
        let is_due = if may_be_relay {
            take_turn(&mut attempts.probed_at, probe_interval, now)
        } else {
            take_turn(&mut self.others_probed_at, OTHERS_INTERVAL, now)
        };
        if is_due { Step::Probe(node) } else { Step::Wait }
    }

    /// Like [`next_step`](Self::next_step), for an address in the LAN.
    fn next_lan_step(&mut self, addr: SocketAddr, expected: Option<NodeId>, now: Timestamp) -> Step {
        let Some(node) = expected.filter(|_| self.duration(now).is_some()) else { return Step::Handshake };
        if self.attempts(addr, expected).has_just_answered(now) {
            return Step::Handshake;
        }
        let is_due = take_turn(&mut self.attempts(addr, expected).probed_at, LAN_PROBE_INTERVAL, now);
        if is_due { Step::Probe(node) } else { Step::Wait }
    }

    fn may_tunnel(&mut self, addr: SocketAddr, expected: Option<NodeId>, now: Timestamp) -> bool {
        let Some(duration) = self.duration(now) else { return true };
        // A node that has never had an uplink may be in a network that blocks UDP.
        let needs_tunnel = self.was_tunnelled || self.uplink.is_empty();
        let interval_max = if needs_tunnel { TUNNEL_INTERVAL_MAX } else { SPARE_TUNNEL_INTERVAL_MAX };
        let interval = (duration / OUTAGE_SHARE).min(interval_max);
        self.may_be_relay(addr, expected)
            && take_turn(&mut self.attempts(addr, expected).tunnel_at, interval, now)
    }
}

/// Sets `last` to `now` and returns `true`, unless it is more recent than `interval`.
fn take_turn(last: &mut Option<Timestamp>, interval: Duration, now: Timestamp) -> bool {
    let is_due = last.is_none_or(|last| now.since(last) >= interval);
    if is_due {
        *last = Some(now);
    }
    is_due
}

impl Paths {
    /// Records whether any of `links` leads to a peer outside the LAN that is not private.
    pub(crate) fn review_uplink(&self, links: impl FnOnce() -> Vec<Arc<Link>>, now: Timestamp) {
        let is_private = self.verdicts.lock().conclusion().reachability == Reachability::Private;
        let is_cut_off = self.outage.lock().is_cut_off;
        if !is_private && !is_cut_off && !self.config.is_metered {
            return self.outage.lock().end();
        }
        let is_uplink = |link: &&Arc<Link>| {
            link.path.kind != PathKind::Relayed
                && self.distance_to(link) > Distance::OnLink
                && !self.is_private_member(link.id)
        };
        let links = links();
        let uplinks: Vec<_> = links.iter().filter(is_uplink).collect();
        let mut outage = self.outage.lock();
        if uplinks.is_empty() {
            outage.since.get_or_insert(now);
            return;
        }
        outage.end();
        outage.uplink = uplinks.iter().map(|link| link.id).collect();
        let relays = uplinks.iter().filter(|link| link.peer.capabilities.contains(Capabilities::RELAY));
        outage.relays = relays.map(|link| (link.id, link.path.first_hop)).collect();
        outage.was_tunnelled = uplinks.iter().any(|link| link.path.kind == PathKind::Tunnelled);
    }

    /// Waits until a handshake with `addr` is worth its cost. The caller must apply a timeout.
    pub(crate) async fn wait_until_dialable(&self, addr: SocketAddr, expected: Option<NodeId>) {
        self.wait_for_answer(addr, expected).await;
        if expected.is_none() && self.outage.lock().is_lost_relay(addr, None) {
            sleep(ADDRESS_DIAL_DELAY).await;
        }
    }

    async fn wait_for_answer(&self, addr: SocketAddr, expected: Option<NodeId>) {
        let is_in_lan = self.advertised_addrs.read().interfaces.is_on_link(addr.ip());
        let next_step = if is_in_lan { Outage::next_lan_step } else { Outage::next_step };
        let probe = |to| {
            let prober = Prober::new(&self.socket, to, rand::random());
            prober.send(addr);
            Some(prober)
        };
        let is_answered =
            |prober: &mut Option<Prober<'_>>| prober.as_mut().is_some_and(|it| it.answers.try_recv().is_ok());
        let mut prober = None;
        let mut any_prober = None;
        while !self.is_always_dialable(addr, expected) || self.outage.lock().is_lost_relay(addr, expected) {
            let step = next_step(&mut self.outage.lock(), addr, expected, self.config.clock.now());
            match step {
                Step::Handshake => return,
                Step::Probe(node) => prober = probe(node.into()),
                Step::ProbeAny => any_prober = probe(ANY_NODE),
                Step::Wait => {}
            }
            sleep(POLL_INTERVAL).await;
            let now = self.config.clock.now();
            if is_answered(&mut prober) {
                self.outage.lock().attempts(addr, expected).answered_at = Some(now);
                return;
            }
            if is_answered(&mut any_prober) {
                self.outage.lock().attempts(addr, expected).any_answered_at = Some(now);
                return;
            }
        }
    }

    /// Lets peers find that this node is gone, although its connections are still draining.
    pub(crate) fn begin_shutdown(&self) {
        self.socket.begin_shutdown();
    }

    /// Returns whether the uplink is down, and needed no tunnel when it last worked.
    pub(crate) fn has_lost_direct_uplink(&self) -> bool {
        let outage = self.outage.lock();
        outage.since.is_some() && !outage.uplink.is_empty() && !outage.was_tunnelled
    }

    /// Returns whether a tunnel to `addr` may be opened now, and counts it if so.
    pub(crate) fn may_tunnel(&self, addr: SocketAddr, expected: Option<NodeId>) -> bool {
        self.is_always_dialable(addr, expected)
            || self.outage.lock().may_tunnel(addr, expected, self.config.clock.now())
    }

    fn is_always_dialable(&self, addr: SocketAddr, expected: Option<NodeId>) -> bool {
        let is_member = expected.is_some_and(|id| self.members.lock().resolve(id.into()).is_some());
        is_member || addr.ip().is_loopback()
    }
}

#[cfg(test)]
#[path = "outage_test.rs"]
mod tests;
