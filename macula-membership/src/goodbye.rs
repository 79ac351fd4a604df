//! Leaving the mesh, and joining it again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::effect::{Effect, Effects};
use crate::machine::{Machine, first_timers};
use crate::message::{PacketKind, Update};
use crate::overlay::{Overlay, positions};
use crate::roster::Entry;
use crate::suspicion::Suspicions;
use crate::sync::Pace;
use crate::{Incarnation, MemberState, Statement};

/// How often a goodbye is sent to those who do not acknowledge it, once others have: these pass it on, and whoever says nothing may have just
/// died.
const REPEATS_MAX: u32 = 4;

/// The state of a node that leaves or has left.
#[derive(Debug)]
pub(crate) struct Leaving {
    sequence: u64,
    waiting: BTreeSet<NodeId>,
    /// Somebody has acknowledged it.
    is_heard: bool,
    sent: u32,
    pub(crate) resend: Timestamp,
    statement: Arc<Statement>,
}

impl Machine {
    /// Tells the neighbours that this node leaves, repeatedly until all have acknowledged it that are not silent; then
    /// comes [`Effect::Departed`]. From now on this node only answers.
    pub fn leave(&mut self, now: Timestamp, out: &mut Effects) {
        if self.leaving.is_some() {
            return;
        }
        let incarnation = self.own().incarnation();
        let statement = Arc::new(Statement::leave(&*self.signer, self.me, incarnation, self.unix(now)));
        self.roster.put(statement.clone(), MemberState::Left, now);
        self.gossip_queue.push(now, Update::Statement(statement.clone()), None);
        self.probes.clear();
        self.relays.clear();
        let sequence = self.next_sequence();
        let waiting = self.gossip_partners(2 * self.config.rings).into_iter().collect();
        self.leaving = Some(Leaving { sequence, waiting, is_heard: false, sent: 0, resend: now, statement });
        self.resend_goodbye(now, out);
    }

    /// Becomes a member again, if this node has left. It learns from others who the members are, as a new node does.
    pub fn rejoin(&mut self, now: Timestamp) {
        if self.leaving.take().is_some() {
            self.forget_others();
            self.timers = first_timers(&self.config, now, &mut self.rng);
            self.pace = Pace::new(self.config.protocol_period);
            self.raise_incarnation(now, Incarnation::default());
        }
    }

    /// Forgets the members from before it left. Some may have died since, and have been forgotten by the others: this
    /// node would bring them back to the whole mesh.
    fn forget_others(&mut self) {
        let present = self.roster.iter().filter(|entry| entry.state().is_present());
        let others: Vec<NodeId> = present.map(Entry::id).filter(|id| *id != self.me).collect();
        others.iter().for_each(|id| self.roster.remove(id));
        self.overlay = Overlay::new(self.me, positions(&self.me), self.config.rings);
        self.suspicions = Suspicions::default();
        self.checks.clear();
        self.rtts.clear();
    }

    pub(crate) fn resend_goodbye(&mut self, now: Timestamp, out: &mut Effects) {
        let Some(mut leaving) = self.leaving.take() else { return };
        if now >= leaving.resend {
            leaving.resend = now + self.config.gossip_interval;
            leaving.waiting.retain(|id| self.links.contains(id));
            if leaving.is_heard && leaving.sent >= REPEATS_MAX {
                leaving.waiting.clear();
            }
            leaving.sent += 1;
            for id in &leaving.waiting {
                let goodbye = vec![Update::Statement(leaving.statement.clone())];
                self.send(*id, PacketKind::Ping, leaving.sequence, None, goodbye, out);
            }
            if leaving.waiting.is_empty() {
                leaving.resend = never();
                out.push(Effect::Departed);
            }
        }
        self.leaving = Some(leaving);
    }

    pub(crate) fn on_goodbye_acked(&mut self, from: NodeId, sequence: u64, out: &mut Effects) {
        let Some(leaving) = &mut self.leaving else { return };
        if leaving.sequence != sequence || !leaving.waiting.remove(&from) {
            return;
        }
        leaving.is_heard = true;
        if leaving.waiting.is_empty() {
            leaving.resend = never();
            out.push(Effect::Departed);
        }
    }
}

const fn never() -> Timestamp {
    Timestamp::from_start(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::{alive, at, events, hear, id, sends, tick, with_peer};
    use crate::{Event, Tags};

    #[test]
    fn whoever_comes_back_takes_nobody_for_alive_until_it_is_told() {
        let (mut machine, now) = with_peer(&[2, 3]);
        machine.leave(now, &mut Effects::new());
        machine.rejoin(at(7_000));
        assert_eq!((machine.members_len(), machine.state_of(&id(2))), (1, None));
        assert!(machine.neighbours().is_empty());
        let out = hear(&mut machine, at(7_001), vec![alive(2, 5)]);
        assert!(matches!(events(&out)[..], [Event::Joined(member)] if member.id() == id(2)), "{out:?}");
        assert_eq!((machine.members_len(), machine.neighbours()), (2, vec![id(2)]));
    }

    #[test]
    fn tags_that_change_after_a_goodbye_are_told_with_the_return() {
        let (mut machine, _) = with_peer(&[2]);
        machine.leave(at(5_000), &mut Effects::new());
        assert_eq!((machine.local().state, machine.local().since), (MemberState::Left, at(5_000)));
        let tags = Tags::from([("zone".into(), "north".into())]);
        let mut out = Effects::new();
        let left = machine.version();
        machine.set_tags(at(6_000), tags.clone(), &mut out).unwrap();
        assert!(out.is_empty(), "{out:?}");
        assert!(machine.version() > left, "snapshots show the new tags");
        assert_eq!((*machine.local().tags).clone(), tags);
        machine.rejoin(at(7_000));
        assert_eq!((machine.local().state, machine.local().since), (MemberState::Alive, at(7_000)));
        let told = machine.own().statement().presence().unwrap().tags.clone();
        assert_eq!(*told, tags);
    }

    #[test]
    fn a_goodbye_is_repeated_until_acknowledged() {
        let (mut machine, now) = with_peer(&[2]);
        let mut out = Effects::new();
        machine.leave(now, &mut out);
        let [(to, PacketKind::Ping, sequence)] = sends(&out)[..] else { panic!("{out:?}") };
        assert_eq!((to, machine.local().state), (id(2), MemberState::Left));
        let mut later = now;
        let again = tick(&mut machine, &mut later);
        assert_eq!(sends(&again), [(id(2), PacketKind::Ping, sequence)]);
        out.clear();
        machine.on_ack(later, id(2), sequence, &mut out);
        assert_eq!(out, [Effect::Departed]);
    }

    #[test]
    fn a_goodbye_does_not_wait_long_for_one_who_is_silent_if_another_one_has_heard_it() {
        let (mut machine, now) = with_peer(&[2, 3]);
        let mut out = Effects::new();
        machine.leave(now, &mut out);
        let (_, _, sequence) = sends(&out)[0];
        machine.on_ack(now, id(2), sequence, &mut out);
        let mut later = now;
        let repeats = (0..10).take_while(|_| tick(&mut machine, &mut later) != [Effect::Departed]).count();
        assert_eq!(repeats as u32, REPEATS_MAX - 1);
    }
}
