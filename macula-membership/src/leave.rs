//! Repeats a leave until the neighbours have acknowledged it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::Statement;
use crate::disseminator::Disseminator;
use crate::effect::{Effect, Effects};
use crate::message::{Packet, PacketKind, Update};
use crate::topology::Topology;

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
    resend: Timestamp,
    interval: Duration,
    statement: Arc<Statement>,
}

impl Leaving {
    pub(crate) fn new(
        statement: Arc<Statement>,
        sequence: u64,
        neighbours: Vec<NodeId>,
        interval: Duration,
    ) -> Self {
        let waiting = neighbours.into_iter().collect();
        Self {
            sequence,
            waiting,
            is_acked: false,
            sent: 0,
            resend: Timestamp::default(),
            interval,
            statement,
        }
    }

    pub(crate) const fn deadline(&self) -> Timestamp {
        self.resend
    }

    pub(crate) fn on_timeout(
        &mut self,
        now: Timestamp,
        topology: &Topology,
        disseminator: &mut Disseminator,
        out: &mut Effects,
    ) {
        if now >= self.resend {
            self.resend = now + self.interval;
            self.waiting.retain(|id| topology.links().contains(id));
            if self.is_acked && self.sent >= LEAVE_SENDS_MAX {
                self.waiting.clear();
            }
            self.sent += 1;
            for id in &self.waiting {
                let updates = vec![Update::Statement(self.statement.clone())];
                disseminator.send(topology, *id, Packet::new(PacketKind::Ping, self.sequence, updates), out);
            }
            if self.waiting.is_empty() {
                self.resend = never();
                out.push(Effect::Departed);
            }
        }
    }

    pub(crate) fn on_ack(&mut self, from: NodeId, sequence: u64, out: &mut Effects) {
        if self.sequence != sequence || !self.waiting.remove(&from) {
            return;
        }
        self.is_acked = true;
        if self.waiting.is_empty() {
            self.resend = never();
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
    use crate::{Event, MemberState, Tags};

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
        let announced = machine.topology.own().statement().presence().unwrap().tags.clone();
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
