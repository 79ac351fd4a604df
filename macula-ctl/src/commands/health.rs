//! `health` and `metrics`.

use std::time::{Duration, Instant};

use macula_console::api::{Health, HealthCheck, HealthCheckStatus, HealthStatus};
use tokio::time::sleep;

use crate::cli::{self, Global};
use crate::client::Client;
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row};

/// Delay between attempts with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the node's health. A degraded node does not count as a failure.
pub(crate) async fn health(args: &cli::Health, global: &Global) -> Result<(), CliError> {
    let begun = Instant::now();
    let health = loop {
        let health = ask(global.node.as_deref()).await;
        let is_over = match &health {
            Ok(health) if args.live || args.ready => failure(args, health).is_none(),
            Ok(health) => health.status == HealthStatus::Healthy,
            // The node may still be starting.
            Err(error) => !matches!(error, CliError::Local { kind: Kind::NoNode, .. }),
        };
        let has_time = args.wait.is_some_and(|wait| begun.elapsed() + RETRY_INTERVAL < wait);
        if is_over || !has_time {
            break health?;
        }
        sleep(RETRY_INTERVAL).await;
    };
    let failure = failure(args, &health);
    if !output::is_human_readable() {
        output::one(&health, String::new)?;
    } else if args.live || args.ready {
        if failure.is_none() {
            output::print(if args.live { "live" } else { "ready" })?;
        }
    } else {
        output::rows(&health.checks)?;
    }
    match failure {
        None => Ok(()),
        Some(message) => Err(CliError::Local {
            kind: Kind::CheckFailed,
            message,
            hint: Some("`macula_ctl health` shows all checks; `--wait 30s` retries until they pass".into()),
        }),
    }
}

async fn ask(node: Option<&str>) -> Result<Health, CliError> {
    context::client(node).await?.get("/v1/health").await
}

/// Returns the error message if the requested check failed.
fn failure(args: &cli::Health, health: &Health) -> Option<String> {
    let unless = |is_fine: bool, what: &str, why: &Option<String>| {
        (!is_fine)
            .then(|| format!("the node is not {what}: {}", why.as_deref().unwrap_or("it does not say why")))
    };
    match (args.live, args.ready) {
        (true, _) => unless(health.live, "live", &health.not_live),
        (_, true) => unless(health.ready, "ready", &health.not_ready),
        _ => (health.status == HealthStatus::Unhealthy).then(|| {
            let failed = health.checks.iter().filter(|check| check.status == HealthCheckStatus::Failed);
            format!(
                "the node is unhealthy: {}",
                failed.map(|check| &*check.name).collect::<Vec<_>>().join(", ")
            )
        }),
    }
}

pub(crate) async fn metrics(client: &Client, args: &cli::Metrics) -> Result<(), CliError> {
    if !output::is_human_readable() {
        return Err(CliError::usage(
            "metrics are only available in the text formats of `--format`",
            "omit -o; `macula_ctl status -o json` has the main figures",
        ));
    }
    let text = client.text(&format!("/metrics?format={}", args.format.name())).await?;
    output::print(text.trim_end())
}

impl Row for HealthCheck {
    fn cells(&self) -> Vec<Cell> {
        let status = match self.status {
            HealthCheckStatus::Ok => "ok",
            HealthCheckStatus::Warning => "warning",
            HealthCheckStatus::Failed => "failed",
        };
        let mend = self.mend.as_ref().map(|mend| format!("\n  try: {mend}")).unwrap_or_default();
        vec![
            ("check", self.name.clone()),
            ("status", status.into()),
            ("message", self.message.clone() + &mend),
        ]
    }
}
