//! Former names of renamed items.

use std::time::Duration;

use axum::body::Body;

#[deprecated(since = "0.2.0", note = "renamed to `TooManyFailures`")]
#[doc(hidden)]
pub use crate::TooManyFailures as TooMany;

#[deprecated(since = "0.2.0", note = "renamed to `SignInLimiter`")]
#[doc(hidden)]
pub type Guesses = crate::SignInLimiter;

#[deprecated(since = "0.2.0", note = "renamed to `ConnectionLimits`")]
#[doc(hidden)]
pub type Places = crate::ConnectionLimits;

#[deprecated(since = "0.2.0", note = "renamed to `ConnectionInfo`")]
#[doc(hidden)]
pub type Line = crate::ConnectionInfo;

#[deprecated(since = "0.2.0", note = "renamed to `PlaintextPolicy`")]
#[doc(hidden)]
pub use crate::PlaintextPolicy as Plain;

#[deprecated(since = "0.2.0", note = "renamed to `SHUTDOWN_GRACE`")]
#[doc(hidden)]
pub const LAST_WORDS: Duration = crate::SHUTDOWN_GRACE;

#[deprecated(since = "0.2.0", note = "renamed to `revocable`")]
#[doc(hidden)]
pub fn lasting(body: Body, is_allowed: impl Fn() -> bool + Send + Unpin + 'static) -> Body {
    crate::revocable(body, is_allowed)
}
