//! Procedures and calls.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ErrorInfo, Payload};

/// One row of `GET /v1/registrations`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Registration {
    /// The procedure's name.
    pub procedure: String,
    /// The realm in which it is offered.
    pub realm: String,
    /// Calls that run now.
    pub in_flight: u64,
    /// Maximum number of concurrent calls.
    pub concurrency_max: u64,
    /// Calls so far.
    pub calls: u64,
    /// Calls that failed.
    pub errors: u64,
    /// How long callers may cache an answer, in milliseconds; absent if they may not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ms: Option<u64>,
}

/// One row of `GET /v1/providers`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Provider {
    /// Node id.
    pub id: String,
    /// Addresses, best first.
    pub addrs: Vec<String>,
    /// Whether this is the node that answers.
    pub is_self: bool,
    /// Its description of the procedure.
    pub description: String,
    /// Maximum number of concurrent calls, as the provider says; 0 if it does not say.
    pub concurrency_max: u32,
    /// Calls that run there, as far as this node knows.
    pub load: u32,
    /// Whether it failed recently, so that others are chosen first.
    pub penalised: bool,
    /// How long an answer may be cached, in milliseconds; absent if it may not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ms: Option<u64>,
}

/// How a provider is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// This node, if it offers the procedure; else any.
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

impl From<Strategy> for macula::Strategy {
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
    /// Realm; the node's first one if absent.
    #[serde(default)]
    pub realm: Option<String>,
    /// The request that the handler gets.
    #[serde(flatten)]
    pub payload: Payload,
    /// Deadline in milliseconds; the node's default if absent.
    #[serde(default)]
    pub timeout_ms: Option<u64>,
    /// Whether the call may be retried at another provider although the handler may have run.
    #[serde(default)]
    pub idempotent: bool,
    /// Whether the result is wanted in base64, whatever it is.
    #[serde(default)]
    pub exact: bool,
    /// The node to call, and no other.
    #[serde(default)]
    pub to: Option<String>,
    /// The election whose leader to call; not with `call-stream`.
    #[serde(default)]
    pub leader_of: Option<String>,
    /// How to choose among providers; the node's default if absent.
    #[serde(default)]
    pub strategy: Option<Strategy>,
    /// Whether to ask a provider even if the node has a cached answer.
    #[serde(default)]
    pub fresh: bool,
    /// Headers for the handler, by name.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// With `call-stream`: parts of the request follow, with `POST /v1/call-stream/{id}`.
    #[serde(default)]
    pub parts: bool,
}

/// Body of `POST /v1/call-stream/{id}`. The answer comes once the provider has room for more.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CallParts {
    /// The next parts of the request, each in base64; empty at the end.
    pub parts: Vec<String>,
}

/// Answer to `POST /v1/call`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CallResult {
    /// The result.
    #[serde(flatten)]
    pub payload: Payload,
    /// How long it took, in microseconds.
    pub took_us: u64,
    /// For a cached answer: how long ago its call began, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
}

/// One line of `POST /v1/call-stream`. The last one is a result or a failure.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum CallEvent {
    /// The call has begun, and takes parts. The first line, if parts were announced.
    Started {
        /// Number of the call: goes into `POST /v1/call-stream/{id}`.
        id: u64,
    },
    /// A part of the result, before its end.
    Part(Payload),
    /// The handler's result.
    Result(CallResult),
    /// The call failed after it had begun.
    Failed(ErrorInfo),
}

/// One line of `GET /v1/serve`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum ServeEvent {
    /// The procedure is registered.
    Registered {
        /// Number of this serving client: goes into `POST /v1/serve/{id}`.
        id: u64,
        /// The procedure's name.
        procedure: String,
    },
    /// A call to be answered.
    Call {
        /// Number of the call: goes into the [`ServeReply`].
        call: u64,
        /// The caller's node id.
        caller: String,
        /// Milliseconds left until the caller's deadline.
        timeout_ms: u64,
        /// Arguments, in base64.
        arguments: String,
        /// Headers that came with it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
        /// Whether the caller takes parts of the result before its end.
        #[serde(default)]
        streamed: bool,
        /// Whether `GET /v1/serve/{id}/{call}/parts` has parts of the request.
        #[serde(default)]
        parts: bool,
    },
    /// The caller has given up on a call: stop working on it.
    Cancelled {
        /// Number of the call.
        call: u64,
    },
}

/// One line of `GET /v1/serve/{id}/{call}/parts`, which ends when the caller has sent all. It can be requested once.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServePart {
    /// The next part of the request, in base64.
    pub part: String,
}

/// Body of `POST /v1/serve/{id}`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServeReply {
    /// Number of the call.
    pub call: u64,
    /// The next parts of the result, each in base64, before its end. The request is answered once the caller has room for more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<String>,
    /// The result in base64, if the handler succeeded.
    pub result: Option<String>,
    /// The error, if it failed.
    pub error: Option<String>,
}
