//! Procedures and calls.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ErrorInfo, Payload};

/// One element of `GET /v1/registrations`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Registration {
    /// The procedure's name.
    pub procedure: String,
    /// The realm in which the procedure is registered.
    pub realm: String,
    /// Number of calls in progress.
    pub in_flight: u64,
    /// Maximum number of concurrent calls.
    pub concurrency_max: u64,
    /// Total number of calls.
    pub calls: u64,
    /// Number of failed calls.
    pub errors: u64,
    /// Time in milliseconds for which callers may cache a result. Absent if caching is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ms: Option<u64>,
}

/// One element of `GET /v1/providers`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Provider {
    /// Node id.
    pub id: String,
    /// Addresses in order of preference.
    pub addrs: Vec<String>,
    /// Whether this is the responding node.
    pub is_self: bool,
    /// The provider's description of the procedure.
    pub description: String,
    /// Advertised maximum number of concurrent calls, or 0 if unknown.
    pub concurrency_max: u32,
    /// Last known number of calls in progress at the provider.
    pub load: u32,
    /// Whether other providers are preferred because this one failed recently.
    pub penalised: bool,
    /// Time in milliseconds for which a result may be cached. Absent if caching is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ms: Option<u64>,
}

/// Strategy for selecting a provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// This node if it provides the procedure, otherwise any provider.
    LocalFirst,
    /// Each provider in turn.
    RoundRobin,
    /// A random provider.
    Random,
    /// The provider with the smallest round-trip time.
    Nearest,
    /// The provider with the fewest running calls.
    LeastLoaded,
}

impl From<Strategy> for macula::rpc::Strategy {
    fn from(strategy: Strategy) -> Self {
        match strategy {
            Strategy::LocalFirst => Self::LocalFirst,
            Strategy::RoundRobin => Self::RoundRobin,
            Strategy::Random => Self::Random,
            Strategy::Nearest => Self::Nearest,
            Strategy::LeastLoaded => Self::LeastLoaded,
        }
    }
}

/// Body of `POST /v1/call` and `POST /v1/call-stream`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Call {
    /// The procedure's name.
    pub procedure: String,
    /// Realm name. Defaults to the node's first realm.
    #[serde(default)]
    pub realm: Option<String>,
    /// The payload passed to the handler.
    #[serde(flatten)]
    pub payload: Payload,
    /// Timeout in milliseconds. Defaults to the node's configured timeout.
    #[serde(default)]
    pub timeout_ms: Option<u64>,
    /// Whether the call may be retried at another provider although the handler may have run.
    #[serde(default)]
    pub idempotent: bool,
    /// Whether to always return the result as base64.
    #[serde(default)]
    pub exact: bool,
    /// Id of the only node that may handle the call.
    #[serde(default)]
    pub to: Option<String>,
    /// Name of an election whose leader should handle the call. Not supported by `call-stream`.
    #[serde(default)]
    pub leader_of: Option<String>,
    /// Provider selection strategy. Defaults to the node's configured strategy.
    #[serde(default)]
    pub strategy: Option<Strategy>,
    /// Whether to bypass the node's result cache.
    #[serde(default)]
    pub fresh: bool,
    /// Headers for the handler, by name.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Whether further request parts follow through `POST /v1/call-stream/{id}`. Only for `call-stream`.
    #[serde(default)]
    pub parts: bool,
}

/// Body of `POST /v1/call-stream/{id}`. The response is sent once the provider can accept more parts.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CallParts {
    /// The next request parts, in base64. An empty list ends the request.
    pub parts: Vec<String>,
}

/// Response to `POST /v1/call`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CallResult {
    /// The handler's result.
    #[serde(flatten)]
    pub payload: Payload,
    /// Duration in microseconds.
    pub took_us: u64,
    /// For a cached result, milliseconds since the original call started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
}

/// One line of `POST /v1/call-stream`. The last one is a result or a failure.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum CallEvent {
    /// The call has started and accepts request parts. Sent first if `parts` was set.
    Started {
        /// Call id for `POST /v1/call-stream/{id}`.
        id: u64,
    },
    /// A partial result.
    Part(Payload),
    /// The final result.
    Result(CallResult),
    /// The call failed after it had started.
    Failed(ErrorInfo),
}

/// One line of `GET /v1/serve/{id}/{call}/parts`. The stream ends after the last part and can be requested
/// only once.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServePart {
    /// The next part of the request, in base64.
    pub part: String,
}

/// Body of `POST /v1/serve/{id}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServeReply {
    /// Call id.
    pub call: u64,
    /// Partial results, in base64. The response is sent once the caller can accept more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<String>,
    /// The result in base64, if the handler succeeded.
    pub result: Option<String>,
    /// The error message, if the handler failed.
    pub error: Option<String>,
}
