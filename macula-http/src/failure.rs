//! Maps node errors to HTTP responses with a status, a machine-readable code, a message and a hint.

use std::borrow::Cow;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::response::{IntoResponse, Response};
use macula::bootstrap::{REJOIN_ADVICE, Seed, SeedError};
use macula::config::{ConfigError, Origin};
use macula::coordination::{CoordinationError, FOUNDING_ADVICE, Refusal};
use macula::directory::DirectoryError;
use macula::error::{JoinError, NameError, TransportError};
use macula::mesh::{MeshError, Refused, Ticket};
use macula::network::CutOff;
use macula::pubsub::durable::DurableError;
use macula::pubsub::spelling::readable;
use macula::pubsub::{PatternError, PublishError, RetainError, SubscribeError};
use macula::rpc::{CallError, RegisterError};
use macula::state::{EditError, StateError};
use macula::{Error, Node};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The hint for a value that was not found by an incomplete read.
pub const UNCONFIRMED_HINT: &str =
    "it may exist on replicas that this node cannot reach; try again when the node is connected";

/// The body of every error response.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// Details of the error.
    pub error: ErrorInfo,
}

/// Details of a failed request.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErrorInfo {
    /// Machine-readable error category.
    pub code: ErrorCode,
    /// Human-readable description of the error.
    pub message: String,
    /// Suggested next step.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hint: Option<String>,
    /// For a failed call, the specific kind of error, such as `deadline` or `handler_panic`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub call: Option<String>,
    /// Whether the handler of a failed call may have run.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub may_have_run: Option<bool>,
}

impl ErrorInfo {
    /// Adds the names that `node` knows to the node ids in the message. The text of a procedure's handler is
    /// left as it is. If a call found no provider and `node` is revoked, the hint reports the revocation. If
    /// `node` is cut off from its mesh, every error that this can cause says so.
    #[must_use]
    pub fn with_names(mut self, node: &Node) -> Self {
        if self.call.as_deref() != Some("handler_error") {
            self.message = node.operator().with_names(&self.message);
        }
        let is_unanswered = matches!(self.code, ErrorCode::Unreachable | ErrorCode::NotFound);
        if self.call.is_some() && is_unanswered && node.operator().mesh().is_self_revoked() {
            self.hint = Some(REVOKED_HINT.to_owned());
        } else if let Some(outage) = node.operator().cut_off() {
            self.blame_outage(&outage.to_string());
        }
        self
    }

    /// Adds `outage` to the message of an error that it may have caused, and replaces the hint.
    fn blame_outage(&mut self, outage: &str) {
        let needs_other_sites = match self.code {
            ErrorCode::Unreachable | ErrorCode::Timeout => true,
            ErrorCode::NotFound => self.call.is_some() || self.hint.as_deref() == Some(UNCONFIRMED_HINT),
            _ => false,
        };
        if needs_other_sites && self.hint.as_deref() != Some(CutOff::ADVICE) {
            self.message = format!("{}; {outage}", self.message);
            self.hint = Some(CutOff::ADVICE.to_owned());
        }
    }
}

/// Error category. Each one maps to an exit code of `macula_ctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is malformed or has invalid values.
    Invalid,
    /// The procedure, key, log or other resource does not exist.
    NotFound,
    /// Another node could not be reached.
    Unreachable,
    /// The node is shutting down.
    Closed,
    /// The deadline expired.
    Timeout,
    /// The caller is not authenticated or not authorized.
    Forbidden,
    /// The procedure's handler returned an error.
    Handler,
    /// A capacity limit was reached.
    Overloaded,
    /// The resource already exists or is in use.
    Conflict,
    /// Any other error.
    Internal,
}

/// A failed request.
#[derive(Debug)]
pub struct Failure {
    info: ErrorInfo,
    /// Overrides the status implied by the error code.
    status: Option<StatusCode>,
    retry_after: Option<Duration>,
}

impl Failure {
    /// Creates a failure without a hint. Tickets in `message` are redacted.
    pub fn new(code: ErrorCode, message: impl ToString) -> Self {
        let message = Ticket::redact(&message.to_string()).into_owned();
        let info = ErrorInfo { code, message, hint: None, call: None, may_have_run: None };
        Self { info, status: None, retry_after: None }
    }

    /// Creates a failure with the code [`ErrorCode::Invalid`].
    pub fn invalid(message: impl ToString) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    /// Creates a failure with the code [`ErrorCode::NotFound`].
    pub fn not_found(message: impl ToString) -> Self {
        Self::new(ErrorCode::NotFound, message)
    }

    /// Creates the failure returned when a node is asked to join its own address.
    pub fn join_to_itself(addr: &str) -> Self {
        Self::invalid(format!("{addr} is this node itself")).hint(Some(OTHER_NODE_HINT))
    }

    /// Returns the error category.
    pub const fn code(&self) -> ErrorCode {
        self.info.code
    }

    /// Returns the details that are sent to the client.
    pub fn into_info(self) -> ErrorInfo {
        self.info
    }

    /// Applies [`ErrorInfo::with_names`], for a failure that is not sent as the response itself.
    #[must_use]
    pub fn with_names(self, node: &Node) -> Self {
        Self { info: self.info.with_names(node), ..self }
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: Option<&str>) -> Self {
        self.info.hint = hint.map(str::to_owned);
        self
    }

    /// Overrides the HTTP status implied by the error code.
    #[must_use]
    pub fn status(mut self, status: StatusCode) -> Self {
        self.status = Some(status);
        self
    }

    /// Sets the `Retry-After` header.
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
        let mut response = (status, Json(ErrorBody { error: self.info.clone() })).into_response();
        // For `name_nodes`, which would otherwise have to parse the body.
        response.extensions_mut().insert(self.info);
        if let Some(wait) = self.retry_after {
            // The header takes whole seconds (RFC 9110, section 10.2.3), so round up.
            let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}

impl From<Error> for ErrorInfo {
    fn from(error: Error) -> Self {
        Failure::from(error).into_info()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (code, hint) = match &error {
            Error::Name(NameError::Length(1..)) | Error::Pattern(PatternError::Length(1..)) => (
                ErrorCode::Invalid,
                Some(
                    "shorten it; each byte other than an ASCII letter, a digit, `_` or `-` counts four times",
                ),
            ),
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
            Error::Durable(error) => durable(error),
            Error::Register(error) => register(error),
            Error::Call(error) => call(error),
            Error::Directory(error) => directory(error),
            Error::Coordination(error) => coordination(error),
            Error::State(error) => state(error),
            Error::Mesh(error) => mesh(error),
            Error::Closed => (ErrorCode::Closed, None),
            _ => (ErrorCode::Internal, None),
        };
        let of_policy = (code == ErrorCode::Forbidden && !matches!(error, Error::Mesh(_)))
            .then_some("`macula_ctl authz explain` shows what a node is allowed to do");
        let hint = hint.or(of_policy);
        let mut message = match &error {
            Error::Name(_)
            | Error::Pattern(_)
            | Error::Publish(_)
            | Error::Retain(_)
            | Error::Subscribe(_)
            | Error::Durable(_) => with_readable_topics(&error.to_string()),
            _ => error.to_string(),
        };
        if let Error::Call(lost @ (CallError::Lost { .. } | CallError::Protocol { .. })) = &error {
            message.push_str(execution_note(lost.may_have_run()));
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

impl From<DurableError> for Failure {
    fn from(error: DurableError) -> Self {
        Error::Durable(error).into()
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let code = match &error {
            ConfigError::Unknown { .. } => ErrorCode::NotFound,
            _ => ErrorCode::Invalid,
        };
        // Strip the prefix that says where the value came from, since the client has just set it.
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

const DISK_HINT: &str = "run `macula_ctl status` to see the node's disk errors";

const ISSUER_UNREACHABLE_HINT: &str = "a node that holds the authority's key must be running, and its port must be \
    reachable from here over UDP, or over TCP for a tunnel. If this network allows only port 443, add that port \
    to `tunnel.listen` on a public member. If it requires a proxy, also set `https_proxy` here; most proxies \
    allow only port 443 (docs/reference/networks.md)";

const REVOKED_HINT: &str = "this node is revoked, so other nodes refuse it; readmit it with a new ticket and \
    `macula_ctl mesh join TICKET`";

const ADDRESS_HINT: &str = "an address looks like 192.168.1.10:4000";

const OTHER_NODE_HINT: &str =
    "give the address of another node; `macula_ctl nodes` lists those of this machine";

/// Returns a suffix for a failed call's error message that says whether the handler may have run.
fn execution_note(maybe: bool) -> &'static str {
    if maybe { "; the handler may have run" } else { "; the handler did not run" }
}

type CodeAndHint = (ErrorCode, Option<&'static str>);

fn coordination(error: &CoordinationError) -> CodeAndHint {
    use CoordinationError as E;
    match error {
        E::NoGroup { .. } => (ErrorCode::Unreachable, Some(FOUNDING_ADVICE)),
        E::Left(_) => (ErrorCode::Unreachable, Some(REJOIN_ADVICE)),
        E::Unavailable { .. } | E::Refused(Refusal::Recovering) => (
            ErrorCode::Timeout,
            Some(
                "`macula_ctl raft status` shows unresponsive voters, and the remaining wait of a recovered group",
            ),
        ),
        E::Refused(Refusal::LogUnknown) => {
            (ErrorCode::NotFound, Some("`macula_ctl log list` shows the logs that exist"))
        }
        E::Timeout(_) => (
            ErrorCode::Timeout,
            Some(
                "`macula_ctl lock list` shows the holder, and `raft status` shows whether the group can grant locks",
            ),
        ),
        E::Refused(Refusal::DiskFull) => {
            (ErrorCode::Overloaded, Some("run `macula_ctl status` on each voter to find the full disk"))
        }
        E::Refused(Refusal::ShareFull) => {
            (ErrorCode::Overloaded, Some("`macula_ctl log list` shows the size of each log"))
        }
        E::Refused(Refusal::CaptureUnknown) => {
            (ErrorCode::NotFound, Some("`macula_ctl log captures` lists the captures"))
        }
        E::Refused(Refusal::CaptureTaken) => (
            ErrorCode::Conflict,
            Some("`macula_ctl log captures` shows the node; `log stop-capture` ends it"),
        ),
        E::Refused(Refusal::ConsumerUnknown) => {
            (ErrorCode::NotFound, Some("`macula_ctl log consumers` lists the consumers"))
        }
        E::Refused(Refusal::Fenced { .. } | Refusal::TokenUnknown(_)) => (ErrorCode::Conflict, None),
        E::Refused(Refusal::Version { .. }) => (
            ErrorCode::Conflict,
            Some(
                "`macula_ctl raft members` lists the members; `raft remove` removes one that is permanently down",
            ),
        ),
        E::Refused(_) | E::Unwilling(_) => (ErrorCode::Invalid, None),
        E::NotInRealm(_) => (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms")),
        E::Busy | E::SessionLost => (ErrorCode::Conflict, None),
        E::Forbidden(_) => (ErrorCode::Forbidden, None),
        E::NoMember(_) => (ErrorCode::NotFound, None),
        E::Unreachable(_) => (
            ErrorCode::Unreachable,
            Some("`macula_ctl raft status` shows the leader and unresponsive voters"),
        ),
        E::NoLeader { .. } => {
            (ErrorCode::NotFound, Some("`macula_ctl election list` shows the current leaders"))
        }
        E::Stopped(_) => (ErrorCode::Closed, None),
        _ => (ErrorCode::Internal, None),
    }
}

fn state(error: &StateError) -> CodeAndHint {
    match error {
        StateError::NotInRealm(_) => {
            (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms"))
        }
        StateError::Forbidden(_) => (ErrorCode::Forbidden, None),
        StateError::Edit(EditError::Full { .. }) => (ErrorCode::Overloaded, None),
        StateError::Edit(_) => (ErrorCode::Invalid, None),
        StateError::TooFewKeepers { .. } => {
            (ErrorCode::Unreachable, Some("`macula_ctl members` lists the live members"))
        }
        StateError::Copies { .. } => (
            ErrorCode::Unreachable,
            Some(
                "the other replicas will receive the change when they reconnect; \
                 `macula_ctl members` lists the live members",
            ),
        ),
        _ => (ErrorCode::Internal, Some(DISK_HINT)),
    }
}

fn mesh(error: &MeshError) -> CodeAndHint {
    use MeshError as E;
    match error {
        E::NoTicket(_) => {
            (ErrorCode::NotFound, Some("`macula_ctl invite list` shows the tickets of this node"))
        }
        E::Member(_) | E::OtherMesh { .. } | E::Rotating | E::Locked => (ErrorCode::Conflict, None),
        E::NoKey(_) => (ErrorCode::Conflict, Some("`macula_ctl mesh show` lists the nodes that hold it")),
        E::Strangers(_) => (
            ErrorCode::Conflict,
            Some("`macula_ctl mesh join TICKET` gives each of them a certificate; --force excludes them"),
        ),
        E::NoMember => (ErrorCode::Invalid, Some("`macula_ctl mesh create NAME` creates an authority")),
        // The message already includes the next step.
        E::Refused(Refused::Revoked | Refused::SharedKey) => (ErrorCode::Forbidden, None),
        E::Refused(_) => (
            ErrorCode::Forbidden,
            Some("create a new ticket with `macula_ctl invite` on a node that holds the authority's key"),
        ),
        E::Unreachable { .. } => (ErrorCode::Unreachable, Some(ISSUER_UNREACHABLE_HINT)),
        E::NoIssuer | E::Answer { .. } => (
            ErrorCode::Unreachable,
            Some(
                "a node that holds the authority's key must be running, and its UDP port must be reachable from here",
            ),
        ),
        E::NotRenamed(_) => (ErrorCode::Conflict, None),
        E::NoSite(_) | E::UnknownSite(_) => {
            (ErrorCode::NotFound, Some("`macula_ctl sites` lists names and ids"))
        }
        E::NotAdoptable { .. } => {
            (ErrorCode::Conflict, Some("`macula_ctl sites --problems` lists the clones"))
        }
        E::SiteIsAlive(_) => {
            (ErrorCode::Conflict, Some("add `--yes` to retire it anyway, or `force` in the API"))
        }
        E::NotRevoked(_) => (ErrorCode::NotFound, Some("`macula_ctl mesh show` lists the revoked nodes")),
        E::File { .. } | E::Content { .. } | E::Unsaved(_) => (ErrorCode::Internal, Some(DISK_HINT)),
        E::Unsaid(_) => (ErrorCode::Overloaded, None),
        E::Full => (ErrorCode::Overloaded, Some("remove a ticket with `macula_ctl invite withdraw ID`")),
        _ => (ErrorCode::Invalid, None),
    }
}

fn join(error: &JoinError) -> CodeAndHint {
    match error {
        // The address is well formed, so name resolution failed.
        JoinError::Address { addr, .. } if addr.parse::<Seed>().is_ok() => {
            (ErrorCode::Unreachable, Some("check the host name, and that DNS resolves it on this machine"))
        }
        JoinError::Address { .. } => (ErrorCode::Invalid, Some(ADDRESS_HINT)),
        JoinError::Unenrolled(_) => (ErrorCode::Unreachable, Some("`macula_ctl health` says what to do")),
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
                "use another address of that node, or start this one with `--listen [::]:PORT` to enable IPv4 and IPv6",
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

fn directory(error: &DirectoryError) -> CodeAndHint {
    match error {
        DirectoryError::NoPeers => {
            (ErrorCode::Unreachable, Some("join a mesh first: `macula_ctl join ADDR`"))
        }
        DirectoryError::ValueTooLarge { .. } => (ErrorCode::Invalid, None),
        DirectoryError::Refused(_) => (ErrorCode::Overloaded, None),
        DirectoryError::Unsaved(_) => (ErrorCode::Internal, Some(DISK_HINT)),
        _ => (ErrorCode::Unreachable, Some("the nodes that store this record are not responding; try again")),
    }
}

fn publish(error: &PublishError) -> CodeAndHint {
    match error {
        PublishError::Forbidden(_) => (ErrorCode::Forbidden, None),
        PublishError::Closed => (ErrorCode::Closed, None),
        PublishError::Payload(macula::pubsub::PayloadError::Bytes(_)) => {
            (ErrorCode::Invalid, Some("raise that limit, or split larger data into parts"))
        }
        PublishError::Payload(_) | PublishError::NotInRealm(_) => (ErrorCode::Invalid, None),
        PublishError::Unresolved { .. } => {
            (ErrorCode::Timeout, Some("part of the directory is not responding; try again"))
        }
        _ => (ErrorCode::Internal, None),
    }
}

fn retain(error: &RetainError) -> CodeAndHint {
    match error {
        RetainError::Publish(error) => publish(error),
        RetainError::Earlier(error) | RetainError::Directory { error, .. } => directory(error),
        RetainError::Full | RetainError::Refused(_) => (ErrorCode::Overloaded, None),
        _ => (ErrorCode::Invalid, None),
    }
}

fn subscribe(error: &SubscribeError) -> CodeAndHint {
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

fn durable(error: &DurableError) -> CodeAndHint {
    use DurableError as E;
    const LIST_HINT: &str =
        "`macula_ctl durable list --all` shows the durable subscriptions and their backlogs";
    match error {
        E::NotInRealm(_) => (ErrorCode::Invalid, Some("`macula_ctl status` lists the node's realms")),
        E::Forbidden(_) => (ErrorCode::Forbidden, None),
        E::Group | E::NotMovable => (ErrorCode::Invalid, None),
        E::NoDataDirectory => (ErrorCode::Invalid, Some("start the node with `--data-dir DIR`")),
        E::NotFound(_) => (ErrorCode::NotFound, Some(LIST_HINT)),
        E::TakenOver(_) => (ErrorCode::Conflict, Some("give each consumer a subscription with its own name")),
        E::Storage(_) => {
            (ErrorCode::Overloaded, Some("free some space on the node's disk or repair it, then try again"))
        }
        E::Closed => (ErrorCode::Closed, None),
        E::BacklogFull { .. } | E::OutboxFull | E::TooManySubscriptions => {
            (ErrorCode::Overloaded, Some(LIST_HINT))
        }
        _ => (ErrorCode::Internal, None),
    }
}

fn register(error: &RegisterError) -> CodeAndHint {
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

fn call(error: &CallError) -> CodeAndHint {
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

/// Converts the topics and patterns that `message` quotes in backticks to their readable spelling.
pub fn with_readable_topics(message: &str) -> String {
    let parts = message.split('`').enumerate();
    let parts = parts.map(|(at, part)| if at % 2 == 1 { readable(part) } else { Cow::Borrowed(part) });
    parts.collect::<Vec<_>>().join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_blamed_once_and_only_for_errors_that_it_can_cause() {
        let blamed = |code, call: Option<&str>| {
            let mut info = Failure::new(code, "failed").hint(Some(FOUNDING_ADVICE)).into_info();
            info.call = call.map(str::to_owned);
            info.blame_outage("cut off");
            info.blame_outage("cut off");
            (info.message, info.hint.unwrap())
        };
        for (code, call) in
            [(ErrorCode::Unreachable, None), (ErrorCode::Timeout, None), (ErrorCode::NotFound, Some("a"))]
        {
            assert_eq!(blamed(code, call), ("failed; cut off".into(), CutOff::ADVICE.into()));
        }
        for (code, call) in
            [(ErrorCode::NotFound, None), (ErrorCode::Handler, Some("a")), (ErrorCode::Invalid, None)]
        {
            assert_eq!(blamed(code, call), ("failed".into(), FOUNDING_ADVICE.into()));
        }
    }

    #[test]
    fn only_malformed_address_is_invalid() {
        let code = |addr: &str| {
            let error = JoinError::Address { addr: addr.into(), cause: "no".into() };
            Failure::from(Error::Join(error)).into_info().code
        };
        assert_eq!(code("no port"), ErrorCode::Invalid);
        assert_eq!(code("nowhere.invalid:4000"), ErrorCode::Unreachable, "name resolution failed");
    }
}
