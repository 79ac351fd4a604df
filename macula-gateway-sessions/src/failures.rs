//! Conversion of the errors of sessions to HTTP errors.

use macula_http::{ErrorCode, Failure};

use crate::session::{AttachError, SubscribeError};

impl From<AttachError> for Failure {
    fn from(error: AttachError) -> Self {
        Self::new(ErrorCode::Overloaded, error)
    }
}

impl From<SubscribeError> for Failure {
    fn from(error: SubscribeError) -> Self {
        match error {
            SubscribeError::Forbidden(error) => error.into(),
            SubscribeError::Mesh(error) => error.into(),
            SubscribeError::Full(_) | SubscribeError::Quota(_) => Self::new(ErrorCode::Overloaded, error),
            SubscribeError::Displaced => Self::new(ErrorCode::Closed, error),
        }
    }
}
