//! The fleet file, the sites' parts of it, and the enrolment of boards.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A site's part of the fleet file, without passwords. Response to `GET /v1/fleet/sites/{name}`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SiteSettings {
    /// The file's version, or 0 if this node has none.
    pub(crate) version: u64,
    /// The value of each configuration key, as TOML.
    pub(crate) settings: BTreeMap<String, String>,
    /// The names of the MQTT users.
    pub(crate) users: Vec<String>,
}

/// An MQTT user of the fleet file. An element of `GET /v1/fleet/users`.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct FleetUser {
    /// The user's name.
    pub(crate) name: String,
    /// Number of enrolled sites to which the file gives the user.
    pub(crate) site_count: u64,
    /// The scopes of the first ten of them, in alphabetical order.
    pub(crate) sites: Vec<String>,
}

/// Body of `POST /v1/fleet/tickets`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FleetInvite {
    /// Lifetime in milliseconds.
    pub expires_ms: u64,
    /// Whether each board waits for an operator's approval.
    #[serde(default)]
    pub needs_approval: bool,
    /// Whether the ticket stays valid when this node is restored.
    #[serde(default)]
    pub survives_restore: bool,
}

/// A board that needs an operator's decision. An element of `GET /v1/fleet/boards`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct WaitingBoard {
    /// Node id.
    pub id: String,
    /// The name that it asks for.
    pub name: String,
    /// The source of its last request.
    pub address: String,
    /// Time of that request in Unix milliseconds.
    pub asked_ms: u64,
    /// Whether another site has the name. Otherwise the board only lacks an approval.
    pub is_name_taken: bool,
}

/// The messages that wait in the persistent sessions of a board that is being replaced. Response to
/// `POST /v1/fleet/replacements/{name}/sessions`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SessionHandover {
    /// Whether the board has listed its sessions. Otherwise the numbers are 0.
    pub is_listed: bool,
    /// Whether the board is a member.
    pub is_online: bool,
    /// Number of messages that the server has for the new board.
    pub stored_messages: u64,
    /// Number of messages that only the old board has.
    pub missing_messages: u64,
    /// The part of `missing_messages` whose topics do not leave the site.
    pub private_messages: u64,
}

/// Body of `POST /v1/sites/{site}/rename`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RenameSite {
    /// The new name.
    pub name: String,
}

/// Response to `POST /v1/sites/{site}/rename`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SiteRenamed {
    /// The new name.
    pub name: String,
    /// The ids of the nodes that have it.
    pub nodes: Vec<String>,
    /// Whether that is a board which has yet to enrol.
    pub is_waiting: bool,
    /// Whether all the nodes are online, and so take the name at once.
    pub is_online: bool,
}
