//! `subscribe --durable`, `durable` and `outbox`.

use std::future::ready;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::Method;
use macula::pubsub::spelling::{Spelling, canonical};
use macula_console::api::latest::DurableBatch;
use macula_console::api::{
    Backlog, BacklogDiscarded, BacklogState, DurableAssignment, DurableDeleted, DurableMove, DurableMoved,
    DurablePull, ErrorCode, Loss, Outbox, OutboxReport, Pull, SessionBacklog, WhenFull,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::messages::{millis, print_message, query, spelling_for};
use super::{ids, names};
use crate::cli::{self, DurableCommand, OutboxArgs, OutboxCommand};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Format, Row, count, size, span};
use crate::signals;
use crate::spelling::spelled;

/// Maximum number of messages per request, and therefore of messages that repeat if the command is killed.
const BATCH_MESSAGES: u64 = 256;

/// Time that one request waits for a new message.
const POLL_WAIT: Duration = Duration::from_secs(30);

/// Prints the messages of the durable subscription `name`, and acknowledges each batch once it is flushed.
pub(crate) async fn subscribe(client: &Client, args: &cli::Subscribe, name: &str) -> Result<(), CliError> {
    let consumer = Consumer { client, args, path: format!("/v1/durable/{}/messages", query(name)) };
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    consumer.pull(None, 0, Duration::ZERO).await?;
    let spelling = spelling_for(client, &args.pattern).await;
    output::say(&format!("subscribed to {} as `{name}`; press Ctrl-C to stop", args.pattern));

    let mut left = args.count;
    // The last message that was printed but not yet acknowledged.
    let mut printed: Option<u64> = None;
    while left != Some(0) {
        let max = left.unwrap_or(BATCH_MESSAGES).min(BATCH_MESSAGES);
        let batch = match printed {
            // A request that acknowledges must not be interrupted, so it does not wait for new messages.
            Some(_) => consumer.pull(printed, max, Duration::ZERO).await?,
            None => tokio::select! {
                batch = consumer.pull(None, max, POLL_WAIT) => batch?,
                outcome = &mut stop_or_stdout_closed => return outcome,
            },
        };
        printed = batch.messages.last().map(|message| message.sequence);
        left = left.map(|left| left.saturating_sub(batch.messages.len() as u64));
        print_batch(batch, spelling)?;
        tokio::select! {
            biased;
            outcome = &mut stop_or_stdout_closed => {
                outcome?;
                break;
            }
            () = ready(()) => {}
        }
    }
    if printed.is_some() {
        consumer.pull(printed, 0, Duration::ZERO).await?;
    }
    Ok(())
}

/// The requests of one `subscribe --durable` command.
struct Consumer<'a> {
    client: &'a Client,
    args: &'a cli::Subscribe,
    path: String,
}

impl Consumer<'_> {
    /// Acknowledges the messages up to `after`, and fetches up to `max` more.
    async fn pull(&self, after: Option<u64>, max: u64, wait: Duration) -> Result<DurableBatch, CliError> {
        let pull = Pull {
            pattern: canonical(&self.args.pattern).into_owned(),
            filter: self.args.filter.clone(),
            expiry_ms: self.args.expiry.map(millis),
            after,
            max: usize::try_from(max).ok(),
            wait_ms: Some(millis(wait)),
        };
        let when_full = self.args.when_full.map(|policy| match policy {
            cli::WhenFull::Refuse => WhenFull::Refuse,
            cli::WhenFull::DropOldest => WhenFull::DropOldest,
        });
        let realm = self.args.scope.realm.clone();
        let body = DurablePull { realm, when_full, backlog_bytes_max: self.args.backlog_max, pull };
        match self.client.send(Method::POST, &self.path, &body).await {
            // Exit like a plain `subscribe` whose node stops.
            Err(CliError::Local { kind: Kind::NodeLost, .. }) => Err(CliError::stopped()),
            batch => batch,
        }
    }
}

fn print_batch(batch: DurableBatch, spelling: Spelling) -> Result<(), CliError> {
    if batch.gap > 0 {
        output::say(&format!("gap: {} dropped before delivery", count(batch.gap, "message")));
        if !output::is_human_readable() {
            output::line(&json!({ "gap": batch.gap }))?;
        }
    }
    batch.messages.into_iter().try_for_each(|message| print_message(message, spelling))
}

pub(crate) async fn durable(client: &Client, command: DurableCommand) -> Result<(), CliError> {
    names::refresh(client).await;
    match command {
        DurableCommand::List { all } => {
            let backlogs: Vec<Backlog> = client.get(&format!("/v1/durable?all={all}")).await?;
            output::rows(&backlogs)
        }
        DurableCommand::Delete { name, owner, scope } => {
            let mut parameters = Vec::from_iter(scope.realm.map(|realm| format!("realm={}", query(&realm))));
            if let Some(owner) = owner {
                parameters.push(format!("node={}", resolve_owner(client, &owner).await?));
            }
            let separator = if parameters.is_empty() { "" } else { "?" };
            let path = format!("/v1/durable/{}{separator}{}", query(&name), parameters.join("&"));
            let deleted: DurableDeleted = client.send(Method::DELETE, &path, &Value::Null).await?;
            output::done(&deleted, &format!("durable subscription {name} deleted"))
        }
        DurableCommand::Move { name, from, to: Some(to), scope } => {
            let mut body = DurableAssignment::default();
            body.from = resolve_owner(client, &from).await?;
            body.to = resolve_owner(client, &to).await?;
            body.realm = scope.realm;
            let path = format!("/v1/durable/{}/assign", query(&name));
            let moved: DurableMoved = client.send(Method::POST, &path, &body).await?;
            let text =
                format!("durable subscription {name} moves to {to} once that node has one of this name");
            output::done(&moved, &text)
        }
        DurableCommand::Move { name, from, to: None, scope } => {
            let body = DurableMove { from: resolve_owner(client, &from).await?, realm: scope.realm };
            let path = format!("/v1/durable/{}/move", query(&name));
            let moved: DurableMoved = client.send(Method::POST, &path, &body).await?;
            output::done(&moved, &format!("durable subscription {name} moved to this node"))
        }
        DurableCommand::Losses { clear } => {
            let losses: Vec<Loss> = match clear {
                true => client.send(Method::DELETE, "/v1/losses", &Value::Null).await?,
                false => client.get("/v1/losses").await?,
            };
            output::rows(&losses)
        }
    }
}

pub(crate) async fn outbox(client: &Client, args: OutboxArgs) -> Result<(), CliError> {
    let Some(OutboxCommand::Discard { owner, name, everywhere, scope }) = args.command else {
        names::refresh(client).await;
        return print_outbox(&client.get("/v1/outbox").await?);
    };
    let owner = resolve_owner(client, &owner).await?;
    let name = name.map(|name| format!("&name={}", query(&name))).unwrap_or_default();
    // Release 0.2.0 always discards everywhere. It rejects the parameter, which is therefore sent even if it is false.
    let path = format!("/v1/outbox?node={owner}{name}&everywhere={everywhere}{}", scope.query());
    let discarded: BacklogDiscarded = match client.send(Method::DELETE, &path, &Value::Null).await {
        Err(CliError::Node(error))
            if error.code == ErrorCode::Invalid && error.message.contains("`everywhere`") =>
        {
            let message = "the node's release cannot choose between its own backlog and those of all nodes; nothing was changed";
            return Err(CliError::usage(message, "upgrade that node first"));
        }
        discarded => discarded?,
    };
    output::say(match discarded.everywhere {
        true => "note: all other nodes drop their backlogs too, and none stores more until that node returns",
        false if everywhere => {
            "note: other nodes keep delivering their backlogs, because that node is online"
        }
        false => "note: other nodes keep their backlogs while they have room; `--everywhere` drops those too",
    });
    output::done(&discarded, &format!("{} discarded", count(discarded.messages, "message")))
}

fn print_outbox(report: &OutboxReport) -> Result<(), CliError> {
    let outbox = &report.outbox;
    match output::format() {
        Format::Json => output::one(report, String::new)?,
        Format::Table | Format::Ndjson => {
            output::rows(&outbox.backlogs.iter().map(OutboxRow).collect::<Vec<_>>())?;
        }
    }
    if !report.sessions.is_empty() {
        let messages = count(report.sessions.iter().map(|session| session.messages).sum::<u64>(), "message");
        output::say(&format!("note: this node also holds {messages} for disconnected clients"));
        if output::format() == Format::Table {
            output::rows(&report.sessions)?;
        }
    }
    if !outbox.persistent {
        output::say("note: this node has no data directory, so its outbox is lost when it stops");
    }
    if let Some(error) = &outbox.disk_error {
        output::say(&format!("warning: the outbox cannot store messages: {error}"));
    }
    Ok(())
}

/// Resolves and prints the node whose subscriptions are to change. The nodes in the outbox are preferred, and it
/// outlives their membership.
async fn resolve_owner(client: &Client, text: &str) -> Result<String, CliError> {
    let outbox: Outbox = client.get("/v1/outbox").await?;
    ids::target_with(client, text, |candidates| {
        for backlog in &outbox.backlogs {
            ids::prefer(candidates, &backlog.node, backlog.node_name.as_deref());
        }
    })
    .await
}

/// A backlog as a row of `outbox`, which omits the subscription's definition.
#[derive(Serialize)]
#[serde(transparent)]
struct OutboxRow<'a>(&'a Backlog);

impl Row for OutboxRow<'_> {
    fn cells(&self) -> Vec<Cell> {
        let mut cells = identity_cells(self.0);
        cells.extend(queue_cells(self.0));
        cells
    }
}

impl Row for Backlog {
    fn cells(&self) -> Vec<Cell> {
        let mut cells = identity_cells(self);
        cells.push(("pattern", self.patterns.iter().map(|it| spelled(it)).collect::<Vec<_>>().join(" ")));
        cells.push(("filter", self.filter.clone().unwrap_or_else(|| "-".into())));
        cells.push(("expiry", span(self.expiry_s)));
        cells.extend(queue_cells(self));
        cells
    }
}

impl Row for SessionBacklog {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("user", self.user.clone()),
            ("client", self.client.clone()),
            ("messages", self.messages.to_string()),
        ]
    }
}

impl Row for Loss {
    fn cells(&self) -> Vec<Cell> {
        let last = UNIX_EPOCH + Duration::from_millis(self.last_unix_ms);
        let ago = SystemTime::now().duration_since(last).unwrap_or_default();
        vec![
            ("node", names::short_or(&self.node, self.node_name.as_deref())),
            ("destination", if self.name.is_empty() { "(others)".into() } else { self.name.clone() }),
            ("messages", self.messages.to_string()),
            ("reason", self.reason.clone()),
            ("last", format!("{} ago", span(ago.as_secs()))),
        ]
    }
}

fn identity_cells(backlog: &Backlog) -> Vec<Cell> {
    let node = names::short_or(&backlog.node, backlog.node_name.as_deref());
    vec![("node", node), ("subscription", backlog.name.clone()), ("realm", backlog.realm.clone())]
}

fn queue_cells(backlog: &Backlog) -> [Cell; 5] {
    let state = match backlog.state {
        _ if backlog.parked.is_some() => "parked",
        _ if backlog.moved_to.is_some() => "moving",
        BacklogState::Active => "active",
        BacklogState::Idle => "idle",
        BacklogState::Absent => "absent",
        BacklogState::Full => "full",
        BacklogState::Expired => "expired",
    };
    [
        ("messages", backlog.messages.to_string()),
        ("size", size(backlog.bytes)),
        ("age", backlog.age_s.map_or_else(|| "-".into(), span)),
        ("dropped", backlog.dropped.to_string()),
        ("state", state.into()),
    ]
}
