//! Decides by which name a node is shown and selected.
//!
//! A node's *label* is the scope in its certificate, or else the name that it claims. A claim is void if it is, in any
//! letter case, the scope of another site or the name of a server.

use std::collections::HashSet;
use std::sync::Arc;

use macula_membership::names::Names;
use macula_proto::NodeId;
use macula_trust::gossip::{Changes, TrustStore};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) struct Naming {
    claims: Arc<Names>,
    store: TrustStore,
    reserved: Mutex<Reserved>,
}

/// A summary of the certificates, so that checking a claim does not visit each of them.
struct Reserved {
    changes: watch::Receiver<Changes>,
    /// The present and earlier scopes of the enrolled nodes, in lower case.
    scopes: HashSet<String>,
    /// The scopes of the revoked and retired nodes, in lower case.
    former_scopes: HashSet<String>,
    servers: Vec<NodeId>,
}

impl Naming {
    pub(crate) fn new(claims: Arc<Names>, store: TrustStore) -> Self {
        Self { claims, reserved: Mutex::new(Reserved::of(&store)), store }
    }

    pub(crate) fn label(&self, id: &NodeId) -> Option<Arc<str>> {
        self.label_with(id, self.claims.of(id).as_deref())
    }

    /// Like [`label`](Self::label), for a claim from another source than the membership.
    pub(crate) fn label_with(&self, id: &NodeId, claim: Option<&str>) -> Option<Arc<str>> {
        self.store.certified_scope(id).map(Into::into).or_else(|| self.checked(id, claim?))
    }

    /// Returns a node's label, or else its abbreviated id.
    pub(crate) fn display(&self, id: NodeId) -> String {
        self.label(&id).map_or_else(|| id.short(), |label| label.to_string())
    }

    /// Returns the name that a node claims. If the claim is void, returns the node's scope instead, and for a server `NAME-server`.
    pub(crate) fn checked(&self, id: &NodeId, claim: &str) -> Option<Arc<str>> {
        let scope = self.store.certified_scope(id);
        let is_own = || self.store.site_names(id).iter().any(|name| name == claim);
        let is_valid =
            scope.as_deref() == Some(claim) || !self.is_reserved(id, claim, scope.is_some()) || is_own();
        if is_valid {
            return Some(claim.into());
        }
        let of_server = || {
            Some(format!("{claim}-server"))
                .filter(|it| self.is_server(id) && !self.is_reserved(id, it, false))
        };
        scope.or_else(of_server).map(Into::into)
    }

    /// Returns whether a node holds the mesh's key, and has no scope.
    pub(crate) fn is_server(&self, id: &NodeId) -> bool {
        self.store.is_key_holder(id) && self.store.certified_scope(id).is_none()
    }

    fn is_reserved(&self, id: &NodeId, claim: &str, has_scope: bool) -> bool {
        let mut reserved = self.reserved.lock();
        if reserved.changes.has_changed().unwrap_or(false) {
            *reserved = Reserved::of(&self.store);
        }
        let claim = claim.to_ascii_lowercase();
        let has_name = |server| self.claims.of(server).is_some_and(|name| name.eq_ignore_ascii_case(&claim));
        reserved.scopes.contains(&claim)
            // A node without a scope has no other name, so it may reuse that of a retired site.
            || has_scope && reserved.former_scopes.contains(&claim)
            || !reserved.servers.contains(id) && reserved.servers.iter().any(has_name)
    }
}

impl Reserved {
    fn of(store: &TrustStore) -> Self {
        let changes = store.subscribe();
        let scope = |id: &NodeId| Some(store.certified_scope(id)?.to_ascii_lowercase());
        let mut servers = store.key_holders();
        servers.retain(|id| scope(id).is_none());
        let names = store.enrolled().into_iter().flat_map(|id| store.site_names(&id));
        Self {
            changes,
            scopes: names.map(|name| name.to_ascii_lowercase()).collect(),
            former_scopes: store.revoked().iter().filter_map(scope).collect(),
            servers,
        }
    }
}
