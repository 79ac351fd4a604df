//! Distributed traces: one for all that a message or a call causes, on whatever nodes, sent to an OpenTelemetry collector.
//!
//! Publishing, calling, delivering and serving have spans. The context travels in the headers `traceparent` and `tracestate`
//! ([W3C Trace Context](https://www.w3.org/TR/trace-context/)), so that nodes and programs without this feature pass it on.
//!
//! ```no_run
//! use macula::telemetry::{Exporter, Traced};
//! use tracing::Instrument as _;
//! use tracing_subscriber::layer::SubscriberExt as _;
//! use tracing_subscriber::util::SubscriberInitExt as _;
//!
//! # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
//! let exporter = Exporter::new("http://127.0.0.1:4318", "thermostat")?;
//! tracing_subscriber::registry().with(exporter.layer()).init();
//!
//! let mut rooms = node.subscribe("home.*").await?;
//! while let Some(message) = rooms.recv().await {
//!     // What is done for a message belongs to the trace of whoever published it.
//!     let span = message.continued_by(tracing::info_span!("heat"));
//!     async { /* … */ }.instrument(span).await;
//! }
//! exporter.shutdown();
//! # Ok(())
//! # }
//! ```
//!
//! A program that has a layer of `tracing_opentelemetry` already, or wants spans below the level `info`, needs no [`Exporter`]: it calls
//! [`enable`].

use std::future::ready;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

use crate::{Call, Message, spans};

/// The target of all spans that nodes make.
pub const TARGET: &str = "macula::traces";

/// How long a collector may take for each step of an exchange.
const PATIENCE: Duration = Duration::from_secs(5);

/// Longest answer of a collector that is read.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// Where collectors take traces, unless the address says otherwise.
const TRACES_PATH: &str = "/v1/traces";

/// Has nodes of this process make spans and pass on their context, for programs with a tracing layer of their own. [`Exporter::layer`]
/// does so as well.
pub fn enable() {
    spans::enable();
}

/// Sends the spans of this process to a collector, by OTLP over HTTP.
///
/// Which traces are sent is up to the variables `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG`; by default, all are. Spans that find
/// no room in the exporter's queue are dropped.
#[derive(Debug)]
pub struct Exporter {
    provider: SdkTracerProvider,
}

/// Why there is no exporter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{endpoint}` is no collector: {cause}")]
pub struct ExporterError {
    endpoint: String,
    cause: String,
}

impl Exporter {
    /// To the collector at `endpoint`, as in `http://127.0.0.1:4318`. `service` is what the process is called in traces. Nothing is
    /// connected yet.
    ///
    /// # Errors
    /// [`ExporterError`] if that is no address.
    pub fn new(endpoint: &str, service: &str) -> Result<Self, ExporterError> {
        // Errors are logged.
        let shown = endpoint.rsplit_once('@').map_or(endpoint.into(), |(_, host)| format!("…@{host}"));
        let wrong = |cause: &str| ExporterError { endpoint: shown.clone(), cause: cause.into() };
        if endpoint.contains('@') {
            return Err(wrong("names and passwords cannot be sent"));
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

    /// The layer that gives the exporter its spans, for a subscriber of `tracing`: those of the node, and the program's own from the level
    /// `info` on. Those of libraries beneath the node are for their developers, and many.
    pub fn layer<S>(&self) -> Filtered<OpenTelemetryLayer<S, SdkTracer>, Targets, S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        enable();
        let wanted = Targets::new().with_default(LevelFilter::INFO).with_target("openraft", LevelFilter::OFF);
        tracing_opentelemetry::layer().with_tracer(self.provider.tracer("macula")).with_filter(wanted)
    }

    /// Sends what is left, and ends. It blocks for up to 5 s.
    pub fn shutdown(&self) {
        // It fails if it was called before, or the collector is gone: the log says so.
        let _ = self.provider.shutdown();
    }
}

/// What may belong to a distributed trace: a message, or a call.
pub trait Traced {
    /// Makes a span that has not begun yet belong to the same trace, if there is one.
    fn continued_by(&self, span: Span) -> Span;
}

impl Traced for Message {
    fn continued_by(&self, span: Span) -> Span {
        // Without a layer for traces there is nothing to belong to.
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

/// Speaks HTTP/1.1 with a collector, on the exporter's own thread, which may block.
#[derive(Debug, Default)]
struct Collector {
    is_lost: AtomicBool,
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
    /// There may be a request every few seconds: the log says once that none is taken, and once that they are again.
    fn send(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let outcome = post(request);
        let trouble = match &outcome {
            Ok(answer) if answer.status().is_success() => None,
            Ok(answer) => Some(format!("the answer was {}", answer.status())),
            Err(error) => Some(error.to_string()),
        };
        let was_lost = self.is_lost.swap(trouble.is_some(), Ordering::Relaxed);
        let collector = request.uri();
        match trouble {
            Some(error) if !was_lost => {
                tracing::warn!(%collector, error, "cannot send traces, so spans are lost; will keep trying silently");
            }
            None if was_lost => tracing::info!(%collector, "traces are sent again"),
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
    let mut answer = Vec::new();
    if let Err(error) = stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer)
        && answer.is_empty()
    {
        return Err(error.into());
    }
    let status = status_of(&answer).ok_or("the answer is no HTTP")?;
    // What it says besides is for people, and in the collector's own log.
    Ok(Response::builder().status(status).body(Bytes::new())?)
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut outcome = Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    for addr in (host, port).to_socket_addrs()? {
        outcome = TcpStream::connect_timeout(&addr, PATIENCE);
        if outcome.is_ok() {
            break;
        }
    }
    let stream = outcome?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// The number in `HTTP/1.1 200 OK`.
fn status_of(answer: &[u8]) -> Option<u16> {
    let line = answer.split(|byte| *byte == b'\r').next()?;
    let line = std::str::from_utf8(line).ok()?.strip_prefix("HTTP/1.")?;
    line.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
#[path = "telemetry_test.rs"]
mod tests;
