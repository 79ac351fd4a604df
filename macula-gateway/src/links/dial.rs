//! Dialling the door of another mesh, and again when the connection is lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use macula_http::{ErrorBody, Stream};
use macula_proto::report;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::client_async_with_config;
use tokio_tungstenite::tungstenite::Error as SocketError;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::http::{HeaderValue, header::AUTHORIZATION};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_util::sync::CancellationToken;

use super::end::End;
use super::file::Link;
use super::frame::{Frame, Hello};
use super::permit::Permit;
use super::status::Status;
use super::tls;
use super::wire::Wire;
use crate::http::UNSENT_BYTES_MAX;
use crate::hub::Hub;
use crate::progress::Progress;

/// How long a door may take until it lets a link in.
const DIALLING_MAX: Duration = Duration::from_secs(15);

/// How long the first dial waits for the node to join its own mesh.
const JOINING_MAX: Duration = Duration::from_secs(5);

/// Pauses between two tries double from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Keeps a link up until this is dropped.
pub(super) async fn keep(hub: Arc<Hub>, link: Link, status: Arc<Status>) {
    let permit = Arc::new(Permit::new(&hub.node, &link.realm, &link.passing, None));
    let mut end = loop {
        match End::open(&hub, &link.realm, link.passing.clone(), permit.clone(), status.clone()).await {
            Ok(end) => break end,
            Err(error) => {
                note(&hub, &link, &status, &format!("this node may not do what the link needs: {error}"));
            }
        }
        sleep(PAUSE_MAX).await;
    };
    // What comes before the node has joined would reach nobody else.
    let _ = end.outbox.while_away(timeout(JOINING_MAX, hub.node.arrived())).await;
    let mut pause = PAUSE_MIN;
    loop {
        let began = Instant::now();
        let hello = link.hello(end.run);
        let why = match end.outbox.while_away(dial(&link, &permit, hello)).await {
            Ok((mut wire, run)) => end.talk(&mut wire, run, &CancellationToken::new()).await,
            Err(why) => why,
        };
        note(&hub, &link, &status, &why);
        if began.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        // Those whose links broke at the same time do not all come back at the same time.
        end.outbox.while_away(sleep(pause.mul_f64(rand::random_range(0.5..1.0)))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// The link is down; the log says it once.
fn note(hub: &Hub, link: &Link, status: &Status, why: &str) {
    if status.down(why) {
        let link = &link.name;
        let why = why.escape_debug();
        report!(
            hub.events,
            Warn,
            "link_down",
            "a link to another mesh is down; will keep trying silently",
            link = link,
            error = why
        );
    }
}

/// Connects, and says what the link is for. Returns the other end's run.
async fn dial(link: &Link, permit: &Permit, hello: Hello) -> Result<(Wire, u64), String> {
    permit.check()?;
    let dialling = async {
        let mut wire = connect(link).await?;
        wire.writer.write(&mut Frame { hello: Some(hello), ..Frame::default() }).await?;
        match wire.reader.next().await?.hello {
            Some(Hello { run, refusal, .. }) if refusal.is_empty() => Ok((wire, run)),
            Some(Hello { refusal, .. }) => Err(refusal),
            None => Err("the other end does not speak the link's protocol".into()),
        }
    };
    timeout(DIALLING_MAX, dialling).await.map_err(|_| format!("no answer within {DIALLING_MAX:?}"))?
}

async fn connect(link: &Link) -> Result<Wire, String> {
    let host = link.host.as_str();
    let port = link.port;
    let unreachable = |error: std::io::Error| format!("{host}:{port} cannot be reached: {error}");
    let stream = TcpStream::connect((host, port)).await.map_err(unreachable)?;
    stream.set_nodelay(true).map_err(unreachable)?;
    // The kernel goes on sending its backlog after the link is removed or narrowed, so that must be small.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(128 * 1024);
    let stream: Box<dyn Stream> = match &link.tls {
        None => Box::new(stream),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
            let encrypted = TlsConnector::from(tls.clone()).connect(name, stream).await;
            Box::new(encrypted.map_err(|error| tls::failure(&error))?)
        }
    };
    let mut request = link.url().into_client_request().map_err(|error| error.to_string())?;
    if let Some((user, password)) = &link.login {
        let credentials = format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes()));
        let credentials = HeaderValue::from_str(&credentials).map_err(|error| error.to_string())?;
        request.headers_mut().insert(AUTHORIZATION, credentials);
    }
    let progress = Progress::default();
    let config = WebSocketConfig::default().max_write_buffer_size(UNSENT_BYTES_MAX);
    let upgraded = client_async_with_config(request, progress.watch(stream), Some(config)).await;
    let (socket, _) = upgraded.map_err(|error| refusal(&error))?;
    Ok(Wire::new(socket, progress))
}

/// Why the door did not let the link in, in its own words if it has some.
fn refusal(error: &SocketError) -> String {
    let SocketError::Http(answer) = error else { return format!("no WebSocket there: {error}") };
    let body = answer.body().as_deref().and_then(|body| serde_json::from_slice::<ErrorBody>(body).ok());
    match body {
        Some(body) => format!("refused: {}", body.error.message),
        None => format!("refused: the door answered with status {}", answer.status()),
    }
}
