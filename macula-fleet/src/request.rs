//! A server's own requests to the admin API of another node.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use macula::admin::RemoteAdminError;
use macula::{Node, NodeId};
use macula_proto::erase::boxed;
use serde_json::Value;
use tokio::time::timeout;

use self::RequestError::{Rejected, Unreachable};

pub(crate) const ASSIGNMENT_ROUTE: &str = "/v1/assignment";

const TIMEOUT: Duration = Duration::from_mins(2);

const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a site's description of a problem.
const PROBLEM_CHARS_MAX: usize = 400;

pub(crate) enum RequestError {
    Unreachable,
    Rejected(String),
}

/// Sends a PUT request, or a GET request if there is no `body`, and returns the body of a successful response.
pub(crate) async fn send(
    node: &Node,
    site: NodeId,
    path: &str,
    body: Option<Vec<u8>>,
) -> Result<Bytes, RequestError> {
    let stream = node.operator().connect_admin(site).await.map_err(|error| match error {
        RemoteAdminError::Refused(why) => Rejected(printable(&why)),
        _ => Unreachable,
    })?;
    let exchange = async {
        let request = Request::builder().uri(path).header(HOST, "site");
        let request = match body {
            Some(body) => {
                request.method(Method::PUT).header(CONTENT_TYPE, "application/json").body(body.into())
            }
            None => request.body(Full::<Bytes>::default()),
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(boxed(connection));
        let (head, body) = sender.send_request(request.ok()?).await.ok()?.into_parts();
        Some((head.status, Limited::new(body, RESPONSE_BYTES_MAX).collect().await.ok()?.to_bytes()))
    };
    match timeout(TIMEOUT, boxed(exchange)).await.ok().flatten().ok_or(Unreachable)? {
        (StatusCode::OK, body) => Ok(body),
        (StatusCode::NOT_FOUND, _) => Err(Rejected("its release is too old for a fleet file".into())),
        (status, body) if status.is_client_error() => {
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            Err(Rejected(printable(body["error"]["message"].as_str().unwrap_or(status.as_str()))))
        }
        _ => Err(Unreachable),
    }
}

/// Makes a site's text fit into one line.
pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(PROBLEM_CHARS_MAX).collect()
}
