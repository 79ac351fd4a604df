//! Conversions into the error variants whose message includes that of their cause.

/// Implements `From` for each listed variant of an error.
///
/// thiserror's `#[from]` also makes the cause the error's source, so a report of the chain would print it twice.
#[doc(hidden)]
#[macro_export]
macro_rules! from_causes {
    ($error:ident: $($variant:ident($cause:ty)),+) => {$(
        impl From<$cause> for $error {
            fn from(cause: $cause) -> Self {
                Self::$variant(cause)
            }
        }
    )+};
}
