//! `clients`, `links` and `user`: gateway clients, mesh links and user accounts.

use std::time::Duration;

use hyper::Method;
use macula_console::api::{
    ConfigEntry, Disconnect, Disconnected, GatewayClient, LinkWithRole, SetUser, User, UserChanged,
};
use macula_gateway::{UsersError, UsersFile};
use tokio::time::timeout;

use super::client_cells::{session_cells, status_cells};
use super::mesh_clients;
use crate::cli::{Clients, ClientsCommand, Global, UserCommand};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, count, span};
use crate::{context, passphrase};

/// Timeout for a node to reload its users file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn clients(client: &Client, args: Clients) -> Result<(), CliError> {
    let is_plain = args.scope.is_local() && !args.subscriptions;
    let Some(ClientsCommand::Disconnect { user, client: id, forget, scope }) = args.command else {
        if !is_plain {
            return mesh_clients::list(client, &args.scope, args.subscriptions).await;
        }
        let clients: Vec<GatewayClient> = client.get("/v1/clients").await?;
        return output::rows(&clients);
    };
    if !is_plain {
        return Err(CliError::usage(
            "the options before `disconnect` apply only to listing",
            "put `--all` or `--gateway` after `disconnect`",
        ));
    }
    let params = Disconnect { user, client: id, forget };
    if !scope.is_local() {
        return mesh_clients::disconnect(client, &scope, params).await;
    }
    let ended: Disconnected = client.send(Method::DELETE, "/v1/clients", &params).await?;
    output::done(&ended, &format!("{} disconnected", count(ended.clients, "client")))
}

pub(crate) async fn links(client: &Client) -> Result<(), CliError> {
    let links: Vec<LinkWithRole> = client.get("/v1/links").await?;
    output::rows(&links)
}

pub(crate) async fn user(global: &Global, command: UserCommand) -> Result<(), CliError> {
    if let Some(file) = command.file() {
        in_file(&UsersFile::at(file), &command)?;
        if !matches!(command, UserCommand::List { .. }) {
            reload_users(global).await;
        }
        return Ok(());
    }
    let client = context::client(global.node.as_deref()).await?;
    match command {
        UserCommand::Add { name, .. } => {
            let password = passphrase::new_password(&format!("Password of {name}"))?;
            let params = SetUser { name, password };
            let changed: UserChanged = client.send(Method::PUT, "/v1/users", &params).await?;
            print_change(&changed, false)
        }
        UserCommand::Remove { name, .. } => {
            let changed = client.send(Method::DELETE, "/v1/users", &User { name }).await?;
            print_change(&changed, true)?;
            let authorities = client.get::<ConfigEntry>("/v1/config/gateway.client_ca_file").await;
            if authorities.is_ok_and(|entry| !entry.value.is_null()) {
                output::say(
                    "note: a client certificate with this name still signs in; use the policy to remove \
                     its rights",
                );
            }
            Ok(())
        }
        UserCommand::List { .. } => {
            let users: Vec<User> = client.get("/v1/users").await?;
            output::rows(&users)
        }
    }
}

/// Makes the nodes of this machine reread their users files, which listing the users does.
///
/// Errors are ignored: a node that cannot be reached rereads the file at the next sign-in, or within seconds.
async fn reload_users(global: &Global) {
    let chosen = context::client(global.node.as_deref()).await.ok();
    let running = context::running().await.unwrap_or_default();
    for client in running.into_iter().map(|node| node.client).chain(chosen) {
        let _ = timeout(RELOAD_TIMEOUT, client.get::<Vec<User>>("/v1/users")).await;
    }
}

/// Runs a `user` command directly on a users file.
fn in_file(file: &UsersFile, command: &UserCommand) -> Result<(), CliError> {
    let failed = |error: UsersError| match error {
        UsersError::File { .. } => CliError::new(Kind::Other, error.to_string()),
        error => CliError::new(Kind::Usage, error.to_string()),
    };
    match command {
        UserCommand::Add { name, .. } => {
            let password = passphrase::new_password(&format!("Password of {name}"))?;
            let is_new = file.set(name, &password).map_err(failed)?;
            print_change(&UserChanged { name: name.clone(), was_there: !is_new }, false)
        }
        UserCommand::Remove { name, .. } if file.remove(name).map_err(failed)? => {
            print_change(&UserChanged { name: name.clone(), was_there: true }, true)
        }
        UserCommand::Remove { name, .. } => {
            let file = file.path().display();
            Err(CliError::Local {
                kind: Kind::NotFound,
                message: format!("there is no user `{}` in {file}", name.escape_debug()),
                hint: Some(format!("`macula_ctl user list --file {file}` lists its users")),
            })
        }
        UserCommand::List { .. } => {
            let names = file.names().map_err(failed)?;
            let users: Vec<User> = names.into_iter().map(|name| User { name }).collect();
            output::rows(&users)
        }
    }
}

fn print_change(changed: &UserChanged, is_removed: bool) -> Result<(), CliError> {
    let name = &changed.name;
    let done = match (is_removed, changed.was_there) {
        (true, _) => format!("user {name} removed"),
        (_, true) => format!("password of user {name} changed"),
        (_, false) => format!("user {name} added"),
    };
    output::done(changed, &done)
}

impl Row for User {
    fn cells(&self) -> Vec<Cell> {
        vec![("user", self.name.clone())]
    }
}

impl Row for LinkWithRole {
    fn cells(&self) -> Vec<Cell> {
        let link = &self.link;
        let state = match &link.trouble {
            None => match &self.warning {
                Some(warning) => format!("up {}: {warning}", span(link.since_s)),
                None => format!("up {}", span(link.since_s)),
            },
            Some(reason) if self.standby => format!("standby {}: {reason}", span(link.since_s)),
            Some(trouble) => format!("down {}: {trouble}", span(link.since_s)),
        };
        vec![
            ("link", link.name.clone()),
            ("with", link.with.clone()),
            ("sent", link.sent.to_string()),
            ("received", link.received.to_string()),
            ("calls", link.calls.to_string()),
            ("waiting", link.waiting.to_string()),
            ("dropped", link.dropped.to_string()),
            ("refused", link.refused.to_string()),
            ("state", state),
        ]
    }
}

impl Row for GatewayClient {
    fn cells(&self) -> Vec<Cell> {
        [status_cells(self), session_cells(self)].concat()
    }
}
