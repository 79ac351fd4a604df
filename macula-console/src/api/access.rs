//! Sessions, tokens and roles for access over HTTP.

use macula::authorization::AdminLevel;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An access level of the admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read-only access.
    Viewer,
    /// Full access.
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

/// Response to `GET` and `POST /v1/session`: the authenticated client. Unauthenticated clients get status
/// 401.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Session {
    /// The name of the user or token, or the id of the node.
    pub name: String,
    /// The client's effective role.
    pub role: Role,
    /// The authentication method.
    pub by: SignedInBy,
    /// Expiry time in Unix milliseconds. Absent if the credentials do not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

/// An authentication method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SignedInBy {
    /// The node's Unix socket, which only the node's user can open.
    Socket,
    /// An access token.
    Token,
    /// A node certificate.
    Certificate,
    /// A one-time code from `macula_ctl console`.
    Code,
}

/// Body of `POST /v1/session`. Exactly one field must be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignIn {
    /// An access token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// A one-time code from `macula_ctl console`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// Body of `POST /v1/tokens`, which returns a [`NewToken`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// Name of the token's user. Policies refer to it as `user:NAME`.
    pub name: String,
    /// The highest role that the token grants.
    pub role: Role,
    /// Lifetime in milliseconds. If absent, the token is valid until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

/// A newly created token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NewToken {
    /// The secret. The node does not store it, so it cannot be retrieved later.
    pub token: String,
    /// Token id.
    pub id: String,
    /// Whether the token survives a restart, which requires a data directory.
    pub kept: bool,
}

/// One element of the responses to `GET` and `DELETE /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// Token id.
    pub id: String,
    /// Name of the token's user.
    pub name: String,
    /// The highest role that the token grants.
    pub role: Role,
    /// Creation time in Unix milliseconds.
    pub created_ms: u64,
    /// Expiry time in Unix milliseconds. Absent if the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// Time of the last known use, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
}

/// Body of `DELETE /v1/tokens`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeTokens {
    /// A user name, to revoke all of that user's tokens, or a prefix of a token id.
    pub token: String,
}

/// Query of `POST /v1/console`.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
pub struct OpenConsole {
    /// Whether the URL will be passed on a command line, where other local users can see it. The code is then
    /// valid only for the node's own user, on systems that report the owner of a connection.
    #[serde(default)]
    pub opens: bool,
}

/// Response to `POST /v1/console`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConsoleLink {
    /// Sign-in URL for a browser on this machine. It can be used once, within a minute.
    pub url: String,
    /// Sign-in URL for other machines, if they can reach the listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elsewhere: Option<String>,
    /// Whether the listener was opened only for the console, because `admin.http` is not set.
    pub temporary: bool,
}
