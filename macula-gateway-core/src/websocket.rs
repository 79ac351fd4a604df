//! The opening handshake of a WebSocket (RFC 6455, section 4.2).
//!
//! This uses tungstenite directly, because axum's WebSocket cannot send a message in fragments.

use axum::body::Body;
use axum::http::header::SEC_WEBSOCKET_PROTOCOL;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, StatusCode};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use macula::Node;
use macula::pubsub::LARGE_PAYLOAD_BYTES_MAX;
use macula_http::progress::Progress;
use macula_http::{Failure, Stream};
use macula_proto::erase::boxed;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// Maximum size of a link's WebSocket messages. It does not depend on the configuration, because the two meshes may
/// have different limits, and an oversized message would close the connection each time that it is resent.
pub const LINK_MESSAGE_BYTES_MAX: usize = 2 * LARGE_PAYLOAD_BYTES_MAX;

/// Size of the read buffer and of the write buffer. Both stay allocated while a client is idle.
const BUFFER_BYTES: usize = 4 * 1024;

/// An open WebSocket, accepted or dialled.
pub type WebSocket = WebSocketStream<Box<dyn Stream>>;

/// Returns the maximum size of a client's WebSocket messages. JSON escaping can expand a payload sixfold.
pub fn message_bytes_max(node: &Node) -> usize {
    8 * node.operator().config().pubsub.payload_bytes_max
}

/// Returns the settings for the dialling side of a link.
pub fn link_config() -> WebSocketConfig {
    limited_to(LINK_MESSAGE_BYTES_MAX)
}

fn limited_to(bytes_max: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(bytes_max))
        .max_frame_size(Some(bytes_max))
        // tungstenite queues a pong for every ping, even if the peer reads nothing.
        .max_write_buffer_size(bytes_max + 1024 * 1024)
}

/// A validated WebSocket upgrade request.
pub struct Handshake {
    on_upgrade: OnUpgrade,
    response: Response<()>,
    /// The subprotocols that the client offers.
    offered: Vec<String>,
}

impl Handshake {
    pub fn read(head: &mut Parts) -> Result<Self, Failure> {
        let refused = || {
            Failure::invalid("this route requires a WebSocket upgrade").status(StatusCode::UPGRADE_REQUIRED)
        };
        let response = create_response(&Request::from_parts(head.clone(), ())).map_err(|_| refused())?;
        let on_upgrade = head.extensions.remove::<OnUpgrade>().ok_or_else(refused)?;
        let lists = head.headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|list| list.to_str().ok());
        let offered = lists.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
        Ok(Self { on_upgrade, response, offered })
    }

    /// Returns whether the client offers the subprotocol `name`.
    pub fn offers(&self, name: &str) -> bool {
        self.offered.iter().any(|offer| offer == name)
    }

    /// Selects the first of these subprotocols that the client offers, if any.
    pub fn protocols(mut self, supported: &[&'static str]) -> Self {
        if let Some(name) = supported.iter().copied().find(|name| self.offers(name)) {
            self.response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(name));
        }
        self
    }

    /// Returns the response. Once that is sent, `serve` gets the socket and the progress of its reads. A message of
    /// more than `bytes_max` bytes closes the socket.
    pub fn on_upgrade<F>(
        self,
        bytes_max: usize,
        serve: impl FnOnce(WebSocket, Progress) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.on_raw_upgrade(move |stream| async move {
            let progress = Progress::default();
            let stream = progress.watch(stream);
            let config = limited_to(bytes_max).read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES);
            let socket = WebSocket::from_raw_socket(stream, Role::Server, Some(config)).await;
            serve(socket, progress).await;
        })
    }

    /// Like [`Self::on_upgrade`], but leaves the WebSocket framing to `serve`.
    pub fn on_raw_upgrade<F>(self, serve: impl FnOnce(Box<dyn Stream>) -> F + Send + 'static) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { on_upgrade, response, .. } = self;
        tokio::spawn(boxed(async move {
            // The upgrade fails only if the client has disconnected.
            let Ok(upgraded) = on_upgrade.await else { return };
            serve(Box::new(TokioIo::new(upgraded))).await;
        }));
        response.map(|()| Body::empty())
    }
}
