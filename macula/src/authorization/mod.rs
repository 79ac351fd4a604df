//! Access control: one [`Policy`] for nodes, gateway users and roles.
//!
//! A node checks each request against the peer's certificate, then against its policy, and finally against
//! the application's own gate. docs/POLICY.md is the manual, and the `macula-trust` crate is the
//! implementation.

mod node;
mod permission;
mod policy;
mod wiring;

pub use macula_proto::{Access, Action, AllowAll, Forbidden, Gate, Object};
pub use macula_trust::policy::{AdminLevel, Principal, PrincipalError, Right};

pub use node::PolicyStatus;
pub use permission::{Permission, PermissionError};
pub use policy::{DecidingRule, Explanation, Policy};
pub(crate) use wiring::Authorization;
