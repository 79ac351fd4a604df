//! `health` and `metrics`.

use std::time::{Duration, Instant};

use macula_console::api::{ErrorCode, Health, HealthCheck, HealthCheckStatus, HealthStatus};
use tokio::time::{sleep, timeout};

use crate::cli::{self, Global};
use crate::client::Client;
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row};

/// Delay between attempts with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum timeout of the first attempt, so that a very short `--wait` does not fail on a healthy node.
const FIRST_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Prints the node's health. A degraded node does not count as a failure.
pub(crate) async fn health(args: &cli::Health, global: &Global) -> Result<(), CliError> {
    let node = global.node.as_deref();
    let health = match args.wait {
        Some(wait) => poll(args, node, wait).await?,
        None => ask(node).await?,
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

/// Requests the node's health until the check passes or `wait` has elapsed, and returns the last result.
async fn poll(args: &cli::Health, node: Option<&str>, wait: Duration) -> Result<Health, CliError> {
    let begun = Instant::now();
    let remaining = || wait.saturating_sub(begun.elapsed());
    let mut health = ask_within(node, wait.max(FIRST_TIMEOUT_MIN)).await;
    loop {
        let is_over = match &health {
            Ok(health) if args.live || args.ready => failure(args, health).is_none(),
            Ok(health) => health.status == HealthStatus::Healthy,
            // The node may still be starting, or the site reconnecting.
            Err(CliError::Node(error)) => error.code != ErrorCode::Unreachable,
            Err(error) => !matches!(error, CliError::Local { kind: Kind::NoNode, .. }),
        };
        if is_over || remaining() <= RETRY_INTERVAL {
            return health;
        }
        sleep(RETRY_INTERVAL).await;
        // A retry may start just before the deadline, so its timeout does not mean that the node hangs.
        health = timeout(remaining(), ask(node)).await.unwrap_or(health);
    }
}

/// Like [`ask`], but reports the node as unresponsive after `limit`.
async fn ask_within(node: Option<&str>, limit: Duration) -> Result<Health, CliError> {
    let mut client = None;
    let request = async { client.insert(context::client(node).await?).get("/v1/health").await };
    let answer = timeout(limit, request).await;
    match (answer, client) {
        (Ok(health), _) => health,
        (Err(_), Some(client)) if client.is_remote() => {
            Err(CliError::new(Kind::Unreachable, "the site did not answer in time"))
        }
        (Err(_), Some(client)) => Err(client.unresponsive(false).await),
        (Err(_), None) => Err(CliError::no_node(
            "the node was not found in time",
            "`macula_ctl nodes` lists the running nodes, including those that do not answer",
        )),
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

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn wait_bounds_a_request_to_a_frozen_node() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("frozen.sock");
        let _never_accepts = UnixListener::bind(&socket).unwrap();
        let wait = Duration::from_secs(1);
        let args = cli::Health { live: false, ready: false, wait: Some(wait) };
        // The client's own liveness probe gives up only after five seconds.
        let result = timeout(4 * wait, poll(&args, socket.to_str(), wait)).await;
        let error = result.expect("`--wait` ends the request").unwrap_err();
        assert!(error.exit_code() == 3 && error.to_string().contains("does not answer"), "{error}");
    }
}
