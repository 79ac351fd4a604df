//! `mesh`, `invite` and `cert`: management of closed meshes.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, is_separator};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hyper::Method;
use macula::config::{Config, RawConfig, decoded};
use macula::data_dir::file::{create_private_file, sync_all};
use macula::mesh::{decrypt_backup, encrypt_backup, is_encrypted};
use macula::{Realm, StartError};
use macula_console::api::{
    self, Access, AuthorityText, Certificate, CloseMesh, CreateMesh, Invite, IssuedTicket, Revoke, Revoked,
    Status, Ticket, TicketText,
};
use serde_json::{Value, json};

use super::ids;
use super::messages::text_of_stdin;
use super::names::{self, short};
use super::start::{misconfigured, read};
use crate::cli::{self, CertCommand, Global, InviteCommand, MeshCommand, StoppedNodeArgs};
use crate::client::Client;
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, count, span};
use crate::passphrase;

/// Timeout for `cert rotate --at-once`. Nodes stop trusting the old authority within a minute.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Polling interval during a rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn mesh(global: &Global, command: MeshCommand) -> Result<(), CliError> {
    let node = async || context::client(global.node.as_deref()).await;
    match command {
        MeshCommand::Create { name, realm, stopped } => create(global, &name, realm, &stopped).await,
        MeshCommand::Import { file, passphrase, stopped } => {
            import(global, &file, passphrase.passphrase_file.as_deref(), &stopped).await
        }
        MeshCommand::Show => show(&node().await?).await,
        MeshCommand::Join { ticket } => join(&node().await?, &ticket).await,
        MeshCommand::Close { force } => {
            let access: Access = post(&node().await?, "/v1/mesh/close", &CloseMesh { force }).await?;
            output::done(&access, "the mesh is closed: only nodes with a certificate can join")
        }
        MeshCommand::Open => {
            let access: Access = post(&node().await?, "/v1/mesh/open", &Value::Null).await?;
            output::done(&access, "the mesh is open: any node that reaches one of its nodes may join")
        }
        MeshCommand::Rekey => {
            let access: Access = post(&node().await?, "/v1/mesh/rekey", &Value::Null).await?;
            output::done(&access, "all members receive new realm keys and start using them in ten minutes")
        }
    }
}

async fn post<A: serde::de::DeserializeOwned>(
    client: &Client,
    path: &str,
    body: &impl serde::Serialize,
) -> Result<A, CliError> {
    client.send(Method::POST, path, body).await
}

async fn create(
    global: &Global,
    name: &str,
    realms: Vec<String>,
    stopped: &StoppedNodeArgs,
) -> Result<(), CliError> {
    match target_node(global, stopped).await? {
        TargetNode::Running(client) => {
            let body = CreateMesh { name: name.into(), realms };
            let access: Access = post(&client, "/v1/mesh", &body).await?;
            names::refresh(&client).await;
            output::done(&access, &next_steps(&access))
        }
        TargetNode::Stopped(config) => {
            let realms: Result<Vec<Realm>, _> = realms.iter().map(|realm| realm.parse()).collect();
            let realms = realms.map_err(|error| {
                CliError::usage(format!("--realm: {error}"), "a realm looks like be.cortexiq")
            })?;
            let made = macula::mesh::create(&config, name, &realms);
            report_offline_change(&config, &format!("is the first member of `{name}`"), made)
        }
    }
}

async fn import(
    global: &Global,
    file: &Path,
    passphrase: Option<&Path>,
    stopped: &StoppedNodeArgs,
) -> Result<(), CliError> {
    let pem = match file {
        file if file == Path::new("-") => text_of_stdin()?,
        file => {
            let bytes = crate::input::read_file(file).map_err(CliError::io(file.display()))?;
            let text = decoded(&bytes).map_err(std::io::Error::other);
            text.map_err(CliError::io(file.display()))?.into_owned()
        }
    };
    let pem = if is_encrypted(&pem) {
        let passphrase = passphrase::ask(passphrase, "Passphrase of the authority's key", false)?;
        decrypt(file, &pem, &passphrase)?
    } else {
        pem
    };
    match target_node(global, stopped).await? {
        TargetNode::Running(client) => {
            let access: Access = post(&client, "/v1/mesh/import", &AuthorityText { pem }).await?;
            names::refresh(&client).await;
            output::done(&access, "this node holds the authority's key and can issue certificates")
        }
        TargetNode::Stopped(config) => {
            report_offline_change(&config, "holds the authority's key", macula::mesh::import(&config, &pem))
        }
    }
}

/// Decrypts the backup `pem`, which was read from `file`.
fn decrypt(file: &Path, pem: &str, passphrase: &str) -> Result<String, CliError> {
    decrypt_backup(pem, passphrase)
        .map_err(|error| CliError::new(Kind::Usage, format!("{}: {error}", file.display())))
}

/// The node that a command acts on, if it also works without a running node.
pub(super) enum TargetNode {
    Running(Client),
    Stopped(Box<Config>),
}

/// Returns the selected node if it is running, and otherwise the configuration that `start` would use.
pub(super) async fn target_node(global: &Global, stopped: &StoppedNodeArgs) -> Result<TargetNode, CliError> {
    let is_stopped = stopped.data_dir.is_some() || stopped.config.is_some();
    match (&global.site, is_stopped) {
        (None, _) => {}
        (Some(_), false) => return context::client(global.node.as_deref()).await.map(TargetNode::Running),
        (Some(_), true) => {
            return Err(CliError::usage(
                "`--site` selects a running node",
                "leave out `--data-dir` and `--config`",
            ));
        }
    }
    let chosen = match &global.node {
        None => context::saved()?,
        chosen => chosen.clone(),
    };
    if !is_stopped {
        match context::client(global.node.as_deref()).await {
            Err(error @ CliError::Local { kind: Kind::NoNode, .. }) => {
                // If other nodes are running, the user probably forgot to select one.
                let is_name =
                    chosen.as_deref().is_none_or(|node| !node.contains(|c| c == ':' || is_separator(c)));
                if !is_name || chosen.is_none() && !context::running().await?.is_empty() {
                    return Err(error);
                }
            }
            client => return client.map(TargetNode::Running),
        }
    }
    let config = stopped_config(chosen, stopped)?;
    Ok(TargetNode::Stopped(Box::new(macula::config::saved::preview(&config))))
}

/// Returns the configuration that `start` would use with these options.
pub(super) fn stopped_config(name: Option<String>, stopped: &StoppedNodeArgs) -> Result<Config, CliError> {
    let mut config = RawConfig::new().env();
    if let Some(file) = &stopped.config {
        config = read(config, file)?;
    }
    if let Some(name) = name {
        config = config.set("node.name", name);
    }
    if let Some(directory) = &stopped.data_dir {
        config = config.set("node.data_dir", directory.display());
    }
    config.build().map_err(|errors| misconfigured(&errors))
}

/// Prints the result of `mesh create` or `mesh import` for a stopped node. `has_become` describes its new
/// role.
fn report_offline_change(
    config: &Config,
    has_become: &str,
    made: Result<std::path::PathBuf, StartError>,
) -> Result<(), CliError> {
    let directory = made.map_err(|error| CliError::start(error.to_string(), None, error.is_in_use()))?;
    let node = &config.node.name;
    let directory = directory.display().to_string();
    let start = if *node == context::DEFAULT_NAME { String::new() } else { format!(" --name {node}") };
    let text = format!(
        "node `{node}` (not running) {has_become}: its certificate is in {directory}\n  next: `macula_ctl \
         start{start}` with your usual options, then `macula_ctl invite`"
    );
    output::done(&json!({ "node": node, "data_dir": directory }), &text)
}

/// Describes the remaining steps after `mesh create`.
fn next_steps(access: &Access) -> String {
    let name = access.name.as_deref().unwrap_or_default();
    if access.closed {
        return format!(
            "mesh `{name}` is closed: only nodes with a certificate can join\n  next: `macula_ctl invite` \
             prints a ticket for another node"
        );
    }
    let uncertified = &access.without_certificate;
    let listed: Vec<_> = uncertified.iter().map(|id| short(id)).collect();
    format!(
        "mesh `{name}` was created and is still open: {} no certificate yet: {}\n  \
         next: `macula_ctl invite --count {}` prints a ticket for them\n        \
         `macula_ctl mesh join TICKET` on each of them obtains a certificate without a restart\n        \
         `macula_ctl mesh close` then rejects all other nodes",
        if uncertified.len() == 1 {
            "1 member has".into()
        } else {
            format!("{} members have", uncertified.len())
        },
        listed.join(", "),
        uncertified.len(),
    )
}

/// Enrols a running node in a mesh with a ticket.
pub(super) async fn join(client: &Client, ticket: &str) -> Result<(), CliError> {
    let progress = super::progress("getting a certificate");
    let access: Access = post(client, "/v1/mesh/join", &TicketText { ticket: ticket.into() }).await?;
    progress.finish_and_clear();
    let name = access.name.as_deref().unwrap_or_default();
    output::done(&access, &format!("this node is in mesh `{name}`{}", until(access.certificate.as_ref())))?;
    let certified = access.certificate.and_then(|certificate| certificate.realms).unwrap_or_default();
    let status: Status = client.get("/v1/status").await?;
    let is_certified = |realm: &String| certified.is_empty() || certified.contains(realm);
    if !status.realms.iter().all(is_certified) {
        let certified = certified.join(", ");
        output::say(&format!(
            "note: the certificate is for other realms than the node is in. Restart the node to join \
             {certified}"
        ));
    }
    Ok(())
}

fn until(certificate: Option<&Certificate>) -> String {
    let until = |certificate: &Certificate| {
        format!("; its certificate is valid until {} and is renewed automatically", certificate.until)
    };
    certificate.map(until).unwrap_or_default()
}

async fn show(client: &Client) -> Result<(), CliError> {
    let access: Access = client.get("/v1/mesh").await?;
    names::refresh(client).await;
    output::one(&access, || {
        let ids = |ids: &[String]| ids.iter().map(|id| short(id)).collect::<Vec<_>>().join("\n");
        if super::inspect::is_unenrolled(&access) {
            return format!(
                "{}. `macula_ctl health` says what it waits for",
                super::inspect::UNENROLLED_ACCESS
            );
        }
        let Some(name) = &access.name else {
            return "open: any node that reaches one of its nodes may join. `macula_ctl mesh create NAME` creates \
             a certificate authority"
                .into();
        };
        let state = if access.closed { "closed: only nodes with a certificate can join" } else { "open" };
        let mut facts = vec![
            ("mesh", name.clone()),
            ("access", state.into()),
            ("authority", access.fingerprint.clone().unwrap_or_default()),
            (
                "key held by",
                match (access.holds_key, &*access.holders) {
                    (false, holders) if access.key_locked => {
                        format!("this node, after `macula_ctl cert unlock`\n{}", ids(holders))
                            .trim_end()
                            .into()
                    }
                    (true, []) => {
                        "this node alone: `macula_ctl cert export --key FILE` makes a backup".into()
                    }
                    (true, holders) => format!("this node\n{}", ids(holders)),
                    (false, holders) => ids(holders),
                },
            ),
        ];
        if !access.without_certificate.is_empty() {
            facts.push(("no certificate", ids(&access.without_certificate)));
        }
        if !access.revoked.is_empty() {
            facts.push(("revoked", ids(&access.revoked)));
        }
        if !access.outdated.is_empty() {
            facts.push(("to be renewed", ids(&access.outdated)));
        }
        aligned(facts)
    })
}

/// Formats name-value pairs, and aligns the continuation lines of multi-line values.
fn aligned(mut facts: Vec<(&'static str, String)>) -> String {
    let width = facts.iter().map(|(what, _)| what.len()).max().unwrap_or(0) + 2;
    let indent = format!("\n{}", " ".repeat(width));
    facts.iter_mut().for_each(|(_, value)| *value = value.replace('\n', &indent));
    output::facts(&facts)
}

pub(crate) async fn invite(client: &Client, args: cli::Invite) -> Result<(), CliError> {
    match args.command {
        Some(InviteCommand::List) => {
            names::refresh(client).await;
            let tickets: Vec<Ticket> = client.get("/v1/mesh/tickets").await?;
            output::rows(&tickets)
        }
        Some(InviteCommand::Withdraw { ticket }) => {
            let ticket: Ticket =
                client.send(Method::DELETE, "/v1/mesh/tickets", &TicketText { ticket }).await?;
            output::say(&format!("target ticket: {}", names::id_prefix(&ticket.id)));
            output::done(&ticket, "the ticket is withdrawn")
        }
        None => {
            let scope = args.scope.map(|name| format!("{}{name}", macula::authorization::SCOPE_ROLE_PREFIX));
            let body = Invite {
                realms: args.realm,
                roles: scope.into_iter().chain(args.role).collect(),
                expires_ms: Some(u64::try_from(args.expires.as_millis()).unwrap_or(u64::MAX)),
                count: Some(args.count),
                authority: args.authority,
            };
            let made: IssuedTicket = post(client, "/v1/mesh/tickets", &body).await?;
            output::one(&made, || made.new.ticket.clone())?;
            if output::is_human_readable() {
                let nodes = count(args.count, "node");
                let time = span(args.expires.as_secs());
                output::say(&format!(
                    "valid for {nodes} and {time}: run `macula_ctl start --join TICKET` on another machine"
                ));
                let addrs = [&made.hosts[..], &made.new.addrs].concat();
                output::say(&ticket_addrs(&addrs, &made.relay_addrs));
            }
            if made.new.addrs.iter().all(|addr| is_loopback(addr)) {
                output::say(
                    "note: this node listens on the loopback only, so the ticket only works on this machine",
                );
            } else if made.private && made.hosts.is_empty() && output::is_human_readable() {
                output::say(
                    "note: these addresses are private. For nodes on other networks, set `node.advertise` to \
                     a public address or name of this machine, and invite again",
                );
            }
            Ok(())
        }
    }
}

/// Lists the addresses in a ticket, and marks those of relays.
fn ticket_addrs(addrs: &[String], relays: &[String]) -> String {
    let marked = |addr: &String| if relays.contains(addr) { format!("{addr} (relay)") } else { addr.clone() };
    format!("addresses in the ticket: {}", addrs.iter().map(marked).collect::<Vec<_>>().join(", "))
}

fn is_loopback(addr: &str) -> bool {
    addr.parse::<std::net::SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback())
}

impl Row for Ticket {
    fn cells(&self) -> Vec<Cell> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let left = self.expires_ms.saturating_sub(u64::try_from(now).unwrap_or(u64::MAX)) / 1_000;
        let used = self
            .used
            .iter()
            .map(|used| names::short_or(&used.id, Some(&*used.name).filter(|it| !it.is_empty())));
        vec![
            ("ticket", names::id_prefix(&self.id)),
            ("state", self.state.clone()),
            ("ends in", if left > 0 { span(left) } else { "-".into() }),
            ("used", format!("{} of {}", self.used.len(), self.count)),
            ("roles", self.roles.join(",")),
            ("realms", self.realms.join(",")),
            ("by", used.collect::<Vec<_>>().join("\n")),
        ]
    }
}

pub(crate) async fn cert(client: &Client, command: CertCommand) -> Result<(), CliError> {
    match command {
        CertCommand::Show => {
            let access: Access = client.get("/v1/mesh").await?;
            shown(access.certificate)
        }
        CertCommand::Renew => {
            let access: Access = post(client, "/v1/mesh/renew", &Value::Null).await?;
            shown(access.certificate)
        }
        CertCommand::Rotate { at_once } => rotate(client, at_once).await,
        CertCommand::Revoke { member, undo } => revoke(client, &member, undo).await,
        CertCommand::Export { file, key, passphrase, passphrase_file } => {
            let is_locked = passphrase || passphrase_file.is_some();
            let ask = || passphrase::ask(passphrase_file.as_deref(), "Passphrase for the backup", true);
            let passphrase = is_locked.then(ask).transpose()?;
            export(client, file.as_deref(), key, passphrase.as_deref()).await
        }
        CertCommand::Passphrase { from, remove } => protect(client, &from, remove).await,
        CertCommand::Unlock { from } => {
            let file = from.passphrase_file.as_deref();
            let passphrase = Some(passphrase::ask(file, "Passphrase of the authority's key", false)?);
            let access: Access = post(client, "/v1/mesh/unlock", &api::Passphrase { passphrase }).await?;
            output::done(&access, "this node can issue certificates again")
        }
    }
}

fn shown(certificate: Option<Certificate>) -> Result<(), CliError> {
    let certificate = certificate.ok_or_else(|| CliError::Local {
        kind: Kind::NotFound,
        message: "no authority has certified this node".into(),
        hint: Some(
            "`macula_ctl mesh create NAME` creates an authority, `macula_ctl mesh join TICKET` joins a mesh \
         that has one"
                .into(),
        ),
    })?;
    output::one(&certificate, || {
        let realms = certificate.realms.as_ref().map_or("all".into(), |realms| realms.join(", "));
        output::facts(&[
            ("issued by", certificate.issuer.clone()),
            ("valid until", certificate.until.clone()),
            ("realms", realms),
            ("roles", certificate.roles.join(", ")),
        ])
    })
}

async fn revoke(client: &Client, node: &str, undo: bool) -> Result<(), CliError> {
    names::refresh(client).await;
    let access: Access = client.get("/v1/mesh").await?;
    let node = ids::target_with(client, node, |candidates| {
        if undo {
            access.revoked.iter().for_each(|id| ids::prefer(candidates, id, None));
        } else {
            // Preferring the live node would revoke the replacement of a stolen one.
            candidates.iter_mut().for_each(|(id, node)| node.is_preferred = !access.revoked.contains(id));
        }
    })
    .await?;
    let revoked: Revoked = post(client, "/v1/mesh/revoke", &Revoke { node, undo }).await?;
    let node = short(&revoked.node);
    let done = if undo {
        format!("the certificate of {node} is valid again")
    } else {
        format!("{node} is revoked and excluded from the mesh")
    };
    output::done(&revoked, &done)?;
    if revoked.holds_key {
        output::say(
            "note: it holds the authority's key and could readmit itself. Invalidate that key with \
             `macula_ctl cert rotate --at-once`, then revoke the node again",
        );
    }
    Ok(())
}

async fn rotate(client: &Client, at_once: bool) -> Result<(), CliError> {
    let mut access: Access =
        post(client, &format!("/v1/mesh/rotate?at_once={at_once}"), &Value::Null).await?;
    if !at_once {
        let text = "the mesh has a new authority. All nodes renew their certificates automatically; the old \
         authority remains trusted for 30 days";
        return output::done(&access, text);
    }
    let progress = super::progress("waiting until all members have new certificates");
    let deadline = Instant::now() + ROTATION_TIMEOUT;
    while access.former_believed && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        access = client.get("/v1/mesh").await?;
    }
    progress.finish_and_clear();
    if access.former_believed {
        return Err(CliError::Local {
            kind: Kind::Unreachable,
            message: "the mesh has a new authority, but still trusts the old one".into(),
            hint: Some(
                "see the node's log for the cause; `macula_ctl mesh show` lists the nodes with old \
                 certificates"
                    .into(),
            ),
        });
    }
    output::done(&access, "the mesh has a new authority and no longer trusts the old one")?;
    if access.holders.is_empty() {
        output::say(
            "note: this node alone holds the new key. `macula_ctl invite --authority` prints a ticket for another holder",
        );
    }
    Ok(())
}

async fn protect(client: &Client, from: &cli::PassphraseSource, remove: bool) -> Result<(), CliError> {
    let ask = || passphrase::ask(from.passphrase_file.as_deref(), "New passphrase", true);
    let passphrase = if remove { None } else { Some(ask()?) };
    let access: Access = post(client, "/v1/mesh/passphrase", &api::Passphrase { passphrase }).await?;
    let done = if remove {
        "the authority's key is stored without a passphrase"
    } else {
        "the authority's key is protected by the passphrase. After a restart, run `macula_ctl cert \
         unlock` so that the node can issue certificates"
    };
    output::done(&access, done)
}

async fn export(
    client: &Client,
    file: Option<&Path>,
    key: bool,
    passphrase: Option<&str>,
) -> Result<(), CliError> {
    // The node counts the key as backed up once it has answered, so find out first whether the file can be created.
    if let Some(file) = file {
        let created = OpenOptions::new().write(true).create_new(true).open(file);
        created.and_then(|_| std::fs::remove_file(file)).map_err(CliError::io(file.display()))?;
    }
    let mut text: AuthorityText = client.get(&format!("/v1/mesh/export?key={key}")).await?;
    if let Some(passphrase) = passphrase {
        let locked = encrypt_backup(&text.pem, passphrase);
        text.pem = locked.map_err(|error| CliError::new(Kind::Broken, error.to_string()))?;
    }
    let Some(file) = file else { return output::one(&text, || text.pem.trim_end().to_owned()) };
    let written = create_private_file(file).and_then(|mut file| {
        file.write_all(text.pem.as_bytes())?;
        sync_all(&file)
    });
    written.map_err(CliError::io(file.display()))?;
    let what = if key { "the authority's certificate and key are" } else { "the authority's certificate is" };
    output::done(&json!({ "file": file }), &format!("{what} in {}", file.display()))
}

#[cfg(all(test, target_os = "linux"))]
#[path = "mesh_test.rs"]
mod tests;
