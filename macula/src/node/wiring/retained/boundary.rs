//! Decides which retained values cross the boundary of the node's scope.
//!
//! | Topic | Leaves the scope | Enters it |
//! |---|---|---|
//! | Exported | Everything | Tombstones, and the values of the scope's own nodes. A will from a server, if the scope has no value |
//! | Imported | Tombstones, and the values that have entered | Everything |

use std::sync::Arc;

use bytes::Bytes;
use macula_membership::{Member, Membership as _};
use macula_platform::ScopeBoundary;
use macula_platform::node::SharedState;
use macula_proto::{Name, Realm, UnixMillis};
use macula_pubsub::{StoredValueReader, StoredValueSigner};

use crate::gateway::is_site_will_id;
use crate::node::core::{Core, PeerView};
use crate::node::wiring::scope::{ScopeMember, ScopeTag};
use crate::node::wiring::tags::WILLS_TAG;

struct ValueBoundary {
    member: Arc<ScopeMember>,
    reader: StoredValueReader,
    signer: StoredValueSigner,
    peer_view: Arc<PeerView>,
}

impl Core {
    /// Lets retained values cross the boundary of the node's scope, if it has one.
    pub(super) fn connect_scope(
        &self,
        state: &SharedState,
        reader: StoredValueReader,
        signer: StoredValueSigner,
    ) {
        if let Some(member) = self.scope.clone() {
            state.with_scope(Arc::new(ValueBoundary {
                member,
                reader,
                signer,
                peer_view: self.peer_view.clone(),
            }));
        }
    }
}

impl ValueBoundary {
    /// Returns whether a value's publisher is in this scope, or was until its retirement.
    fn was_published_in_scope(&self, value: &Bytes) -> bool {
        let Self { member, peer_view, .. } = self;
        let Some(id) = self.reader.publisher(value) else { return false };
        if member.scope.has_member(&id)
            || peer_view.trust_store.is_retired(&id) && member.file.is_known_member(&id)
        {
            return true;
        }
        // A new board has never met the one that it replaces.
        let has_claimed = || self.knows(|it| it.id() == id && member.is_claimed_by(it));
        let was_published_in_scope =
            member.has_fitting_certificate(&id) == Some(true) && (member.is_certified || has_claimed());
        if was_published_in_scope {
            member.file.add_known_member(&id);
        }
        was_published_in_scope
    }

    fn knows(&self, is_meant: impl Fn(&Member) -> bool) -> bool {
        let membership = &self.peer_view.membership;
        membership.members().iter().any(&is_meant) || membership.gone_members().iter().any(&is_meant)
    }
}

impl ScopeBoundary for ValueBoundary {
    fn realm(&self) -> &Realm {
        self.member.scope.realm()
    }

    fn store_realm(&self) -> &Realm {
        self.member.scope.store_realm()
    }

    fn patterns(&self) -> Vec<String> {
        let scope = &self.member.scope;
        let rules = scope.rules();
        let mut patterns: Vec<String> = rules.shared.iter().map(ToString::to_string).collect();
        for rule in rules.export.iter().chain(&rules.import) {
            patterns.push(format!("{}.{rule}", scope.prefix()));
        }
        patterns
    }

    fn is_alone(&self) -> bool {
        self.member.scope.members().len() <= 1
    }

    fn may_leave(&self, topic: &Name, is_tombstone: bool) -> bool {
        self.member.scope.exports(topic) || is_tombstone && self.member.scope.imports(topic)
    }

    fn may_return(&self, topic: &Name, value: &Bytes) -> bool {
        let Some(id) = self.reader.publisher(value).filter(|_| self.member.scope.imports(topic)) else {
            return false;
        };
        !self.was_published_in_scope(value) && self.knows(|it| it.id() == id && ScopeTag::of(it).is_none())
    }

    fn may_enter(&self, topic: &Name, value: &Bytes, is_tombstone: bool) -> bool {
        self.member.scope.exports(topic) && (self.was_published_in_scope(value) || is_tombstone)
            || self.member.scope.imports(topic)
    }

    /// A will that a server has published has replaced the value which a new board would have inherited.
    fn may_fill(&self, topic: &Name, value: &Bytes) -> bool {
        if !self.member.scope.exports(topic)
            || !self.reader.message_id(value).is_some_and(|id| is_site_will_id(&id))
        {
            return false;
        }
        let publisher = self.reader.publisher(value);
        self.peer_view.membership.members().iter().any(|it| {
            Some(it.id()) == publisher && it.tags.contains_key(WILLS_TAG) && ScopeTag::of(it).is_none()
        })
    }

    fn is_orphan(&self, topic: &Name, value: &Bytes) -> bool {
        let is_retired = |node| self.peer_view.trust_store.is_retired(&node);
        self.reader.publisher(value).is_some_and(is_retired)
            && (!self.member.scope.imports(topic) || self.was_published_in_scope(value))
    }

    fn moved_name(&self, topic: &Name, value: &Bytes) -> Option<Name> {
        self.member.first_scoped_name(topic).filter(|_| self.reader.publisher(value) == Some(self.member.me))
    }

    fn offers_originals(&self) -> bool {
        !self.member.is_from_image
    }

    fn set_uncompared(&self, topic: &Name, is_uncompared: bool) {
        self.member.file.set_uncompared(topic, is_uncompared);
    }

    fn uncompared(&self) -> Vec<Name> {
        self.member.file.uncompared()
    }

    fn reissue(&self, topic: &Name, value: &Bytes, at: UnixMillis, shift_ms: i64) -> Option<Bytes> {
        self.signer.reissue(self.realm(), topic, value, at, shift_ms)
    }
}
