//! Copies bytes between a caller and a service, and passes on how each direction ends.

use std::io::{self, ErrorKind};
use std::sync::OnceLock;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Interest, split};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::ServiceStream;
use super::window::CHUNK_BYTES_MAX;

/// Copies in both directions until both have ended or a read fails. The service gets a reset unless it has been sent the
/// caller's last byte, even if this future is dropped or the process is killed.
///
/// Unlike [`tokio::io::copy_bidirectional`], this keeps reading from a side that accepts no more writes, since a server may
/// send its response and close before it has read the whole request.
#[doc(hidden)]
pub async fn copy_both_ways(mut service: TcpStream, caller: &mut ServiceStream) -> io::Result<()> {
    let _ = service.set_zero_linger();
    let (mut from_service, mut to_service) = service.split();
    let (mut from_caller, mut to_caller) = split(caller);
    let write_error = OnceLock::<io::Error>::new();
    let upload_ended = Notify::new();
    let upload = async {
        if let Some(error) = copy(&mut from_caller, &mut to_service).await? {
            let _ = write_error.set(error);
        } else {
            #[expect(deprecated, reason = "only a positive timeout blocks")]
            let _ = to_service.as_ref().set_linger(None);
            // This fails only after an error that the socket still holds.
            let _ = to_service.shutdown().await;
        }
        upload_ended.notify_one();
        io::Result::Ok(())
    };
    let download = async {
        let error = copy(&mut from_service, &mut to_caller).await?;
        // A socket reports a reset once. If a write has got that error, reads see what looks like a regular end.
        if error.is_some() || write_error.get().is_some_and(|it| it.kind() != ErrorKind::BrokenPipe) {
            return Ok(error);
        }
        to_caller.shutdown().await?;
        tokio::select! {
            () = upload_ended.notified() => Ok(None),
            _ = from_service.ready(Interest::ERROR) => Err(ErrorKind::ConnectionReset.into()),
        }
    };
    let ((), download_error) = tokio::try_join!(upload, download)?;
    write_error.into_inner().or(download_error).or(service.take_error()?).map_or(Ok(()), Err)
}

/// Fails if a read does, and otherwise returns the error of the last write.
async fn copy(
    from: &mut (dyn AsyncRead + Send + Unpin),
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> io::Result<Option<io::Error>> {
    let mut buffer = Vec::with_capacity(2 * CHUNK_BYTES_MAX);
    while from.read_buf(&mut buffer).await? > 0 {
        if let Err(error) = to.write_all(&buffer).await {
            return Ok(Some(error));
        }
        buffer.clear();
    }
    Ok(None)
}
