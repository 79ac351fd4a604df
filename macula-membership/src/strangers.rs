//! Members that nobody vouches for: where each node has a certificate, one node cannot fill the member list with made-up ones.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use macula_proto::NodeId;

use crate::machine::Machine;

/// Most members that nobody vouches for. They may be new, and their certificates still on the way.
const STRANGERS_MAX: usize = 256;

/// Says whether a node is known to belong to the mesh. Called with the state machine locked: it must not block for long.
pub type Voucher = Arc<dyn Fn(&NodeId) -> bool + Send + Sync>;

/// Those that are in the member list.
#[derive(Default)]
pub(crate) struct Strangers {
    /// `None`: everybody belongs to it.
    voucher: Option<Voucher>,
    ids: BTreeSet<NodeId>,
}

impl fmt::Debug for Strangers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Strangers({})", self.ids.len())
    }
}

impl Machine {
    /// From now on, at most 256 members may be there for whom `voucher` does not vouch.
    pub fn set_voucher(&mut self, voucher: Voucher) {
        self.strangers = Strangers { voucher: Some(voucher), ids: BTreeSet::new() };
    }

    /// Whether there is room for a new member.
    pub(crate) fn admits(&mut self, id: &NodeId) -> bool {
        let Strangers { voucher: Some(voucher), ids } = &mut self.strangers else { return true };
        if voucher(id) {
            return true;
        }
        if ids.len() >= STRANGERS_MAX {
            ids.retain(|id| self.roster.get(id).is_some() && !voucher(id));
        }
        ids.len() < STRANGERS_MAX && ids.insert(*id)
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Contact, SecretKey, UnixMillis};

    use super::*;
    use crate::machine::tests::{at, hear, with_peer};
    use crate::statement::Presence;
    use crate::{Incarnation, Statement, Update};

    fn key(n: u16) -> SecretKey {
        let [a, b] = n.to_le_bytes();
        SecretKey::from_seed([a, b, 7].repeat(11)[..32].try_into().unwrap())
    }

    fn member(n: u16) -> Update {
        let key = key(n);
        let addr = "10.0.0.1:4000".parse().unwrap();
        let contact = Arc::new(Contact::new(key.node_id(), addr));
        let presence = Presence { contact, tags: Arc::default(), instance: 1 };
        Update::Statement(Arc::new(Statement::alive(&key, Incarnation(1), presence, UnixMillis(0))))
    }

    #[test]
    fn made_up_members_do_not_take_the_places_of_others() {
        let (mut machine, _) = with_peer(&[2]);
        let before = machine.members_len();
        let known = key(999).node_id();
        machine.set_voucher(Arc::new(move |id: &NodeId| *id == known));
        hear(&mut machine, at(2), (0..300).map(member).collect());
        assert_eq!(machine.members_len(), before + STRANGERS_MAX);
        hear(&mut machine, at(3), vec![member(999)]);
        assert_eq!(machine.members_len(), before + STRANGERS_MAX + 1);
        // Now they have certificates.
        machine.set_voucher(Arc::new(|_: &NodeId| true));
        hear(&mut machine, at(4), (0..300).map(member).collect());
        assert_eq!(machine.members_len(), before + 301);
    }
}
