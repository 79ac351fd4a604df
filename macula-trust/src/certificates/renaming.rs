//! Renames a site by issuing new certificates to its nodes, which take them from the gossip.

use std::sync::Arc;

use macula_proto::{NodeId, report};
use macula_transport::{Claims, Identity, Transport as _, certificate_key};

use super::files::Enrolled;
use super::invitations::Invitations;
use super::site_names::is_site_name;
use super::{CertificateManager, holds_key};
use crate::policy::{certified_scope, is_renamed, site_names, with_site_names};
use crate::realm_keys::IssuedKeys;
use crate::{MeshError, NodeStatus};

/// Maximum number of names that one site may have had. Each is a role, and costs a rule for each `{scope}`.
const NAMES_MAX: usize = 16;

impl CertificateManager {
    /// Issues certificates for the scope `name` to all `nodes` of a site, unless they have them. The caller must
    /// [flush](crate::gossip::TrustStore::flush) the store.
    ///
    /// # Errors
    /// Fails if this node lacks the authority's key, if the name is invalid or taken, or if a certificate cannot be renewed.
    pub async fn rename_site(self: Arc<Self>, nodes: Vec<NodeId>, name: String) -> Result<(), MeshError> {
        self.authority()?;
        let manager = self.clone();
        // The lock of the tickets keeps a new board from taking the name meanwhile.
        self.change_invitations(move |all| manager.issue_renamed(all, &nodes, &name)).await?
    }

    /// Lets a waiting board enrol as `name`, whatever it asks for.
    ///
    /// # Errors
    /// Fails if this node lacks the authority's key or cannot save the decision, or if the name is invalid or taken.
    pub async fn rename_board(self: Arc<Self>, board: NodeId, name: String) -> Result<(), MeshError> {
        self.authority()?;
        let manager = self.clone();
        let decide = move |all: &mut Invitations| {
            let mut exempt = vec![board];
            exempt.extend(manager.replaced_boards().iter().filter(|(_, it)| *it == name).map(|(id, _)| *id));
            manager.check_free(all, &name, &exempt)?;
            let board = board.to_string();
            all.decisions.renamed.retain(|(id, _)| *id != board);
            for (_, approved) in all.decisions.approved.iter_mut().filter(|(id, _)| *id == board) {
                approved.clone_from(&name);
            }
            all.decisions.renamed.push((board, name));
            Ok(())
        };
        self.change_invitations(decide).await?
    }

    fn issue_renamed(
        &self,
        invitations: &Invitations,
        nodes: &[NodeId],
        name: &str,
    ) -> Result<(), MeshError> {
        self.check_free(invitations, name, nodes)?;
        let mut due = Vec::new();
        for id in nodes {
            let obstacle = |why: &str| MeshError::NotRenamed(format!("node {}: {why}", id.short()));
            let mut claims =
                self.issuer.renewal_claims(*id, None).map_err(|why| obstacle(&why.to_string()))?;
            if holds_key(&claims) {
                return Err(obstacle("it holds the authority's key"));
            }
            if certified_scope(&claims.roles) == Some(name) {
                continue;
            }
            let names = next_names(&claims, name);
            if names.len() > NAMES_MAX {
                return Err(obstacle(&format!(
                    "it has had {NAMES_MAX} names, and can only return to one of them"
                )));
            }
            claims.roles = with_site_names(&claims.roles, &names);
            claims.check()?;
            let key = self.store.chain(id).and_then(|chain| certificate_key(chain.first()?));
            due.push((key.ok_or(MeshError::NoSite(*id))?, claims));
        }
        for (key, claims) in due {
            let id = key.node_id();
            self.issuer.issue(&key, &claims)?;
            self.issuer.record_issue(&id);
            if self.store.certified_scope(&id).as_deref() != Some(name) {
                let why = "its new certificate is not the newest; check the clocks of the servers";
                return Err(MeshError::NotRenamed(why.into()));
            }
        }
        Ok(())
    }

    /// Fails unless `name` is valid, and belongs to no other nodes than the `exempt` ones.
    fn check_free(&self, invitations: &Invitations, name: &str, exempt: &[NodeId]) -> Result<(), MeshError> {
        if !is_site_name(name) {
            return Err(MeshError::SiteName(name.chars().take(80).collect()));
        }
        if !self.issuer.knows_members() {
            let why = "the server was just restored, and first waits for the sites that its backup lacks";
            return Err(MeshError::NotRenamed(why.into()));
        }
        let mut owners = self.issuer.owners_of(invitations, name);
        for board in self.waiting_boards() {
            if invitations.decisions.name_for(board.id).is_some_and(|it| it.eq_ignore_ascii_case(name)) {
                owners.push(board.id);
            }
        }
        let Some(owner) = owners.iter().find(|id| !exempt.contains(id)) else { return Ok(()) };
        Err(MeshError::NotRenamed(match self.store.certified_scope(owner) {
            Some(current) if !current.eq_ignore_ascii_case(name) => {
                format!("the name `{name}` is taken, because the site `{current}` has had it")
            }
            _ => format!("the name `{name}` is taken by node {}", owner.short()),
        }))
    }

    /// Installs this node's newest certificate if that renames its site.
    pub(super) async fn adopt_renaming(&self) {
        if self.renamed_identity().is_none() {
            return;
        }
        let _guard = self.change_lock.lock().await;
        let Some(own) = self.renamed_identity() else { return };
        let enrolled = Enrolled {
            own,
            authorities: self.store.authorities(),
            is_closed: self.store.is_closed(),
            authority: None,
            realm_keys: IssuedKeys::default(),
        };
        match self.install(enrolled).await {
            Ok(()) => report!(
                self.events,
                Info,
                "certificate_renewed",
                "got a certificate with a new name for this site"
            ),
            Err(error) => {
                tracing::warn!(%error, "could not save the certificate with this site's new name; retrying");
            }
        }
    }

    fn renamed_identity(&self) -> Option<Identity> {
        let id = self.transport.local().id;
        let NodeStatus::Member(newest) = self.store.status(&id) else { return None };
        if !is_renamed(&newest.roles) {
            return None;
        }
        let claims = self.claims();
        let scope = certified_scope(&claims.roles)?;
        if claims.roles == newest.roles || !site_names(&newest.roles).any(|name| name == scope) {
            return None;
        }
        let chain = self.store.chain(&id).filter(|chain| self.store.certified(chain).is_some())?;
        Identity::with_chain(self.transport.identity().secret().clone(), chain).ok()
    }
}

/// Returns a site's names once it is called `name`. The first one stays last, even if the site returns to it.
fn next_names<'a>(claims: &'a Claims, name: &'a str) -> Vec<&'a str> {
    let mut earlier: Vec<&str> = site_names(&claims.roles).collect();
    let first = earlier.pop();
    earlier.retain(|it| *it != name && Some(*it) != first);
    [name].into_iter().chain(earlier).chain(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_keeps_each_name_and_its_first() {
        let mut claims = Claims { roles: vec!["scope.a".into(), "sensor".into()], ..Claims::default() };
        for (name, expected) in [("b", "ba"), ("c", "cba"), ("a", "acba"), ("b", "bca")] {
            claims.roles = with_site_names(&claims.roles, &next_names(&claims, name));
            assert_eq!(site_names(&claims.roles).collect::<String>(), expected);
        }
        assert!(claims.roles.contains(&"sensor".into()));
    }
}
