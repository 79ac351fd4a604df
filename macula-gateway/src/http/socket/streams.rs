//! The streams that a WebSocket client pulls with `next`, so that it sets their pace.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, Peekable, try_unfold};
use macula::authorization::Right;
use macula::coordination::{CoordinationError, Leader, LogOffset};
use macula::pubsub::{Filter, Payload};
use macula::{Election, Error};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::Charge;
use macula_http::state::StateLocation;
use macula_http::{Failure, Whole, messaging};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::Mutex;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::command::Command;
use crate::http::content::JsonPayload;
use crate::http::logs::{self, JsonEntry};
use crate::http::procedures::{CallOptions, of_call};
use crate::http::request::{pattern, while_allowed};
use crate::http::session::SingleSubscription;
use crate::http::state::StateWatch;

/// Size of the items at which a batch ends.
const BATCH_BYTES: usize = 128 * 1024;
/// Time for which a batch waits for further items.
const LINGER: Duration = Duration::from_millis(2);
/// Delay before a tail retries while its group is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) type Json = Box<RawValue>;
type Items = BoxStream<'static, Result<Json, Failure>>;

/// A command that opens a stream.
pub(super) enum StreamRequest {
    State(StateLocation),
    Election(String),
    Log { name: String, from: LogOffset },
    Call { procedure: String, payload: Payload, options: CallOptions },
    Messages { pattern: String, filter: Filter, retained: bool },
}

/// An open stream, with the right that its reader needs.
pub(super) struct ClientStream {
    right: Right,
    name: String,
    items: Mutex<Peekable<Items>>,
    closed: CancellationToken,
    /// Empty if the source of the items holds its own.
    _charges: Vec<Charge>,
}

#[derive(Serialize)]
struct JsonLeader {
    node: String,
    token: String,
    #[serde(flatten)]
    value: JsonPayload,
}

#[derive(Serialize)]
struct CallPart {
    last: bool,
    #[serde(flatten)]
    content: JsonPayload,
}

#[derive(Serialize)]
struct FilteredMessage<'a> {
    topic: &'a str,
    retained: bool,
    lost: u64,
    #[serde(flatten)]
    content: JsonPayload,
}

impl StreamRequest {
    pub(super) fn read(mut command: Command<'_>) -> Result<Self, Failure> {
        let request = match &*command.what {
            "watch_state" => Self::State(command.location()?),
            "observe" => Self::Election(command.take("name")?),
            "tail_log" => {
                let from = command.take_or_default::<Option<Whole>>("from")?.map_or(0, |Whole(from)| from);
                Self::Log { name: command.take("name")?, from: LogOffset(from) }
            }
            "call_stream" => {
                let payload = command.content()?;
                return Ok(Self::Call {
                    procedure: command.take("procedure")?,
                    payload,
                    options: command.rest()?,
                });
            }
            _ => Self::Messages {
                pattern: command.take("pattern")?,
                filter: command.take::<String>("filter")?.parse().map_err(Error::Filter)?,
                retained: command.take_or_default("retained")?,
            },
        };
        command.finish()?;
        Ok(request)
    }

    pub(super) async fn open(self, hub: &Hub, client: &Arc<Client>) -> Result<Arc<ClientStream>, Failure> {
        let (right, name) = match &self {
            Self::State(location) => (Right::State, location.check()?.to_string()),
            Self::Election(name) => (Right::Elect, name.clone()),
            Self::Log { name, .. } => (Right::Log, name.clone()),
            Self::Call { procedure, .. } => (Right::Call, messaging::without_slashes(procedure).into_owned()),
            Self::Messages { pattern: text, .. } => (Right::Subscribe, pattern(text)?.to_string()),
        };
        if right != Right::Subscribe {
            messaging::name(&name)?;
        }
        client.may(right, &name)?;
        let charges = match &self {
            Self::Election(_) | Self::Log { .. } => hub.quotas.watch(client.user())?.into(),
            Self::Call { payload, .. } => vec![hub.quotas.request(client.user(), payload.bytes.len())?],
            Self::State(_) | Self::Messages { .. } => Vec::new(),
        };
        let items = match self {
            Self::State(location) => values(StateWatch::open(hub, client, location).await?),
            Self::Election(name) => leaders(hub.node.election(&name)?).await?,
            Self::Log { name, from } => entries(hub, &logs::open(hub, client, &name)?, from),
            Self::Call { procedure, payload, options } => {
                let request = options.request(hub, client, &procedure, payload)?;
                parts(hub.node.call_stream(request).await.map_err(of_call)?)
            }
            Self::Messages { pattern, filter, retained } => {
                messages(hub, client.clone(), &pattern, filter, retained).await?
            }
        };
        Ok(Arc::new(ClientStream {
            right,
            name,
            items: Mutex::new(items.peekable()),
            closed: CancellationToken::new(),
            _charges: charges,
        }))
    }
}

impl ClientStream {
    /// Waits for the next items. The result is empty at the end of the stream.
    pub(super) async fn next(&self, hub: &Hub, client: &Client) -> Result<Vec<Json>, Failure> {
        let batch = while_allowed(hub, client, self.right, &self.name, self.next_batch());
        self.closed.run_until_cancelled(batch).await.unwrap_or_else(|| Ok(Vec::new()))
    }

    async fn next_batch(&self) -> Result<Vec<Json>, Failure> {
        let mut items = self.items.lock().await;
        let Some(first) = items.next().await.transpose()? else { return Ok(Vec::new()) };
        let mut bytes = first.get().len();
        let mut batch = vec![first];
        let deadline = Instant::now() + LINGER;
        while bytes < BATCH_BYTES
            && let Ok(Some(Ok(item))) =
                timeout_at(deadline, Pin::new(&mut *items).next_if(Result::is_ok)).await
        {
            bytes += item.get().len();
            batch.push(item);
        }
        Ok(batch)
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Json {
    to_raw_value(value).expect("all map keys are strings")
}

fn values(watch: StateWatch) -> Items {
    let next = |mut watch: StateWatch| async move {
        let object = watch.next().await?.map(|snapshot| snapshot.object);
        Ok(Some((to_json(&object), watch)))
    };
    try_unfold(watch, next).boxed()
}

async fn leaders(election: Election) -> Result<Items, Failure> {
    let encode = |leader: &Option<Leader>| {
        to_json(&leader.as_ref().map(|leader| JsonLeader {
            node: leader.owner.to_string(),
            token: leader.token.to_string(),
            value: JsonPayload::untyped(&leader.value),
        }))
    };
    let changes = election.changes();
    let current = election.get_leader().await?;
    let first = futures_util::stream::iter([Ok(encode(&current))]);
    let later =
        try_unfold((election, changes, current), move |(election, mut changes, previous)| async move {
            loop {
                // The node's view is empty until its watch has caught up.
                let leader = match changes.next().await.leader {
                    None if previous.is_some() => election.get_leader().await.unwrap_or(None),
                    leader => leader,
                };
                if leader != previous {
                    return Ok(Some((encode(&leader), (election, changes, leader))));
                }
            }
        });
    Ok(first.chain(later).boxed())
}

fn entries(hub: &Hub, log: &macula::Log, from: LogOffset) -> Items {
    let spelling = hub.node.operator().spelling();
    let entries = try_unfold(log.tail(from), move |mut tail| async move {
        loop {
            match tail.next().await {
                Err(Error::Coordination(
                    CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. },
                )) => {
                    sleep(RETRY_DELAY).await;
                }
                entry => return Ok(Some((to_json(&JsonEntry::new(&entry?, spelling)), tail))),
            }
        }
    });
    entries.boxed()
}

fn parts(results: macula::rpc::ResultStream) -> Items {
    let parts = try_unfold(Some(results), |results| async move {
        let Some(mut results) = results else { return Ok(None) };
        let (reply, rest) = match results.next().await.transpose() {
            Some(part) => (part, Some(results)),
            None => (results.reply().await, None),
        };
        let content = JsonPayload::of_reply(reply.map_err(|error| of_call(error.into()))?);
        Ok(Some((to_json(&CallPart { last: rest.is_none(), content }), rest)))
    });
    parts.boxed()
}

async fn messages(
    hub: &Hub,
    client: Arc<Client>,
    pattern: &str,
    filter: Filter,
    retained: bool,
) -> Result<Items, Failure> {
    let spelling = hub.node.operator().spelling_for(pattern);
    let subscription = SingleSubscription::open(hub, &client, pattern, None, retained).await?;
    let messages =
        try_unfold((subscription, filter, client), move |(subscription, filter, client)| async move {
            loop {
                consume_budget().await;
                let delivery = subscription.next().await?;
                let payload = &delivery.message.payload;
                if filter.accepts(payload) {
                    client.count_out(payload.bytes.len());
                    let message = FilteredMessage {
                        topic: &spelling.apply(delivery.message.topic.as_str()),
                        retained: delivery.retain,
                        lost: subscription.lost(),
                        content: JsonPayload::of(payload),
                    };
                    return Ok(Some((to_json(&message), (subscription, filter, client))));
                }
            }
        });
    Ok(messages.boxed())
}
