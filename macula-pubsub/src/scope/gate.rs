//! Rejects what other nodes may not bring into a scope or read from it, before the policy is asked.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Access, Action, Forbidden, Gate, Key, Name, NodeId, Object, Realm};

use super::Scope;

/// The reason in the refusal of a message.
#[doc(hidden)]
pub const NOT_IMPORTED: &str = "`scope.import` does not list it";

#[doc(hidden)]
pub struct ScopeGate {
    scope: Arc<Scope>,
    inner: Arc<dyn Gate>,
}

impl ScopeGate {
    /// Returns the question for the inner gate, unless the boundary decides.
    fn pass<'a>(&'a self, mut access: Access<'a>) -> Result<Access<'a>, Forbidden> {
        let scope = &*self.scope;
        let mut obstacle = None;
        if access.realm == scope.store_realm() {
            obstacle = Some("it is not in this scope");
            access.realm = scope.realm();
            access.action = match access.action {
                // The scope's members replicate its values even if they are not replicas for the mesh.
                Action::Keep => Action::Enter,
                Action::Subscribe("#") => Action::Subscribe(scope.pattern().as_str()),
                action => action,
            };
        }
        match &mut access.action {
            Action::Publish(topic) if !scope.may_enter(access.realm, topic) => obstacle = Some(NOT_IMPORTED),
            // The rights of users refer to local names.
            Action::SubscribeAs { pattern, .. } => {
                *pattern = scope.local_stored_name(pattern).unwrap_or(pattern);
            }
            _ => {}
        }
        match obstacle.filter(|_| !scope.has_member(&access.peer)) {
            Some(why) => {
                Err(Forbidden { action: format!("{} ({why})", access.action), ..access.forbidden() })
            }
            None => Ok(access),
        }
    }
}

impl ScopeGate {
    pub fn new(scope: Arc<Scope>, inner: Arc<dyn Gate>) -> Self {
        Self { scope, inner }
    }
}

macula_proto::opaque_debug!(ScopeGate);

impl Gate for ScopeGate {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.inner.check(self.pass(access)?)
    }

    fn check_object(&self, peer: NodeId, realm: &Realm, object: Object<'_>) -> Result<(), Forbidden> {
        self.inner.check_object(peer, realm, object)
    }

    fn check_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.inner.check_further(self.pass(access)?)
    }

    fn check_change(&self, peer: NodeId, realm: &Realm, object: &Name) -> Result<(), Forbidden> {
        let access = self.pass(Access { peer, realm, action: Action::Share(object) })?;
        self.inner.check_change(peer, access.realm, object)
    }

    fn allows_part(&self, access: Access<'_>, topic: Option<&Name>) -> bool {
        let for_user = topic.filter(|_| matches!(access.action, Action::SubscribeAs { .. }));
        let local: Option<Name> =
            for_user.and_then(|it| self.scope.local_stored_name(it.as_str())?.parse().ok());
        self.pass(access).is_ok_and(|access| self.inner.allows_part(access, local.as_ref().or(topic)))
    }

    fn seal(&self, realm: &Realm, key: &Key, value: Bytes) -> Bytes {
        self.inner.seal(realm, key, value)
    }

    fn unseal(&self, realm: &Realm, key: &Key, value: &Bytes) -> Option<Bytes> {
        self.inner.unseal(realm, key, value)
    }

    fn generation(&self) -> u64 {
        self.inner.generation().wrapping_add(self.scope.generation())
    }

    fn refused(&self, forbidden: &Forbidden) {
        self.inner.refused(forbidden);
    }
}
