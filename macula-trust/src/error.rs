//! Errors from enrolment and mesh administration.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::{NodeId, Realm};
use macula_transport::{AuthorityError, ClaimsError, TransportError};

use crate::{Refused, TicketTextError, USES_MAX};

/// Maximum number of nodes listed in one message.
const NAMED_MAX: usize = 5;

/// An error from enrolling in a closed mesh or administering it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MeshError {
    // Caller errors.
    /// The ticket cannot be parsed.
    #[error(transparent)]
    Ticket(#[from] TicketTextError),
    /// The mesh name is invalid.
    #[error("`{}` is not a valid mesh name: use 1 to 63 letters, digits, `_`, `-` and dots", .0.escape_debug())]
    Name(String),
    /// The roles or realms cannot be put in a certificate.
    #[error(transparent)]
    Claims(#[from] ClaimsError),
    /// The ticket's number of uses is out of range.
    #[error("a ticket admits 1 to {USES_MAX} nodes, not {0}")]
    Uses(u32),
    /// The certificate would omit a realm that the node is in.
    #[error(
        "this node is in realm `{0}`, which its certificate would omit: add that realm, or start the node without it"
    )]
    Realm(Realm),
    /// The id prefix matches no ticket, or more than one.
    #[error("no ticket, or more than one, has an id that begins with `{}`", .0.escape_debug())]
    NoTicket(String),
    /// The node already belongs to a mesh with an authority.
    #[error("this node is already in mesh `{0}`")]
    Member(String),
    /// The node does not belong to a mesh with an authority.
    #[error("this node is not in a mesh with an authority")]
    NoMember,
    /// The ticket or key belongs to another mesh.
    #[error(
        "the ticket or key is for mesh `{theirs}`, and this node is in mesh `{ours}`. To move the node, stop it, remove {}, and start it again",
        directory.display()
    )]
    OtherMesh {
        /// Name of the other mesh.
        theirs: String,
        /// Name of this node's mesh.
        ours: String,
        /// The directory that holds this node's mesh certificates.
        directory: PathBuf,
    },
    /// The operation needs the authority's key, which this node lacks. Contains the nodes that hold it.
    #[error("this node does not hold the authority's key: {}", elsewhere(.0))]
    NoKey(Vec<NodeId>),
    /// Closing the mesh would exclude these members, which have no certificate.
    #[error("{} in the mesh without a certificate, and would be shut out: {}", are(.0.len()), list(.0))]
    Strangers(Vec<NodeId>),
    /// The node has no data directory.
    #[error(
        "a node needs a data directory to store its certificate: without one, it gets a new id at every start"
    )]
    NoDirectory,
    /// Both the configuration and the mesh directory supply a certificate.
    #[error(
        "`{key}` and {} both supply this node's certificate: remove either the configuration key or the directory",
        directory.display()
    )]
    Configured {
        /// The conflicting configuration key.
        key: &'static str,
        /// The directory with the mesh's own certificates.
        directory: PathBuf,
    },
    /// A node cannot revoke its own certificate.
    #[error("a node cannot revoke itself: do it on another node that holds the authority's key")]
    Itself,
    /// The node to readmit is not revoked.
    #[error("node {} is not revoked", .0.short())]
    NotRevoked(NodeId),
    /// The authority's key is encrypted, and has not been unlocked since the node started.
    #[error("the authority's key on this node is locked: `macula_ctl cert unlock` asks for its passphrase")]
    Locked,
    /// The passphrase is empty.
    #[error("the passphrase must not be empty")]
    Passphrase,
    /// The previous rotation of the authority is still in progress.
    #[error(
        "the authority was replaced less than 30 days ago, and the previous one is still trusted. If a key may have leaked, run \
         `macula_ctl cert rotate --at-once`"
    )]
    Rotating,

    // Errors caused by other nodes.
    /// The issuer refused the certificate request.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The issuer could not be reached.
    #[error("cannot ask node {} for a certificate: {cause}", issuer.short())]
    Unreachable {
        /// The node that was to issue the certificate.
        issuer: NodeId,
        /// Why it could not be reached.
        cause: Box<TransportError>,
    },
    /// No issuer is known.
    #[error("no known node holds the authority's key")]
    NoIssuer,
    /// The issuer's response is unusable.
    #[error("the certificate that node {} issued cannot be used: {cause}", issuer.short())]
    Answer {
        /// The node that responded.
        issuer: NodeId,
        /// The problem with the response.
        cause: String,
    },

    // Environment errors.
    /// A file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        cause: Arc<io::Error>,
    },
    /// A change is in force, but is not on disk yet. The node keeps trying.
    #[error(
        "the change is in force, but a restart undoes it unless it is saved or a peer has received it by then: {0}"
    )]
    Unsaved(String),
    /// A file has invalid contents.
    #[error("{}: {cause}", path.display())]
    Content {
        /// The file's path.
        path: PathBuf,
        /// The problem with the contents.
        cause: String,
    },
    /// An authority's certificate and key cannot be used.
    #[error(transparent)]
    Authority(#[from] AuthorityError),

    // Overload.
    /// A statement could not be announced to the mesh.
    #[error("cannot announce the change to the mesh: {0}")]
    Unsaid(String),
    /// The node has reached its limit of valid tickets.
    #[error("this node has too many valid tickets: withdraw one that is no longer needed")]
    Full,

    // Unsupported setups.
    /// The node uses a custom transport, membership or directory layer. Contains the name of the layer.
    #[error("a node with a custom {0} cannot be in a closed mesh: use the default {0} instead")]
    CustomLayer(&'static str),

    // Caller errors in retiring a site.
    /// A node cannot retire itself.
    #[error("a node cannot retire itself: do it on another node that holds the authority's key")]
    RetiresItself,
    /// The node to retire is not in the list of sites.
    #[error("node {} is not in the list of sites", .0.short())]
    NoSite(NodeId),
    /// The site to retire is alive, and the retirement was not forced.
    #[error("node {} is alive, and retiring it would disconnect it and delete its backlogs", .0.short())]
    SiteIsAlive(NodeId),
    /// A clone cannot become its site's board.
    #[error("cannot adopt a clone of node {}: {reason}", site.short())]
    NotAdoptable {
        /// The site.
        site: NodeId,
        /// The obstacle.
        reason: &'static str,
    },

    // Caller errors in renaming a site.
    /// The name is not valid for a site.
    #[error(
        "`{}` is not a valid name for a site: use 1 to 32 letters, digits, `_` and `-`, and neither `node` nor `localhost`",
        .0.escape_debug()
    )]
    SiteName(String),
    /// Neither a site nor a waiting board has this name.
    #[error("no site or waiting board has the name `{}`", .0.escape_debug())]
    UnknownSite(String),
    /// The site cannot get the name at the moment. Contains the reason.
    #[error("cannot rename the site: {0}")]
    NotRenamed(String),
}

impl MeshError {
    /// Returns the more informative of two errors from certificate requests. A refusal or an unusable
    /// response takes precedence over an unreachable issuer.
    pub(crate) fn or_clearer(self, later: Self) -> Self {
        match (&self, &later) {
            (Self::Refused(Refused::Revoked), _)
            | (Self::Refused(_) | Self::Answer { .. }, Self::Unreachable { .. }) => self,
            _ => later,
        }
    }

    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.to_owned(), cause: Arc::new(cause) }
    }

    pub(crate) fn content(path: &Path, cause: &impl ToString) -> Self {
        Self::Content { path: path.to_owned(), cause: cause.to_string() }
    }
}

fn elsewhere(holders: &[NodeId]) -> String {
    match holders {
        [] => "restore it from a backup with `macula_ctl mesh import`".into(),
        holders => format!("do it at {}", list(holders)),
    }
}

fn are(count: usize) -> String {
    if count == 1 { "1 node is".into() } else { format!("{count} nodes are") }
}

fn list(nodes: &[NodeId]) -> String {
    let named: Vec<_> = nodes.iter().take(NAMED_MAX).map(NodeId::short).collect();
    let more = match nodes.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{}{more}", named.join(", "))
}
