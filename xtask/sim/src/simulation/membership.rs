//! The simulated driver of the membership state machine.

use macula_membership::{Effect, Effects, Event as Change, Machine, Member, Packet};
use macula_proto::{NodeId, Timestamp};

use super::Simulation;
use super::event::{DialPurpose, Event, Parcel};
use super::exchange::Join;
use crate::NodeIndex;
use crate::network::Delivery;
use crate::node::Layer;
use crate::observation::{Observation, ObservationKind};

impl Simulation {
    /// Runs `act` on the node's membership state machine and executes the resulting effects.
    pub(super) fn swim_turn(
        &mut self,
        node: NodeIndex,
        act: impl FnOnce(&mut Machine, Timestamp, &mut Effects),
    ) {
        let state = &mut self.nodes[node.as_usize()];
        let now = state.clock(self.now);
        let Some(machine) = state.swim.as_mut() else { return };
        let mut out = Effects::new();
        act(machine, now, &mut out);
        let queues = machine.queues();
        self.check_queues(node, &queues);
        for effect in out {
            self.perform(node, effect);
        }
        self.arm(node, Layer::Membership, self.now);
    }

    pub(super) fn on_packet(&mut self, from: NodeIndex, to: NodeIndex, parcel: &Parcel<Packet>) {
        if !self.network.is_live(from, to) {
            return;
        }
        self.trace.fold(self.now, to, 2, parcel.digest);
        if !self.liar_hears(from, to, &parcel.message) {
            return;
        }
        let sender = self.nodes[from.as_usize()].id();
        self.swim_turn(to, |machine, now, out| machine.on_packet(now, sender, &parcel.message, out));
    }

    fn perform(&mut self, node: NodeIndex, effect: Effect) {
        match effect {
            Effect::Send { to, packet } => {
                if let Some(to) = self.index.get(&to).copied()
                    && !self.withholds(node, &packet)
                {
                    self.send_packet(node, to, packet);
                }
            }
            Effect::Connect(contact) => self.connect_by_id(node, contact.id, DialPurpose::Probe),
            Effect::Sync(contact) => self.connect_by_id(node, contact.id, DialPurpose::Sync),
            Effect::RetrySeeds => {
                for seed in self.nodes[node.as_usize()].seeds.clone() {
                    self.connect(node, seed, DialPurpose::Join(Join::default()));
                }
            }
            Effect::Event(change) => self.on_change(node, &change),
            Effect::Departed => self.end(node),
            other => self.violate("effect", format!("unsupported effect {other:?}")),
        }
    }

    fn connect_by_id(&mut self, node: NodeIndex, to: NodeId, purpose: DialPurpose) {
        if let Some(to) = self.index.get(&to).copied() {
            self.connect(node, to, purpose);
        }
    }

    pub(super) fn send_packet(&mut self, from: NodeIndex, to: NodeIndex, packet: Packet) {
        let bytes = packet.wire_len();
        let parcel = self.pack(packet, bytes, |packet| {
            let frame = packet.to_frame().ok()?;
            let decoded = Packet::from_frame(&frame).ok().filter(|decoded| decoded.refused == 0)?;
            Some((frame.wire_len(), decoded.message))
        });
        let Some(parcel) = parcel else { return };
        self.figures.datagrams += 1;
        self.figures.datagram_bytes += parcel.bytes;
        self.network.count(self.now, from, to, parcel.bytes);
        let generation = self.nodes[from.as_usize()].generation;
        match self.network.datagram(self.now, from, to) {
            Delivery::Arrives { at, again } => {
                if let Some(again) = again {
                    self.figures.datagrams_doubled += 1;
                    self.queue.push(again, Event::Packet { from, to, parcel: parcel.clone() });
                }
                self.queue.push(at, Event::Packet { from, to, parcel });
            }
            Delivery::Lost => self.figures.datagrams_lost += 1,
            Delivery::NoLink => {
                self.figures.datagrams_lost += 1;
                self.queue.push(self.now, Event::LinkGone { node: from, generation, peer: to });
            }
            Delivery::HalfOpen => {
                self.figures.datagrams_lost += 1;
                self.on_unknown_link(from, to);
            }
        }
    }

    /// Passes a member's reachability to the observer's directory. Only meshes with relays publish it.
    pub(super) fn report_member(&mut self, observer: NodeIndex, member: &Member) {
        let Some(network) = member.network() else { return };
        self.directory_turn(observer, |directory, now, out| {
            if member.state.is_present() {
                directory.set_member(now, member.contact.clone(), Some(&network), out);
            } else {
                directory.remove_member(now, &member.id());
            }
        });
    }

    fn on_change(&mut self, observer: NodeIndex, change: &Change) {
        let member = change.member();
        let (Some(kind), Some(subject)) =
            (ObservationKind::of(change), self.index.get(&member.id()).copied())
        else {
            return;
        };
        match kind {
            ObservationKind::Suspected => self.figures.suspected += 1,
            ObservationKind::Refuted => self.figures.refuted += 1,
            ObservationKind::Confirmed => self.figures.confirmed += 1,
            ObservationKind::Joined | ObservationKind::Left | ObservationKind::Updated => {}
        }
        let observer_generation = self.nodes[observer.as_usize()].generation;
        let incarnation = member.incarnation;
        let observation =
            Observation { at: self.now, observer, observer_generation, subject, incarnation, kind };
        self.check(|invariant, world| invariant.on_observation(world, &observation));
        if let Some(observations) = &mut self.observations {
            observations.push(observation);
        }
        let id = member.id();
        let instance = member.instance;
        self.report_member(observer, member);
        match kind {
            ObservationKind::Confirmed | ObservationKind::Left => {
                self.directory_turn(observer, |directory, now, out| directory.peer_lost(now, &id, out));
            }
            ObservationKind::Joined => {
                self.directory_turn(observer, |directory, now, out| {
                    directory.set_peer_instance(now, &id, instance, out);
                    directory.peer_back(now, &id, out);
                });
            }
            ObservationKind::Updated => {
                self.directory_turn(observer, |directory, now, out| {
                    directory.set_peer_instance(now, &id, instance, out);
                });
            }
            ObservationKind::Suspected | ObservationKind::Refuted => {}
        }
    }
}
