//! Conversion of gateway errors to HTTP errors.

use std::time::Duration;

use axum::http::StatusCode;
use macula::plugin::Rejection;
use macula_http::{ErrorCode, Failure};

use crate::error::{Forbidden, SignInError};
use crate::offers::OfferError;
use crate::publish::PublishFailure;
use crate::quota::Exceeded;

impl From<SignInError> for Failure {
    fn from(error: SignInError) -> Self {
        let (code, status) = match error {
            SignInError::PasswordNeeded | SignInError::Certificate(_) | SignInError::Wrong => {
                (ErrorCode::Forbidden, StatusCode::UNAUTHORIZED)
            }
            SignInError::UnknownHost => (ErrorCode::Forbidden, StatusCode::FORBIDDEN),
            SignInError::TooManyAttempts => (ErrorCode::Forbidden, StatusCode::TOO_MANY_REQUESTS),
            SignInError::Full(_)
            | SignInError::UsersFile
            | SignInError::Unavailable
            | SignInError::Starting => (ErrorCode::Overloaded, StatusCode::SERVICE_UNAVAILABLE),
        };
        let must_wait = error == SignInError::TooManyAttempts;
        let failure = Self::new(code, error).status(status);
        if must_wait { failure.retry_after(Duration::from_secs(60)) } else { failure }
    }
}

impl From<Forbidden> for Failure {
    fn from(error: Forbidden) -> Self {
        if error.revocation.is_some() {
            return Self::new(ErrorCode::Forbidden, error).status(StatusCode::UNAUTHORIZED);
        }
        Self::new(ErrorCode::Forbidden, error).hint(Some("run `macula_ctl authz explain` for the reason"))
    }
}

impl From<PublishFailure> for Failure {
    fn from(error: PublishFailure) -> Self {
        match error {
            PublishFailure::Forbidden(error) => error.into(),
            PublishFailure::Mesh(error) => error.into(),
            PublishFailure::Unresolved => Self::new(ErrorCode::Unreachable, error),
            PublishFailure::Rejected(Rejection::Invalid { .. }) => Self::invalid(error),
            PublishFailure::NotStored | PublishFailure::Overloaded | PublishFailure::Rejected(_) => {
                Self::new(ErrorCode::Overloaded, error)
            }
        }
    }
}

impl From<Exceeded> for Failure {
    fn from(error: Exceeded) -> Self {
        Self::new(ErrorCode::Overloaded, error)
    }
}

impl From<OfferError> for Failure {
    fn from(error: OfferError) -> Self {
        match error {
            OfferError::Forbidden(error) => error.into(),
            OfferError::Quota(error) => error.into(),
            OfferError::Mesh(error) => error.into(),
        }
    }
}
