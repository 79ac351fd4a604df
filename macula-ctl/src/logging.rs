//! Logging for running nodes: text or JSON on stderr, with a level that can change at run time.

#[cfg(feature = "otel")]
pub(crate) mod traces;

use std::io::IsTerminal;

use macula::config::LogFormat;
use tracing_subscriber::filter::{EnvFilter, LevelFilter, ParseError};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use crate::error::CliError;
use crate::stderr;

/// Silences openraft, which warns about every missed heartbeat of a dead member and logs an error on every
/// clean shutdown, and quinn's warning about each IPv6 address of a peer on a host without IPv6. The node logs the
/// relevant conditions once itself.
const QUIET: &str = "openraft=off,quinn_udp=error";

/// Handle for changing the log level.
#[derive(Clone)]
pub(crate) struct LogHandle(reload::Handle<EnvFilter, Registry>);

impl LogHandle {
    /// Sets a level such as `debug`, or a filter such as `info,macula_dht=debug`.
    pub(crate) fn set(&self, level: &str) -> Result<(), String> {
        let filter = with_traces(level).map_err(|error| error.to_string())?;
        self.0.reload(filter).map_err(|error| error.to_string())
    }
}

/// Installs the global subscriber. `_traces` is the collector endpoint and service name for span export. Must
/// be called only once.
pub(crate) fn init(
    level: &str,
    format: LogFormat,
    _traces: Option<(&str, &str)>,
) -> Result<LogHandle, CliError> {
    let filter = with_traces(level).map_err(|error| {
        CliError::usage(
            format!("`{level}` is not a log level: {error}"),
            "use error, warn, info, debug, trace, or a filter such as info,macula_dht=debug",
        )
    })?;
    stderr::start().map_err(CliError::io("log thread"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let lines: Box<dyn Layer<_> + Send + Sync> = match format {
        LogFormat::Json => fmt::layer().json().flatten_event(true).with_writer(|| stderr::Log).boxed(),
        _ => fmt::layer().with_ansi(colours()).with_writer(|| stderr::Log).boxed(),
    };
    let log = tracing_subscriber::registry().with(filter).with(lines);
    #[cfg(feature = "otel")]
    if let Some((collector, service)) = _traces {
        log.with(traces::layer(collector, service)?).init();
        return Ok(LogHandle(handle));
    }
    log.init();
    Ok(LogHandle(handle))
}

/// Builds the log filter, with exported spans enabled at every level.
fn with_traces(level: &str) -> Result<EnvFilter, ParseError> {
    let filter = filter(level)?;
    #[cfg(feature = "otel")]
    let filter = filter.add_directive(format!("{}=error", macula::telemetry::TARGET).parse()?);
    Ok(filter)
}

/// Builds a filter that silences libraries unless `level` names them. Later directives override earlier ones.
fn filter(level: &str) -> Result<EnvFilter, ParseError> {
    let level = level.split(',').flat_map(with_current_targets).collect::<Vec<_>>().join(",");
    let level = level.replace("macula_consensus::store", "macula_consensus_store");
    let mut levels = level.split(',').filter_map(|part| part.trim().parse::<LevelFilter>().ok());
    // Leave a general level of `error` or `off` as it is.
    match levels.next_back() {
        Some(general) if general > LevelFilter::ERROR => EnvFilter::try_new(format!("{QUIET},{level}")),
        _ => EnvFilter::try_new(level),
    }
}

/// Rewrites a directive for `macula_platform` or `macula_gateway`, whose modules have become crates.
fn with_current_targets(directive: &str) -> Vec<String> {
    let trimmed = directive.trim();
    if let Some(rest) = trimmed.strip_prefix("macula_platform") {
        return match rest.strip_prefix("::") {
            Some(module) => vec![format!("macula_{module}")],
            None => ["consensus", "state", "storage"].map(|name| format!("macula_{name}{rest}")).into(),
        };
    }
    let mut directives = vec![directive.to_owned()];
    let in_parts =
        |rest: &str| ["clients", "core", "sessions"].map(|part| format!("macula_gateway_{part}{rest}"));
    let Some(rest) = trimmed.strip_prefix("macula_gateway") else { return directives };
    if let Some(rest) = rest.strip_prefix("::links") {
        directives.push(format!("macula_links{rest}"));
    } else if rest.starts_with("::") || rest.starts_with("_core") {
        directives.extend(in_parts(rest.trim_start_matches("_core")));
    } else if !rest.starts_with('_') {
        // A target is a prefix, so `macula_gateway` includes its other parts.
        directives.push(format!("macula_links{rest}"));
    }
    directives
}

/// Returns whether to use colours (<https://no-color.org>).
fn colours() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::io::stderr().is_terminal()
        && crate::sys::terminal::enable_colours()
}

#[cfg(test)]
#[path = "logging_test.rs"]
mod tests;
