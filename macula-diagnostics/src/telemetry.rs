//! Distributed tracing of messages and calls, exported to an OpenTelemetry collector.
//!
//! Nodes create spans for publishing, delivering, calling and serving. The context is sent in the [W3C Trace
//! Context](https://www.w3.org/TR/trace-context/) headers `traceparent` and `tracestate`, so nodes without
//! this feature still forward it.
//!
//! ```no_run
//! use macula_diagnostics::telemetry::{Exporter, Traced};
//! use tracing::Instrument as _;
//! use tracing_subscriber::layer::SubscriberExt as _;
//! use tracing_subscriber::util::SubscriberInitExt as _;
//!
//! # async fn example(mut rooms: macula_pubsub::Subscription) -> Result<(), Box<dyn std::error::Error>> {
//! let exporter = Exporter::new("http://127.0.0.1:4318", "thermostat")?;
//! tracing_subscriber::registry().with(exporter.layer()).init();
//!
//! while let Some(message) = rooms.recv().await {
//!     // Continue the publisher's trace.
//!     let span = message.continued_by(tracing::info_span!("heat"));
//!     async { /* … */ }.instrument(span).await;
//! }
//! exporter.shutdown();
//! # Ok(())
//! # }
//! ```
//!
//! An application that already has a `tracing_opentelemetry` layer, or needs spans below level `info`, calls
//! [`enable`] instead of creating an [`Exporter`].

use std::future::ready;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula_pubsub::Message;
use macula_rpc::Call;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::{OpenTelemetryLayer, OpenTelemetrySpanExt as _};
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::{Filtered, LevelFilter, Targets};
use tracing_subscriber::registry::LookupSpan;

use crate::spans;

/// The `tracing` target of the spans that nodes create.
pub const TARGET: &str = "macula::traces";

/// Timeout for connecting to a collector, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of bytes read from a collector's response.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;

/// The default path of a collector's trace endpoint.
const TRACES_PATH: &str = "/v1/traces";

/// Makes all nodes in this process create spans and propagate their context, for applications with their own
/// tracing layer. [`Exporter::layer`] calls this.
pub fn enable() {
    spans::enable();
}

/// Exports this process's spans to a collector, using OTLP over HTTP.
///
/// `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` control sampling, and by default all traces are
/// exported. Spans are dropped while the exporter's queue is full.
#[derive(Debug)]
pub struct Exporter {
    provider: SdkTracerProvider,
}

/// An error from creating an [`Exporter`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{endpoint}` is not a valid collector address: {cause}")]
pub struct ExporterError {
    endpoint: String,
    cause: String,
}

impl Exporter {
    /// Creates an exporter for the collector at `endpoint`, such as `http://127.0.0.1:4318`, without
    /// connecting yet. `service` names this process in traces.
    ///
    /// # Errors
    /// [`ExporterError`] if `endpoint` is not an `http://` URL without credentials.
    pub fn new(endpoint: &str, service: &str) -> Result<Self, ExporterError> {
        // Hide credentials, because the error may be logged.
        let shown = endpoint.rsplit_once('@').map_or(endpoint.into(), |(_, host)| format!("…@{host}"));
        let wrong = |cause: &str| ExporterError { endpoint: shown.clone(), cause: cause.into() };
        if endpoint.contains('@') {
            return Err(wrong("credentials in the URL are not supported"));
        }
        let address = endpoint.strip_prefix("http://");
        let address = address.ok_or_else(|| wrong("it must begin with `http://`"))?;
        let path = if address.trim_end_matches('/').contains('/') { "" } else { TRACES_PATH };
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Collector::default())
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(format!("{}{path}", endpoint.trim_end_matches('/')))
            .build()
            .map_err(|error| wrong(&error.to_string()))?;
        let resource = Resource::builder().with_service_name(service.to_owned()).build();
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
        Ok(Self { provider })
    }

    /// Returns a `tracing` layer that exports the node's spans, and the application's spans at level `info`
    /// and above. The verbose spans of the Raft library are excluded.
    pub fn layer<S>(&self) -> Filtered<OpenTelemetryLayer<S, SdkTracer>, Targets, S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        enable();
        let wanted = Targets::new().with_default(LevelFilter::INFO).with_target("openraft", LevelFilter::OFF);
        tracing_opentelemetry::layer().with_tracer(self.provider.tracer("macula")).with_filter(wanted)
    }

    /// Flushes the remaining spans and stops the exporter. Blocks for up to 5 s.
    pub fn shutdown(&self) {
        // This fails on a repeated call, or if the collector is unreachable, which is already logged.
        let _ = self.provider.shutdown();
    }
}

/// A message or call that may carry a trace context.
pub trait Traced {
    /// Makes `span`, which must not have been entered yet, a part of the sender's trace if there is one.
    fn continued_by(&self, span: Span) -> Span;
}

impl Traced for Message {
    fn continued_by(&self, span: Span) -> Span {
        // This fails only if no OpenTelemetry layer is installed.
        let _ = span.set_parent(spans::context_of_message(&self.headers));
        span
    }
}

impl Traced for Call {
    fn continued_by(&self, span: Span) -> Span {
        let _ = span.set_parent(spans::context_of_call(&self.headers));
        span
    }
}

/// A blocking HTTP/1.1 client, which runs on the exporter's own thread.
#[derive(Debug, Default)]
struct Collector {
    is_failing: AtomicBool,
}

type Exchange<'a> = Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'a>>;

impl HttpClient for Collector {
    fn send_bytes<'client, 'exchange>(&'client self, request: Request<Bytes>) -> Exchange<'exchange>
    where
        'client: 'exchange,
        Self: 'exchange,
    {
        Box::pin(ready(self.send(&request)))
    }
}

impl Collector {
    /// Sends a request. Logs only the first failure and the recovery, because exports repeat every few
    /// seconds.
    fn send(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let outcome = post(request);
        let failure = match &outcome {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector responded with {}", response.status())),
            Err(error) => Some(error.to_string()),
        };
        let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
        let collector = request.uri();
        match failure {
            Some(error) if !was_failing => {
                tracing::warn!(%collector, error, "cannot send traces, so spans are lost; will keep trying silently");
            }
            None if was_failing => tracing::info!(%collector, "traces are sent again"),
            _ => {}
        }
        outcome
    }
}

fn post(request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let uri = request.uri();
    let host = uri.host().ok_or("the address has no host")?;
    let port = uri.port_u16().unwrap_or(80);
    let mut stream = connect(host.trim_matches(['[', ']']), port)?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut head = format!(
        "POST {path} HTTP/1.1\r\nhost: {host}:{port}\r\nconnection: close\r\ncontent-length: {}\r\n",
        request.body().len()
    );
    for (name, value) in request.headers() {
        head += &format!("{name}: {}\r\n", value.to_str()?);
    }
    head += "\r\n";
    stream.write_all(head.as_bytes())?;
    stream.write_all(request.body())?;
    let mut response = Vec::new();
    if let Err(error) = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)
        && response.is_empty()
    {
        return Err(error.into());
    }
    let status = status_of(&response).ok_or("the response is not HTTP")?;
    // The body only repeats what the collector logs, so it is discarded.
    Ok(Response::builder().status(status).body(Bytes::new())?)
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut outcome = Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    for addr in (host, port).to_socket_addrs()? {
        outcome = TcpStream::connect_timeout(&addr, TIMEOUT);
        if outcome.is_ok() {
            break;
        }
    }
    let stream = outcome?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Parses the status code from a line such as `HTTP/1.1 200 OK`.
fn status_of(response: &[u8]) -> Option<u16> {
    let line = response.split(|byte| *byte == b'\r').next()?;
    let line = std::str::from_utf8(line).ok()?.strip_prefix("HTTP/1.")?;
    line.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
#[path = "telemetry_test.rs"]
mod tests;
