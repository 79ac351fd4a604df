//! One forwarded connection through the admin socket.

use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::header::UPGRADE;
use hyper_util::rt::TokioIo;
use macula_console::api::forwarded::{RECORD_BYTES_MAX, RECORDS_PROTOCOL, decode, record};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, sink,
    split,
};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::CliError;

/// Time without input after which a service's complete response ends the session.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without input after which an upload fails, if the service has ended its direction.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Reader<'a> = dyn AsyncRead + Send + Unpin + 'a;
type Writer<'a> = dyn AsyncWrite + Send + Unpin + 'a;

/// A connection to a service. Dropping it before the end of the input resets the service.
pub(super) struct Tunnel {
    from_node: BufReader<Box<Reader<'static>>>,
    upload: Upload,
}

struct Upload {
    to_node: Box<Writer<'static>>,
    /// False with a node of an older release, which takes plain bytes and confirms nothing.
    has_records: bool,
}

impl Tunnel {
    pub(super) async fn open(client: &Client, target: &str) -> Result<Self, CliError> {
        let response = client.forward(target).await?;
        let has_records =
            response.headers().get(UPGRADE).is_some_and(|protocol| protocol == RECORDS_PROTOCOL);
        let upgraded = hyper::upgrade::on(response).await.map_err(CliError::broken)?;
        let (from_node, to_node) = split(TokioIo::new(upgraded));
        Ok(Self::new(Box::new(from_node), Box::new(to_node), has_records))
    }

    fn new(from_node: Box<Reader<'static>>, to_node: Box<Writer<'static>>, has_records: bool) -> Self {
        Self { from_node: BufReader::new(from_node), upload: Upload { to_node, has_records } }
    }

    /// Ends the connection without sending anything, and without a reset.
    pub(super) async fn close(mut self) {
        let _ = self.upload.send(&[]).await;
    }

    /// Copies until both directions have ended. Once `socket` has the service's last byte, it closes without a reset.
    pub(super) async fn connect_socket(self, socket: &mut TcpStream) -> io::Result<()> {
        let Self { mut from_node, upload } = self;
        let has_records = upload.has_records;
        let (mut input, mut output) = socket.split();
        let download = async {
            decode(&mut from_node, &mut output).await?;
            #[expect(deprecated, reason = "only a positive timeout blocks")]
            let _ = output.as_ref().set_linger(None);
            confirmation(&mut from_node, has_records).await
        };
        tokio::try_join!(upload.run(&mut input, watch::Sender::new(false)), download).map(drop)
    }

    /// Copies until both directions have ended, or the service has ended its own and the input is idle.
    ///
    /// TCP does not tell whether such a service is still reading, and a program such as `ssh` keeps the input open until
    /// this process exits. A response that no input follows therefore ends the session. Anything else is an upload, which
    /// succeeds only if it is complete.
    pub(super) async fn connect_pipes(
        self,
        input: &mut Reader<'_>,
        output: &mut Writer<'_>,
        is_interactive: bool,
    ) -> io::Result<()> {
        let Self { mut from_node, upload } = self;
        let has_records = upload.has_records;
        let (awaits_input, mut activity) = watch::channel(false);
        let (responded, response) = tokio::sync::oneshot::channel();
        let download = async {
            let is_empty = from_node.fill_buf().await?.starts_with(&record(&[]));
            decode(&mut from_node, output).await?;
            let _ = responded.send(!is_empty);
            confirmation(&mut from_node, has_records).await
        };
        let mut copying =
            pin!(async { tokio::try_join!(upload.run(input, awaits_input), download).map(drop) });
        let has_response = tokio::select! {
            outcome = &mut copying => return outcome,
            Ok(has_response) = response => has_response,
        };
        let mut is_session = has_response || is_interactive;
        loop {
            let is_idle = *activity.borrow_and_update();
            let limit = if is_session { SESSION_IDLE_TIMEOUT } else { UPLOAD_IDLE_TIMEOUT };
            let changed = tokio::select! {
                outcome = &mut copying => return outcome,
                changed = timeout(limit, activity.changed()) => changed,
            };
            match changed {
                Ok(Err(_)) => return copying.await,
                Err(_) if is_idle && is_session => return Ok(()),
                Err(_) if is_idle => {
                    return Err(io::Error::other("the service has stopped sending, and the input is idle"));
                }
                _ => is_session = is_interactive,
            }
        }
    }
}

impl Upload {
    /// Sends `input` and its end, and reports in `awaits_input` whether it is waiting for more.
    async fn run(mut self, input: &mut Reader<'_>, awaits_input: watch::Sender<bool>) -> io::Result<()> {
        let mut buffer = vec![0; RECORD_BYTES_MAX];
        loop {
            awaits_input.send_replace(true);
            let length = input.read(&mut buffer).await?;
            awaits_input.send_replace(false);
            // A failed write must not cut the download short, which then reports the cause.
            if self.send(&buffer[..length]).await.is_err() || length == 0 {
                return Ok(());
            }
        }
    }

    /// Sends bytes, or the end if there are none.
    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match bytes {
            _ if self.has_records => self.to_node.write_all(&record(bytes)).await,
            [] => self.to_node.shutdown().await,
            _ => self.to_node.write_all(bytes).await,
        }
    }
}

/// Waits until the site has passed on the whole upload.
async fn confirmation(from_node: &mut Reader<'_>, has_records: bool) -> io::Result<()> {
    if has_records { decode(from_node, &mut sink()).await } else { Ok(()) }
}

#[cfg(test)]
#[path = "tunnel_test.rs"]
mod tests;
