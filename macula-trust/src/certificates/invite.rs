//! Options for creating a ticket.

use std::time::Duration;

use macula_proto::Realm;

/// Options for a new ticket. By default it admits one node within an hour.
#[derive(Clone, Debug)]
#[must_use = "an `Invite` does nothing until it is passed to `invite`"]
pub struct Invite {
    pub(super) realms: Vec<Realm>,
    pub(super) roles: Vec<String>,
    pub(super) expires: Duration,
    pub(super) count: u32,
    pub(super) is_authority: bool,
    pub(super) fleet: Option<FleetTerms>,
}

/// The terms of a ticket that gives each node a scope of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct FleetTerms {
    /// Whether each node waits until an operator approves it.
    pub needs_approval: bool,
    /// Whether the ticket stays valid when its issuer is restored, even if it was withdrawn after the backup.
    pub survives_restore: bool,
}

impl Default for Invite {
    fn default() -> Self {
        Self::new()
    }
}

impl Invite {
    /// Creates options for a ticket that is valid for one hour and admits one node to the issuing node's
    /// realms.
    pub const fn new() -> Self {
        let expires = Duration::from_secs(3_600);
        Self { realms: Vec::new(), roles: Vec::new(), expires, count: 1, is_authority: false, fleet: None }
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

    /// Names the scope of the admitted nodes, which is their value for a policy's `{scope}`.
    pub fn scope(self, name: &str) -> Self {
        self.role(&format!("{}{name}", crate::policy::SCOPE_ROLE_PREFIX))
    }

    /// Certifies for each node the scope that it asks for, unless another node has that name. The ticket admits
    /// 10,000 nodes regardless of [`count`](Self::count).
    pub const fn fleet(mut self, terms: FleetTerms) -> Self {
        self.fleet = Some(terms);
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
