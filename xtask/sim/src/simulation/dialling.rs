//! Link lifecycle: dialling, eviction and timeouts.

use macula_membership::MemberState;

use super::event::{DialPurpose, Event};
use super::{SWEEP_INTERVAL, Simulation};
use crate::faults::Partition;
use crate::{NodeIndex, NodeStatus};

/// One-way trips until the dialler has the peer's hello. The handshake and the hellos take two each, but the
/// first hello is sent with the end of the handshake.
const DIAL_MESSAGES: u32 = 3;

impl Simulation {
    /// Runs `purpose` over the link to `to`, dialling first if necessary.
    pub(super) fn connect(&mut self, from: NodeIndex, to: NodeIndex, purpose: DialPurpose) {
        if self.network.is_linked(from, to) {
            self.on_connected(from, to, purpose);
            return;
        }
        self.figures.dials += 1;
        let delay = (0..DIAL_MESSAGES).map(|_| self.network.stream_delay(self.now, from, to)).sum();
        let generation = self.nodes[from.as_usize()].generation;
        self.queue.push(self.now + delay, Event::Dialled { from, generation, to, purpose });
    }

    /// Connects every node to the relays that it considers alive, as the transport's reservations do.
    pub(crate) fn link_to_relays(&mut self) {
        for relay in NodeIndex::each(0..self.options.relays) {
            let id = self.nodes[relay.as_usize()].id();
            for node in self.living().into_iter().filter(|node| *node > relay) {
                let state = self.nodes[node.as_usize()].membership().and_then(|swim| swim.state_of(&id));
                if state.is_some_and(MemberState::is_present) && !self.network.is_linked(node, relay) {
                    self.connect(node, relay, DialPurpose::Probe);
                }
            }
        }
    }

    pub(super) fn on_dialled(
        &mut self,
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        purpose: DialPurpose,
    ) {
        if self.nodes[from.as_usize()].generation != generation {
            return;
        }
        let is_behind_nat = self.network.is_relay(from) && !self.network.is_relay(to);
        let answers = self.nodes[to.as_usize()].status == NodeStatus::Running
            && (!is_behind_nat || self.network.is_live(from, to))
            && self.network.is_open(self.now, from, to);
        self.trace.fold(self.now, from, 3, u64::from(answers));
        if !answers {
            let at = self.now + self.options.dial_timeout;
            self.queue.push(at, Event::DialFailed { from, generation, to, purpose });
            return;
        }
        if !self.network.is_live(from, to) {
            self.network.link(self.now, from, to);
            self.notify_link_up(to, from);
            self.notify_link_up(from, to);
            self.limit_links(to);
            self.limit_links(from);
        }
        self.on_connected(from, to, purpose);
    }

    pub(super) fn on_dial_failed(
        &mut self,
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        purpose: DialPurpose,
    ) {
        if self.nodes[from.as_usize()].generation != generation {
            return;
        }
        self.figures.dials_failed += 1;
        self.trace.fold(self.now, from, 4, to.0.into());
        let id = self.nodes[to.as_usize()].id();
        match purpose {
            DialPurpose::Probe => {
                self.swim_turn(from, |machine, now, out| machine.on_dial_failed(now, id, false, out));
            }
            DialPurpose::Sync => self.swim_turn(from, |machine, _, _| machine.on_sync_end(id, false)),
            DialPurpose::Join(_) => self.figures.exchanges_failed += 1,
            DialPurpose::Bootstrap(op) => self.bootstrap(from, op),
            // The request fails through its own timeout.
            DialPurpose::Ask(..) => {}
        }
    }

    fn on_connected(&mut self, from: NodeIndex, to: NodeIndex, purpose: DialPurpose) {
        let id = self.nodes[to.as_usize()].id();
        match purpose {
            DialPurpose::Probe => self.swim_turn(from, |machine, now, out| machine.on_link_up(now, id, out)),
            DialPurpose::Sync => self.begin_exchange(from, to, None),
            DialPurpose::Join(join) => self.begin_exchange(from, to, Some(join)),
            DialPurpose::Bootstrap(op) => self.bootstrap(from, op),
            DialPurpose::Ask(id, parcel) => self.send_request(from, to, id, *parcel),
        }
    }

    /// Closes the least recently used link if `node` exceeds its connection limit.
    fn limit_links(&mut self, node: NodeIndex) {
        let degree = self.network.degree(node);
        if degree > self.options.links_max
            && !self.network.is_relay(node)
            && let Some(peer) = self.network.least_used(node)
        {
            self.figures.links_evicted += 1;
            self.close(node, peer);
        }
        self.links_max = self.links_max.max(degree.min(self.options.links_max));
    }

    fn notify_link_up(&mut self, node: NodeIndex, peer: NodeIndex) {
        let contact = self.nodes[peer.as_usize()].contact.clone();
        let id = contact.id;
        self.swim_turn(node, |machine, now, out| machine.on_link_up(now, id, out));
        self.directory_turn(node, |directory, now, out| directory.peer_up(now, contact, out));
    }

    /// Handles a send over a half-open link. A running peer resets the link, while a dead one stays silent.
    pub(super) fn on_unknown_link(&mut self, from: NodeIndex, to: NodeIndex) {
        if self.nodes[to.as_usize()].status != NodeStatus::Running
            || !self.network.is_open(self.now, from, to)
        {
            return;
        }
        let back =
            self.network.stream_delay(self.now, from, to) + self.network.stream_delay(self.now, to, from);
        let generation = self.nodes[from.as_usize()].generation;
        self.queue.push(self.now + back, Event::LinkGone { node: from, generation, peer: to });
    }

    pub(super) fn on_link_gone(&mut self, node: NodeIndex, generation: u32, peer: NodeIndex) {
        if self.nodes[node.as_usize()].generation != generation || self.network.is_live(node, peer) {
            return;
        }
        self.trace.fold(self.now, node, 5, peer.0.into());
        self.network.forget(node, peer);
        let id = self.nodes[peer.as_usize()].id();
        self.swim_turn(node, |machine, now, _| machine.on_link_down(now, id));
    }

    pub(super) fn schedule_partition(&mut self, partition: Partition) {
        let at = partition.time.start + self.options.link_silence;
        self.queue.push(at, Event::Silence { partition });
    }

    /// Closes the links across `partition` if it is still active after the link timeout.
    pub(super) fn on_silence(&mut self, partition: &Partition) {
        if !partition.time.contains(&self.now) {
            return;
        }
        for (one, other) in self.network.across(partition) {
            self.close(one, other);
        }
    }

    pub(super) fn on_sweep(&mut self) {
        self.queue.push(self.now + SWEEP_INTERVAL, Event::Sweep);
        self.link_to_relays();
        if self.now.since_start() < self.options.link_idle {
            return;
        }
        let since = macula_proto::Timestamp::from_start(self.now.since_start() - self.options.link_idle);
        for (one, other) in self.network.idle(since) {
            // Reservations stay open. The relay has the lower index.
            if !self.network.is_relay(one) {
                self.close(one, other);
            }
        }
    }

    /// Closes a link and notifies both ends.
    fn close(&mut self, one: NodeIndex, other: NodeIndex) {
        for (node, peer) in [(one, other), (other, one)] {
            self.network.forget(node, peer);
            let generation = self.nodes[node.as_usize()].generation;
            self.queue.push(self.now, Event::LinkGone { node, generation, peer });
        }
    }
}
