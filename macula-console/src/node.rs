//! Handlers for the node's status, seeds and lifecycle.

use std::collections::BTreeSet;

use macula::Node;
use macula::bootstrap::TargetStatus;
use macula::diagnostics::Health;
use macula::directory::{Key, StepOutcome};
use macula::pubsub::spelling::{canonical, readable};
use macula_http::messaging::without_slashes;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, LINES_MAX, Stream, done, json, lines, send};
use crate::failure::Failure;
use crate::fields::{micros, now_ms, texts};
use crate::input::{Body, Query, Which};
use crate::members::mesh;
use crate::mesh::access;
use crate::network::{NodePaths, own_network};
use crate::request::{Request, millis};
use crate::{api, clients, state};

pub(crate) async fn status(request: Request) -> Document<api::StatusWithNetwork> {
    let http = request.shared.http_server.url(&request.node);
    let status = api::Status { http, ..node_status(&request.node).await? };
    json(api::StatusWithNetwork { status, network: own_network(&request.node) })
}

/// Returns the node's status, with `http` unset.
pub(crate) async fn node_status(node: &Node) -> Result<api::Status, Failure> {
    let tasks = node.operator().tasks().into_iter().map(|task| api::Task {
        name: task.name.to_string(),
        state: task.state.to_string(),
        restarts: task.restarts,
        last_failure: task.last_failure.map(|failure| failure.to_string()),
    });
    let tasks = tasks.collect();
    Ok(api::Status {
        name: node.name(),
        id: node.node_id().to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        uptime_s: node.operator().uptime().as_secs(),
        started_ms: now_ms().saturating_sub(millis(node.operator().uptime())),
        listen: texts(&node.listen_addrs()),
        advertise: texts(&node.operator().contact().addrs),
        http: None,
        doors: clients::open(node),
        clients: clients::connected(node),
        realms: texts(&node.operator().realms()),
        health: match node.operator().health() {
            Health::Healthy => "healthy".to_owned(),
            Health::Degraded(why) => format!("degraded: {why}"),
            Health::Unhealthy(why) => format!("unhealthy: {why}"),
            _ => "unknown".to_owned(),
        },
        mesh: mesh(node),
        access: Some(access(node)),
        join_failure: node.operator().join_failure().map(|it| node.operator().with_names(&it.to_string())),
        cut_off: node.operator().cut_off().map(|outage| outage.to_string()),
        seeds: bootstrap_seeds(node),
        members: node.members().len(),
        connections: node.operator().peers().len(),
        routing_contacts: node.operator().routing_table().await?.len(),
        subscriptions: node.operator().subscriptions().len(),
        registrations: visible_registrations(node).len(),
        state: state::held(node),
        tasks,
    })
}

pub(crate) async fn peers(request: Request) -> Document<Vec<api::WithPath<api::Peer>>> {
    let paths = NodePaths::new(&request.node);
    let row = |peer: macula::membership::PeerInfo| {
        let id = peer.id;
        paths.attach(&id, api::Peer::from(peer))
    };
    json(request.node.operator().peers().into_iter().map(row).collect())
}

impl From<macula::membership::PeerInfo> for api::Peer {
    fn from(peer: macula::membership::PeerInfo) -> Self {
        Self {
            id: peer.id.to_string(),
            remote: peer.remote.to_string(),
            rtt_us: micros(peer.rtt),
            direction: if peer.dialled { "out" } else { "in" }.to_owned(),
            frames_sent: peer.frames_sent,
            frames_received: peer.frames_received,
            agent: peer.agent,
        }
    }
}

pub(crate) async fn routing_table(request: Request) -> Document<Vec<api::Bucket>> {
    let table = request.node.operator().routing_table().await?;
    let contact = |known: &macula::directory::TableEntry| api::BucketContact {
        id: known.contact.id.to_string(),
        addrs: texts(&known.contact.addrs),
        seen_s: table.at.since(known.seen).as_secs(),
        rtt_us: known.rtt.map(micros),
    };
    let bucket = |bucket: &macula::directory::BucketSnapshot| api::Bucket {
        shared_bits: bucket.shared_bits,
        contacts: bucket.contacts.iter().map(contact).collect(),
        waiting: bucket.waiting,
    };
    json(table.buckets.iter().map(bucket).collect())
}

/// Query of `GET /v1/lookup`. Exactly one field must be set.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct LookupQuery {
    /// A directory key.
    key: Option<String>,
    /// A topic or pattern, to look up its subscribers.
    topic: Option<String>,
    /// A procedure name, to look up its providers.
    procedure: Option<String>,
}

pub(crate) async fn lookup(request: Request, Query(sought): Query<LookupQuery>) -> Document<api::Lookup> {
    let node = &request.node;
    let key: Key = match sought {
        LookupQuery { key: Some(key), topic: None, procedure: None } => {
            key.parse().map_err(Failure::invalid)?
        }
        LookupQuery { key: None, topic: Some(topic), procedure: None } => {
            node.operator().topic_key(&canonical(&topic))?
        }
        LookupQuery { key: None, topic: None, procedure: Some(procedure) } => {
            node.operator().procedure_key(&without_slashes(&procedure))?
        }
        _ => return Err(Failure::invalid("exactly one of `key`, `topic` and `procedure` is needed")),
    };
    let (trace, found) = node.operator().lookup(key).await?;
    let questions = trace.steps.iter().map(|step| api::LookupQuestion {
        round: step.round,
        asked_us: micros(step.asked),
        asked: step.peer.id.to_string(),
        shared_bits: step.shared_bits,
        answer: match step.outcome {
            StepOutcome::Answered { contacts, records } => api::LookupAnswer::Answered { contacts, records },
            StepOutcome::Failed => api::LookupAnswer::Failed,
            StepOutcome::Unanswered => api::LookupAnswer::Unanswered,
        },
        took_us: step.took.map(micros),
    });
    let records = found.records.iter().map(|record| api::LookupRecord {
        announcer: record.announcer.id.to_string(),
        addrs: texts(&record.announcer.addrs),
        sequence: record.sequence,
        value_bytes: record.value.len(),
    });
    json(api::Lookup {
        key: key.to_string(),
        questions: questions.collect(),
        records: records.collect(),
        records_estimate: found.estimate,
        took_us: micros(trace.took),
    })
}

pub(crate) async fn subscriptions(request: Request) -> Document<Vec<api::Subscription>> {
    json(subscriptions_of(&request.node))
}

pub(crate) fn subscriptions_of(node: &Node) -> Vec<api::Subscription> {
    let spelling = node.operator().spelling();
    let row = |info: macula::pubsub::SubscriptionInfo| api::Subscription {
        pattern: spelling.apply(info.pattern.as_str()).into_owned(),
        ..info.into()
    };
    node.operator().subscriptions().into_iter().map(row).collect()
}

impl From<macula::pubsub::SubscriptionInfo> for api::Subscription {
    fn from(info: macula::pubsub::SubscriptionInfo) -> Self {
        Self {
            id: info.id.0,
            realm: info.realm.to_string(),
            pattern: readable(info.pattern.as_str()).into_owned(),
            filter: info.filter.map(|filter| filter.to_string()),
            group: info.group.map(|group| group.to_string()),
            lag: info.lag.into(),
            queued: info.queued as u64,
            delivered: info.delivered,
            dropped: info.dropped,
        }
    }
}

pub(crate) async fn trees(request: Request) -> Document<Vec<api::Tree>> {
    let row = |info: macula::pubsub::TreeInfo| {
        let (eager, lazy): (Vec<_>, Vec<_>) = info.links.iter().partition(|link| link.is_eager);
        let ids =
            |links: Vec<&macula::pubsub::LinkInfo>| links.iter().map(|link| link.peer.to_string()).collect();
        api::Tree {
            realm: info.realm.to_string(),
            pattern: request.node.operator().spelling().apply(info.pattern.as_str()).into_owned(),
            eager: ids(eager),
            lazy: ids(lazy),
            announced: info.is_announced,
            hops: info.last_hops,
        }
    };
    json(request.node.operator().trees().into_iter().map(row).collect())
}

pub(crate) async fn registrations(request: Request) -> Document<Vec<api::Registration>> {
    json(visible_registrations(&request.node).into_iter().map(api::Registration::from).collect())
}

/// Returns the node's procedures, except those that gateways use among themselves.
pub(crate) fn visible_registrations(node: &Node) -> Vec<macula::rpc::RegistrationInfo> {
    let mut registrations = node.operator().registrations();
    registrations
        .retain(|info| !info.procedure.as_str().starts_with(macula::gateway::INTERNAL_PROCEDURE_PREFIX));
    registrations
}

impl From<macula::rpc::RegistrationInfo> for api::Registration {
    fn from(info: macula::rpc::RegistrationInfo) -> Self {
        Self {
            procedure: info.procedure.to_string(),
            realm: info.realm.to_string(),
            in_flight: info.in_flight.into(),
            concurrency_max: info.concurrency_max.into(),
            calls: info.calls,
            errors: info.errors,
            cache_ms: info.cache_for.map(millis),
        }
    }
}

/// Returns all bootstrap addresses with the result of their last attempt.
fn bootstrap_seeds(node: &Node) -> Vec<api::Seed> {
    let row = |target: TargetStatus| api::Seed {
        addr: target.addr,
        source: target.origin.to_string(),
        tried_s: target.last.as_ref().map(|last| node.operator().since(last.at).as_secs()),
        failure: target.last.and_then(|last| last.failure),
        joined: target.has_joined,
    };
    node.operator().bootstrap_targets().into_iter().map(row).collect()
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct SeedsQuery {
    /// Whether to include nodes on the local network and peers from the previous run.
    #[serde(default)]
    all: bool,
}

pub(crate) async fn seeds(
    request: Request,
    Query(SeedsQuery { all }): Query<SeedsQuery>,
) -> Document<Vec<api::Seed>> {
    let seeds: BTreeSet<_> =
        request.node.operator().seeds().into_iter().map(|entry| entry.seed.to_string()).collect_tree();
    let is_wanted = |row: &api::Seed| all || seeds.contains(&row.addr);
    json(bootstrap_seeds(&request.node).into_iter().filter(is_wanted).collect())
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct CheckQuery {
    /// `host:port` of another node to check as well.
    addr: Option<String>,
}

pub(crate) async fn check(
    request: Request,
    Query(CheckQuery { addr }): Query<CheckQuery>,
) -> Document<Vec<api::Check>> {
    // This makes the node send packets to an address that the client chooses.
    if addr.is_some() {
        request.caller.check_operator()?;
    }
    let checks = request.node.operator().check(addr.as_deref()).await?;
    json(checks.into_iter().map(api::Check::from).collect())
}

pub(crate) async fn check_production(request: Request) -> Document<Vec<api::Check>> {
    let checks = request.node.operator().check_production().await?;
    json(checks.into_iter().map(api::Check::from).collect())
}

pub(crate) async fn seed_add(
    request: Request,
    Body(api::Address { addr }): Body<api::Address>,
) -> Document<()> {
    request.node.operator().add_seed(&addr)?;
    done()
}

pub(crate) async fn seed_remove(
    request: Request,
    Which(api::Address { addr }): Which<api::Address>,
) -> Document<()> {
    match request.node.operator().remove_seed(&addr) {
        true => done(),
        false => Err(Failure::not_found(format!("`{addr}` is not a seed"))),
    }
}

pub(crate) async fn join(
    request: Request,
    Body(api::Address { addr }): Body<api::Address>,
) -> Document<api::Joined> {
    let joined = request.node.join(&addr).await?;
    // A node's own address is harmless in a shared seed list, but in an explicit join it is a mistake.
    if joined.seed == request.node.node_id() {
        return Err(Failure::join_to_itself(&addr));
    }
    let seed = joined.seed.to_string();
    let took_ms = millis(joined.took);
    json(api::Joined { seed, members: joined.members, took_ms })
}

pub(crate) async fn leave(request: Request) -> Document<Option<api::HandoverFailure>> {
    request.node.leave().await?;
    json(handover_failure(&request.node))
}

fn handover_failure(node: &Node) -> Option<api::HandoverFailure> {
    let state = node.operator().handover_failure();
    let undelivered = crate::durable::describe_undelivered(node);
    let objects = state.as_ref().map_or(0, |error| error.objects);
    let messages = undelivered.as_ref().map_or(0, |(messages, _)| *messages);
    let state = state.map(|error| {
        format!("{error}. The mesh may lack them until this node returns with its data directory")
    });
    let sentences: Vec<String> = state.into_iter().chain(undelivered.map(|(_, text)| text)).collect();
    (!sentences.is_empty()).then(|| api::HandoverFailure { objects, messages, message: sentences.join("; ") })
}

/// Requests a shutdown. Responds immediately, and ends the stream when the node has stopped.
pub(crate) async fn stop(request: Request) -> Stream<api::StopEvent> {
    let (lines, response) = lines(LINES_MAX);
    send(&lines, &api::StopEvent { event: "stopping".into(), handover_failure: None }).await;
    request.shared.control.stop.cancel();
    tokio::spawn(boxed(async move {
        request.node.closed().cancelled().await;
        if let Some(failure) = handover_failure(&request.node) {
            send(
                &lines,
                &api::StopEvent { event: "handover_failed".into(), handover_failure: Some(failure) },
            )
            .await;
        }
    }));
    Ok(response)
}
