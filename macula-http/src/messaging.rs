//! Handler logic for publishing messages and calling procedures.

use std::time::Duration;

use bytes::Bytes;
use macula::{CallRequest, Name, Realm};

use crate::failure::Failure;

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
