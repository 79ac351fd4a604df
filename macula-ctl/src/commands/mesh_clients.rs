//! `clients --all`, `--gateway` and `--subscriptions`: the clients of other gateways.

use hyper::Method;
use macula_console::api::{ClientPattern, Disconnect, DisconnectInMesh, MeshClient, MeshClients};
use serde::Serialize;

use super::client_cells::{session_cells, status_cells};
use super::ids;
use super::names::{self, name_or_prefix};
use crate::cli::GatewayScope;
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Format, Row, count};
use crate::spelling::spelled;

const ROUTE: &str = "/v1/gateways/clients";

/// A subscription with the client that it belongs to.
#[derive(Serialize)]
struct Subscribed<'a> {
    node: &'a str,
    user: &'a str,
    client: &'a str,
    #[serde(flatten)]
    pattern: &'a ClientPattern,
}

pub(super) async fn list(client: &Client, scope: &GatewayScope, subscriptions: bool) -> Result<(), CliError> {
    let mut params = Vec::new();
    if let Some(gateway) = &scope.gateway {
        params.push(format!("node={}", ids::resolve(client, gateway).await?.id));
    }
    if output::is_human_readable() && !subscriptions {
        params.push("subscriptions_max=0".to_owned());
    }
    let found: MeshClients = client.get(&format!("{ROUTE}?{}", params.join("&"))).await?;
    if scope.gateway.is_some() {
        first_error(&found)?;
    }
    names::refresh(client).await;
    match output::format() {
        Format::Json => output::one(&found, String::new)?,
        Format::Table | Format::Ndjson if subscriptions => output::rows(&subscription_rows(&found.clients))?,
        Format::Table | Format::Ndjson => output::rows(&found.clients)?,
    }
    warn_of_missing(&found);
    Ok(())
}

pub(super) async fn disconnect(
    client: &Client,
    scope: &GatewayScope,
    params: Disconnect,
) -> Result<(), CliError> {
    let node = match &scope.gateway {
        Some(gateway) => Some(ids::target(client, gateway).await?),
        None => None,
    };
    let Disconnect { user, client: id, forget } = params;
    let params = DisconnectInMesh { user, node, client: id, connection: None, forget };
    let ended: MeshClients = client.send(Method::DELETE, ROUTE, &params).await?;
    output::done(&ended, &format!("{} disconnected", count(ended.clients.len(), "client")))?;
    warn_of_missing(&ended);
    Ok(())
}

fn first_error(found: &MeshClients) -> Result<(), CliError> {
    match found.gateways.iter().find_map(|gateway| gateway.error.clone()) {
        Some(error) => Err(CliError::Node(error)),
        None => Ok(()),
    }
}

fn warn_of_missing(found: &MeshClients) {
    let errors = found.gateways.iter().filter_map(|gateway| gateway.error.as_ref());
    for error in errors.chain(&found.lookup_error) {
        let hint = error.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
        output::say(&format!("warning: {}{hint}", output::one_line(&error.message)));
    }
}

fn subscription_rows(clients: &[MeshClient]) -> Vec<Subscribed<'_>> {
    let mut rows = Vec::new();
    for MeshClient { node, status, patterns, .. } in clients {
        for pattern in patterns {
            rows.push(Subscribed { node, user: &status.user, client: &status.client, pattern });
        }
    }
    rows
}

impl Row for Subscribed<'_> {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("gateway", name_or_prefix(self.node)),
            ("user", self.user.to_owned()),
            ("client", self.client.to_owned()),
            ("pattern", spelled(&self.pattern.pattern)),
            ("qos", self.pattern.qos.to_string()),
            ("group", self.pattern.group.clone().unwrap_or_default()),
            ("mqtt filter", self.pattern.filter.clone().unwrap_or_default()),
        ]
    }
}

impl Row for MeshClient {
    fn cells(&self) -> Vec<Cell> {
        let mut cells = vec![("gateway", name_or_prefix(&self.node))];
        for (heading, text) in status_cells(&self.status) {
            match (heading, &self.version) {
                ("by", Some(version)) => cells.push((heading, format!("{text} {version}"))),
                _ => cells.push((heading, text)),
            }
        }
        cells.push(("subscriptions", self.status.subscriptions.to_string()));
        cells.extend(session_cells(&self.status));
        cells
    }
}
