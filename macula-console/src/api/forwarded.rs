//! The bytes after the upgrade of `GET /v1/forward`.
//!
//! The node sends records, so that the client can tell the service's last byte from a failure. Each has a big-endian `i32`
//! and that many bytes. Zero is the end, and a negative length precedes an error message.
//!
//! The client's direction depends on the protocol in the response's `Upgrade` header:
//!
//! - With [`RECORDS_PROTOCOL`], it sends records too, and aborts the connection by disconnecting. After the service's end,
//!   the node sends one more record: another end once the site has passed on all of the client's bytes, or else an error.
//! - With `tcp`, it sends its bytes as they are.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, copy_buf};

/// The protocol with records in both directions.
pub const RECORDS_PROTOCOL: &str = "macula-records";

/// Maximum length of a record's bytes.
pub const RECORD_BYTES_MAX: usize = 128 * 1024;

const HEADER_BYTES: usize = size_of::<i32>();

type Reader<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
type Writer<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

/// Copies the client's plain bytes and their end. It ignores errors, which must not cut the other direction short.
pub async fn pass_on(from: Reader<'_>, to: Writer<'_>) {
    let _ = copy_buf(&mut BufReader::with_capacity(RECORD_BYTES_MAX, from), to).await;
    let _ = to.shutdown().await;
}

/// Returns the record for at most [`RECORD_BYTES_MAX`] bytes, which is the end if there are none.
pub fn record(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as i32).to_be_bytes(), bytes].concat()
}

pub(crate) fn error_record(error: &io::Error) -> Vec<u8> {
    let text = error.to_string();
    [&(-(text.len() as i32)).to_be_bytes(), text.as_bytes()].concat()
}

/// Writes the service's bytes as records, followed by their end or the error.
pub(crate) async fn encode(service: Reader<'_>, client: Writer<'_>) -> io::Result<()> {
    let mut record = vec![0; HEADER_BYTES + RECORD_BYTES_MAX];
    loop {
        let length = match service.read(&mut record[HEADER_BYTES..]).await {
            Ok(length) => length,
            Err(error) => {
                client.write_all(&error_record(&error)).await?;
                return Err(error);
            }
        };
        record[..HEADER_BYTES].copy_from_slice(&(length as i32).to_be_bytes());
        client.write_all(&record[..HEADER_BYTES + length]).await?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// Copies the bytes of records to `output`, and shuts that down at their end.
///
/// # Errors
/// The reason why the connection has ended early, or the error of a write.
pub async fn decode(node: Reader<'_>, output: Writer<'_>) -> io::Result<()> {
    let lost = |_| io::Error::new(ErrorKind::ConnectionAborted, "the local node has stopped");
    let mut buffer = vec![0; RECORD_BYTES_MAX];
    loop {
        let length = node.read_i32().await.map_err(lost)?;
        let bytes = buffer.get_mut(..length.unsigned_abs() as usize).ok_or(ErrorKind::InvalidData)?;
        node.read_exact(bytes).await.map_err(lost)?;
        match length {
            ..0 => return Err(io::Error::new(ErrorKind::ConnectionAborted, String::from_utf8_lossy(bytes))),
            0 => return output.shutdown().await,
            _ => output.write_all(bytes).await?,
        }
        output.flush().await?;
    }
}
