//! Closed meshes: who is certified for the mesh that a node belongs to, and who is out.
//!
//! ```text
//!   operator ── create, invite, close ──▶ Mesh ──▶ Keeper ── certificate, authorities ──▶ files ──▶ credentials, notices
//!                                                    │ its own certificate ends                          │
//!   ticket ──▶ enrolment ── Certify ──▶ Desk ◀───────┘ or the authority was replaced                     ▼
//!                                        │ of a node that holds the authority's key              who is let in
//!                                        └── tickets.json
//! ```
//!
//! The authority is a key that [`Mesh::create`] makes. It certifies nodes for realms and roles: newcomers show a [`Ticket`], members the
//! certificate that they have. docs/MESH.md is the manual.

mod admission;
mod catch_up;
mod changes;
mod dates;
mod desk;
mod enrolment;
mod error;
mod files;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod handle;
mod invitations;
mod keeper;
mod metrics;
pub(crate) mod notices;
mod offline;
mod passphrase;
mod refused;
mod renewal;
mod revocation;
mod shown;
mod standing;
mod succession;

pub use macula_proto::UnixMillis;
pub use macula_transport::{Claims, ClaimsError};

pub(crate) use enrolment::{enter, enter_realms, note_if_open};
pub use error::MeshError;
pub(crate) use files::MeshFiles;
pub use handle::{CertificateInfo, Invite, Mesh, MeshInfo};
pub use invitations::{Invitation, USES_MAX, Use};
pub(crate) use keeper::Keeper;
pub use macula_trust::{Ticket, TicketTextError};
pub use offline::{create, import};
pub(crate) use passphrase::in_file as read_passphrase;
pub use passphrase::{decrypt_backup, encrypt_backup, is_encrypted};
pub use refused::Refused;
pub use shown::CertifiedNode;
pub(crate) use standing::Standing;

pub use macula_transport::{subject_name, version_one_key};

/// The name of an authority's certificate is that of its mesh.
use macula_transport::certificate_name as name_of;

/// The role of nodes that hold the authority's key.
const AUTHORITY_ROLE: &str = "authority";
