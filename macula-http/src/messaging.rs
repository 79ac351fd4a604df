//! Handler logic for publishing messages and calling procedures.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula::pubsub::{Headers, spelling};
use macula::{CallRequest, Error, Name, Realm};
use macula_proto::sort::CollectTree as _;

use crate::failure::Failure;
pub use crate::failure::with_readable_topics;

/// Parses a name in its canonical spelling.
///
/// # Errors
/// `text` is not a valid name.
pub fn name(text: &str) -> Result<Name, Failure> {
    text.parse().map_err(|error| Error::Name(error).into())
}

/// Parses a procedure name that is written with dots or with slashes.
///
/// # Errors
/// `text` is not a valid name.
pub fn procedure_name(text: &str) -> Result<Name, Failure> {
    name(&without_slashes(text))
}

/// Converts a name or pattern in MQTT spelling to the canonical one, and leaves any other text unchanged.
pub fn without_slashes(text: &str) -> Cow<'_, str> {
    if text.contains('/') { spelling::canonical(text) } else { Cow::Borrowed(text) }
}

/// Converts message headers to strings, as JSON documents and calls require. Invalid UTF-8 is replaced.
pub fn text_headers(headers: &Headers) -> BTreeMap<String, String> {
    let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
    headers.iter().map(|(name, value)| (name.to_owned(), text(value))).collect_tree()
}

/// Checks that a publish request sets the lifetime `for_ms` only for a retained message.
///
/// # Errors
/// A lifetime is set and `is_retained` is false. The error has no hint, so the caller should add one that is
/// specific to its API.
pub fn check_lifetime(for_ms: Option<u64>, is_retained: bool) -> Result<(), Failure> {
    if for_ms.is_some() && !is_retained {
        return Err(Failure::invalid("`for_ms` applies only to retained messages"));
    }
    Ok(())
}

/// The call options that every HTTP API accepts.
#[derive(Clone, Copy, Debug)]
pub struct CallOptions {
    /// Timeout in milliseconds, or `None` for the node's default.
    pub timeout_ms: Option<u64>,
    /// Whether the call may be retried on another provider even if the handler may already have run.
    pub idempotent: bool,
}

impl CallOptions {
    /// Builds a call with these options and no headers.
    pub fn request(self, realm: Realm, procedure: Name, payload: Bytes, content_type: &str) -> CallRequest {
        let mut call = CallRequest::new(procedure)
            .realm(realm)
            .payload(payload)
            .content_type(content_type)
            .idempotent(self.idempotent);
        call.timeout = self.timeout_ms.map(Duration::from_millis);
        call
    }
}
