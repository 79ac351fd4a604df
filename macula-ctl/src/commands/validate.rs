//! Offline validation of configuration and policy files.

use std::path::Path;

use macula::config::{ConfigError, RawConfig};
use serde::Serialize;

use super::start::read;
use crate::error::CliError;
use crate::output;

/// Result of a validation.
#[derive(Debug, Serialize)]
struct Report {
    /// Whether there are no errors, so that a node could start and join its mesh.
    valid: bool,
    errors: Vec<String>,
    warnings: Vec<String>,
}

pub(crate) fn check(file: Option<&Path>) -> Result<(), CliError> {
    let mut sources = RawConfig::new().env();
    if let Some(file) = file {
        sources = read(sources, file)?;
    }
    let findings = sources.check_with(|config, findings| {
        macula_gateway::check_files(config, findings);
        findings.warnings.extend(macula::config::saved::warnings(config));
    });
    let manual = "docs/reference/configuration.md lists every key, \
        docs/reference/certificates.md shows how to make certificates";
    report(&findings.errors, findings.warnings, file, "configuration", manual)
}

/// Prints the errors and warnings. If there are errors, fails with `manual` as the hint.
pub(super) fn report(
    errors: &[ConfigError],
    warnings: Vec<String>,
    file: Option<&Path>,
    what: &str,
    manual: &str,
) -> Result<(), CliError> {
    let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
    let report = Report { valid: errors.is_empty(), errors, warnings };
    output::one(&report, || shown(&report, file))?;
    if report.valid {
        return Ok(());
    }
    Err(CliError::usage(format!("the {what} has {}", output::count(report.errors.len(), "error")), manual))
}

/// Formats one line per error and warning, followed by a confirmation if the input is valid.
fn shown(report: &Report, file: Option<&Path>) -> String {
    let errors = report.errors.iter().map(|error| format!("error: {error}"));
    let warnings = report.warnings.iter().map(|warning| format!("warning: {warning}"));
    let what = match file {
        None => "the environment".into(),
        Some(file) if file == Path::new("-") => "stdin".into(),
        Some(file) => file.display().to_string(),
    };
    let but = match report.warnings.len() {
        0 => String::new(),
        warnings => format!(", with {}", output::count(warnings, "warning")),
    };
    let verdict = report.valid.then(|| format!("{what} is valid{but}"));
    errors.chain(warnings).chain(verdict).collect::<Vec<_>>().join("\n")
}
