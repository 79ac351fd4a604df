//! Error types, with variants grouped by the party at fault.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use macula_dht::DirectoryError;
use macula_proto::{Forbidden, Name, NodeId, Realm};
use macula_transport::TransportError;

use crate::header_limits::HeadersError;

/// An error from a call. [`may_have_run`](Self::may_have_run) reports whether a handler may have started.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    // Caused by the caller.
    /// No node offers the procedure.
    #[error("no node offers procedure `{procedure}` in realm `{realm}`")]
    UnknownProcedure {
        /// The realm of the call.
        realm: Realm,
        /// The procedure that was called.
        procedure: Name,
    },
    /// The provider's policy does not let this node call the procedure.
    #[error("forbidden by node {}: {text}", provider.short())]
    Forbidden {
        /// The node that denied the call.
        provider: NodeId,
        /// The reason for the denial.
        text: String,
    },
    /// The request does not fit a frame.
    #[error("a request of {bytes} bytes: at most {bytes_max} are allowed")]
    PayloadTooLarge {
        /// The request's size in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The request's headers or content type exceed a limit.
    #[error("{0}")]
    Headers(HeadersError),
    /// The request's cancellation token was cancelled, or the provider stopped the handler.
    #[error("the call was cancelled{}", ran(*maybe_ran))]
    Cancelled {
        /// Whether the handler may have started.
        maybe_ran: bool,
    },

    // Caused by the handler.
    /// The handler returned an error.
    #[error("the handler failed: {0}")]
    Handler(HandlerError),
    /// The handler panicked.
    #[error("the handler panicked: {text}")]
    HandlerPanic {
        /// The panic's message.
        text: String,
    },
    /// The handler's reply does not fit in a frame.
    #[error("the handler's reply exceeds a limit: {text}")]
    ReplyTooLarge {
        /// Description of the exceeded limit.
        text: String,
    },

    // Caused by the peer or the network.
    /// No provider accepted the call. The handler did not run unless one of the causes indicates otherwise.
    #[error("no provider of `{procedure}` could be reached: {}", list(causes))]
    NoProviderReachable {
        /// The procedure that was called.
        procedure: Name,
        /// The failed attempts, in order.
        causes: Vec<Attempt>,
    },
    /// The connection or stream was lost after the request may have been delivered.
    #[error("node {} was lost during the call: {cause}", provider.short())]
    Lost {
        /// The provider that was handling the call.
        provider: NodeId,
        /// The transport error.
        cause: String,
    },
    /// The provider sent an invalid response, or rejected the request as malformed.
    #[error("node {} broke the protocol: {cause}", provider.short())]
    Protocol {
        /// The provider's id.
        provider: NodeId,
        /// Description of the violation.
        cause: String,
        /// Whether the handler may have started.
        maybe_ran: bool,
    },
    /// Providers could not be looked up.
    #[error("providers of `{procedure}` could not be looked up: {cause}")]
    Directory {
        /// The procedure that was called.
        procedure: Name,
        /// Why the look-up failed.
        cause: DirectoryError,
    },
    /// The call timed out.
    #[error("no result within {after:?}{}", ran(*maybe_ran))]
    Deadline {
        /// How long the caller waited.
        after: Duration,
        /// Whether the handler may have started.
        maybe_ran: bool,
    },

    // Overload.
    /// No provider accepted the call, and at least one was overloaded.
    #[error("no provider of `{procedure}` has capacity: {}", list(causes))]
    Overloaded {
        /// The procedure that was called.
        procedure: Name,
        /// The failed attempts, in order.
        causes: Vec<Attempt>,
    },

    /// The value that was given to [`CallRequest::payload`](crate::CallRequest::payload) could not be encoded.
    #[error("the request's payload could not be encoded: {0}")]
    Encoding(String),
}

impl CallError {
    /// Returns whether a handler may have started or finished. If not, a retry is safe for any handler.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::UnknownProcedure { .. }
            | Self::Forbidden { .. }
            | Self::PayloadTooLarge { .. }
            | Self::Headers(_)
            | Self::Encoding(_)
            | Self::Directory { .. } => false,
            Self::Handler(_) | Self::HandlerPanic { .. } | Self::ReplyTooLarge { .. } | Self::Lost { .. } => {
                true
            }
            Self::Cancelled { maybe_ran }
            | Self::Deadline { maybe_ran, .. }
            | Self::Protocol { maybe_ran, .. } => *maybe_ran,
            Self::NoProviderReachable { causes, .. } | Self::Overloaded { causes, .. } => {
                causes.iter().any(|attempt| attempt.cause.may_have_run())
            }
        }
    }

    /// Returns a machine-readable name such as `deadline` or `handler_panic`, which is also used as a metric
    /// label.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::UnknownProcedure { .. } => "unknown_procedure",
            Self::Forbidden { .. } => "forbidden",
            Self::PayloadTooLarge { .. } | Self::Headers(_) => "too_large",
            Self::Encoding(_) => "encoding",
            Self::Cancelled { .. } => "cancelled",
            Self::Handler(_) => "handler_error",
            Self::HandlerPanic { .. } => "handler_panic",
            Self::ReplyTooLarge { .. } => "reply_too_large",
            Self::NoProviderReachable { .. } => "unreachable",
            Self::Lost { .. } => "lost",
            Self::Protocol { .. } => "protocol",
            Self::Directory { .. } => "directory",
            Self::Deadline { .. } => "deadline",
            Self::Overloaded { .. } => "overloaded",
        }
    }
}

/// A failed attempt to call one provider.
#[derive(Debug, Clone, thiserror::Error)]
#[error("node {}: {cause}", provider.short())]
pub struct Attempt {
    /// The provider that was tried.
    pub provider: NodeId,
    /// The reason for the failure.
    pub cause: Cause,
}

/// The reason why a provider did not accept a call.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// The provider could not be reached.
    #[error("{0}")]
    Unreachable(TransportError),
    /// The connection attempt timed out.
    #[error("no connection within {0:?}")]
    ConnectTimeout(Duration),
    /// The provider does not offer the procedure, or no longer does.
    #[error("it does not offer the procedure")]
    UnknownProcedure,
    /// The provider's policy denied the call.
    #[error("forbidden: {0}")]
    Forbidden(String),
    /// The provider is at its concurrency limit.
    #[error("it is at its limit of concurrent calls")]
    Overloaded,
    /// The provider is shutting down.
    #[error("it is shutting down")]
    Closing,
    /// The provider was lost during an idempotent call, and the handler may have run.
    #[error("the connection was lost, and the handler may have run: {0}")]
    Lost(String),
}

impl Cause {
    /// Returns whether a connection to the provider was established.
    pub const fn was_reached(&self) -> bool {
        !matches!(self, Self::Unreachable(_) | Self::ConnectTimeout(_))
    }

    /// Returns whether the handler may have started at this provider.
    pub const fn may_have_run(&self) -> bool {
        matches!(self, Self::Lost(_))
    }
}

/// An error returned by a handler. The caller receives the code and the text, which is truncated to 4 KiB.
///
/// Handlers can use `?` on anything that converts into `Box<dyn Error>`: all errors, strings and `anyhow::Error`.
/// `Box<dyn Error + Send + Sync>` does not, and needs [`other`](Self::other). Because of this blanket conversion, the
/// type cannot implement [`Error`] itself.
///
/// ```
/// use macula_rpc::HandlerError;
///
/// fn parse(text: &str) -> Result<u32, HandlerError> {
///     let n: u32 = text.parse()?;
///     if n > 9 { Err(HandlerError::new("only one digit").code(422)) } else { Ok(n) }
/// }
/// assert_eq!(parse("x").unwrap_err().text, "invalid digit found in string");
/// assert_eq!(parse("10").unwrap_err().code, Some(422));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerError {
    /// Human-readable description.
    pub text: String,
    /// Optional application-defined error code.
    pub code: Option<u32>,
    /// Whether the handler was stopped as opposed to having failed.
    pub(crate) stopped: bool,
}

impl HandlerError {
    /// Creates an error without a code.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: None, stopped: false }
    }

    /// Creates an error from anything that can be displayed, for use with `map_err`.
    pub fn other(error: impl fmt::Display) -> Self {
        Self::new(error.to_string())
    }

    /// Creates an error for a handler that has lost its backend, such as a process that it forwards calls to.
    /// The caller receives [`CallError::Cancelled`] instead of a handler failure.
    pub fn stopped() -> Self {
        Self { text: "the handler was stopped".into(), code: None, stopped: true }
    }

    /// Sets the application-defined error code.
    #[must_use]
    pub const fn code(mut self, code: u32) -> Self {
        self.code = Some(code);
        self
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code {
            Some(code) => write!(f, "{} (code {code})", self.text),
            None => f.write_str(&self.text),
        }
    }
}

impl<'a, E: Into<Box<dyn Error + 'a>>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let error: Box<dyn Error + 'a> = error.into();
        Self::other(error)
    }
}

/// An error from registering a procedure. A failed registration has no lasting effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// This node already offers the procedure.
    #[error("procedure `{procedure}` is already registered in realm `{realm}` on this node")]
    AlreadyRegistered {
        /// The procedure's realm.
        realm: Realm,
        /// The procedure's name.
        procedure: Name,
    },
    /// The node's own policy does not let it offer the procedure.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The description is longer than 256 bytes.
    #[error("procedure description is too long: {0} bytes (maximum 256)")]
    DescriptionTooLong(usize),
    /// The directory did not accept the announcement.
    #[error("the registration could not be announced: {0}")]
    Directory(DirectoryError),
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Closing,
}

macula_proto::from_causes!(RegisterError: Directory(DirectoryError));

fn ran(maybe: bool) -> &'static str {
    if maybe { " (the handler may have run)" } else { " (the handler did not run)" }
}

fn list(causes: &[Attempt]) -> String {
    causes.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
