//! Closed meshes, which admit only nodes that have a certificate from the mesh's authority.
//!
//! [`Mesh::create`] generates the authority, a key that certifies nodes for realms and roles. A new node gets
//! its first certificate with a [`Ticket`] and renews it automatically. docs/reference/mesh.md is the manual, and the
//! `macula-trust` crate is the implementation.

mod handle;
mod offline;
mod rename;

pub use macula_proto::UnixMillis;
pub use macula_transport::{Claims, ClaimsError, subject_name, version_one_key};
pub use macula_trust::{
    BoardDecision, FleetTerms, Invitation, Invite, MeshError, Refused, Ticket, TicketTextError, USES_MAX,
    Use, WaitingBoard, decrypt_backup, encrypt_backup, is_encrypted,
};

pub use handle::{CertificateInfo, CertifiedNode, Mesh, MeshInfo};
pub use offline::{create, holds_key_in, import};
pub use rename::Renaming;
