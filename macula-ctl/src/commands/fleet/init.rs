//! `fleet init`. Each step keeps what exists, so the command can be repeated after a failure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use hyper::Method;
use macula::data_dir::file;
use macula_console::api::{
    Access, Capture, ConfigState, ErrorCode, Fleet, Log, PolicyStatus, SetValues, Site,
};
use serde_json::{Value, json};

use super::apply::{SITES_ROUTE, Update};
use super::{ROUTE, image};
use crate::cli::FleetInit;
use crate::client::Client;
use crate::commands::{policy_deployment, restart};
use crate::error::CliError;
use crate::output::{self, size};

const FLEET_FILE: &str = "fleet.toml";
const POLICY_FILE: &str = "policy.toml";
const SITE_FILE: &str = "site.toml";

/// The values that a server gets unless it has others.
const SETTINGS: [(&str, &str); 8] = [
    ("admin.remote", "change"),
    ("admin.site_metrics", "true"),
    ("fleet.capture_reports", "false"),
    ("fleet.monitor", "true"),
    ("fleet.report", "true"),
    ("fleet.sites_may_refuse", "false"),
    ("fleet.wills", "true"),
    ("security.policy_from_mesh", "true"),
];

/// Free disk space that is assumed if the system does not report it.
const ASSUMED_FREE_BYTES: u64 = 1 << 30;

const NEXT_STEPS: &str = "this node is the server of a fleet
  1. Keep your topics and MQTT users in fleet.toml, and run `macula_ctl fleet apply` after each change.
  2. Give each board site.toml as its /etc/macula/macula.toml, and restart its service.
     On a board that already serves MQTT devices, run `macula_ctl fleet join site.toml` instead.
  3. Watch the boards arrive with `macula_ctl sites`, and their readings with `macula_ctl history`.";

pub(super) async fn init(client: &Client, args: &FleetInit) -> Result<(), CliError> {
    // A release without this route would fail only after some of the steps.
    if let Err(CliError::Node(error)) = client.get::<Fleet>(ROUTE).await
        && error.code == ErrorCode::NotFound
    {
        return Err(CliError::Node(error));
    }
    let mesh = close_mesh(client, &args.mesh).await?;
    let policy: PolicyStatus = client.get("/v1/authz").await?;
    configure(client, args).await?;
    if policy.file.is_some() || policy_deployment::current(client).await?.is_some() {
        note("kept the existing policy");
    } else {
        write_new(POLICY_FILE, include_str!("policy.toml"))?;
        let text = policy_deployment::read_checked(Path::new(POLICY_FILE))?;
        client.send::<()>(Method::PUT, policy_deployment::ROUTE, &json!({ "text": text })).await?;
        note("deployed policy.toml");
    }
    let sites: Vec<Site> = client.get(SITES_ROUTE).await?;
    let own = sites.iter().find(|site| site.is_self);
    let free_bytes = own.and_then(|site| site.disk_free_bytes).unwrap_or(ASSUMED_FREE_BYTES);
    capture(client, "readings", "sites/#", args.history.unwrap_or(free_bytes / 5)).await?;
    capture(client, "audit", "sites/+/$fleet/audit", free_bytes / 50).await?;

    let fleet: Fleet = client.get(ROUTE).await?;
    if fleet.version == 0 && !mesh.holders.is_empty() {
        let text = "this node is a further server, and gets the fleet file once another server has one\n  \
                    If it replaces the only one, run `macula_ctl fleet apply` with your copy of fleet.toml.";
        return output::done(&json!({ "mesh": mesh.name }), text);
    }
    write_new(FLEET_FILE, if fleet.version == 0 { include_str!("fleet.toml") } else { &fleet.text })?;
    // Existing sites get no settings that the operator has not seen.
    if fleet.version == 0 && sites.iter().all(|site| site.scope.is_none()) {
        Update::read(client, Path::new(FLEET_FILE)).await?.send(client).await?;
        note("applied fleet.toml");
    }
    if !Path::new(SITE_FILE).exists() {
        write_new(SITE_FILE, &image::configuration(client, &args.image).await?)?;
    } else {
        note("kept site.toml; `macula_ctl fleet image` prints a new one");
    }
    output::done(&json!({ "mesh": mesh.name }), NEXT_STEPS)
}

async fn close_mesh(client: &Client, name: &str) -> Result<Access, CliError> {
    let mut mesh: Access = client.get("/v1/mesh").await?;
    if mesh.name.is_none() {
        mesh = client.send(Method::POST, "/v1/mesh", &json!({ "name": name })).await?;
        note(&format!("created the mesh `{name}`"));
    }
    if !mesh.holds_key {
        return Err(CliError::usage(
            "this node cannot use its mesh's key",
            "`macula_ctl mesh show` names those that can",
        ));
    }
    if mesh.closed { Ok(mesh) } else { client.send(Method::POST, "/v1/mesh/close", &json!({})).await }
}

async fn configure(client: &Client, args: &FleetInit) -> Result<(), CliError> {
    let mut values = BTreeMap::new();
    for ConfigState { entry, .. } in client.get::<Vec<ConfigState>>("/v1/config").await? {
        if let Some((_, value)) =
            SETTINGS.iter().find(|(key, _)| *key == entry.key && entry.source == "default")
        {
            values.insert(entry.key, value.to_string());
        } else if entry.key == "node.address"
            && let Some(Ok(address)) = entry.value.as_str().map(str::parse::<SocketAddr>)
            && address.ip().is_loopback()
            && args.advertise.is_some()
        {
            values.insert(entry.key, format!("[::]:{}", address.port()));
        }
    }
    if let Some(host) = &args.advertise {
        values.insert("node.advertise".into(), host.clone());
    }
    if !values.is_empty() {
        let body = SetValues { values };
        client.send::<Vec<ConfigState>>(Method::PATCH, "/v1/config?save=true", &body).await?;
        body.values.iter().for_each(|(key, value)| note(&format!("saved {key} = {value}")));
    }
    if client.get::<Vec<ConfigState>>("/v1/config").await?.iter().any(|state| state.next_start.is_some()) {
        restart::restart_and_wait(client).await?;
        note("restarted the node");
    }
    Ok(())
}

/// Starts a capture unless the log has one. Only a new log gets the limit, which deletes entries.
async fn capture(client: &Client, log: &str, pattern: &str, bytes: u64) -> Result<(), CliError> {
    let logs: Vec<Log> = match client.get("/v1/logs").await {
        Err(CliError::Node(error)) if error.code == ErrorCode::NotFound => Vec::new(),
        logs => logs?,
    };
    let is_new = logs.iter().all(|known| known.log != log);
    if is_new || client.get::<Vec<Capture>>(&format!("/v1/logs/captures?name={log}")).await?.is_empty() {
        client
            .send::<Value>(Method::POST, "/v1/logs/captures", &json!({ "log": log, "pattern": pattern }))
            .await?;
    }
    if is_new {
        client
            .send::<Value>(Method::POST, "/v1/logs/retain", &json!({ "name": log, "bytes": bytes }))
            .await?;
        note(&format!("created the log `{log}`, which keeps {}", size(bytes)));
        // A further server may run a release without shares, and `health` then keeps suggesting them.
        if let Err(error) = client.send::<()>(Method::POST, "/v1/logs/share", &json!({ "log": log })).await {
            note(&format!("could not give each site its share of it: {error}"));
        }
    }
    Ok(())
}

/// Writes a file that only its owner can read, unless it exists.
fn write_new(name: &str, text: &str) -> Result<(), CliError> {
    let path = Path::new(".").join(name);
    if !path.exists() {
        file::create(&path, text.as_bytes()).map_err(CliError::io(name))?;
        note(&format!("wrote {name}"));
    }
    Ok(())
}

fn note(step: &str) {
    if output::is_human_readable() {
        output::say(step);
    }
}
