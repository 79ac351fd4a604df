//! Errors of the node as answers: a status for HTTP, a code for programs, a message and a hint for people.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::response::{IntoResponse, Response};
use macula::bootstrap::{Seed, SeedError};
use macula::config::Origin;
use macula::mesh::{MeshError, Refused, Ticket};
use macula::{
    CallError, ConfigError, CoordinationError, DirectoryError, EditError, Error, FOUNDING_ADVICE, JoinError,
    PublishError, REJOIN_ADVICE, Refusal, RegisterError, RetainError, StateError, SubscribeError,
    TransportError,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Every failure.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// What went wrong.
    pub error: ErrorInfo,
}

/// See [`ErrorBody`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErrorInfo {
    /// The kind of failure, for programs.
    pub code: ErrorCode,
    /// What failed and why, for people.
    pub message: String,
    /// What to try.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hint: Option<String>,
    /// Which failure of a call it is, of those that share a code: `deadline`, `handler_panic`, …
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub call: Option<String>,
    /// Whether the handler of a failed call may have run.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub may_have_run: Option<bool>,
}

/// Kinds of failures, each with an exit code of `macula_ctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request itself is wrong.
    Invalid,
    /// There is no such procedure, key, log or the like.
    NotFound,
    /// Another node could not be reached.
    Unreachable,
    /// The node is shutting down.
    Closed,
    /// The deadline passed.
    Timeout,
    /// A policy forbids it.
    Forbidden,
    /// The procedure's handler failed.
    Handler,
    /// There is no capacity now.
    Overloaded,
    /// It exists already, or is in use.
    Conflict,
    /// Anything else.
    Internal,
}

/// A failed request.
#[derive(Debug)]
pub struct Failure {
    info: ErrorInfo,
    /// If it is another one than that of the code.
    status: Option<StatusCode>,
    retry_after: Option<Duration>,
}

impl Failure {
    /// Without a hint.
    pub fn new(code: ErrorCode, message: impl ToString) -> Self {
        let message = Ticket::redact(&message.to_string()).into_owned();
        let info = ErrorInfo { code, message, hint: None, call: None, may_have_run: None };
        Self { info, status: None, retry_after: None }
    }

    /// The request is wrong.
    pub fn invalid(message: impl ToString) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    /// There is no such thing.
    pub fn not_found(message: impl ToString) -> Self {
        Self::new(ErrorCode::NotFound, message)
    }

    /// Somebody told the node to join itself.
    pub fn join_to_itself(addr: &str) -> Self {
        Self::invalid(format!("{addr} is this node itself")).hint(Some(OTHER_NODE_HINT))
    }

    /// Which kind it is.
    pub const fn code(&self) -> ErrorCode {
        self.info.code
    }

    /// What is sent.
    pub fn into_info(self) -> ErrorInfo {
        self.info
    }

    /// Says what to try.
    #[must_use]
    pub fn hint(mut self, hint: Option<&str>) -> Self {
        self.info.hint = hint.map(str::to_owned);
        self
    }

    /// Answers with another status than that of the code.
    #[must_use]
    pub fn status(mut self, status: StatusCode) -> Self {
        self.status = Some(status);
        self
    }

    /// Says how long to wait before another try.
    #[must_use]
    pub fn retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = self.status.unwrap_or(match self.info.code {
            ErrorCode::Invalid => StatusCode::BAD_REQUEST,
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Unreachable => StatusCode::BAD_GATEWAY,
            ErrorCode::Timeout => StatusCode::GATEWAY_TIMEOUT,
            ErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ErrorCode::Handler => StatusCode::UNPROCESSABLE_ENTITY,
            ErrorCode::Overloaded | ErrorCode::Closed => StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Conflict => StatusCode::CONFLICT,
            ErrorCode::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        });
        let mut response = (status, Json(ErrorBody { error: self.info })).into_response();
        if let Some(wait) = self.retry_after {
            // In whole seconds (RFC 9110, section 10.2.3).
            let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}

/// As it is answered.
impl From<Error> for ErrorInfo {
    fn from(error: Error) -> Self {
        Failure::from(error).into_info()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (code, hint) = match &error {
            Error::Name(_) | Error::Pattern(_) => {
                (ErrorCode::Invalid, Some("names look like home.kitchen; `*` and `#` are for patterns"))
            }
            Error::Filter(_) => {
                (ErrorCode::Invalid, Some("filters look like header.kind == \"order\" && json.amount > 10"))
            }
            Error::Realm(_) => (
                ErrorCode::Invalid,
                Some("realms look like be.cortexiq; `macula_ctl status` lists the node's realms"),
            ),
            Error::Codec(_) | Error::Group(_) => (ErrorCode::Invalid, None),
            Error::NotInRealm(_) => (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms")),
            Error::NotJoined { .. } => (
                ErrorCode::Unreachable,
                Some("check the seeds: `macula_ctl seeds list`; --timeout waits longer"),
            ),
            Error::Join(error) => join(error),
            Error::Publish(error) => publish(error),
            Error::Retain(error) => retain(error),
            Error::Subscribe(error) => subscribe(error),
            Error::Register(error) => register(error),
            Error::Call(error) => call(error),
            Error::Directory(error) => directory(error),
            Error::Coordination(error) => coordination(error),
            Error::State(error) => state(error),
            Error::Mesh(error) => mesh(error),
            Error::Closed => (ErrorCode::Closed, None),
            _ => (ErrorCode::Internal, None),
        };
        let of_policy = Some("`macula_ctl authz explain` says what a node may do")
            .filter(|_| code == ErrorCode::Forbidden && !matches!(error, Error::Mesh(_)));
        let hint = hint.or(of_policy);
        let mut message = error.to_string();
        if let Error::Call(lost @ (CallError::Lost { .. } | CallError::Protocol { .. })) = &error {
            message.push_str(ran(lost.may_have_run()));
        }
        let mut failure = Self::new(code, message).hint(hint);
        if let Error::Call(call) = &error {
            failure.info.call = Some(call.kind().into());
            failure.info.may_have_run = Some(call.may_have_run());
        }
        failure
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Error::Call(error).into()
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let code = match &error {
            ConfigError::Unknown { .. } => ErrorCode::NotFound,
            _ => ErrorCode::Invalid,
        };
        // That the value was meant for a running node is clear to whoever asked it.
        let message = error.to_string();
        let message = message.strip_prefix(&format!("{}: ", Origin::Runtime)).unwrap_or(&message);
        let hint = match &error {
            ConfigError::Invalid { key: "node.tags", .. } => "a tag looks like zone=eu-west",
            _ => "`macula_ctl config list` shows every key",
        };
        Self::new(code, message).hint(Some(hint))
    }
}

impl From<SeedError> for Failure {
    fn from(error: SeedError) -> Self {
        let code = if matches!(error, SeedError::Full) { ErrorCode::Overloaded } else { ErrorCode::Invalid };
        Self::new(code, &error).hint(Some(ADDRESS_HINT))
    }
}

/// When the disk does not take what is to be kept.
const DISK_HINT: &str = "`macula_ctl status` says what is wrong with the node's disk";

/// What an address looks like.
const ADDRESS_HINT: &str = "an address looks like 192.168.1.10:4000";

/// When the node itself was named.
const OTHER_NODE_HINT: &str =
    "give the address of another node; `macula_ctl nodes` lists those of this machine";

/// What is known of a call whose provider was lost.
fn ran(maybe: bool) -> &'static str {
    if maybe { "; the handler may have run" } else { "; the handler did not run" }
}

type Verdict = (ErrorCode, Option<&'static str>);

fn coordination(error: &CoordinationError) -> Verdict {
    use CoordinationError as E;
    match error {
        E::NoGroup { .. } => (ErrorCode::Unreachable, Some(FOUNDING_ADVICE)),
        E::Left(_) => (ErrorCode::Unreachable, Some(REJOIN_ADVICE)),
        E::Unavailable { .. } | E::Refused(Refusal::Recovering) => (
            ErrorCode::Timeout,
            Some(
                "`macula_ctl raft status` shows which voters are silent, and how long a recovered group still waits",
            ),
        ),
        E::Refused(Refusal::LogUnknown) => {
            (ErrorCode::NotFound, Some("`macula_ctl log list` shows the logs that exist"))
        }
        E::Timeout(_) => (
            ErrorCode::Timeout,
            Some("`macula_ctl lock list` shows who holds it, `raft status` whether the group can grant it"),
        ),
        E::Refused(Refusal::DiskFull) => {
            (ErrorCode::Overloaded, Some("`macula_ctl status` at each voter says whose disk is full"))
        }
        E::Refused(Refusal::Fenced { .. }) => (ErrorCode::Conflict, None),
        E::Refused(Refusal::Version { .. }) => (
            ErrorCode::Conflict,
            Some("`macula_ctl raft members` lists them; `raft remove` takes out one that is gone for good"),
        ),
        E::Refused(_) | E::Unwilling(_) => (ErrorCode::Invalid, None),
        E::NotInRealm(_) => (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms")),
        E::Busy | E::SessionLost => (ErrorCode::Conflict, None),
        E::Forbidden(_) => (ErrorCode::Forbidden, None),
        E::NoMember(_) => (ErrorCode::NotFound, None),
        E::Unreachable(_) => (
            ErrorCode::Unreachable,
            Some("`macula_ctl raft status` shows who leads, and which voters are silent"),
        ),
        E::NoLeader { .. } => (ErrorCode::NotFound, Some("`macula_ctl election list` shows who leads what")),
        E::Stopped(_) => (ErrorCode::Closed, None),
        _ => (ErrorCode::Internal, None),
    }
}

fn state(error: &StateError) -> Verdict {
    match error {
        StateError::NotInRealm(_) => {
            (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms"))
        }
        StateError::Forbidden(_) => (ErrorCode::Forbidden, None),
        StateError::Edit(EditError::Full { .. }) => (ErrorCode::Overloaded, None),
        StateError::Edit(_) => (ErrorCode::Invalid, None),
        StateError::TooFewKeepers { .. } => {
            (ErrorCode::Unreachable, Some("`macula_ctl members` shows who is there"))
        }
        StateError::Copies { .. } => (
            ErrorCode::Unreachable,
            Some("the others get it once they are there; `macula_ctl members` shows who is"),
        ),
        _ => (ErrorCode::Internal, Some(DISK_HINT)),
    }
}

fn mesh(error: &MeshError) -> Verdict {
    use MeshError as E;
    match error {
        E::NoTicket(_) => {
            (ErrorCode::NotFound, Some("`macula_ctl invite list` shows the tickets of this node"))
        }
        E::Member(_) | E::OtherMesh { .. } | E::Rotating | E::Locked => (ErrorCode::Conflict, None),
        E::NoKey(_) => (ErrorCode::Conflict, Some("`macula_ctl mesh show` lists the nodes that hold it")),
        E::Strangers(_) => (
            ErrorCode::Conflict,
            Some("`macula_ctl mesh join TICKET` gives each of them a certificate; --force shuts them out"),
        ),
        E::NoMember => (ErrorCode::Invalid, Some("`macula_ctl mesh create NAME` makes an authority")),
        // Its message already says what to do.
        E::Refused(Refused::Revoked) => (ErrorCode::Forbidden, None),
        E::Refused(_) => (
            ErrorCode::Forbidden,
            Some("`macula_ctl invite` makes a new ticket, at a node that holds the authority's key"),
        ),
        E::Unreachable { .. } | E::NoIssuer | E::Answer { .. } => (
            ErrorCode::Unreachable,
            Some(
                "a node that holds the authority's key has to run, and its UDP port has to be reachable from here",
            ),
        ),
        E::NotRevoked(_) => (ErrorCode::NotFound, Some("`macula_ctl mesh show` lists those that are")),
        E::File { .. } | E::Content { .. } => (ErrorCode::Internal, Some(DISK_HINT)),
        E::Unsaid(_) => (ErrorCode::Overloaded, None),
        E::Full => (ErrorCode::Overloaded, Some("`macula_ctl invite withdraw ID` makes room")),
        _ => (ErrorCode::Invalid, None),
    }
}

fn join(error: &JoinError) -> Verdict {
    match error {
        // Well formed, so it is the look-up of its name that failed.
        JoinError::Address { addr, .. } if addr.parse::<Seed>().is_ok() => {
            (ErrorCode::Unreachable, Some("check the host name, and that DNS resolves it on this machine"))
        }
        JoinError::Address { .. } => (ErrorCode::Invalid, Some(ADDRESS_HINT)),
        JoinError::Connect { cause: TransportError::Myself, .. } => {
            (ErrorCode::Invalid, Some(OTHER_NODE_HINT))
        }
        _ if error.is_certificate_refused() => (
            ErrorCode::Forbidden,
            Some(
                "a node without a valid certificate needs a ticket: `macula_ctl invite` makes one, `macula_ctl mesh join TICKET` uses it",
            ),
        ),
        JoinError::Connect { cause: TransportError::Family { .. }, .. } => (
            ErrorCode::Unreachable,
            Some(
                "give another address of that node, or start this one with `--listen [::]:PORT`, which takes IPv4 and IPv6",
            ),
        ),
        _ => (
            ErrorCode::Unreachable,
            Some(
                "check that a node runs there, that firewalls let UDP through, and that both nodes share a realm",
            ),
        ),
    }
}

fn directory(error: &DirectoryError) -> Verdict {
    match error {
        DirectoryError::NoPeers => {
            (ErrorCode::Unreachable, Some("join a mesh first: `macula_ctl join ADDR`"))
        }
        DirectoryError::ValueTooLarge { .. } => (ErrorCode::Invalid, None),
        DirectoryError::Refused(_) => (ErrorCode::Overloaded, None),
        DirectoryError::Unsaved(_) => (ErrorCode::Internal, Some(DISK_HINT)),
        _ => (ErrorCode::Unreachable, Some("the nodes that store this do not answer; try again")),
    }
}

fn publish(error: &PublishError) -> Verdict {
    match error {
        PublishError::Forbidden(_) => (ErrorCode::Forbidden, None),
        PublishError::Closed => (ErrorCode::Closed, None),
        PublishError::Payload(_) | PublishError::NotInRealm(_) => (ErrorCode::Invalid, None),
        PublishError::Unresolved { .. } => {
            (ErrorCode::Timeout, Some("part of the directory does not answer; try again"))
        }
        _ => (ErrorCode::Internal, None),
    }
}

fn retain(error: &RetainError) -> Verdict {
    match error {
        RetainError::Publish(error) => publish(error),
        RetainError::Earlier(error) | RetainError::Directory { error, .. } => directory(error),
        RetainError::Full | RetainError::Refused(_) => (ErrorCode::Overloaded, None),
        _ => (ErrorCode::Invalid, None),
    }
}

fn subscribe(error: &SubscribeError) -> Verdict {
    match error {
        SubscribeError::Forbidden(_) => (ErrorCode::Forbidden, None),
        SubscribeError::Closed => (ErrorCode::Closed, None),
        SubscribeError::NotInRealm(_) | SubscribeError::RetainedInGroup => (ErrorCode::Invalid, None),
        SubscribeError::Directory(error) => directory(error),
        SubscribeError::Full(_) | SubscribeError::Groups | SubscribeError::GroupsAnnounced(_) => {
            (ErrorCode::Overloaded, None)
        }
        _ => (ErrorCode::Internal, None),
    }
}

fn register(error: &RegisterError) -> Verdict {
    match error {
        RegisterError::AlreadyRegistered { .. } => {
            (ErrorCode::Conflict, Some("`macula_ctl registrations` lists what this node offers"))
        }
        RegisterError::Forbidden(_) => (ErrorCode::Forbidden, None),
        RegisterError::DescriptionTooLong(_) => (ErrorCode::Invalid, None),
        RegisterError::Directory(error) => directory(error),
        _ => (ErrorCode::Internal, None),
    }
}

fn call(error: &CallError) -> Verdict {
    match error {
        CallError::UnknownProcedure { .. } => {
            (ErrorCode::NotFound, Some("check the name, and that the provider has joined this mesh"))
        }
        CallError::Forbidden { .. } => (ErrorCode::Forbidden, None),
        CallError::PayloadTooLarge { .. } | CallError::Headers(_) => (ErrorCode::Invalid, None),
        CallError::Handler(_) | CallError::HandlerPanic { .. } | CallError::ReplyTooLarge { .. } => {
            (ErrorCode::Handler, None)
        }
        CallError::Deadline { .. } => (ErrorCode::Timeout, Some("--timeout waits longer")),
        CallError::Cancelled { .. } => {
            (ErrorCode::Unreachable, Some("the provider was stopped: its program, or its node"))
        }
        CallError::Overloaded { .. } => (ErrorCode::Overloaded, Some("try again a little later")),
        CallError::NoProviderReachable { .. } => (ErrorCode::Unreachable, None),
        CallError::Lost { .. } | CallError::Protocol { .. } => (
            ErrorCode::Unreachable,
            Some("if the call may safely run twice, --idempotent retries it at another provider"),
        ),
        CallError::Directory { cause, .. } => directory(cause),
        _ => (ErrorCode::Internal, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_is_none_is_the_callers_fault() {
        let code = |addr: &str| {
            let error = JoinError::Address { addr: addr.into(), cause: "no".into() };
            Failure::from(Error::Join(error)).into_info().code
        };
        assert_eq!(code("no port"), ErrorCode::Invalid);
        assert_eq!(code("nowhere.invalid:4000"), ErrorCode::Unreachable, "its name was looked up in vain");
    }
}
