//! Mesh admission: the certificate authority, certificates and tickets.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The mesh's admission settings. Response to `GET /v1/mesh` and most other `/v1/mesh` routes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Access {
    /// Whether only nodes with a certificate are admitted.
    pub closed: bool,
    /// Mesh name. Absent if the mesh has no authority, or if the node is `closed` and has yet to enrol.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub name: Option<String>,
    /// The SHA-256 of the authority's certificate, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub fingerprint: Option<String>,
    /// Whether this node holds the authority's key and can issue certificates.
    #[serde(default)]
    pub holds_key: bool,
    /// Whether this node's copy of the key must be unlocked with its passphrase after a restart.
    #[serde(default)]
    pub key_locked: bool,
    /// Ids of other nodes that hold the key.
    #[serde(default)]
    pub holders: Vec<String>,
    /// The ids of members that have no certificate.
    #[serde(default)]
    pub without_certificate: Vec<String>,
    /// Ids of revoked nodes.
    #[serde(default)]
    pub revoked: Vec<String>,
    /// Ids of members whose certificate was issued by a former authority.
    #[serde(default)]
    pub outdated: Vec<String>,
    /// Whether certificates from former authorities are still trusted, as they are for a while after a
    /// rotation.
    #[serde(default)]
    pub former_believed: bool,
    /// This node's certificate, if an authority issued it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<Certificate>,
}

/// A node's certificate.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// Name of the issuing authority.
    pub issuer: String,
    /// The realms that the node may join. Absent if it may join all realms.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub realms: Option<Vec<String>>,
    /// The node's roles in authorization policies.
    pub roles: Vec<String>,
    /// Expiry time as text, such as `2027-01-31 12:00 UTC`.
    pub until: String,
    /// Expiry time in Unix milliseconds.
    pub expires_ms: u64,
}

/// Body of `POST /v1/mesh`, which creates a certificate authority.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateMesh {
    /// The name of the mesh.
    pub name: String,
    /// Realms for this node's certificate. Defaults to its current realms.
    #[serde(default)]
    pub realms: Vec<String>,
}

/// Body of `POST /v1/mesh/join` and `DELETE /v1/mesh/tickets`. The latter also accepts a prefix of a ticket
/// id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TicketText {
    /// The ticket.
    pub ticket: String,
}

/// Body of `POST /v1/mesh/close`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseMesh {
    /// Whether to close the mesh even if that excludes members without a certificate.
    #[serde(default)]
    pub force: bool,
}

/// Body of `POST /v1/mesh/revoke`, which returns a [`Revoked`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Revoke {
    /// The node's id.
    pub node: String,
    /// Whether to undo an earlier revocation.
    #[serde(default)]
    pub undo: bool,
}

/// The revocation status of a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Revoked {
    /// Node id.
    pub node: String,
    /// Whether the node is now revoked.
    pub revoked: bool,
    /// Whether the node holds the authority's key and could issue itself a new certificate.
    pub holds_key: bool,
}

/// Body of `POST /v1/mesh/import`, and response to `GET /v1/mesh/export`. An export includes the key only
/// with `?key=true`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorityText {
    /// Certificate and key as PEM.
    pub pem: String,
}

/// Body of `POST /v1/mesh/passphrase`, which encrypts the authority's key, and of `POST /v1/mesh/unlock`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Passphrase {
    /// The passphrase. Omit it to store the key unencrypted.
    #[serde(default)]
    pub passphrase: Option<String>,
}

/// Body of `POST /v1/mesh/tickets`, which returns an [`IssuedTicket`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Invite {
    /// The realms that invited nodes may join. Defaults to this node's realms.
    #[serde(default)]
    pub realms: Vec<String>,
    /// Roles granted to invited nodes.
    #[serde(default)]
    pub roles: Vec<String>,
    /// Lifetime in milliseconds. Defaults to one hour.
    #[serde(default)]
    pub expires_ms: Option<u64>,
    /// Number of nodes that can use the ticket. Defaults to 1.
    #[serde(default)]
    pub count: Option<u32>,
    /// Whether invited nodes also receive the authority's key.
    #[serde(default)]
    pub authority: bool,
}

/// A newly created ticket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NewTicket {
    /// The secret ticket. The node does not store it, so it cannot be retrieved later.
    pub ticket: String,
    /// Ticket id.
    pub id: String,
    /// The addresses in the ticket, which belong to this node or to its relays.
    pub addrs: Vec<String>,
}

/// A newly created ticket, and where it can be used.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct IssuedTicket {
    /// The ticket.
    #[serde(flatten)]
    pub new: NewTicket,
    /// The elements of `addrs` that belong to relays.
    #[serde(default)]
    pub relay_addrs: Vec<String>,
    /// The host names in the ticket, which are tried before `addrs`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Whether all addresses are private, so that the ticket does not work from the internet.
    #[serde(default)]
    pub private: bool,
}

/// One element of `GET /v1/mesh/tickets`, and the response to `DELETE /v1/mesh/tickets`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Ticket {
    /// Ticket id.
    pub id: String,
    /// `good`, `used`, `expired` or `withdrawn`.
    pub state: String,
    /// Number of nodes that can use the ticket.
    pub count: u32,
    /// The nodes that have used the ticket.
    pub used: Vec<TicketUse>,
    /// The realms that invited nodes may join.
    pub realms: Vec<String>,
    /// Roles granted to invited nodes.
    pub roles: Vec<String>,
    /// Expiry time in Unix milliseconds.
    pub expires_ms: u64,
}

/// One use of a ticket.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TicketUse {
    /// Id of the admitted node.
    pub id: String,
    /// The node's self-assigned name.
    pub name: String,
    /// Time of use in Unix milliseconds.
    pub at_ms: u64,
}
