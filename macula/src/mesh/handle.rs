//! The API for administering a running node's closed mesh.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula_membership::Membership as _;
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_transport::{Claims, Transport as _};

use super::notices::{Notices, fingerprint};
use super::{Invitation, Keeper, MeshError, Ticket, name_of};
use crate::{Answer, Error, Node};

/// A handle for managing the certificates, tickets and authority of a node's mesh. Returned by
/// [`Node::mesh`].
///
/// ```
/// use macula::Node;
/// use macula::mesh::Invite;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let place = tempfile::tempdir()?;
/// let first = Node::builder().listen("127.0.0.1:0").data_dir(place.path().join("a")).start().await?;
/// first.mesh().create("home", Vec::new()).await?;
/// let ticket = first.mesh().invite(Invite::new().role("sensor")).await?;
///
/// let builder = Node::builder().listen("127.0.0.1:0").data_dir(place.path().join("b"));
/// let second = builder.ticket(&ticket.to_string()).start().await?;
/// second.joined().await?;
/// assert_eq!(second.mesh().certificate().unwrap().roles, ["sensor"]);
/// # second.shutdown().await;
/// # first.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Mesh {
    node: Node,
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

/// Options for a new ticket. By default it admits one node within an hour.
#[derive(Clone, Debug)]
#[must_use = "an `Invite` does nothing until it is passed to `invite`"]
pub struct Invite {
    pub(super) realms: Vec<Realm>,
    pub(super) roles: Vec<String>,
    pub(super) expires: Duration,
    pub(super) count: u32,
    pub(super) is_authority: bool,
}

impl Default for Invite {
    fn default() -> Self {
        Self::new()
    }
}

impl Invite {
    /// Creates options for a ticket that admits one node, within an hour, to the issuing node's realms.
    pub const fn new() -> Self {
        let expires = Duration::from_secs(3_600);
        Self { realms: Vec::new(), roles: Vec::new(), expires, count: 1, is_authority: false }
    }

    /// Adds a realm that the admitted nodes may join. Can be called repeatedly.
    pub fn realm(mut self, realm: Realm) -> Self {
        self.realms.push(realm);
        self
    }

    /// Adds a role for the admitted nodes. Can be called repeatedly.
    pub fn role(mut self, role: &str) -> Self {
        self.roles.push(role.into());
        self
    }

    /// Sets how long the ticket is valid.
    pub const fn expires(mut self, within: Duration) -> Self {
        self.expires = within;
        self
    }

    /// Sets the number of nodes that the ticket admits, at most [`USES_MAX`](crate::USES_MAX).
    pub const fn count(mut self, nodes: u32) -> Self {
        self.count = nodes;
        self
    }

    /// Also gives the admitted nodes the authority's key, so that they can issue certificates.
    pub const fn authority(mut self) -> Self {
        self.is_authority = true;
        self
    }
}

impl Node {
    /// Returns a handle for managing this node's mesh.
    pub fn mesh(&self) -> Mesh {
        Mesh { node: self.clone() }
    }

    pub(crate) fn keeper(&self) -> Result<Arc<Keeper>, MeshError> {
        self.inner.keeper.clone()
    }
}

impl Mesh {
    /// Returns information about the mesh, or `None` if it has no authority and is open to any node that can
    /// reach it.
    pub fn info(&self) -> Option<MeshInfo> {
        let notices = &self.node.inner.notices;
        let core = &self.node.inner.core;
        let authority = notices.authorities().pop()?;
        let own = core.transport.local().id;
        let is_stranger = |id: &NodeId| *id != own && self.lacks_certificate(id);
        let members = core.swim.members();
        let keeper = self.node.keeper().ok();
        Some(MeshInfo {
            name: name_of(&authority),
            fingerprint: fingerprint(&authority).iter().map(|byte| format!("{byte:02x}")).collect(),
            is_closed: notices.is_closed(),
            holds_key: keeper.as_ref().is_some_and(|keeper| keeper.authority().is_ok()),
            is_locked: keeper.as_ref().is_some_and(|keeper| keeper.is_locked()),
            holders: keeper.map(|keeper| keeper.holders()).unwrap_or_default(),
            believes_former: notices.authorities().len() > 1,
            strangers: members.iter().map(|member| member.contact.id).filter(is_stranger).collect(),
        })
    }

    /// Returns this node's certificate, if an authority issued it.
    pub fn certificate(&self) -> Option<CertificateInfo> {
        let own = self.node.inner.core.transport.identity();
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
        self.ask(|keeper| async move { keeper.create(&name, realms).await })
    }

    /// Obtains a certificate for the running node with a ticket, and connects to the issuer if the node is
    /// alone.
    ///
    /// # Errors
    /// [`Error::Mesh`] if the ticket is invalid or refused.
    pub fn join(&self, ticket: &str) -> Answer<()> {
        let ticket = ticket.parse::<Ticket>().map_err(MeshError::from);
        let node = self.node.clone();
        self.ask(|keeper| async move {
            let ticket = ticket?;
            keeper.join(&ticket).await?;
            if node.members().len() < 2 {
                for addr in &ticket.issuer().addrs {
                    // One address suffices, since the other members are contacted automatically.
                    if node.inner.presence.join(&addr.to_string()).await.is_ok() {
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
        self.ask(move |keeper| async move { keeper.close(true, forced) })
    }

    /// Reopens the mesh to nodes without a certificate.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn open(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.close(false, true) })
    }

    /// Creates a ticket, which other nodes pass to [`NodeBuilder::ticket`](crate::NodeBuilder::ticket) to
    /// enrol.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or `invite` is invalid.
    pub fn invite(&self, invite: Invite) -> Answer<Ticket> {
        self.ask(|keeper| keeper.invite(invite))
    }

    /// Returns the tickets created on this node, until 30 days after their expiry.
    pub fn invitations(&self) -> Vec<Invitation> {
        self.node.keeper().map(|keeper| keeper.invitations()).unwrap_or_default()
    }

    /// Withdraws a ticket, identified by its text or a prefix of its id. Nodes that it already admitted
    /// remain members.
    ///
    /// # Errors
    /// [`Error::Mesh`] unless exactly one of this node's tickets matches.
    pub fn withdraw(&self, ticket: &str) -> Answer<Invitation> {
        let ticket = ticket.to_owned();
        self.ask(|keeper| keeper.withdraw(ticket))
    }

    /// Renews this node's certificate now. Renewal is otherwise automatic after two thirds of its validity.
    ///
    /// # Errors
    /// [`Error::Mesh`] if no holder of the authority's key is reachable, or the request is refused.
    pub fn renew(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.renew().await })
    }

    /// Replaces the authority with a new one. Live nodes renew their certificates within about a minute. The
    /// former authority stays trusted for 30 days, or until [`retire_former`](Self::retire_former).
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or the previous rotation is still in
    /// progress.
    pub fn rotate(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.rotate(false).await })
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
        self.ask(|keeper| async move { keeper.rotate(true).await })
    }

    /// Replaces the realm keys, which encrypt records stored on nodes of other realms. Members fetch the new
    /// keys within about a minute, and start using them after ten minutes. [`rotate`](Self::rotate) also
    /// replaces them.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, or a rotation is in progress.
    pub fn replace_realm_keys(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.replace_realm_keys() })
    }

    /// Returns the members whose certificate is from a former authority.
    pub fn outdated(&self) -> Vec<NodeId> {
        self.node.keeper().map(|keeper| keeper.outdated(usize::MAX)).unwrap_or_default()
    }

    /// Retires all former authorities. Members without a certificate from the current one get it on request.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn retire_former(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.retire_all_former().await })
    }

    /// Returns the authority's certificate as PEM, optionally with its private key. Anyone with the key can
    /// certify nodes.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key.
    pub fn export(&self, with_key: bool) -> Answer<String> {
        self.ask(move |keeper| async move { keeper.export(with_key) })
    }

    /// Imports an authority and its key from the output of [`export`](Self::export), so that this node issues
    /// certificates. Returns the members without a certificate.
    ///
    /// # Errors
    /// [`Error::Mesh`] if `pem` is not an authority with its key, or belongs to another mesh.
    pub fn import(&self, pem: &str) -> Answer<Vec<NodeId>> {
        let pem = pem.to_owned();
        self.ask(|keeper| async move { keeper.import(&pem).await })
    }

    pub(super) fn notices(&self) -> &Notices {
        &self.node.inner.notices
    }

    pub(super) fn ask<T, W>(&self, work: impl FnOnce(Arc<Keeper>) -> W) -> Answer<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<T, MeshError>> + Send + 'static,
    {
        self.node.on_node_with(self.node.keeper(), |keeper| {
            let work = work(keeper);
            async move { work.await.map_err(Error::from) }
        })
    }
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Mesh(of {:?})", self.node)
    }
}
