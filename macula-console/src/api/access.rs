//! Who may use this API over HTTP.

use macula::authorization::AdminLevel;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What somebody may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// See everything and change nothing.
    Viewer,
    /// See and change everything.
    Operator,
}

impl From<Role> for AdminLevel {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
        }
    }
}

impl From<AdminLevel> for Role {
    fn from(level: AdminLevel) -> Self {
        if level == AdminLevel::Operator { Self::Operator } else { Self::Viewer }
    }
}

/// `GET /v1/session`, and the answer to `POST /v1/session`: who is signed in. 401 if nobody is.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Session {
    /// The name of the user or token, or the id of the node.
    pub name: String,
    /// What they may do.
    pub role: Role,
    /// How they got in.
    pub by: SignedInBy,
    /// When they have to sign in again, in milliseconds since 1970; absent if never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

/// How a client signed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SignedInBy {
    /// Over the node's Unix socket, which only its user can open.
    Socket,
    /// With a token.
    Token,
    /// With the certificate of a node.
    Certificate,
    /// With a code from `macula_ctl console`.
    Code,
}

/// Body of `POST /v1/session`: one of the two.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignIn {
    /// A token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// A code from `macula_ctl console`. It works once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// Body of `POST /v1/tokens`, which answers with a [`NewToken`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// Whose it is: policies know them as `user:NAME`.
    pub name: String,
    /// What it lets them do at most.
    pub role: Role,
    /// How long it is good, in milliseconds; absent: until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

/// A token that was just made.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NewToken {
    /// Its text, which is kept nowhere.
    pub token: String,
    /// Its id.
    pub id: String,
    /// Whether it outlives the node's process. Without a data directory it does not.
    pub kept: bool,
}

/// One row of `GET /v1/tokens`, and of the answer to `DELETE /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// Its id.
    pub id: String,
    /// Whose it is.
    pub name: String,
    /// What it lets them do at most.
    pub role: Role,
    /// When it was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// When it ends, in milliseconds since 1970; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// When it was last used, in milliseconds since 1970, as far as is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
}

/// Body of `DELETE /v1/tokens`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeTokens {
    /// A name, all of whose tokens end, or the beginning of a token's id.
    pub token: String,
}

/// Query of `POST /v1/console`.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
pub struct OpenConsole {
    /// Whether a program is started with the address, so that all users of the machine may see it: it then works for the node's own user alone,
    /// where the system tells whose a connection is.
    #[serde(default)]
    pub opens: bool,
}

/// Answer to `POST /v1/console`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConsoleLink {
    /// Opens the web console on this machine, signed in. It works once, within a minute.
    pub url: String,
    /// The same for other machines, if they can reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elsewhere: Option<String>,
    /// Whether the port is open for signed-in browsers alone, as `admin.http` is not set.
    pub temporary: bool,
}
