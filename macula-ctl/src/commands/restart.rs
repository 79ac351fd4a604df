//! `restart`: restarts a node, and waits until it answers again.

use std::time::Duration;

use hyper::Method;
use macula_console::api::{Health, HealthCheckStatus, Restarting, Status};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output;
use crate::sys::process::has_exited;
use crate::sys::restart::lasting_process;

/// Maximum time to wait for the node. It covers a rollback, which takes three minutes and another restart.
const RETURN_TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn restart(client: &Client) -> Result<(), CliError> {
    let warnings = restart_and_wait(client).await?;
    output::done(&json!({ "restarted": true, "warnings": warnings }), "restarted")
}

/// Restarts the node, and prints and returns its warnings about saved values.
pub(super) async fn restart_and_wait(client: &Client) -> Result<Vec<String>, CliError> {
    let process = client.listener().await.and_then(lasting_process).filter(|_| !client.is_remote());
    let Restarting { requested_ms, .. } = client.send(Method::POST, "/v1/restart", &Value::Null).await?;
    let progress = super::progress("restarting");
    let returned = async {
        while !client.get::<Status>("/v1/status").await.is_ok_and(|status| status.started_ms > requested_ms) {
            if process.is_some_and(has_exited) {
                return Err(CliError::new(Kind::NoNode, "the node did not start again; its log says why"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let returned = timeout(RETURN_TIMEOUT, returned).await;
    progress.finish_and_clear();
    let silent = format!("the node has not answered for {} s since its restart", RETURN_TIMEOUT.as_secs());
    returned.unwrap_or_else(|_| Err(CliError::new(Kind::Unreachable, silent)))?;
    let warnings = config_warnings(client).await;
    warnings.iter().for_each(|warning| output::say(&format!("warning: {warning}")));
    Ok(warnings)
}

/// Returns the node's reports of saved values that it has left out or rolled back.
async fn config_warnings(client: &Client) -> Vec<String> {
    let checks = client.get::<Health>("/v1/health").await.map(|health| health.checks).unwrap_or_default();
    let warnings =
        checks.into_iter().filter(|check| check.name == "config" && check.status != HealthCheckStatus::Ok);
    warnings.map(|check| check.message).collect()
}
