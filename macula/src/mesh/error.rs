//! What can go wrong with a node's place in a closed mesh.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::{NodeId, Realm};
use macula_transport::{AuthorityError, ClaimsError, TransportError};

use super::{Refused, TicketTextError, USES_MAX};

/// Nodes that one message names.
const NAMED_MAX: usize = 5;

/// Why a node did not get into a mesh, or did not do something for others there.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MeshError {
    // The caller's doing.
    /// The text is no ticket.
    #[error("{0}")]
    Ticket(#[from] TicketTextError),
    /// A name that no mesh can have.
    #[error("`{}` is no name for a mesh: it has 1 to 63 letters, digits, `_`, `-` and dots", .0.escape_debug())]
    Name(String),
    /// Roles or realms that cannot be certified.
    #[error("{0}")]
    Claims(#[from] ClaimsError),
    /// A ticket for too many or no nodes.
    #[error("a ticket lets in 1 to {USES_MAX} nodes, not {0}")]
    Uses(u32),
    /// The certificate would not name a realm that the node is in.
    #[error(
        "this node is in realm `{0}`, and its certificate would not name it: name that realm as well, or start the node without it"
    )]
    Realm(Realm),
    /// No ticket, or several, begin like this.
    #[error("no ticket, or more than one, has an id that begins with `{}`", .0.escape_debug())]
    NoTicket(String),
    /// The node has an authority of its own already.
    #[error("this node is in mesh `{0}` already")]
    Member(String),
    /// The node has none.
    #[error("this node is in no mesh that has an authority")]
    NoMember,
    /// A ticket or a key of another mesh.
    #[error(
        "that is for mesh `{theirs}`, and this node is in mesh `{ours}`. To move it there, stop it, remove {}, and start it again",
        directory.display()
    )]
    OtherMesh {
        /// The other one.
        theirs: String,
        /// This node's.
        ours: String,
        /// What makes this node a member.
        directory: PathBuf,
    },
    /// Only holders of the authority's key can do this.
    #[error("this node does not hold the authority's key: {}", elsewhere(.0))]
    NoKey(Vec<NodeId>),
    /// There are members that would be shut out.
    #[error("{} in the mesh without a certificate, and would be shut out: {}", are(.0.len()), list(.0))]
    Strangers(Vec<NodeId>),
    /// The node keeps nothing.
    #[error(
        "a node needs a data directory to keep its certificate: without one, it would be another node after each start"
    )]
    NoDirectory,
    /// Two sources say who is let in.
    #[error(
        "`{key}` and {} both say which certificate this node shows: remove the key from the configuration, or the directory",
        directory.display()
    )]
    Configured {
        /// The key of the configuration.
        key: &'static str,
        /// The directory with the mesh's own certificates.
        directory: PathBuf,
    },
    /// A node cannot revoke its own certificate.
    #[error("a node cannot revoke itself: do it at another one that holds the authority's key")]
    Itself,
    /// Nothing to take back.
    #[error("node {} is not revoked", .0.short())]
    NotRevoked(NodeId),
    /// The authority's key is there, and nobody has said its passphrase since the node was started.
    #[error("the authority's key at this node is locked: `macula_ctl cert unlock` asks for its passphrase")]
    Locked,
    /// An empty one.
    #[error("a passphrase has at least one character")]
    Passphrase,
    /// The last replacement of the authority goes on.
    #[error(
        "the authority was replaced less than 30 days ago, and the one before is still believed. If somebody else may have a key: \
         `macula_ctl cert rotate --at-once`"
    )]
    Rotating,

    // Others' doing.
    /// The node that was asked for a certificate said no.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The node that issues certificates could not be asked.
    #[error("cannot ask node {} for a certificate: {cause}", issuer.short())]
    Unreachable {
        /// The node that was to issue the certificate.
        issuer: NodeId,
        /// Why it could not be reached.
        cause: Box<TransportError>,
    },
    /// Nobody is known who could be asked.
    #[error("no node is known that holds the authority's key")]
    NoIssuer,
    /// The answer cannot be used.
    #[error("the certificate that node {} issued cannot be used: {cause}", issuer.short())]
    Answer {
        /// Who answered.
        issuer: NodeId,
        /// What is wrong.
        cause: String,
    },

    // The environment.
    /// A file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// What the system says.
        cause: Arc<io::Error>,
    },
    /// A file holds something else than it should.
    #[error("{}: {cause}", path.display())]
    Content {
        /// The file's path.
        path: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// An authority's certificate and key cannot be used.
    #[error("{0}")]
    Authority(#[from] AuthorityError),

    // Overload.
    /// The other nodes could not be told.
    #[error("the mesh cannot be told: {0}")]
    Unsaid(String),
    /// Too many tickets are good.
    #[error("this node remembers no more tickets: withdraw one that nobody needs")]
    Full,
}

impl MeshError {
    /// Returns the more informative of two failures to get a certificate: a refusal says more than an unreachable holder.
    pub(super) fn or_clearer(self, later: Self) -> Self {
        match (&self, &later) {
            (Self::Refused(Refused::Revoked), _)
            | (Self::Refused(_) | Self::Answer { .. }, Self::Unreachable { .. }) => self,
            _ => later,
        }
    }

    pub(super) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.to_owned(), cause: Arc::new(cause) }
    }

    pub(super) fn content(path: &Path, cause: &impl ToString) -> Self {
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
