//! Copies bytes between two connections.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

use super::window::CHUNK_BYTES_MAX;

/// Copies in both directions, and passes on the end of each, until both have ended or a read fails.
///
/// Unlike [`tokio::io::copy_bidirectional`], this keeps reading from a side that accepts no more writes, since a server may
/// send its response and close before it has read the whole request.
pub(super) async fn copy_both_ways(
    one: impl AsyncRead + AsyncWrite + Send,
    other: impl AsyncRead + AsyncWrite + Send,
) -> io::Result<()> {
    let (mut from_one, mut to_one) = split(one);
    let (mut from_other, mut to_other) = split(other);
    let (there, back) =
        tokio::try_join!(copy(&mut from_one, &mut to_other), copy(&mut from_other, &mut to_one))?;
    there.or(back).map_or(Ok(()), Err)
}

/// Fails if a read does, and otherwise returns the error of the last write.
async fn copy(
    from: &mut (dyn AsyncRead + Send + Unpin),
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> io::Result<Option<io::Error>> {
    let mut buffer = Vec::with_capacity(2 * CHUNK_BYTES_MAX);
    while from.read_buf(&mut buffer).await? > 0 {
        if let Err(error) = to.write_all(&buffer).await.and(to.flush().await) {
            return Ok(Some(error));
        }
        buffer.clear();
    }
    Ok(to.shutdown().await.err().filter(|error| error.kind() != io::ErrorKind::NotConnected))
}
