//! Expulsion of members. An expelled member is marked dead immediately and its updates are ignored.

use std::collections::BTreeSet;

use macula_proto::{NodeId, Timestamp};

use crate::MemberState;
use crate::effect::Effects;
use crate::machine::Machine;

impl Machine {
    /// Replaces the set of expelled members. Members that are no longer in the set may rejoin.
    pub fn set_expelled(&mut self, now: Timestamp, expelled: BTreeSet<NodeId>, out: &mut Effects) {
        let before = std::mem::replace(&mut self.expelled, expelled);
        let new: Vec<NodeId> = self.expelled.difference(&before).copied().collect();
        for id in new {
            if id != self.id() && self.state_of(&id).is_some_and(MemberState::is_present) {
                self.mark_dead(now, id, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Event;
    use crate::machine::tests::{alive, events, id, receive, with_peer};

    #[test]
    fn expelled_member_is_dead_until_readmitted() {
        let (mut machine, now) = with_peer(&[2, 3]);
        let mut out = Effects::new();
        machine.set_expelled(now, [id(2)].into(), &mut out);
        assert!(matches!(events(&out)[..], [Event::Confirmed(member)] if member.id() == id(2)), "{out:?}");
        assert_eq!(machine.members_len(), 2);
        assert!(
            events(&receive(&mut machine, now, vec![alive(2, 9)])).is_empty(),
            "updates from an expelled member should be ignored"
        );
        machine.set_expelled(now, BTreeSet::new(), &mut out);
        let back = receive(&mut machine, now, vec![alive(2, 9)]);
        assert!(matches!(events(&back)[..], [Event::Joined(member)] if member.id() == id(2)), "{back:?}");
    }
}
