//! Call requests, replies and their limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{Name, NodeId, Realm};
use tokio_util::sync::CancellationToken;

use crate::header_limits::{
    CONTENT_TYPE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    HeadersError,
};
use crate::{Attempt, CallError, Cause, Strategy};

/// Application headers of a call or a reply, limited to [`HEADERS_MAX`] entries and [`HEADERS_BYTES_MAX`]
/// bytes.
pub type Headers = BTreeMap<String, String>;

/// The parameters of a call. Start with [`CallRequest::new`] and chain the builder methods.
///
/// ```
/// use std::time::Duration;
/// use macula_rpc::{CallRequest, Strategy};
///
/// let request = CallRequest::new("math.add".parse()?)
///     .payload("[1, 2]")
///     .content_type("application/json")
///     .timeout(Duration::from_millis(300))
///     .strategy(Strategy::Nearest)
///     .idempotent(true);
/// assert_eq!(request.payload.len(), 6);
/// # Ok::<(), macula_proto::NameError>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CallRequest {
    /// The procedure's realm. Defaults to `default`.
    pub realm: Realm,
    /// The procedure to call.
    pub procedure: Name,
    /// The request payload, at most 1 MiB.
    pub payload: Bytes,
    /// The payload's encoding, as defined by the application.
    pub content_type: String,
    /// Application headers for the handler.
    pub headers: Headers,
    /// Timeout for the final result. `None` uses the node's default.
    pub timeout: Option<Duration>,
    /// Provider selection strategy. `None` uses the node's default.
    pub strategy: Option<Strategy>,
    /// Whether the handler can safely run twice, which allows a retry even if it may already have run.
    pub idempotent: bool,
    /// The node to call. If set, no other provider is tried.
    pub target: Option<NodeId>,
    /// A token that cancels the call. Unlike dropping the future, it makes the call return an error.
    pub cancel: Option<CancellationToken>,
    /// How the call uses the reply cache. `None` uses the node's default.
    pub caching: Option<Caching>,
    /// The value of [`Call::user`](crate::Call::user).
    pub user: Option<Arc<str>>,
    /// The reason why the payload could not be encoded, with which the call fails.
    encoding_error: Option<Box<str>>,
}

/// A value that can be the payload of a [`CallRequest`]: anything that converts into [`Bytes`], or a wrapper such as
/// `macula::Json`. A `&String`, a `&Vec<u8>`, a `&Bytes` and a byte array are [`Copied`]. The compiler infers `M`.
pub trait IntoRequestPayload<M = ()> {
    /// Returns the encoded bytes, and their content type if the value determines it.
    ///
    /// # Errors
    /// Returns the reason why the value cannot be encoded.
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String>;
}

impl<T: Into<Bytes>> IntoRequestPayload for T {
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
        Ok((self.into(), None))
    }
}

/// Marks the conversions that copy borrowed data. Without a marker, they would conflict with those for `Into<Bytes>`.
#[derive(Debug)]
pub enum Copied {}

macro_rules! copied_payloads {
    ($($type:ty),*) => {
        $(impl IntoRequestPayload<Copied> for $type {
            fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
                Ok((Bytes::copy_from_slice(self.as_ref()), None))
            }
        })*
    };
}

copied_payloads!(&String, &Vec<u8>, &Bytes);

impl<const N: usize> IntoRequestPayload<Copied> for &[u8; N] {
    fn into_request_payload(self) -> Result<(Bytes, Option<&'static str>), String> {
        Ok((Bytes::copy_from_slice(self), None))
    }
}

/// How a call uses its node's cache of replies: see [`RegisterOptions::cache_for`](crate::RegisterOptions).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Caching {
    /// A cached reply is used for as long as its provider allows.
    #[default]
    On,
    /// A provider is called, and its reply replaces the cached one.
    Refresh,
    /// A provider is called, and its reply is not cached.
    Off,
}

impl CallRequest {
    /// Creates a request for `procedure` in the default realm, with an empty payload.
    pub fn new(procedure: Name) -> Self {
        Self {
            realm: Realm::default(),
            procedure,
            payload: Bytes::new(),
            content_type: String::new(),
            headers: Headers::new(),
            timeout: None,
            strategy: None,
            user: None,
            idempotent: false,
            target: None,
            cancel: None,
            caching: None,
            encoding_error: None,
        }
    }

    /// Sets the realm. Default: the realm `default`.
    #[must_use]
    pub fn realm(mut self, realm: Realm) -> Self {
        self.realm = realm;
        self
    }

    /// Sets the payload, of at most 1 MiB. A wrapper such as `macula::Json` also sets the content type. If it cannot be
    /// encoded, the call fails with [`CallError::Encoding`].
    #[must_use]
    pub fn payload<M>(mut self, payload: impl IntoRequestPayload<M>) -> Self {
        self.encoding_error = None;
        match payload.into_request_payload() {
            Ok((bytes, content_type)) => {
                self.payload = bytes;
                if let Some(content_type) = content_type {
                    self.content_type = content_type.into();
                }
            }
            Err(cause) => self.encoding_error = Some(cause.into()),
        }
        self
    }

    /// Sets the payload's content type, such as `application/json`.
    #[must_use]
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = content_type.into();
        self
    }

    /// Sets a header, replacing any earlier value.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Sets the timeout for the final result. Defaults to the node's timeout, which is 5 s unless configured.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets how a provider is chosen. Default: the node's strategy.
    #[must_use]
    pub const fn strategy(mut self, strategy: Strategy) -> Self {
        self.strategy = Some(strategy);
        self
    }

    /// Allows a retry at another provider even after the handler may have run. Default `false`.
    #[must_use]
    pub const fn idempotent(mut self, idempotent: bool) -> Self {
        self.idempotent = idempotent;
        self
    }

    /// Sends the call to `node` only.
    #[must_use]
    pub const fn to(mut self, node: NodeId) -> Self {
        self.target = Some(node);
        self
    }

    /// Sets how the call uses the reply cache.
    #[must_use]
    pub const fn caching(mut self, caching: Caching) -> Self {
        self.caching = Some(caching);
        self
    }

    /// Cancels the call when this token is cancelled.
    #[must_use]
    pub fn cancelled_by(mut self, cancel: CancellationToken) -> Self {
        self.cancel = Some(cancel);
        self
    }

    /// Checks the request against the wire limits, which also apply to local calls.
    pub(crate) fn check(&self) -> Result<(), CallError> {
        if let Some(cause) = &self.encoding_error {
            return Err(CallError::Encoding(cause.to_string()));
        }
        if self.payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CallError::PayloadTooLarge {
                bytes: self.payload.len(),
                bytes_max: PAYLOAD_BYTES_MAX,
            });
        }
        check_headers(&self.content_type, &self.headers).map_err(CallError::Headers)
    }
}

/// A handler's reply, or one part of a streamed response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// The reply payload, at most 1 MiB.
    pub payload: Bytes,
    /// The payload's encoding.
    pub content_type: String,
    /// Application headers for the caller.
    pub headers: Headers,
    /// For a cached reply, the time since its call started. `None` for a fresh reply.
    pub age: Option<Duration>,
}

impl Reply {
    /// Creates a reply without a content type or headers.
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self { payload: payload.into(), ..Self::default() }
    }

    /// Sets the payload's content type, such as `application/json`.
    #[must_use]
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = content_type.into();
        self
    }

    /// Sets a header, replacing any earlier value.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }
}

impl<P: Into<Bytes>> From<P> for Reply {
    fn from(payload: P) -> Self {
        Self::new(payload)
    }
}

/// Checks headers and content type against their limits.
pub(crate) fn check_headers(content_type: &str, headers: &Headers) -> Result<(), HeadersError> {
    if content_type.len() > CONTENT_TYPE_BYTES_MAX {
        return Err(HeadersError::ContentType(content_type.len()));
    }
    if headers.len() > HEADERS_MAX {
        return Err(HeadersError::Count(headers.len()));
    }
    let mut bytes = 0;
    for (name, value) in headers {
        if name.is_empty() || name.len() > HEADER_NAME_BYTES_MAX {
            return Err(HeadersError::Name(name.len()));
        }
        if value.len() > HEADER_VALUE_BYTES_MAX {
            return Err(HeadersError::Value(value.len()));
        }
        bytes += name.len() + value.len();
    }
    if bytes > HEADERS_BYTES_MAX { Err(HeadersError::Bytes(bytes)) } else { Ok(()) }
}

impl CallError {
    /// Builds the error for a call that no provider accepted. A refusal takes precedence over a connection
    /// failure because it is more informative.
    pub(crate) fn not_accepted(request: &CallRequest, causes: Vec<Attempt>) -> Self {
        let procedure = request.procedure.clone();
        if causes.iter().any(|attempt| matches!(attempt.cause, Cause::Overloaded)) {
            return Self::Overloaded { procedure, causes };
        }
        if causes.iter().any(|attempt| attempt.cause.may_have_run()) {
            return Self::NoProviderReachable { procedure, causes };
        }
        for attempt in &causes {
            if let Cause::Forbidden(text) = &attempt.cause {
                return Self::Forbidden { provider: attempt.provider, text: text.clone() };
            }
        }
        if causes.iter().all(|attempt| matches!(attempt.cause, Cause::UnknownProcedure)) {
            return Self::UnknownProcedure { realm: request.realm.clone(), procedure };
        }
        Self::NoProviderReachable { procedure, causes }
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_has_its_error() {
        let headers = |n: usize, name: usize, value: usize| -> Headers {
            (0..n).map(|i| (format!("{i:0name$}"), "v".repeat(value))).collect()
        };
        let check = |h: &Headers| check_headers("", h);
        assert_eq!(check(&headers(64, 4, 10)), Ok(()));
        assert_eq!(check(&headers(65, 4, 10)), Err(HeadersError::Count(65)));
        assert_eq!(check(&headers(1, 129, 10)), Err(HeadersError::Name(129)));
        assert_eq!(check(&[(String::new(), String::new())].into()), Err(HeadersError::Name(0)));
        assert_eq!(check(&headers(1, 4, 4097)), Err(HeadersError::Value(4097)));
        assert_eq!(check(&headers(5, 4, 4096)), Err(HeadersError::Bytes(5 * 4100)));
        let long = "x".repeat(129);
        assert_eq!(check_headers(&long, &Headers::new()), Err(HeadersError::ContentType(129)));
    }
}
