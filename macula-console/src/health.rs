//! Handlers for health reports, liveness and readiness probes, and metrics.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use macula::diagnostics::MetricsFormat;
use macula_http::Operation;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::answer::{Answer, Document, json};
use crate::api::{Health, HealthStatus, Liveness, Readiness};
use crate::failure::Failure;
use crate::input::Query;
use crate::request::Request;

/// Returns the health report with status 200, even if the node is unhealthy.
pub(crate) async fn report(request: Request) -> Document<Health> {
    json(request.node.operator().health_report().await.into())
}

/// A probe response, with status 200 if the probe passed and 503 otherwise.
pub(crate) struct Probed<T> {
    is_fine: bool,
    document: T,
}

impl<T: Serialize + JsonSchema + Send + 'static> Answer for Probed<T> {
    fn respond(self) -> Response {
        let status = if self.is_fine { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, Json(self.document)).into_response()
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<T>(StatusCode::OK, "application/json");
        operation.answers::<T>(StatusCode::SERVICE_UNAVAILABLE, "application/json");
    }
}

pub(crate) async fn health(request: Request) -> Result<Probed<Health>, Failure> {
    let document = Health::from(request.node.operator().health_report().await);
    Ok(Probed { is_fine: document.status != HealthStatus::Unhealthy, document })
}

pub(crate) async fn live(request: Request) -> Result<Probed<Liveness>, Failure> {
    let live = request.node.operator().health_report().await.is_live();
    Ok(Probed { is_fine: live, document: Liveness { live } })
}

pub(crate) async fn ready(request: Request) -> Result<Probed<Readiness>, Failure> {
    let ready = request.node.operator().health_report().await.is_ready();
    Ok(Probed { is_fine: ready, document: Readiness { ready } })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct MetricsQuery {
    /// Exposition format. By default it is negotiated from the `Accept` header.
    format: Option<Format>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Format {
    Openmetrics,
    Prometheus,
}

pub(crate) async fn metrics(
    request: Request,
    Query(wanted): Query<MetricsQuery>,
) -> Result<Response, Failure> {
    let format = match wanted.format {
        Some(Format::Openmetrics) => MetricsFormat::OpenMetrics,
        Some(Format::Prometheus) => MetricsFormat::Prometheus,
        None => format_for(request.header(&ACCEPT).unwrap_or_default()),
    };
    let content_type = match format {
        MetricsFormat::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        _ => "application/openmetrics-text; version=1.0.0; charset=utf-8",
    };
    Ok(([(CONTENT_TYPE, content_type)], request.node.operator().metrics_as(format)).into_response())
}

/// Negotiates the format from an `Accept` header. OpenMetrics wins ties and is the default.
fn format_for(accepted: &str) -> MetricsFormat {
    let weight = |types: &[&str]| {
        let of = |range: &str| {
            let mut parts = range.split(';').map(str::trim);
            let is_meant =
                parts.next().is_some_and(|range| types.iter().any(|name| range.eq_ignore_ascii_case(name)));
            let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok());
            is_meant.then_some(weight.unwrap_or(1.0))
        };
        accepted.split(',').filter_map(of).fold(0.0, f32::max)
    };
    // Browsers display plain text but download unknown media types.
    let text = weight(&["text/plain", "text/html", "text/*"]);
    if text > weight(&["application/openmetrics-text"]) {
        MetricsFormat::Prometheus
    } else {
        MetricsFormat::OpenMetrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_format_follows_accept_header() {
        for (accepted, format) in [
            ("", MetricsFormat::OpenMetrics),
            ("*/*", MetricsFormat::OpenMetrics),
            ("text/plain", MetricsFormat::Prometheus),
            ("text/html,application/xhtml+xml;q=0.9,*/*;q=0.8", MetricsFormat::Prometheus),
            (
                "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                MetricsFormat::OpenMetrics,
            ),
            ("application/openmetrics-text;q=0.1, Text/Plain;q=0.8", MetricsFormat::Prometheus),
        ] {
            assert_eq!(format_for(accepted), format, "{accepted}");
        }
    }
}
