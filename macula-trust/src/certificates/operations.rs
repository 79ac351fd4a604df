//! Operator actions: creating, joining and closing a mesh, and managing its tickets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Realm, Signer as _, UnixMillis};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{Authority, Claims, Identity, Transport as _, certificate_name};

use super::copy_guard::{CopyGuard, Provenance};
use super::files::{Enrolled, authority_pem};
use super::invitations::{FLEET_USES_MAX, Invitation};
use super::issuer::validity_period;
use super::site_names::{BoardDecision, WaitingBoard};
use super::{CertificateManager, Invite, Refused, USES_MAX, enrolment, holds_key};
use crate::authority::{AUTHORITY_ROLE, SEGMENT_ROLE};
use crate::gossip::Statement;
use crate::policy::certified_scope;
use crate::realm_keys::IssuedKeys;
use crate::{MeshError, NodeStatus, Ticket};

impl CertificateManager {
    /// Creates an authority, and issues its first certificate to this node. Returns the members that have no
    /// certificate. If this node has no live peers, the mesh is closed immediately.
    pub async fn create(&self, name: &str, realms: Vec<Realm>) -> Result<Vec<NodeId>, MeshError> {
        check_mesh_name(name)?;
        self.found_mesh(Authority::generate(name), realms).await
    }

    /// Imports an authority from a backup, so that this node can issue certificates. Returns the members that
    /// have no certificate.
    pub async fn import(&self, pem: &str) -> Result<Vec<NodeId>, MeshError> {
        let authority = Authority::from_pem(pem.as_bytes(), pem.as_bytes())?;
        if !self.files.is_member() {
            let uncertified = self.found_mesh(authority, Vec::new()).await?;
            self.record_backup();
            self.files.mark_rebuilt()?;
            return Ok(uncertified);
        }
        if !self.store.authorities().contains(authority.certificate()) {
            let theirs = certificate_name(authority.certificate());
            let ours = self.mesh_name();
            return Err(MeshError::OtherMesh { theirs, ours, directory: self.files.directory().to_owned() });
        }
        let _guard = self.change_lock.lock().await;
        self.issuer.set_authority(authority.clone());
        let own = self.certify_itself(&self.transport.identity())?;
        self.install(Enrolled { authority: Some(authority), ..own }).await?;
        self.record_backup();
        Ok(self.uncertified_members())
    }

    async fn found_mesh(&self, authority: Authority, realms: Vec<Realm>) -> Result<Vec<NodeId>, MeshError> {
        let _guard = self.change_lock.lock().await;
        if self.files.is_member() {
            return Err(MeshError::Member(self.mesh_name()));
        }
        let realms = if realms.is_empty() { self.realms.clone() } else { realms };
        if let Some(unnamed) = self.realms.iter().find(|realm| !realms.contains(realm)) {
            return Err(MeshError::Realm(unnamed.clone()));
        }
        let is_alone = self.hooks.member_count() < 2;
        let own = self.transport.identity();
        self.install(first_member(&own, &authority, realms, is_alone, self.clock.unix(), self.lifetime)?)
            .await?;
        if is_alone {
            self.announce(&authority, &Statement::Closed { is_lifted: false });
        }
        Ok(self.uncertified_members())
    }

    /// Obtains a certificate with `ticket`, unless the node has already used that ticket.
    pub async fn join(&self, ticket: &Ticket) -> Result<(), MeshError> {
        self.join_as(ticket, Provenance::Original).await
    }

    /// Like [`join`](Self::join), for a node that may be a copy of another.
    pub async fn join_as(&self, ticket: &Ticket, provenance: Provenance) -> Result<(), MeshError> {
        let guard = self.change_lock.lock().await;
        if self.files.is_member() && self.files.used_ticket() == Some(ticket.id()) {
            drop(guard);
            return self.confirm_membership(ticket.issuer()).await;
        }
        let own = self.transport.identity();
        // A member that has admitted this node has already looked for another process with its key.
        let transport = (self.files.is_member() && self.hooks.is_alone()).then(|| self.transport.clone());
        let copy_guard = CopyGuard::while_running(provenance, transport);
        let enrolled = enrolment::enrol(&self.files, &own, ticket, &self.name, &copy_guard).await?;
        self.apply_files(enrolled.authority).await
    }

    /// Fails if this node has been revoked, or is refused for another reason, since it used its ticket.
    async fn confirm_membership(&self, issuer: &Contact) -> Result<(), MeshError> {
        let is_revoked = self.is_revoked();
        if !is_revoked && !self.hooks.is_alone() {
            return Ok(());
        }
        // Ask the issuers, because this node may have been revoked or readmitted while it was offline.
        let mut issuers = self.issuers();
        issuers.retain(|known| known.id != issuer.id);
        if self.store.status(&issuer.id) != NodeStatus::Revoked {
            issuers.push(self.route_to(issuer.id, &issuer.addrs));
        }
        match self.catch_up_with(issuers).await {
            Ok(_) => Ok(()),
            Err(MeshError::Refused(refused)) if refused != Refused::KeyPending => Err(refused.into()),
            Err(_) if is_revoked => Err(Refused::Revoked.into()),
            Err(_) => Ok(()),
        }
    }

    /// Closes or reopens the mesh on all nodes. Unless `force` is set, closing fails while any member has no
    /// certificate.
    pub fn close(&self, is_closed: bool, force: bool) -> Result<(), MeshError> {
        let authority = self.authority()?;
        let uncertified_members = self.uncertified_members();
        if is_closed && !force && !uncertified_members.is_empty() {
            return Err(MeshError::Strangers(uncertified_members));
        }
        self.try_announce(&authority, &Statement::Closed { is_lifted: !is_closed }, UnixMillis(0))
    }

    /// Creates a ticket.
    pub async fn invite(self: Arc<Self>, invite: Invite) -> Result<Ticket, MeshError> {
        self.authority()?;
        if !(1..=USES_MAX).contains(&invite.count) {
            return Err(MeshError::Uses(invite.count));
        }
        let realms = if invite.realms.is_empty() { self.realms.clone() } else { invite.realms };
        let mut claims = Claims { realms: Some(realms), roles: invite.roles };
        if invite.is_authority && !holds_key(&claims) {
            claims.roles.push(AUTHORITY_ROLE.into());
        }
        if invite.fleet.is_some() {
            claims.roles.push(SEGMENT_ROLE.into());
        }
        claims.check()?;
        let local = self.transport.local();
        let addrs = self.transport.issuer_addrs(local.id);
        let relays: Vec<_> = addrs.iter().filter(|addr| !local.addrs.contains(addr)).copied().collect();
        let ticket = Ticket::new(local.id, &addrs, &relays).with_hosts(self.hooks.host_names());
        let now = self.clock.unix();
        let millis = u64::try_from(invite.expires.as_millis()).unwrap_or(u64::MAX);
        let dated = |node| Some((node, self.store.revoked_until(&node).filter(|until| *until >= now)?));
        let supersedes = self.store.revoked().into_iter().filter_map(dated).collect();
        let invitation = Invitation {
            id: ticket.id(),
            claims,
            made: now,
            expires: UnixMillis(now.0.saturating_add(millis)),
            uses_max: if invite.fleet.is_some() { FLEET_USES_MAX } else { invite.count },
            fleet: invite.fleet,
            used: Vec::new(),
            is_withdrawn: false,
            supersedes,
        };
        let has_room = self.change_invitations(move |all| all.add(now, invitation)).await?;
        if has_room { Ok(ticket) } else { Err(MeshError::Full) }
    }

    /// Withdraws a ticket, identified by its text or by a prefix of its id.
    pub async fn withdraw(self: Arc<Self>, which: String) -> Result<Invitation, MeshError> {
        let id = match which.parse::<Ticket>() {
            Ok(ticket) => ticket.id().to_string(),
            // Tickets are secret, so the error must not include the text.
            Err(error) if Ticket::is_meant(&which) => return Err(error.into()),
            Err(_) => which.to_ascii_lowercase(),
        };
        let named = id.chars().take(64).collect();
        let withdrawn = self.change_invitations(move |all| all.withdraw(&id)).await?;
        withdrawn.ok_or(MeshError::NoTicket(named))
    }

    /// Returns the boards that have asked for a certificate since this node started, and need an operator's decision.
    pub fn waiting_boards(&self) -> Vec<WaitingBoard> {
        self.issuer.waiting_boards()
    }

    /// Returns the nodes that are marked for replacement and not yet retired, each with its scope.
    pub fn replaced_boards(&self) -> Vec<(NodeId, String)> {
        let mut replaced = Vec::new();
        for (id, name) in &self.issuer.invitations().current().decisions.replaced {
            replaced
                .extend(id.parse().ok().filter(|id| !self.store.is_retired(id)).map(|id| (id, name.clone())));
        }
        replaced
    }

    /// Returns the nodes that have the scope `name` and are not retired.
    pub fn boards_named(&self, name: &str) -> Vec<NodeId> {
        self.issuer.holders_of(&self.issuer.invitations().current(), name)
    }

    /// Returns the live boards that have enrolled under the same name, by name. Ignores boards that are marked for replacement.
    ///
    /// A restored or partitioned issuer may assign a name twice. The result is empty unless this node is an issuer.
    pub fn duplicate_names(&self) -> BTreeMap<String, Vec<NodeId>> {
        let mut boards = BTreeMap::<String, Vec<NodeId>>::new();
        if self.issuer.authority().is_none() {
            return boards;
        }
        let replaced = self.replaced_boards();
        for id in self.hooks.members() {
            if let NodeStatus::Member(claims) = self.store.status(&id)
                && claims.roles.iter().any(|role| role == SEGMENT_ROLE)
                && let Some(scope) = certified_scope(&claims.roles)
                && replaced.iter().all(|(old, _)| *old != id)
            {
                boards.entry(scope.into()).or_default().push(id);
            }
        }
        boards.retain(|_, nodes| nodes.len() > 1);
        boards
    }

    /// Records a decision about a node and the scope `name`.
    pub async fn decide(
        self: Arc<Self>,
        node: NodeId,
        name: String,
        decision: BoardDecision,
    ) -> Result<(), MeshError> {
        self.authority()?;
        let entry = (node.to_string(), name);
        self.change_invitations(move |all| all.decisions.record(entry, decision)).await
    }

    pub(super) async fn change_invitations<R: Send + 'static>(
        self: Arc<Self>,
        act: impl FnOnce(&mut super::invitations::Invitations) -> R + Send + 'static,
    ) -> Result<R, MeshError> {
        let path = self.files.tickets();
        let changed = spawn_blocking(move || self.issuer.invitations().change(act)).await;
        changed.map_err(|error| MeshError::content(&path, &error))?.map_err(MeshError::file(&path))
    }

    /// Returns the authority's certificate as PEM, optionally with its private key.
    pub fn export(&self, with_key: bool) -> Result<String, MeshError> {
        let authority = self.authority()?;
        if !with_key {
            return Ok(authority.certificate_pem());
        }
        self.record_backup();
        Ok(authority_pem(&authority))
    }

    fn record_backup(&self) {
        if let Some(version) = self.files.key_version() {
            self.files.record_backup(&version);
        }
    }

    /// Returns the authority if this node holds its key and the key is unlocked.
    pub(super) fn authority(&self) -> Result<Arc<Authority>, MeshError> {
        if !self.files.is_member() {
            return Err(MeshError::NoMember);
        }
        let missing = || if self.is_locked() { MeshError::Locked } else { MeshError::NoKey(self.holders()) };
        self.issuer.authority().ok_or_else(missing)
    }

    /// Returns whether this node holds the authority's key and can use it.
    pub fn holds_key(&self) -> bool {
        self.authority().is_ok()
    }

    /// Returns whether this node has the authority's key but needs its passphrase.
    pub fn is_locked(&self) -> bool {
        self.issuer.authority().is_none() && self.files.has_key()
    }

    /// Returns the members without a certificate.
    pub(super) fn uncertified_members(&self) -> Vec<NodeId> {
        let own = self.transport.local().id;
        let others = self.hooks.members().into_iter().filter(|id| *id != own);
        others.filter(|id| !matches!(self.store.status(id), NodeStatus::Member(_))).collect()
    }

    /// Returns the tickets created on this node that are valid or expired recently.
    pub fn invitations(&self) -> Vec<Invitation> {
        self.issuer.invitations().current().listed(self.clock.unix())
    }

    pub(super) fn mesh_name(&self) -> String {
        self.current_authority().as_ref().map(certificate_name).unwrap_or_default()
    }
}

/// Issues the certificate of a mesh's first node, which holds the authority's key.
pub(super) fn first_member(
    own: &Identity,
    authority: &Authority,
    realms: Vec<Realm>,
    is_closed: bool,
    now: UnixMillis,
    lifetime: Duration,
) -> Result<Enrolled, MeshError> {
    let claims = Claims { realms: Some(realms), roles: vec![AUTHORITY_ROLE.into()] };
    let realm_keys = IssuedKeys::of(&claims, &[(authority, 0)]);
    let (from, until) = validity_period(now, lifetime, None);
    let certificate = authority.certify(&own.secret().public_key(), &claims, from, until)?;
    let own = Identity::with_chain(own.secret().clone(), vec![certificate]);
    Ok(Enrolled {
        own: own.expect("the certificate was issued for this key"),
        authorities: vec![authority.certificate().clone()],
        is_closed,
        authority: Some(authority.clone()),
        realm_keys,
    })
}

/// Checks that `name` is a valid mesh name, which becomes part of certificates.
pub fn check_mesh_name(name: &str) -> Result<(), MeshError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let is_name = (1..=63).contains(&name.len()) && name.chars().all(allowed);
    if is_name { Ok(()) } else { Err(MeshError::Name(Ticket::redact(name).chars().take(80).collect())) }
}

impl CertificateManager {
    /// Rewrites the authority's key files encrypted with `passphrase`, or unencrypted if it is `None`.
    pub async fn protect(&self, passphrase: Option<String>) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if passphrase.as_ref().is_some_and(String::is_empty) {
            return Err(MeshError::Passphrase);
        }
        let _guard = self.change_lock.lock().await;
        self.on_disk(move |files| files.protect(&authority, passphrase.as_deref())).await
    }

    /// Decrypts the authority's key and starts issuing certificates.
    pub async fn unlock(&self, passphrase: String) -> Result<(), MeshError> {
        if self.authority().is_ok() {
            return Ok(());
        }
        let _guard = self.change_lock.lock().await;
        let unlocked = self.on_disk(move |files| files.unlock(&passphrase)).await?;
        self.start_issuing(unlocked.ok_or_else(|| MeshError::NoKey(self.holders()))?);
        self.wake.notify_one();
        Ok(())
    }
}
