//! Malicious members, which run the normal state machine and send forged updates in addition.

use std::sync::Arc;
use std::time::Duration;

use macula_membership::{
    Accusation, Effect, Effects, Incarnation, Machine, Packet, PacketKind, Tags, Update,
};
use macula_proto::{NodeId, Signer as _};
use rand::{Rng as _, RngExt as _};

use super::Simulation;
use super::event::Event;
use crate::NodeIndex;
use crate::node::Liar;
use crate::signing::CheapSigner;

/// Interval between attack rounds.
const PAUSE: Duration = Duration::from_millis(100);

/// Number of accusations that fit in one packet.
const ACCUSATIONS_PER_PACKET: usize = 7;

/// Seed for the keys of accusers that are not members.
const STRANGERS: u64 = u64::MAX;

/// Maximum number of received updates that an attacker stores for replay.
const REPLAYABLE_MAX: usize = 64;

/// Number of updates replayed per round.
const REPEATED: usize = 2;

/// An attacker's initial incarnation, near the maximum but with room for refutations.
const JUMP: Incarnation = Incarnation(u64::MAX - (1 << 32));

/// The forged updates that an attacker sends to all connected members ten times per second.
#[derive(Clone, Debug, Default)]
pub struct Lies {
    /// Members to accuse.
    pub victims: Vec<NodeIndex>,
    /// Number of accusations per victim and round. They cycle through four forms: a regular accusation, one
    /// with an impossible incarnation, one in another member's name, and one from a non-member.
    pub accusers: usize,
    /// Nodes that never ran but are announced as alive, one per second.
    pub ghosts: Vec<NodeIndex>,
}

impl Simulation {
    /// Restarts `node` as an attacker with a near-maximum incarnation.
    ///
    /// Besides sending `lies`, it replays old updates, changes its tags constantly, drops half of its acks,
    /// and answers every indirect probe with a nack.
    pub fn corrupt(&mut self, node: NodeIndex, lies: Lies) {
        self.crash(node);
        let state = &mut self.nodes[node.as_usize()];
        state.incarnation_min = JUMP;
        state.liar = Some(Liar { lies, ..Liar::default() });
        self.start(node);
        self.lie_later(node);
    }

    /// Ends all attacks. The invariants continue to treat the former attackers as malicious.
    pub fn end_attacks(&mut self) {
        for liar in self.nodes.iter_mut().filter_map(|node| node.liar.as_mut()) {
            liar.stopped = true;
        }
    }

    fn lie_later(&mut self, node: NodeIndex) {
        let generation = self.nodes[node.as_usize()].generation;
        self.queue.push(self.now + PAUSE, Event::Lie { node, generation });
    }

    pub(super) fn on_lie(&mut self, node: NodeIndex, generation: u32) {
        let state = &mut self.nodes[node.as_usize()];
        let Some(liar) = state.liar.as_mut().filter(|liar| !liar.stopped && state.generation == generation)
        else {
            return;
        };
        liar.rounds += 1;
        let rounds = liar.rounds;
        let lies = liar.lies.clone();
        let mut updates = self.accusations(node, &lies);
        updates.extend(self.repetitions(node));
        if rounds.is_multiple_of(10)
            && let Some(ghost) = lies.ghosts.get(rounds as usize / 10 - 1)
        {
            updates.extend(self.invented(*ghost));
        }
        for peer in self.network.peers(node) {
            for updates in packets(&updates) {
                let packet = Packet { kind: PacketKind::Gossip, sequence: 0, target: None, updates };
                self.figures.lies += packet.updates.len() as u64;
                self.send_packet(node, peer, packet);
            }
        }
        let tags = Tags::from([("told".to_owned(), format!("{rounds:0>500}"))]);
        if let Err(cause) = self.set_tags(node, tags) {
            self.violate("liars", cause.to_string());
        }
        self.lie_later(node);
    }

    /// Returns the accusations against all victims, cached per incarnation.
    fn accusations(&mut self, node: NodeIndex, lies: &Lies) -> Vec<Update> {
        let mut updates = Vec::new();
        for victim in &lies.victims {
            let id = self.nodes[victim.as_usize()].id();
            let swim = self.nodes[node.as_usize()].swim.as_ref();
            let Some(incarnation) = swim.and_then(|swim| swim.incarnation_of(&id)) else { continue };
            let ready = |liar: &Liar| {
                let (of, ready) = liar.slanders.get(victim)?;
                (*of == incarnation).then(|| ready.clone())
            };
            let ready = self.nodes[node.as_usize()].liar.as_ref().and_then(ready).unwrap_or_else(|| {
                let accusations: Vec<Update> = (0..lies.accusers)
                    .map(|variant| self.accusation(node, id, incarnation, variant))
                    .collect();
                if let Some(liar) = &mut self.nodes[node.as_usize()].liar {
                    liar.slanders.insert(*victim, (incarnation, accusations.clone()));
                }
                accusations
            });
            updates.extend(ready);
        }
        updates
    }

    fn accusation(
        &mut self,
        node: NodeIndex,
        id: NodeId,
        incarnation: Incarnation,
        variant: usize,
    ) -> Update {
        let own = &self.nodes[node.as_usize()].signer;
        let accusation = match variant % 4 {
            0 => Accusation::new(own, id, incarnation),
            1 => Accusation::new(own, id, Incarnation(u64::MAX)),
            2 => {
                let impersonated = self.rng.random_range(0..self.nodes.len());
                let name = self.nodes[impersonated].signer.public_key();
                let mut signed = Accusation::new(own, id, incarnation).signed().clone();
                signed.public_key = name.as_bytes().to_vec().into();
                Accusation::parse(signed).expect("the forged accusation is well formed")
            }
            _ => Accusation::new(&CheapSigner::new(STRANGERS, node.0), id, incarnation),
        };
        let accusation = Arc::new(accusation);
        if variant.is_multiple_of(2) { Update::Dead(accusation) } else { Update::Suspect(accusation) }
    }

    fn repetitions(&mut self, node: NodeIndex) -> Vec<Update> {
        let Some(liar) = &self.nodes[node.as_usize()].liar else { return Vec::new() };
        if liar.replayable.is_empty() {
            return Vec::new();
        }
        (0..REPEATED)
            .map(|_| liar.replayable[self.rng.random_range(0..liar.replayable.len())].clone())
            .collect()
    }

    /// Returns a validly signed alive statement for a node that never ran.
    fn invented(&mut self, ghost: NodeIndex) -> Vec<Update> {
        let now = self.clocks(ghost);
        let seed = self.rng.next_u64();
        let parts = self.parts(ghost, now.unix, seed);
        let mut machine = Machine::new(parts, now.at);
        let ping = Packet { kind: PacketKind::Ping, sequence: 1, target: None, updates: Vec::new() };
        let mut out = Effects::new();
        machine.on_packet(now.at, NodeId::from_bytes([0; 32]), &ping, &mut out);
        let answers = out.into_iter().filter_map(|effect| match effect {
            Effect::Send { packet, .. } => Some(packet.updates),
            _ => None,
        });
        answers.flatten().collect()
    }

    /// Lets an attacker intercept a packet. Returns whether the packet should still reach the state machine.
    pub(super) fn liar_hears(&mut self, from: NodeIndex, to: NodeIndex, packet: &Packet) -> bool {
        let Some(liar) = self.nodes[to.as_usize()].liar.as_mut().filter(|liar| !liar.stopped) else {
            return true;
        };
        for statement in packet.updates.iter().filter(|update| !matches!(update, Update::Doubt(_))) {
            if liar.replayable.len() >= REPLAYABLE_MAX {
                // Keep the oldest half, since stale updates are the most harmful to replay.
                liar.replayable.truncate(REPLAYABLE_MAX / 2);
            }
            liar.replayable.push(statement.clone());
        }
        if packet.kind == PacketKind::PingReq {
            let nack = Packet {
                kind: PacketKind::Nack,
                sequence: packet.sequence,
                target: None,
                updates: Vec::new(),
            };
            self.send_packet(to, from, nack);
            return false;
        }
        true
    }

    /// Returns whether `node` is an attacker that drops this outgoing ack.
    pub(super) fn withholds(&mut self, node: NodeIndex, packet: &Packet) -> bool {
        let lies = self.nodes[node.as_usize()].liar.as_ref().is_some_and(|liar| !liar.stopped);
        lies && packet.kind == PacketKind::Ack && self.rng.random_bool(0.5)
    }
}

/// Splits updates into packets. Statements are large, so each gets its own packet.
fn packets(updates: &[Update]) -> Vec<Vec<Update>> {
    let (statements, rumours): (Vec<Update>, Vec<Update>) =
        updates.iter().cloned().partition(|update| matches!(update, Update::Statement(_)));
    let rumours = rumours.chunks(ACCUSATIONS_PER_PACKET).map(<[_]>::to_vec);
    statements.into_iter().map(|statement| vec![statement]).chain(rumours).collect()
}
