//! Limits the number of unvouched members, so that in a mesh with certificates one node cannot fill the
//! member list with fake ones.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use macula_proto::NodeId;

use crate::roster::Roster;

/// Maximum number of unvouched members. Some are allowed because a new member's certificate may not have
/// arrived yet.
const UNVOUCHED_MAX: usize = 256;

/// Callback that returns whether a node is known to belong to the mesh. It runs with the state machine locked
/// and must return quickly.
pub type Voucher = Arc<dyn Fn(&NodeId) -> bool + Send + Sync>;

/// The admitted members that the [`Voucher`] did not vouch for.
#[derive(Default)]
pub(crate) struct UnvouchedMembers {
    /// If `None`, every member is admitted.
    voucher: Option<Voucher>,
    ids: BTreeSet<NodeId>,
}

impl fmt::Debug for UnvouchedMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnvouchedMembers({})", self.ids.len())
    }
}

impl UnvouchedMembers {
    pub(crate) fn new(voucher: Voucher) -> Self {
        Self { voucher: Some(voucher), ids: BTreeSet::new() }
    }

    /// Returns whether a new member may be added, and tracks it if it is unvouched.
    pub(crate) fn admit(&mut self, id: &NodeId, roster: &Roster) -> bool {
        let Self { voucher: Some(voucher), ids } = self else { return true };
        if voucher(id) {
            return true;
        }
        if ids.len() >= UNVOUCHED_MAX {
            ids.retain(|id| roster.get(id).is_some() && !voucher(id));
        }
        ids.len() < UNVOUCHED_MAX && ids.insert(*id)
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Contact, SecretKey, UnixMillis};

    use super::*;
    use crate::machine::tests::{at, receive, with_peer};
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
    fn unvouched_members_do_not_crowd_out_vouched_ones() {
        let (mut machine, _) = with_peer(&[2]);
        let before = machine.members_len();
        let known = key(999).node_id();
        machine.set_voucher(Arc::new(move |id: &NodeId| *id == known));
        receive(&mut machine, at(2), (0..300).map(member).collect());
        assert_eq!(machine.members_len(), before + UNVOUCHED_MAX);
        receive(&mut machine, at(3), vec![member(999)]);
        assert_eq!(machine.members_len(), before + UNVOUCHED_MAX + 1);
        // Simulate the arrival of their certificates.
        machine.set_voucher(Arc::new(|_: &NodeId| true));
        receive(&mut machine, at(4), (0..300).map(member).collect());
        assert_eq!(machine.members_len(), before + 301);
    }
}
