//! The HTTP connection to a database, and the meaning of its answers.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use macula_http::client_tls;
use macula_proto::erase::boxed;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::settings::Settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// Time for which a new connection must stay open to show that the database runs. A proxy accepts one even if it does not.
const LIVENESS_PERIOD: Duration = Duration::from_millis(500);

/// Delays before the attempts to write to an overloaded database.
const OVERLOAD_DELAYS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];

/// Maximum size of an answer, which may quote each line.
const ANSWER_BYTES_MAX: usize = 8 << 20;

/// Maximum length of the part of an answer that is shown.
const REASON_CHARS_MAX: usize = 300;

/// A line that any database accepts. If it does not, the fault is not in the readings.
const PROBE: &str = "macula_export rejections=1\n";

/// The lines that a database has refused.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    pub(crate) lines: u64,
    /// The database's reason for the last one.
    pub(crate) reason: String,
}

enum Outcome {
    Stored,
    /// The database has stored all other lines.
    Partial(Rejections),
    /// The database may have stored none.
    Refused(String),
}

pub(crate) struct Database {
    url: Uri,
    authorization: Option<HeaderValue>,
    tls: Option<TlsConnector>,
    connection: Option<Connection>,
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// A channel whose sender is dropped when the connection ends.
    open: watch::Receiver<()>,
}

impl Database {
    /// Reads the files that `settings` name.
    pub(crate) fn new(settings: &Settings) -> Result<Self, String> {
        let url: Uri =
            settings.url.parse().map_err(|error| format!("`history.export_url` is invalid: {error}"))?;
        let tls = (url.scheme_str() == Some("https")).then(|| settings.tls()).transpose()?;
        Ok(Self {
            url,
            authorization: settings.authorization()?,
            tls: tls.map(TlsConnector::from),
            connection: None,
        })
    }

    /// Waits until the connection has ended.
    pub(crate) async fn closed(&mut self) {
        match &mut self.connection {
            Some(connection) => _ = connection.open.changed().await,
            None => std::future::pending().await,
        }
    }

    /// Replaces a connection that has ended. Fails if the database has stopped, and not just closed it.
    pub(crate) async fn reconnect(&mut self) -> Result<(), String> {
        self.connection = Some(self.connect().await?);
        match timeout(LIVENESS_PERIOD, self.closed()).await {
            Ok(()) => Err("the database has closed the connection".into()),
            Err(_) => Ok(()),
        }
    }

    /// Closes the connection until the next write.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Writes the lines, and finds those that the database refuses.
    ///
    /// # Errors
    /// The database is unavailable, or accepts no line at all.
    pub(crate) async fn write(&mut self, lines: &[String]) -> Result<Rejections, String> {
        let mut rejections = Rejections::default();
        let mut parts = vec![lines];
        let mut has_probed = false;
        while let Some(part) = parts.pop() {
            let found = match self.post(part.concat().into()).await? {
                Outcome::Stored => continue,
                Outcome::Partial(found) => found,
                Outcome::Refused(reason) if !std::mem::replace(&mut has_probed, true) => {
                    if !matches!(self.post(PROBE.into()).await?, Outcome::Stored) {
                        return Err(format!("the database refuses all lines: {reason}"));
                    }
                    // The refusal may have been a passing fault, such as a proxy's.
                    parts.push(part);
                    continue;
                }
                Outcome::Refused(reason) => {
                    if part.len() > 1 {
                        let (first, second) = part.split_at(part.len() / 2);
                        parts.extend([second, first]);
                        continue;
                    }
                    let series: String = part
                        .concat()
                        .chars()
                        .take_while(|it| !it.is_control())
                        .take(REASON_CHARS_MAX)
                        .collect();
                    Rejections { lines: 1, reason: format!("{reason}, for `{series}`") }
                }
            };
            rejections = Rejections { lines: rejections.lines + found.lines, reason: found.reason };
        }
        Ok(rejections)
    }

    async fn post(&mut self, body: Bytes) -> Result<Outcome, String> {
        let mut delays = OVERLOAD_DELAYS.into_iter();
        loop {
            let exchange = timeout(REQUEST_TIMEOUT, boxed(self.exchange(body.clone()))).await;
            let (status, answer) =
                exchange.map_err(|_| "the database has not answered within a minute")??;
            let is_overloaded =
                matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::INTERNAL_SERVER_ERROR);
            match delays.next().filter(|_| is_overloaded) {
                Some(delay) => sleep(delay).await,
                None => return outcome(status, &answer),
            }
        }
    }

    async fn exchange(&mut self, body: Bytes) -> Result<(StatusCode, String), String> {
        if let Some(connection) = &mut self.connection
            && connection.sender.ready().await.is_err()
        {
            self.reconnect().await?;
        }
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let mut request = Request::post(self.url.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, self.url.authority().map_or("", |authority| authority.as_str()))
            .header(CONTENT_TYPE, "text/plain; charset=utf-8");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(Full::new(body)).map_err(|error| error.to_string())?;
        let lost =
            |error: &dyn std::fmt::Display| format!("the connection to the database has failed: {error}");
        let (head, body) =
            connection.sender.send_request(request).await.map_err(|error| lost(&error))?.into_parts();
        let body =
            Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| lost(&error))?.to_bytes();
        self.connection = Some(connection);
        Ok((head.status, String::from_utf8_lossy(&body).into_owned()))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.url.port_u16().unwrap_or_else(|| if self.tls.is_some() { 443 } else { 80 });
        let connecting = async {
            let stream = TcpStream::connect((host, port)).await.map_err(|error| error.to_string())?;
            let _ = stream.set_nodelay(true);
            let Some(tls) = &self.tls else { return handshake(Box::new(stream)).await };
            let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
            handshake(Box::new(tls.connect(name, stream).await.map_err(|error| client_tls::failure(&error))?))
                .await
        };
        let connected =
            timeout(CONNECT_TIMEOUT, boxed(connecting)).await.unwrap_or_else(|_| Err("timed out".into()));
        connected.map_err(|cause| format!("cannot connect to {host} on port {port}: {cause}"))
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn handshake(stream: Box<dyn Stream>) -> Result<Connection, String> {
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    let (is_open, open) = watch::channel(());
    tokio::spawn(boxed(async move {
        // The task also ends with the `Connection`, even during a request.
        tokio::select! {
            _ = connection => {}
            () = is_open.closed() => {}
        }
    }));
    Ok(Connection { sender, open })
}

fn outcome(status: StatusCode, answer: &str) -> Result<Outcome, String> {
    let printable = answer.trim().chars().map(|it| if it.is_control() { ' ' } else { it });
    let reason: String = printable.take(REASON_CHARS_MAX).collect();
    match status {
        // A web page, such as that for signing in, confirms nothing.
        _ if status.is_success() && matches!(answer.trim(), "" | "OK") => Ok(Outcome::Stored),
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY => {
            Ok(match dropped_lines(answer) {
                Some(lines) => Outcome::Partial(Rejections { lines, reason }),
                None => Outcome::Refused(if reason.is_empty() { status.to_string() } else { reason }),
            })
        }
        _ => Err(format!("the database has answered {status}, and confirmed nothing: {reason}")),
    }
}

/// Returns the count in InfluxDB's answer to a write of which it has stored a part.
fn dropped_lines(answer: &str) -> Option<u64> {
    // The count omits the lines that it could not parse.
    let is_partial = answer.contains("partial write") && !answer.contains("unable to parse");
    let (_, count) = answer.rsplit_once("dropped=").filter(|_| is_partial)?;
    count.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok().filter(|lines| *lines > 0)
}
