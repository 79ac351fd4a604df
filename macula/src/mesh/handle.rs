//! The API for administering a running node's closed mesh.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use macula_membership::Membership as _;
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_transport::{
    CertificateDer, CertificateWarning, Claims, QuicTransport, Refusal, Transport as _, certificate_name,
};
use macula_trust::gossip::{TrustStore, fingerprint};
use macula_trust::{
    BoardDecision, CertificateManager, Invitation, Invite, MeshError, NodeStatus, Ticket, WaitingBoard,
};

use crate::Operator;
use crate::node::wiring::enrolment::provenance;
use crate::node::wiring::segments;
use crate::{Answer, Error, Node};

/// A handle for managing the certificates, tickets and authority of a node's mesh. Returned by
/// [`Operator::mesh`](Operator::mesh).
///
/// ```
/// use macula::Node;
/// use macula::mesh::Invite;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let first = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("a")).start().await?;
/// first.operator().mesh().create("home", Vec::new()).await?;
/// let ticket = first.operator().mesh().invite(Invite::new().role("sensor")).await?;
///
/// let builder = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("b"));
/// let second = builder.ticket(&ticket.to_string()).start().await?;
/// second.joined().await?;
/// assert_eq!(second.operator().mesh().certificate().unwrap().roles, ["sensor"]);
/// # second.shutdown().await;
/// # first.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Mesh {
    pub(crate) node: Node,
}

/// Information about a mesh that has an authority.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshInfo {
    /// The name of the mesh and of its authority.
    pub name: String,
    /// The SHA-256 of the authority's certificate in hexadecimal, as printed by
    /// `openssl x509 -fingerprint -sha256` but without colons.
    pub fingerprint: String,
    /// Whether only certified nodes are admitted.
    pub is_closed: bool,
    /// Whether this node holds the authority's key and issues certificates.
    pub holds_key: bool,
    /// Whether this node has the key but still needs its passphrase. See [`Mesh::unlock`].
    pub is_locked: bool,
    /// Other nodes that hold the authority's key.
    pub holders: Vec<NodeId>,
    /// Members that have no certificate.
    pub strangers: Vec<NodeId>,
    /// Whether a former authority is still trusted, as it is for a while after a rotation.
    pub believes_former: bool,
}

/// Information about a node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The name of the issuing authority.
    pub issuer: String,
    /// The realms that the node may join, or `None` for all.
    pub realms: Option<Vec<Realm>>,
    /// The node's roles, for use in policies.
    pub roles: Vec<String>,
    /// The expiry date as text, such as `2027-01-31 12:00 UTC`.
    pub until: String,
    /// The expiry date as a timestamp.
    pub expires: UnixMillis,
}

/// A node with a certificate from an authority of the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertifiedNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's roles, for use in policies.
    pub roles: Vec<String>,
    /// The expiry date of its certificate.
    pub expires: UnixMillis,
}

impl Node {
    fn manager(&self) -> Result<Arc<CertificateManager>, MeshError> {
        self.inner.certificates.running().cloned().map_err(MeshError::clone)
    }
}

impl Operator<'_> {
    /// Returns a handle for managing this node's mesh.
    pub fn mesh(self) -> Mesh {
        Mesh { node: self.node.clone() }
    }
}

impl Mesh {
    /// Returns information about the mesh, or `None` if it has no authority and is open to any node that can
    /// reach it.
    pub fn info(&self) -> Option<MeshInfo> {
        let store = &self.node.inner.trust_store;
        let core = &self.node.inner.core;
        let authority = store.authorities().pop()?;
        let own = core.transport.local().id;
        let is_stranger = |id: &NodeId| *id != own && self.lacks_certificate(id);
        let members = core.membership.members();
        let manager = self.node.manager().ok();
        Some(MeshInfo {
            name: certificate_name(&authority),
            fingerprint: fingerprint(&authority).iter().map(|byte| format!("{byte:02x}")).collect(),
            is_closed: store.is_closed(),
            holds_key: manager.as_ref().is_some_and(|manager| manager.holds_key()),
            is_locked: manager.as_ref().is_some_and(|manager| manager.is_locked()),
            holders: manager.map(|manager| manager.holders()).unwrap_or_default(),
            believes_former: store.authorities().len() > 1,
            strangers: members.iter().map(|member| member.contact.id).filter(is_stranger).collect(),
        })
    }

    /// Returns this node's certificate, if an authority issued it.
    pub fn certificate(&self) -> Option<CertificateInfo> {
        let own = self.node.inner.core.transport.as_quic()?.identity();
        let summary = own.certificate().filter(|summary| summary.issuer != own.id().to_string())?;
        let claims = Claims::of(own.chain().first()?)?;
        Some(CertificateInfo {
            issuer: summary.issuer,
            realms: claims.realms,
            roles: claims.roles,
            until: summary.until,
            expires: summary.expires,
        })
    }

    /// Creates an authority called `name`, with this node as its first member in `realms`, or in its current
    /// realms if that is empty.
    ///
    /// Returns the members without a certificate. If there are none, the mesh is closed immediately.
    /// Otherwise each must [`join`](Self::join) with a ticket before the mesh can be [closed](Self::close).
    ///
    /// # Errors
    /// [`Error::Mesh`] if the node already has an authority, or has no data directory.
    pub fn create(&self, name: &str, realms: Vec<Realm>) -> Answer<Vec<NodeId>> {
        let name = name.to_owned();
        self.announce(|manager| async move { manager.create(&name, realms).await })
    }

    /// Obtains a certificate for the running node with a ticket, and connects to the issuer if the node is
    /// alone.
    ///
    /// # Errors
    /// [`Error::Mesh`] if the ticket is invalid or refused, or if this node may be a copy of another member.
    pub fn join(&self, ticket: &str) -> Answer<()> {
        let ticket = ticket.parse::<Ticket>().map_err(MeshError::from);
        let node = self.node.clone();
        self.run(|manager| async move {
            let ticket = ticket?;
            let provenance = node.inner.data.as_ref().map(|data| provenance(&node.operator().config(), data));
            let core = &node.inner.core;
            let segment = core.gossip.store().expected_segment();
            manager.join_as(&ticket, provenance.unwrap_or_default()).await?;
            if segment.is_some() && core.gossip.store().expected_segment().is_none() {
                // The new roles may allow messages to other sites. After a failure, the usual gossip takes over.
                segments::learn_from(&core.gossip, &core.durable, ticket.issuer().id).await;
            }
            if node.members().len() < 2 {
                let addrs = ticket.issuer().addrs.iter().map(ToString::to_string);
                for addr in ticket.hosts().iter().cloned().chain(addrs) {
                    // One address suffices, since the other members are contacted automatically.
                    if node.inner.discovery.join(&addr).await.is_ok() {
                        break;
                    }
                }
            }
            Ok(())
        })
    }

    /// Closes the mesh, so that all nodes admit only certified peers. Certified nodes stay connected, and no
    /// message is lost.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or if members without a certificate
    /// would be excluded and `forced` is not set.
    pub fn close(&self, forced: bool) -> Answer<()> {
        self.announce(move |manager| async move { manager.close(true, forced) })
    }

    /// Reopens the mesh to nodes without a certificate.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn open(&self) -> Answer<()> {
        self.announce(|manager| async move { manager.close(false, true) })
    }

    /// Creates a ticket, which other nodes pass to [`NodeBuilder::ticket`](crate::NodeBuilder::ticket) to
    /// enrol.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `invite` is invalid.
    pub fn invite(&self, invite: Invite) -> Answer<Ticket> {
        self.run(|manager| manager.invite(invite))
    }

    /// Returns the tickets created on this node, until 30 days after their expiry.
    pub fn invitations(&self) -> Vec<Invitation> {
        self.node.manager().map(|manager| manager.invitations()).unwrap_or_default()
    }

    /// Returns the boards that have presented a [fleet ticket](Invite::fleet) to this node since it started, and that lack an
    /// approval or ask for a name that is taken.
    pub fn waiting_boards(&self) -> Vec<WaitingBoard> {
        self.node.manager().map(|manager| manager.waiting_boards()).unwrap_or_default()
    }

    /// Returns the nodes that have the certified scope `name`, in any case of letters, and are not retired.
    pub fn boards_named(&self, name: &str) -> Vec<NodeId> {
        self.node.manager().map(|manager| manager.boards_named(name)).unwrap_or_default()
    }

    /// Returns the nodes that are [marked for replacement](BoardDecision::Replace) and not yet retired, each with its scope.
    pub fn replaced_boards(&self) -> Vec<(NodeId, String)> {
        self.node.manager().map(|manager| manager.replaced_boards()).unwrap_or_default()
    }

    /// Records a decision about a board and the scope `name`. It applies to the fleet tickets of this node.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or cannot save the decision.
    pub fn decide(&self, board: NodeId, name: &str, decision: BoardDecision) -> Answer<()> {
        let name = name.to_owned();
        self.run(|manager| manager.decide(board, name, decision))
    }

    /// Withdraws a ticket, identified by its text or a prefix of its id. Nodes that it already admitted
    /// remain members.
    ///
    /// # Errors
    /// [`Error::Mesh`] unless exactly one of this node's tickets matches.
    pub fn withdraw(&self, ticket: &str) -> Answer<Invitation> {
        let ticket = ticket.to_owned();
        self.run(|manager| manager.withdraw(ticket))
    }

    /// Renews this node's certificate now. Renewal is otherwise automatic after two thirds of its validity.
    ///
    /// # Errors
    /// [`Error::Mesh`] if no holder of the authority's key is reachable, or the request is refused.
    pub fn renew(&self) -> Answer<()> {
        self.run(|manager| async move { manager.renew().await })
    }

    /// Replaces the authority with a new one. Live nodes renew their certificates within about a minute. The
    /// former authority stays trusted for 30 days, or until [`retire_former`](Self::retire_former).
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or the previous rotation is still in
    /// progress.
    pub fn rotate(&self) -> Answer<()> {
        self.announce(|manager| async move { manager.rotate(false).await })
    }

    /// Replaces an authority whose key may have leaked.
    ///
    /// Nodes reject anything new signed with the old key as soon as they learn of the rotation, and the old
    /// authority is retired within a minute. No other node receives the new key, so other holders need a new
    /// ticket with [`Invite::authority`]. Offline members get their certificates when they return.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn rotate_at_once(&self) -> Answer<()> {
        self.announce(|manager| async move { manager.rotate(true).await })
    }

    /// Replaces the realm keys, which encrypt records stored on nodes of other realms. Members fetch the new
    /// keys within about a minute, and start using them after ten minutes. [`rotate`](Self::rotate) also
    /// replaces them.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or a rotation is in progress.
    pub fn replace_realm_keys(&self) -> Answer<()> {
        self.announce(|manager| async move { manager.replace_realm_keys() })
    }

    /// Returns the members whose certificate is from a former authority.
    pub fn outdated(&self) -> Vec<NodeId> {
        self.node.manager().map(|manager| manager.outdated(usize::MAX)).unwrap_or_default()
    }

    /// Retires all former authorities. Members without a certificate from the current one get it on request.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn retire_former(&self) -> Answer<()> {
        self.announce(|manager| async move { manager.retire_all_former().await })
    }

    /// Returns the authority's certificate as PEM, optionally with its private key. Anyone with the key can
    /// certify nodes.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn export(&self, with_key: bool) -> Answer<String> {
        self.run(move |manager| async move { manager.export(with_key) })
    }

    /// Imports an authority and its key from the output of [`export`](Self::export), so that this node issues
    /// certificates. Returns the members without a certificate.
    ///
    /// # Errors
    /// [`Error::Mesh`] if `pem` is not an authority with its key, or belongs to another mesh.
    pub fn import(&self, pem: &str) -> Answer<Vec<NodeId>> {
        let pem = pem.to_owned();
        self.announce(|manager| async move { manager.import(&pem).await })
    }

    /// Encrypts the authority's key on this node's disk, or decrypts it if `passphrase` is `None`. After a
    /// restart the node issues no certificates until the key is [unlocked](Self::unlock), unless
    /// `security.passphrase_file` supplies the passphrase.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or the passphrase is empty.
    pub fn protect(&self, passphrase: Option<&str>) -> Answer<()> {
        let passphrase = passphrase.map(str::to_owned);
        self.run(|manager| async move { manager.protect(passphrase).await })
    }

    /// Unlocks an encrypted authority key after a restart, so that this node issues certificates again.
    ///
    /// # Errors
    /// [`Error::Mesh`] if the passphrase is wrong, or this node has no key.
    pub fn unlock(&self, passphrase: &str) -> Answer<()> {
        let passphrase = passphrase.to_owned();
        self.run(|manager| async move { manager.unlock(passphrase).await })
    }

    /// Revokes a node on all members within seconds. Its certificates become invalid, its connections are
    /// closed and its announcements are dropped. [`readmit`](Self::readmit) or a newly created ticket admits
    /// it again.
    ///
    /// Returns whether the node holds the authority's key. If so, it could certify itself or lift its own
    /// revocation, so [replace the authority](Self::rotate_at_once) and revoke it again.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `node` is this node. After
    /// [`MeshError::Unsaved`], the revocation is in force but may not survive a restart.
    pub fn revoke(&self, node: NodeId) -> Answer<bool> {
        self.announce(move |manager| async move { manager.revoke(node) })
    }

    /// Lifts a node's revocation, making its certificates valid again.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `node` is not revoked.
    pub fn readmit(&self, node: NodeId) -> Answer<()> {
        self.announce(move |manager| async move { manager.readmit(node) })
    }

    /// Returns the revoked nodes that have no newer certificate.
    pub fn revoked(&self) -> Vec<NodeId> {
        self.store().revoked().into_iter().collect()
    }

    /// Returns whether a node is revoked and has no newer certificate.
    pub fn is_revoked(&self, node: &NodeId) -> bool {
        matches!(self.store().status(node), NodeStatus::Revoked)
    }

    /// Returns whether a node is [retired](Operator::retire_site).
    pub fn is_retired(&self, node: &NodeId) -> bool {
        self.store().is_retired(node)
    }

    /// Returns whether this node is revoked. Unlike [`is_revoked`](Self::is_revoked), this also counts a
    /// peer's refusal, which is often all that a revoked node receives.
    pub fn is_self_revoked(&self) -> bool {
        let refusal = self.node.inner.core.transport.as_quic().and_then(QuicTransport::refused_by_peers);
        matches!(refusal, Some(CertificateWarning::Refused { refusal: Refusal::Revoked, .. }))
            || self.is_revoked(&self.node.node_id())
    }

    /// Returns whether the mesh has an authority but no certificate is known for `node`.
    pub fn lacks_certificate(&self, node: &NodeId) -> bool {
        match self.store().status(node) {
            NodeStatus::Unknown => true,
            // In a mesh closed by an external authority, nodes of the first release do not gossip their
            // certificates.
            NodeStatus::Open => !self.store().has_no_authority() && !self.store().is_closed(),
            NodeStatus::Member(_) | NodeStatus::Revoked => false,
        }
    }

    /// Verifies a certificate chain, for applications that authenticate mesh nodes elsewhere, such as on a
    /// web server.
    ///
    /// `chain` is in DER, with the node's own certificate first. The caller must have checked that the peer
    /// holds the matching private key. Returns `None` if the certificate is expired, revoked or not from an
    /// authority of this mesh.
    pub fn certified(&self, chain: &[&[u8]]) -> Option<CertifiedNode> {
        let chain: Vec<CertificateDer<'_>> = chain.iter().map(|certificate| (*certificate).into()).collect();
        let certified = self.store().certified(&chain)?;
        Some(CertifiedNode { id: certified.id, roles: certified.claims.roles, expires: certified.expires })
    }

    /// Returns the roles and expiry of a node's newest known certificate, which may have expired. Returns
    /// `None` if the node is revoked or no certificate is known.
    pub fn certificate_of(&self, node: &NodeId) -> Option<CertifiedNode> {
        let NodeStatus::Member(claims) = self.store().status(node) else { return None };
        Some(CertifiedNode { id: *node, roles: claims.roles.clone(), expires: self.store().expires(node)? })
    }

    /// Returns the scope in a member's certificate.
    pub fn scope_of(&self, node: &NodeId) -> Option<String> {
        let NodeStatus::Member(claims) = self.store().status(node) else { return None };
        macula_trust::policy::certified_scope(&claims.roles).map(String::from)
    }

    /// Returns the name by which a node is shown and selected: its certified scope, or else its [name](Operator::names).
    ///
    /// A revoked node keeps its label, and the nodes of one scope share theirs.
    pub fn label_of(&self, node: &NodeId) -> Option<Arc<str>> {
        self.node.inner.core.naming.label(node)
    }

    /// Like [`label_of`](Self::label_of), for a name that the node has reported in another way than as a member.
    pub fn label_with(&self, node: &NodeId, reported_name: &str) -> Option<Arc<str>> {
        self.node.inner.core.naming.label_with(node, Some(reported_name))
    }

    /// Returns the [labels](Self::label_of) of all nodes that have one, including absent and retired ones.
    pub fn labels(&self) -> BTreeMap<NodeId, Arc<str>> {
        let mut labels = self.node.operator().names();
        for id in self.store().enrolled().into_iter().chain(self.store().revoked()) {
            if let Some(scope) = self.store().certified_scope(&id) {
                labels.insert(id, scope.into());
            }
        }
        labels
    }

    /// Returns the DER certificates of the trusted authorities. Empty if the mesh has no authority.
    pub fn authorities(&self) -> Vec<Vec<u8>> {
        self.store().authorities().iter().map(|authority| authority.to_vec()).collect()
    }

    fn store(&self) -> &TrustStore {
        &self.node.inner.trust_store
    }

    /// Runs an operation of the certificate manager on the node's thread.
    fn run<T, W>(&self, work: impl FnOnce(Arc<CertificateManager>) -> W) -> Answer<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<T, MeshError>> + Send + 'static,
    {
        self.node.on_node_with(self.node.manager(), |manager| {
            let work = work(manager);
            async move { work.await.map_err(Error::from) }
        })
    }

    /// Runs `work`, and persists the statements that it has signed. Otherwise a crash would lose them if no peer is online.
    fn announce<T, W>(&self, work: impl FnOnce(Arc<CertificateManager>) -> W) -> Answer<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<T, MeshError>> + Send + 'static,
    {
        let store = self.store().clone();
        self.run(|manager| {
            let work = work(manager);
            async move {
                let outcome = work.await?;
                store.flush().await?;
                Ok(outcome)
            }
        })
    }
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Mesh(of {:?})", self.node)
    }
}
