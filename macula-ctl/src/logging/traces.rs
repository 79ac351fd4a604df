//! Exports the node's spans to an OpenTelemetry collector.

use std::sync::OnceLock;

use macula::telemetry::{Exporter, TARGET};
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::registry::LookupSpan;

use crate::error::CliError;

static EXPORTER: OnceLock<Exporter> = OnceLock::new();

/// Returns a layer that exports spans to `endpoint` under the name `service`.
pub(crate) fn layer<S>(endpoint: &str, service: &str) -> Result<impl Layer<S> + use<S>, CliError>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let exporter = Exporter::new(endpoint, service).map_err(|error| {
        CliError::usage(error.to_string(), "see `log.traces` in docs/reference/configuration.md")
    })?;
    // Export only Macula's own spans, not those of libraries.
    let own = filter_fn(|span| span.target() == TARGET).with_max_level_hint(LevelFilter::ERROR);
    let layer = exporter.layer::<S>().with_filter(own);
    // Logging is initialised once, so the cell is empty.
    let _ = EXPORTER.set(exporter);
    Ok(layer)
}

/// Flushes pending spans and stops the exporter.
pub(crate) fn end() {
    if let Some(exporter) = EXPORTER.get() {
        exporter.shutdown();
    }
}
