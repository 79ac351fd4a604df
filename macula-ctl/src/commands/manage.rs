//! `join`, `leave`, `seeds`, `tags`, `log LEVEL` and `context`.

use std::collections::BTreeMap;

use hyper::Method;
use macula::mesh::Ticket;
use macula_console::api::{Address, ChangeTags, Joined, Seed, SetValue};
use macula_proto::sort::CollectTree as _;
use serde_json::{Value, json};

use super::names;
use crate::cli::{ContextCommand, SeedsCommand, TagsCommand};
use crate::client::Client;
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row};

pub(crate) async fn join(client: &Client, addr: &str) -> Result<(), CliError> {
    if Ticket::is_meant(addr) {
        return super::mesh::join(client, addr).await;
    }
    let progress = super::progress(&format!("joining through {addr}"));
    let joined: Joined = client.send(Method::POST, "/v1/join", &Address { addr: addr.into() }).await?;
    names::refresh(client).await;
    progress.finish_and_clear();
    output::one(&joined, || {
        let seed = names::short(&joined.seed);
        let members = output::count(joined.members, "member");
        format!("joined through {seed} in {} ms: {members}", joined.took_ms)
    })
}

pub(crate) async fn leave(client: &Client) -> Result<(), CliError> {
    let progress = super::progress("leaving the mesh");
    let failure = client.send(Method::POST, "/v1/leave", &Value::Null).await?;
    progress.finish_and_clear();
    output::done(
        &super::stop::with_warning(json!({ "left": true }), failure),
        "left the mesh; the node keeps running alone",
    )
}

impl Row for Seed {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("seed", self.addr.clone()),
            ("set by", self.source.clone()),
            ("joined", if self.joined { "through it" } else { "" }.into()),
            ("last attempt", last_attempt(self)),
        ]
    }
}

/// Describes the result and age of the last attempt to contact a seed.
pub(super) fn last_attempt(seed: &Seed) -> String {
    match (seed.tried_s, &seed.failure) {
        (None, _) => "none yet".into(),
        (Some(ago), None) => format!("answered {} ago", output::span(ago)),
        (Some(ago), Some(why)) => format!("failed {} ago: {why}", output::span(ago)),
    }
}

pub(crate) async fn seeds(client: &Client, command: &SeedsCommand) -> Result<(), CliError> {
    let (method, addr, is_seed) = match command {
        SeedsCommand::List => return super::inspect::list::<Seed>(client, "/v1/seeds?all=true").await,
        SeedsCommand::Add { addr } => (Method::POST, addr, true),
        SeedsCommand::Remove { addr } => (Method::DELETE, addr, false),
    };
    let _: Value = client.send(method, "/v1/seeds", &Address { addr: addr.clone() }).await?;
    let done = if is_seed { "is a seed" } else { "is no longer a seed" };
    output::done(&json!({ "addr": addr, "is_seed": is_seed }), &format!("{addr} {done}"))
}

/// A row of `tags list`.
#[derive(serde::Serialize)]
struct Tag {
    name: String,
    value: String,
}

impl Row for Tag {
    fn cells(&self) -> Vec<Cell> {
        vec![("tag", self.name.clone()), ("value", self.value.clone())]
    }
}

pub(crate) async fn tags(client: &Client, command: TagsCommand) -> Result<(), CliError> {
    let change = match command {
        TagsCommand::List => None,
        TagsCommand::Set { tags } => {
            Some(ChangeTags { set: tags.into_iter().collect_tree(), ..ChangeTags::default() })
        }
        TagsCommand::Remove { names } => Some(ChangeTags { remove: names, ..ChangeTags::default() }),
    };
    let tags: BTreeMap<String, String> = match change {
        None => client.get("/v1/tags").await?,
        Some(change) => client.send(Method::PATCH, "/v1/tags", &change).await?,
    };
    let rows: Vec<_> = tags.into_iter().map(|(name, value)| Tag { name, value }).collect();
    output::rows(&rows)
}

pub(crate) async fn log(client: &Client, level: Option<String>) -> Result<(), CliError> {
    let level = level.ok_or_else(|| {
        CliError::usage(
            "a log level or a command is missing",
            "`macula_ctl log debug` changes the level, `macula_ctl log list` lists the logs",
        )
    })?;
    match client.send::<Value>(Method::PUT, "/v1/log", &SetValue { value: level.clone() }).await {
        Err(CliError::Node(mut info)) if is_log_name(&level) => {
            info.message = format!("`{level}` is not a log level or a command of `log`");
            info.hint = Some(format!(
                "`macula_ctl log history {level}` prints the messages in a log, and `macula_ctl --site {level} logs` \
                 a site's own log"
            ));
            return Err(CliError::Node(info));
        }
        outcome => drop(outcome?),
    }
    output::done(&json!({ "level": level }), &format!("log level: {level}"))
}

/// Returns whether the argument of `log` could be a name, and is no level.
fn is_log_name(word: &str) -> bool {
    word.parse::<macula::Name>().is_ok() && word.parse::<tracing::level_filters::LevelFilter>().is_err()
}

pub(crate) async fn context(command: &ContextCommand) -> Result<(), CliError> {
    match command {
        ContextCommand::Show => {
            let saved = context::saved()?;
            if saved.is_none() && output::is_human_readable() {
                let name = context::DEFAULT_NAME;
                output::say(&format!("no node is saved; commands talk to `{name}`"));
                return Ok(());
            }
            let node = saved.as_deref().unwrap_or(context::DEFAULT_NAME);
            let shown = json!({ "node": node, "source": if saved.is_some() { "saved" } else { "default" } });
            output::one(&shown, || node.to_owned())
        }
        ContextCommand::Set { choice } => {
            context::save(choice)?;
            let saved = json!({ "node": choice, "source": "saved" });
            output::done(&saved, &format!("commands now talk to `{choice}`"))?;
            match context::client(Some(choice)).await {
                Err(CliError::Local { kind: Kind::NoNode, message, .. }) => {
                    output::say(&format!("note: {message}"));
                }
                other => drop(other?),
            }
            Ok(())
        }
        ContextCommand::Clear => {
            context::clear()?;
            let node = context::DEFAULT_NAME;
            let default = json!({ "node": node, "source": "default" });
            output::done(&default, &format!("commands now talk to `{node}`"))
        }
    }
}
