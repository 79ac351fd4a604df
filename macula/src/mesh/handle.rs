//! [`Mesh`]: the closed mesh of a running node, as a program sees it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula_membership::Membership as _;
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_transport::{Claims, Transport as _};

use super::notices::{Notices, fingerprint};
use super::{Invitation, Keeper, MeshError, Ticket, name_of};
use crate::{Answer, Error, Node};

/// The mesh of a node: who is let in, and by which authority. [`Node::mesh`] gives it.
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

/// What is known of a mesh that has an authority.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshInfo {
    /// Its name: that of its authority.
    pub name: String,
    /// The SHA-256 of the authority's certificate, in hexadecimal, as `openssl x509 -fingerprint -sha256` has it without colons.
    pub fingerprint: String,
    /// Whether nodes let in only those that have a certificate.
    pub is_closed: bool,
    /// Whether this node holds the authority's key, and certifies others.
    pub holds_key: bool,
    /// Whether the key is here, but nobody has said its passphrase since the node was started: see [`Mesh::unlock`].
    pub is_locked: bool,
    /// Other nodes that do.
    pub holders: Vec<NodeId>,
    /// Members that have no certificate.
    pub strangers: Vec<NodeId>,
    /// Whether certificates of other authorities count as well, as they do for a time after the authority was replaced.
    pub believes_former: bool,
}

/// The certificate of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The name of the authority that issued it.
    pub issuer: String,
    /// The realms that it lets the node into; `None`: all.
    pub realms: Option<Vec<Realm>>,
    /// The roles that policies know the node by.
    pub roles: Vec<String>,
    /// When it ends, as in `2027-01-31 12:00 UTC`.
    pub until: String,
    /// The same, to count with.
    pub expires: UnixMillis,
}

/// Whom a ticket lets in, and for what: [`Mesh::invite`]. One node within an hour, if nothing else is said.
#[derive(Clone, Debug)]
#[must_use = "it is a question to `Mesh::invite`"]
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
    /// One node, within an hour, into the realms of the node that makes the ticket.
    pub const fn new() -> Self {
        let expires = Duration::from_secs(3_600);
        Self { realms: Vec::new(), roles: Vec::new(), expires, count: 1, is_authority: false }
    }

    /// Lets the nodes into this realm; may be called several times.
    pub fn realm(mut self, realm: Realm) -> Self {
        self.realms.push(realm);
        self
    }

    /// Gives them this role; may be called several times.
    pub fn role(mut self, role: &str) -> Self {
        self.roles.push(role.into());
        self
    }

    /// Has the ticket be good for this time.
    pub const fn expires(mut self, within: Duration) -> Self {
        self.expires = within;
        self
    }

    /// Lets in this many nodes, at most [`USES_MAX`](super::USES_MAX).
    pub const fn count(mut self, nodes: u32) -> Self {
        self.count = nodes;
        self
    }

    /// Gives them the authority's key as well: they certify others then.
    pub const fn authority(mut self) -> Self {
        self.is_authority = true;
        self
    }
}

impl Node {
    /// Who is let into this node's mesh, and by which authority.
    pub fn mesh(&self) -> Mesh {
        Mesh { node: self.clone() }
    }

    pub(crate) fn keeper(&self) -> Result<Arc<Keeper>, MeshError> {
        self.inner.keeper.clone()
    }
}

impl Mesh {
    /// What is known of it; `None` if it has no authority: then any node that reaches one of its nodes may join.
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

    /// The certificate that this node shows, if an authority issued it.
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

    /// Makes an authority with this name, and this node its first member, in these realms; without any, in those that it is in. Returns the
    /// members that have no certificate. If there are none, the mesh is closed from then on; else each of them needs a ticket
    /// ([`join`](Self::join)) before it can be [closed](Self::close).
    ///
    /// # Errors
    /// [`Error::Mesh`]: the node has an authority, or no data directory.
    pub fn create(&self, name: &str, realms: Vec<Realm>) -> Answer<Vec<NodeId>> {
        let name = name.to_owned();
        self.ask(|keeper| async move { keeper.create(&name, realms).await })
    }

    /// Gets this node a certificate with a ticket, while it runs, and has it join the mesh if it is alone.
    ///
    /// # Errors
    /// [`Error::Mesh`]: what is wrong with the ticket.
    pub fn join(&self, ticket: &str) -> Answer<()> {
        let ticket = ticket.parse::<Ticket>().map_err(MeshError::from);
        let node = self.node.clone();
        self.ask(|keeper| async move {
            let ticket = ticket?;
            keeper.join(&ticket).await?;
            if node.members().len() < 2 {
                for addr in &ticket.issuer().addrs {
                    // Its other nodes are tried by themselves, too.
                    if node.inner.presence.join(&addr.to_string()).await.is_ok() {
                        break;
                    }
                }
            }
            Ok(())
        })
    }

    /// Has all nodes let in only those that have a certificate. Members without one are shut out, so that this fails while there are any,
    /// unless it is `forced`. Connections between certified nodes go on, and no message is lost.
    ///
    /// # Errors
    /// [`Error::Mesh`]: there are such members, or this node does not hold the authority's key.
    pub fn close(&self, forced: bool) -> Answer<()> {
        self.ask(move |keeper| async move { keeper.close(true, forced) })
    }

    /// Has all nodes let in everybody again.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key.
    pub fn open(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.close(false, true) })
    }

    /// Makes a ticket, with which other nodes get into the mesh: [`NodeBuilder::ticket`](crate::NodeBuilder::ticket).
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key, or what was asked for cannot be certified.
    pub fn invite(&self, invite: Invite) -> Answer<Ticket> {
        self.ask(|keeper| keeper.invite(invite))
    }

    /// The tickets that this node has made, until 30 days after their end.
    pub fn invitations(&self) -> Vec<Invitation> {
        self.node.keeper().map(|keeper| keeper.invitations()).unwrap_or_default()
    }

    /// Withdraws a ticket, given as a whole or by the beginning of its id. Nodes that it has let in stay.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node has made no such ticket, or several.
    pub fn withdraw(&self, ticket: &str) -> Answer<Invitation> {
        let ticket = ticket.to_owned();
        self.ask(|keeper| keeper.withdraw(ticket))
    }

    /// Renews this node's certificate now. It does so by itself when two thirds of its time are over.
    ///
    /// # Errors
    /// [`Error::Mesh`]: no node that holds the authority's key can be reached, or it refuses.
    pub fn renew(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.renew().await })
    }

    /// Replaces the authority by a new one. All nodes that are there renew their certificates within a minute or so; the former authority
    /// is believed for 30 more days, or until [`retire_former`](Self::retire_former).
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key, or the last replacement is not over.
    pub fn rotate(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.rotate(false).await })
    }

    /// Replaces an authority whose key somebody else may have. Nothing new that is signed with that key counts from then on, as soon as nodes
    /// hear of it, and after a minute at most the former authority is not believed any more. No other node gets the new key: whoever is to hold
    /// it needs a ticket of [`Invite::authority`].
    ///
    /// Members that are switched off get their certificates when they return.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key.
    pub fn rotate_at_once(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.rotate(true).await })
    }

    /// Replaces the keys with which members of a realm seal what they leave with nodes of other realms. All members get them within a minute or
    /// so, and use them ten minutes later. [`rotate`](Self::rotate) replaces them as well.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key, or the authority is being replaced.
    pub fn replace_realm_keys(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.replace_realm_keys() })
    }

    /// Members whose certificate is of a former authority.
    pub fn outdated(&self) -> Vec<NodeId> {
        self.node.keeper().map(|keeper| keeper.outdated(usize::MAX)).unwrap_or_default()
    }

    /// Has all nodes believe the current authority alone. Members that have no certificate of it get one when they ask.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the authority's key.
    pub fn retire_former(&self) -> Answer<()> {
        self.ask(|keeper| async move { keeper.retire_all_former().await })
    }

    /// The authority's certificate as PEM, and its key if that is wanted: whoever has it can certify nodes.
    ///
    /// # Errors
    /// [`Error::Mesh`]: this node does not hold the key.
    pub fn export(&self, with_key: bool) -> Answer<String> {
        self.ask(move |keeper| async move { keeper.export(with_key) })
    }

    /// Has this node hold an authority's key, from what [`export`](Self::export) gave, and certify others. Returns the members that have
    /// no certificate.
    ///
    /// # Errors
    /// [`Error::Mesh`]: it is no authority with its key, or that of another mesh.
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
