//! A fully buffered HTTP request, with parsers for its path, query and body.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest as _, FromRequestParts as _, Path, Query, Request};
use axum::http::StatusCode;
use axum::http::header::AsHeaderName;
use axum::http::request::Parts;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use crate::connection::Connection;
use crate::exact_numbers::with_written_numbers;
use crate::failure::Failure;
use crate::strict::check_encodings;
use crate::whole_numbers::with_whole_numbers;

/// Maximum time to wait for more data while reading a request body.
const BODY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Amount by which each received byte extends the deadline for reading a body. This disconnects clients that
/// send fewer than 500 bytes per second.
const TIME_PER_BYTE: Duration = Duration::from_millis(2);

const SLOW: &str = "the request body stalled for a minute, or arrived at less than 500 bytes per second";

/// A request with its complete body.
pub struct Received {
    /// Method, path, headers and extensions.
    pub head: Parts,
    /// The request body.
    pub body: Bytes,
}

macula_proto::opaque_debug!(Received);

/// Converts an axum rejection into the API's error format.
fn refused(status: StatusCode, why: &str) -> Failure {
    Failure::invalid(why).status(status)
}

/// Returns the new deadline for reading a body after `bytes` more bytes have arrived.
fn extended(deadline: Instant, bytes: usize, now: Instant) -> Instant {
    let earned = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
    (deadline + earned).min(now + BODY_PAUSE_MAX)
}

impl Received {
    /// Maximum body size for a client that has not authenticated.
    pub const ANONYMOUS_BYTES_MAX: usize = 4_096;

    /// Reads the whole request. `bytes_max` applies in addition to the router's body limit.
    ///
    /// # Errors
    /// The body is too long or has stalled.
    pub async fn all(request: Request, bytes_max: Option<usize>) -> Result<Self, Failure> {
        let (head, body) = request.into_parts();
        let deadline = Arc::new(Mutex::new(Instant::now() + BODY_PAUSE_MAX));
        let shared = deadline.clone();
        let mut body = Body::new(body.map_frame(move |frame| {
            let mut deadline = shared.lock();
            *deadline = extended(*deadline, frame.data_ref().map_or(0, Bytes::len), Instant::now());
            frame
        }));
        if let Some(bytes_max) = bytes_max {
            body = Body::new(Limited::new(body, bytes_max));
        }
        let mut reading = pin!(Bytes::from_request(Request::from_parts(head.clone(), body), &()));
        let body = loop {
            let until = *deadline.lock();
            match timeout_at(until, &mut reading).await {
                Ok(body) => break body,
                Err(_) if *deadline.lock() > until => {}
                Err(_) => return Err(refused(StatusCode::REQUEST_TIMEOUT, SLOW)),
            }
        };
        let body = body.map_err(|error| match error.status() {
            status @ StatusCode::PAYLOAD_TOO_LARGE if bytes_max.is_none() => {
                refused(status, "the request is too large: send less, or raise `pubsub.payload_bytes_max`")
            }
            status => refused(status, &error.body_text()),
        })?;
        Ok(Self { head, body })
    }

    /// Returns a header's value, or `None` if it is missing or contains anything but visible ASCII
    /// characters.
    pub fn header(&self, name: impl AsHeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Marks the handler for cancellation if the client disconnects. By default, handlers run to completion.
    pub fn cancel_if_client_leaves(&self) {
        if let Some(connection) = self.head.extensions.get::<Connection>() {
            connection.begin_call();
        }
    }

    /// Returns the body without a leading byte order mark. Some editors add one, but it is not valid JSON
    /// (RFC 8259 §8.1).
    pub(crate) fn document(&self) -> &[u8] {
        self.body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.body)
    }

    /// Returns whether the body has content. `null` and `{}` count as empty, because some clients always send
    /// JSON.
    pub(crate) fn has_body(&self) -> bool {
        match self.document().trim_ascii() {
            b"" | b"null" => false,
            [b'{', members @ .., b'}'] => !members.trim_ascii().is_empty(),
            _ => true,
        }
    }

    /// Parses the path parameters.
    ///
    /// # Errors
    /// The parameters do not deserialize as `P`.
    pub async fn path<P: DeserializeOwned + Send>(&mut self) -> Result<P, Failure> {
        let path = Path::<P>::from_request_parts(&mut self.head, &()).await;
        path.map(|Path(path)| path).map_err(|error| refused(error.status(), &error.body_text()))
    }

    /// Parses the query string.
    ///
    /// # Errors
    /// The query does not deserialize as `Q`.
    pub fn query<Q: DeserializeOwned>(&self) -> Result<Q, Failure> {
        let query = Query::<Q>::try_from_uri(&self.head.uri);
        query.map(|Query(query)| query).map_err(|error| refused(error.status(), &error.body_text()))
    }

    /// Parses the body as JSON.
    ///
    /// # Errors
    /// The body has an unsupported encoding, is not JSON, or does not deserialize as `B`.
    pub fn json<B: DeserializeOwned>(&self) -> Result<B, Failure> {
        check_encodings(self)?;
        let body = self.document();
        let exact = with_written_numbers(body);
        let body = exact.as_deref().map_or(body, str::as_bytes);
        let read = Json::<B>::from_bytes(body).or_else(|error| {
            let whole = with_whole_numbers(body);
            whole.and_then(|body| Json::from_bytes(body.as_bytes()).ok()).ok_or(error)
        });
        read.map(|Json(body)| body).map_err(|error| refused(error.status(), &error.body_text()))
    }

    /// Parses the JSON body, or the query if the body is empty. Some clients and proxies cannot send a body
    /// with `DELETE`.
    ///
    /// # Errors
    /// The input does not deserialize as `W`.
    pub fn which<W: DeserializeOwned>(&self) -> Result<W, Failure> {
        if self.has_body() { self.json() } else { self.query() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns the `token` field that is parsed from a request.
    fn which(query: &str, encoding: &str, body: &[u8]) -> Option<String> {
        let head = Request::delete(format!("/v1/tokens?{query}")).header("content-encoding", encoding);
        let head = head.body(()).unwrap().into_parts().0;
        let body = Bytes::copy_from_slice(body);
        Received { head, body }.which::<BTreeMap<String, String>>().ok()?.remove("token")
    }

    #[test]
    fn a_body_may_take_any_time_while_it_makes_progress() {
        let seconds_allowed = |bytes_per_second: &dyn Fn(u64) -> usize| {
            let start = Instant::now();
            let mut deadline = start + BODY_PAUSE_MAX;
            (0..3_600).find(|second| {
                let now = start + Duration::from_secs(*second);
                deadline = extended(deadline, bytes_per_second(*second), now);
                deadline <= now
            })
        };
        assert_eq!(seconds_allowed(&|_| 1_000), None);
        assert_eq!(seconds_allowed(&|second| if second <= 100 { 32_000 } else { 0 }), Some(160));
        assert_eq!(seconds_allowed(&|_| 1), Some(61));
    }

    #[test]
    fn fields_are_read_from_body_or_query() {
        for (query, body) in
            [("", "{\"token\":\"anna\"}"), ("", "\u{feff}{\"token\":\"anna\"}"), ("token=anna", "")]
        {
            assert_eq!(which(query, "identity", body.as_bytes()).as_deref(), Some("anna"), "{query}{body}");
        }
        assert_eq!(which("", "gzip", b"{\"token\":\"anna\"}"), None);
    }

    #[test]
    fn a_whole_number_may_be_written_as_a_fraction() {
        let read = |body: &str| {
            let head = Request::post("/v1/publish").body(()).unwrap().into_parts().0;
            let received = Received { head, body: Bytes::copy_from_slice(body.as_bytes()) };
            received.json::<BTreeMap<String, u64>>().ok()?.remove("for_ms")
        };
        assert_eq!(read("{\"for_ms\":180.0}"), Some(180));
        assert_eq!(read("{\"for_ms\":180.5}"), None);
    }
}
