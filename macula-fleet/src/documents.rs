//! The documents that servers and sites exchange through the admin API.

use std::collections::BTreeMap;

use data_encoding::BASE32_NOPAD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The applied fleet file. Body of `PUT /v1/fleet`, and response to `GET /v1/fleet`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Fleet {
    /// The file, with a hash in the place of each password.
    pub text: String,
    /// A number that grows with each change, or 0 if no file was applied. With 0 in a request, the node chooses it.
    #[serde(default)]
    pub version: u64,
    /// Sites try settings that have failed again when this number changes.
    #[serde(default)]
    pub attempt: u64,
    /// Number of sites per stage, or 0 for all at once. No stage starts after a failure.
    #[serde(default)]
    pub batch: u64,
}

/// A site's part of the fleet file. Body of `PUT /v1/assignment`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Assignment {
    /// The file's version. A site refuses a lower one than it has.
    pub version: u64,
    /// The file's attempt.
    pub attempt: u64,
    /// The value of each configuration key, as TOML.
    pub settings: BTreeMap<String, String>,
    /// The password hashes of each user.
    pub users: BTreeMap<String, String>,
}

/// Response to `GET /v1/assignment` and `PUT /v1/assignment`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AssignmentStatus {
    /// The version of the file that has last changed the site.
    pub version: u64,
    /// A hash of the site's part, or empty if it has none.
    pub digest: String,
    /// Whether that part is in force.
    pub state: SettingsState,
    /// The reason for a refusal or a rollback.
    pub problem: Option<String>,
    /// Whether the site has received the retained values that the servers hold for its scope.
    pub has_retained_values: bool,
    /// The keys that the part lacks, but that the board itself sets, each with its origin, such as a file and line.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub own_keys: BTreeMap<String, String>,
}

/// Whether a site's part of the fleet file is in force.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SettingsState {
    /// The site has yet to get it, or to confirm it.
    #[default]
    Pending,
    /// It is in force.
    Current,
    /// The site does not allow it, cannot use it, or was changed by hand since.
    Refused,
    /// The site has undone the settings, and does not try them again.
    RolledBack,
}

impl SettingsState {
    /// Returns whether the state is `Refused` or `RolledBack`.
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::Refused | Self::RolledBack)
    }
}

impl Assignment {
    /// Returns a hash of the settings and one of the users, separated by a dot. A change for other sites affects neither.
    pub(crate) fn digest(&self) -> String {
        format!("{}.{}", digest_of(self.attempt, &self.settings), digest_of(self.attempt, &self.users))
    }
}

/// Returns one part of an assignment's [digest](Assignment::digest).
pub(crate) fn digest_of(attempt: u64, values: &BTreeMap<String, String>) -> String {
    let content = serde_json::to_vec(&(attempt, values)).expect("the keys are strings");
    BASE32_NOPAD.encode(&Sha256::digest(content)[..10])
}
