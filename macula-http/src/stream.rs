//! The byte stream of an accepted connection.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A bidirectional byte stream to a client, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

/// How long clients have to read their last response after the node shuts down.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
