//! The `watch` command, which finds all instances in the directory and polls their health.

use std::error::Error;
use std::time::Duration;

use macula::rpc::ProviderInfo;
use macula::{Decode, Json, Node};
use tokio::task::JoinSet;

use crate::instance::{HEALTH, Health};
use crate::services::request;

/// Interval between polls.
const INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for one health check.
const CALL_TIMEOUT: Duration = Duration::from_millis(800);

pub(crate) async fn watch(node: &Node) -> Result<(), Box<dyn Error>> {
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        ticks.tick().await;
        let mut checks = JoinSet::new();
        for instance in node.operator().providers(HEALTH).await? {
            let node = node.clone();
            checks.spawn(async move { line(&node, instance).await });
        }
        let mut lines = checks.join_all().await;
        lines.sort();
        println!("{} instances", lines.len());
        lines.iter().for_each(|line| println!("{line}"));
    }
}

async fn line(node: &Node, instance: ProviderInfo) -> String {
    let service = instance.description;
    let id = instance.contact.id;
    match health(node, id).await {
        Ok(health) => {
            let state = if health.draining { "draining" } else { "ready" };
            let Health { served, failed, running, .. } = health;
            format!("{service} {}: {state}, {served} served, {failed} failed, {running} running", id.short())
        }
        Err(error) => format!("{service} {}: unhealthy: {error}", id.short()),
    }
}

async fn health(node: &Node, id: macula::NodeId) -> Result<Health, macula::Error> {
    let request = request(node, HEALTH, "")?.to(id).timeout(CALL_TIMEOUT);
    Ok(node.call_with(request).await?.decode::<Json<Health>>()?.0)
}
