//! `check`: connectivity diagnostics and the production checklist.

use std::time::{Duration, Instant};

use macula::config::RawConfig;
use macula_console::api::{Check, CheckResult, ErrorCode};
use tokio::time::sleep;

use super::messages::query;
use super::remote;
use crate::cli::{self, Global};
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, count};

/// Delay between attempts with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the running node. Given an address and no `--node`, probes that address from this machine instead.
pub(crate) async fn check(args: &cli::Check, global: &Global) -> Result<(), CliError> {
    let begun = Instant::now();
    let progress = super::progress("checking");
    let checks = loop {
        let checks = match &args.addr {
            _ if args.production => for_production(global.node.as_deref()).await,
            Some(addr) if !global.is_explicit_node && global.site.is_none() => from_outside(addr).await,
            addr => of_node(global.node.as_deref(), addr.as_deref()).await,
        };
        let has_failed = match &checks {
            Ok(checks) => checks.iter().any(is_failure),
            // The node may still be starting.
            Err(error) => matches!(error, CliError::Local { kind: Kind::NoNode, .. }),
        };
        let has_time = args.wait.is_some_and(|wait| begun.elapsed() + RETRY_INTERVAL < wait);
        if !(has_failed && has_time) {
            break checks?;
        }
        sleep(RETRY_INTERVAL).await;
    };
    progress.finish_and_clear();
    output::rows(&checks)?;
    let failed: Vec<_> = checks.iter().filter(|check| is_failure(check)).collect();
    let kind =
        if failed.iter().any(|check| check.check == "udp") { Kind::Unreachable } else { Kind::CheckFailed };
    match failed.len() {
        0 => Ok(()),
        failed => Err(CliError::Local {
            kind,
            message: format!("{failed} of {} failed", count(checks.len(), "check")),
            hint: Some(
                "the suggestion below each failure; `--wait 30s` retries until all checks pass".into(),
            ),
        }),
    }
}

async fn of_node(node: Option<&str>, addr: Option<&str>) -> Result<Vec<Check>, CliError> {
    let client = context::client(node).await.map_err(|error| match error {
        CliError::Local { kind: Kind::NoNode, message, .. } => {
            CliError::no_node(message, "`macula_ctl check HOST:PORT` checks a mesh before a node joins it")
        }
        other => other,
    })?;
    let params = addr.map(|addr| format!("?addr={}", query(addr))).unwrap_or_default();
    client.get(&format!("/v1/check{params}")).await
}

async fn for_production(node: Option<&str>) -> Result<Vec<Check>, CliError> {
    context::client(node).await?.get("/v1/check/production").await.map_err(|error| match error {
        CliError::Node(info) if info.code == ErrorCode::NotFound => CliError::Local {
            kind: Kind::CheckFailed,
            message: "the node runs an earlier release, which has no production checklist".into(),
            hint: Some(
                "restart it with this `macula_ctl`, or rebuild its program against this release".into(),
            ),
        },
        other => other,
    })
}

/// Probes `addr` with the configuration that `start` would read from the environment.
async fn from_outside(addr: &str) -> Result<Vec<Check>, CliError> {
    let wrong = RawConfig::new().env().check().errors;
    if !wrong.is_empty() {
        let mend = "docs/reference/configuration.md lists every key, \
            docs/reference/certificates.md shows how to make certificates";
        let check = |error: &macula::config::ConfigError| Check {
            check: "configuration".into(),
            result: CheckResult::Failure,
            found: error.to_string(),
            mend: Some(mend.into()),
        };
        return Ok(wrong.iter().map(check).collect());
    }
    let inspector = remote::inspector(None)?;
    let checks = inspector.check(addr).await;
    inspector.leave().await;
    Ok(checks.into_iter().map(Check::from).collect())
}

fn is_failure(check: &Check) -> bool {
    check.result == CheckResult::Failure
}

impl Row for Check {
    fn cells(&self) -> Vec<Cell> {
        let result = match self.result {
            CheckResult::Ok => "ok",
            CheckResult::Warning => "warning",
            CheckResult::Failure => "failure",
        };
        let mend = self.mend.as_ref().map(|mend| format!("\n  try: {mend}")).unwrap_or_default();
        vec![("check", self.check.clone()), ("result", result.into()), ("found", self.found.clone() + &mend)]
    }
}
