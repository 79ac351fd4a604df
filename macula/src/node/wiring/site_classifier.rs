//! Tells scoped and metered sites from the nodes that join a Raft group by themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_membership::{Member, Membership as _};
use macula_proto::NodeId;
use macula_trust::NodeStatus;
use macula_trust::gossip::TrustStore;
use macula_trust::policy::certified_scope;
use parking_lot::{Mutex, MutexGuard};

use crate::layers::AnyMembership;
use crate::node::wiring::NO_VOTE_TAG;
use crate::node::wiring::scope::SCOPE_TAG;

/// Number of remembered sites above which the absent ones are forgotten.
const REMEMBERED_MAX: usize = 16_384;

/// A test for sites, based on certificates and on the tags with which each member was last seen.
pub(crate) struct SiteClassifier {
    membership: AnyMembership,
    trust_store: TrustStore,
    tagged: Mutex<TaggedSites>,
}

#[derive(Default)]
struct TaggedSites {
    /// The member list of the last update.
    members: Arc<[Member]>,
    sites: BTreeSet<NodeId>,
    /// The live members that never offer to join a group.
    ineligible: BTreeSet<NodeId>,
}

impl SiteClassifier {
    pub(super) fn new(membership: AnyMembership, trust_store: TrustStore) -> Self {
        Self { membership, trust_store, tagged: Mutex::default() }
    }

    pub(crate) fn is_site(&self, id: &NodeId) -> bool {
        if let NodeStatus::Member(claims) = self.trust_store.status(id)
            && certified_scope(&claims.roles).is_some()
        {
            return true;
        }
        self.tagged().sites.contains(id)
    }

    pub(crate) fn is_eligible(&self, id: &NodeId) -> bool {
        !self.tagged().ineligible.contains(id)
    }

    fn tagged(&self) -> MutexGuard<'_, TaggedSites> {
        let members = self.membership.members();
        let mut tagged = self.tagged.lock();
        if !Arc::ptr_eq(&tagged.members, &members) {
            tagged.update(members);
        }
        tagged
    }
}

impl TaggedSites {
    fn update(&mut self, members: Arc<[Member]>) {
        if self.sites.len() > REMEMBERED_MAX {
            self.sites.clear();
        }
        self.ineligible.clear();
        for member in members.iter() {
            if member.tags.contains_key(NO_VOTE_TAG) {
                self.ineligible.insert(member.id());
            }
            if member.tags.contains_key(SCOPE_TAG) || member.network().is_some_and(|info| info.is_metered) {
                self.sites.insert(member.id());
            } else {
                self.sites.remove(&member.id());
            }
        }
        self.members = members;
    }
}
