//! Leaving and rejoining the mesh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::effect::{Effect, Effects};
use crate::feed::Feed;
use crate::machine::{Machine, first_timers};
use crate::message::{PacketKind, Update};
use crate::overlay::{Overlay, positions};
use crate::roster::Entry;
use crate::suspicion::Suspicions;
use crate::sync::SyncBackoff;
use crate::tiers::Tiers;
use crate::{Incarnation, MemberState, Statement};

/// Maximum number of times a leave is sent once any neighbour has acknowledged it. That neighbour gossips it
/// further, and the unresponsive ones may have just crashed.
const LEAVE_SENDS_MAX: u32 = 4;

/// State of a node that is leaving or has left.
#[derive(Debug)]
pub(crate) struct Leaving {
    sequence: u64,
    waiting: BTreeSet<NodeId>,
    /// Whether at least one neighbour has acknowledged the leave.
    is_acked: bool,
    sent: u32,
    pub(crate) resend: Timestamp,
    statement: Arc<Statement>,
}

impl Machine {
    /// Announces that this node is leaving, and retries until the responsive neighbours have acknowledged it.
    /// [`Effect::Departed`] signals completion. After this call the node only responds to messages.
    pub fn leave(&mut self, now: Timestamp, out: &mut Effects) {
        self.announce_leave(now, false, out);
    }

    /// Like [`leave`](Self::leave), but tells the other members not to expect this node back.
    pub fn leave_for_good(&mut self, now: Timestamp, out: &mut Effects) {
        self.announce_leave(now, true, out);
    }

    /// Returns whether `id` has announced that it is not coming back, until this node forgets that member.
    pub fn has_left_for_good(&self, id: &NodeId) -> bool {
        self.roster.get(id).is_some_and(|entry| entry.statement().is_final_leave())
    }

    fn announce_leave(&mut self, now: Timestamp, is_final: bool, out: &mut Effects) {
        if self.leaving.is_some() {
            return;
        }
        let incarnation = self.own().incarnation();
        let statement =
            Arc::new(Statement::leave(&*self.signer, self.me, incarnation, self.unix(now), is_final));
        self.roster.put(statement.clone(), MemberState::Left, now);
        self.gossip_queue.push(now, Update::Statement(statement.clone()), None);
        self.feed = Feed::default();
        self.feed(&Update::Statement(statement.clone()), None);
        self.flush_feed(out);
        self.probes.clear();
        self.relays.clear();
        let sequence = self.next_sequence();
        let waiting = self.gossip_partners(2 * self.config.rings).into_iter().collect();
        self.leaving = Some(Leaving { sequence, waiting, is_acked: false, sent: 0, resend: now, statement });
        self.resend_leave(now, out);
    }

    /// Rejoins the mesh if this node has left. The member list is then learned from scratch.
    pub fn rejoin(&mut self, now: Timestamp) {
        if self.leaving.take().is_some() {
            self.forget_others();
            self.timers = first_timers(&self.config, now, &mut self.rng);
            self.sync_backoff = SyncBackoff::new(self.config.protocol_period);
            self.raise_incarnation(now, Incarnation::default());
        }
    }

    /// Removes the live members known from before the leave. Some may have died and been forgotten since, and
    /// this node would otherwise reintroduce them to the mesh.
    fn forget_others(&mut self) {
        let present = self.roster.iter().filter(|entry| entry.state().is_present());
        let others: Vec<NodeId> = present.map(Entry::id).filter(|id| *id != self.me).collect();
        others.iter().for_each(|id| self.roster.remove(id));
        self.overlay = Overlay::new(self.me, positions(&self.me), self.config.rings);
        self.tiers = Tiers::default();
        self.suspicions = Suspicions::default();
        self.checks.clear();
        self.rtts.clear();
    }

    pub(crate) fn resend_leave(&mut self, now: Timestamp, out: &mut Effects) {
        let Some(mut leaving) = self.leaving.take() else { return };
        if now >= leaving.resend {
            leaving.resend = now + self.config.gossip_interval;
            leaving.waiting.retain(|id| self.links.contains(id));
            if leaving.is_acked && leaving.sent >= LEAVE_SENDS_MAX {
                leaving.waiting.clear();
            }
            leaving.sent += 1;
            for id in &leaving.waiting {
                let updates = vec![Update::Statement(leaving.statement.clone())];
                self.send(*id, PacketKind::Ping, leaving.sequence, None, updates, out);
            }
            if leaving.waiting.is_empty() {
                leaving.resend = never();
                out.push(Effect::Departed);
            }
        }
        self.leaving = Some(leaving);
    }

    pub(crate) fn on_leave_acked(&mut self, from: NodeId, sequence: u64, out: &mut Effects) {
        let Some(leaving) = &mut self.leaving else { return };
        if leaving.sequence != sequence || !leaving.waiting.remove(&from) {
            return;
        }
        leaving.is_acked = true;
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
    use crate::machine::tests::{alive, at, events, id, receive, sends, tick, with_peer};
    use crate::{Event, Tags};

    #[test]
    fn rejoin_starts_with_empty_member_list() {
        let (mut machine, now) = with_peer(&[2, 3]);
        machine.leave(now, &mut Effects::new());
        machine.rejoin(at(7_000));
        assert_eq!((machine.members_len(), machine.state_of(&id(2))), (1, None));
        assert!(machine.neighbours().is_empty());
        let out = receive(&mut machine, at(7_001), vec![alive(2, 5)]);
        assert!(matches!(events(&out)[..], [Event::Joined(member)] if member.id() == id(2)), "{out:?}");
        assert_eq!((machine.members_len(), machine.neighbours()), (2, vec![id(2)]));
    }

    #[test]
    fn tags_set_after_leaving_are_announced_on_rejoin() {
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
        let announced = machine.own().statement().presence().unwrap().tags.clone();
        assert_eq!(*announced, tags);
    }

    #[test]
    fn leave_is_resent_until_acknowledged() {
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
    fn leave_stops_retrying_once_another_neighbour_acknowledges() {
        let (mut machine, now) = with_peer(&[2, 3]);
        let mut out = Effects::new();
        machine.leave(now, &mut out);
        let (_, _, sequence) = sends(&out)[0];
        machine.on_ack(now, id(2), sequence, &mut out);
        let mut later = now;
        let repeats = (0..10).take_while(|_| tick(&mut machine, &mut later) != [Effect::Departed]).count();
        assert_eq!(repeats as u32, LEAVE_SENDS_MAX - 1);
    }
}
