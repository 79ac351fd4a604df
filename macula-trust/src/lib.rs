//! Certificate authority, tickets, revocation and access policy for the Macula mesh.
//!
//! A closed mesh has an *authority*: a key that signs a certificate for each node, listing the node's realms
//! and roles. A new node obtains its first certificate with a [`Ticket`], and renews by presenting its
//! current certificate.
//!
//! - [`CertificateManager`] creates a mesh, issues tickets and certificates, renews the node's own
//!   certificate, revokes nodes and rotates the authority. It stores its state in [`MeshFiles`].
//! - [`CredentialFiles`] loads a node's key, certificates and revocation lists, and reloads them on change.
//! - [`gossip`] replicates certificates and revocations to every node.
//! - [`policy`] decides what each node, user and role may do.
//!
//! The crate needs only a transport. Membership and discovery are reached through [`NodeHooks`]. Most
//! applications use it through `macula::Node`; `tests/standalone/` shows how to wire it up directly.
//!
//! # Example
//!
//! Certify a node as a sensor, let a policy use that role, and then revoke the node:
//!
//! ```
//! use std::sync::Arc;
//!
//! use macula_proto::{AllowAll, Clock as _, Events, Realm, Signer as _, SystemClock, UnixMillis};
//! use macula_transport::{Authority, Claims, Identity, Trust};
//! use macula_trust::gossip::{Notice, Statement, TrustAnchors, TrustStore};
//! use macula_trust::policy::{NodeGate, Policy, PolicyLoader, PolicySource, Principal, Right};
//!
//! let clock = Arc::new(SystemClock::default());
//! let authority = Authority::generate("home");
//! let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
//! let store = TrustStore::new(TrustAnchors::of(trust), clock.clone(), None)?;
//!
//! let node = Identity::generate();
//! let claims = Claims { roles: vec!["sensor".into()], ..Claims::default() };
//! let now = clock.unix();
//! let expires = UnixMillis(now.0 + 3_600_000);
//! let certificate = authority.certify(&node.secret().public_key(), &claims, now, expires)?;
//! store.announce(&Notice::certificate(&[certificate])?)?;
//!
//! let gate = Arc::new(NodeGate::new(Arc::new(store.clone()), Arc::new(AllowAll), Events::default()));
//! let policy = Policy::parse("policy.toml", "[role.sensor]\npublish = [\"home.#\"]\n")?;
//! let source = PolicySource::new(gate.clone(), PolicyLoader::default(), clock, Events::default());
//! source.set(Some(Arc::new(policy)));
//!
//! let sensor = Principal::Node(node.id());
//! assert!(gate.allows(&sensor, &Realm::default(), Right::Publish, "home.kitchen"));
//!
//! let revocation = Statement::Revoked { node: node.id(), is_lifted: false };
//! store.announce(&Notice::statement(authority.secret(), now, &revocation)?)?;
//! assert!(!gate.allows(&sensor, &Realm::default(), Right::Publish, "home.kitchen"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_debug_implementations)]

mod authority;
mod certificates;
mod clock_skew;
mod credentials;
mod error;
mod file_watch;
pub mod gossip;
pub mod policy;
mod realm_keys;
mod status;
pub mod succession;
mod ticket;
mod unsaved;

pub use macula_files::last_good;

pub use certificates::{
    BoardDecision, CertificateManager, CertificateSettings, CopyGuard, FleetTerms, Invitation, Invite,
    KeyVersion, MeshFiles, NodeHooks, NodeParts, Provenance, Refused, USES_MAX, Use, WaitingBoard,
    check_mesh_name, decrypt_backup, encrypt_backup, enrol_guarded, enrol_with_retries, is_encrypted,
};
pub use credentials::{CertificateRefusal, CredentialFiles, CredentialPaths};
pub use error::MeshError;
#[doc(hidden)] // Exported only for fuzzing.
pub use realm_keys::KeyRing;
pub use status::{NodeStatus, OpenMesh, StatusSource};
pub use ticket::{Ticket, TicketTextError};

/// Entry points for fuzzing the private decoders. Each panics if an invariant is violated, and returns
/// whether the input was accepted.
#[cfg(feature = "testing")]
pub mod fuzzing {
    pub use crate::certificates::fuzzing::{certified, tickets_file};
    pub use crate::gossip::fuzzing::{notices_file, statement};
}
