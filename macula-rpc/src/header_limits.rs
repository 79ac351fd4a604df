//! Limits on the headers and the content type of a call.

/// Maximum number of headers in a call or a reply.
pub const HEADERS_MAX: usize = 64;

/// Maximum total size of the header names and values in a call or a reply, in bytes.
pub const HEADERS_BYTES_MAX: usize = 16 * 1024;

/// Maximum length of a header name, in bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 128;

/// Maximum length of a header value, in bytes.
pub const HEADER_VALUE_BYTES_MAX: usize = 4096;

/// Maximum length of a content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 128;

/// An error for headers or a content type that exceed a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeadersError {
    /// There are too many headers.
    #[error("{0} headers: at most {HEADERS_MAX} are allowed")]
    Count(usize),
    /// The total size of the headers is too large.
    #[error("{0} bytes of headers: at most {HEADERS_BYTES_MAX} are allowed")]
    Bytes(usize),
    /// A name that is empty or too long.
    #[error("invalid header name length: {0} bytes (expected 1 to {HEADER_NAME_BYTES_MAX})")]
    Name(usize),
    /// A value that is too long.
    #[error("header value is too long: {0} bytes (maximum {HEADER_VALUE_BYTES_MAX})")]
    Value(usize),
    /// A content type that is too long.
    #[error("content type is too long: {0} bytes (maximum {CONTENT_TYPE_BYTES_MAX})")]
    ContentType(usize),
}
