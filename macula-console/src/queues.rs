//! Handlers for the captures and consumers of logs.

use std::time::Duration;

use macula::coordination::{ConsumerId, ConsumerInfo, ConsumerOptions, Job, JobReceipt, LogOffset};
use macula::pubsub::spelling::{Spelling, canonical};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, done, json};
use crate::api;
use crate::failure::Failure;
use crate::groups::{entry, log};
use crate::http::StillAdmitted;
use crate::input::{Body, Query};
use crate::request::{Request, millis};

/// Maximum time that a pull waits for an entry.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Identifies a log.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct OfLog {
    /// Log name.
    pub(crate) name: String,
    /// Realm name. Defaults to the node's first realm.
    pub(crate) realm: Option<String>,
}

/// Query of `GET /v1/logs/history`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct HistoryParams {
    /// Log name.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Offset at which the search starts.
    #[serde(default)]
    from: u64,
    /// A topic or pattern. Defaults to all topics.
    pattern: Option<String>,
    /// Earliest time of publication: a date such as `2026-03-01T14:30Z`, an age such as `2h`, or a Unix time.
    since: Option<String>,
    /// Time of publication at which the range ends, exclusive.
    until: Option<String>,
}

pub(crate) async fn history(
    request: Request,
    Query(params): Query<HistoryParams>,
) -> Document<api::HistoryPage> {
    let HistoryParams { name, realm, from, pattern, since, until } = params;
    let query = macula_http::history::query(pattern.as_deref(), since.as_deref(), until.as_deref())?;
    let page = log(&request, &name, realm.as_deref())?.history(&query, LogOffset(from)).await?;
    let spelling = request.node.operator().spelling();
    let entries = page.entries.iter().map(|found| entry(found, spelling)).collect();
    json(api::HistoryPage { entries, next: page.next.0, end: page.end.0, first: page.first.0 })
}

pub(crate) async fn captures(
    request: Request,
    Query(OfLog { name, realm }): Query<OfLog>,
) -> Document<Vec<api::Capture>> {
    let log = log(&request, &name, realm.as_deref())?;
    let capture = log.capture_info().await?.map(|capture| api::Capture {
        log: name,
        node: capture.owner.to_string(),
        node_name: request.node.operator().name_of(&capture.owner).map(|name| name.to_string()),
        pattern: request.node.operator().spelling().apply(&capture.pattern).into_owned(),
        stored: capture.stored,
        missed: capture.missed,
    });
    json(capture.into_iter().collect())
}

pub(crate) async fn start_capture(request: Request, Body(params): Body<api::StartCapture>) -> Document<()> {
    let log = log(&request, &params.log, params.realm.as_deref())?;
    log.capture(&canonical(&params.pattern)).await?;
    done()
}

pub(crate) async fn stop_capture(request: Request, Body(params): Body<api::StopCapture>) -> Document<()> {
    let log = log(&request, &params.log, params.realm.as_deref())?;
    log.stop_capture().await?;
    done()
}

pub(crate) async fn consumers(
    request: Request,
    Query(OfLog { name, realm }): Query<OfLog>,
) -> Document<Vec<api::Consumer>> {
    let log = log(&request, &name, realm.as_deref())?;
    let consumers = log.consumers().await?;
    json(consumers.iter().map(|info| consumer_to_api(&name, info)).collect())
}

pub(crate) async fn open_consumer(
    request: Request,
    Body(params): Body<api::OpenConsumer>,
) -> Document<api::Consumer> {
    let consumer = log(&request, &params.log, params.realm.as_deref())?.consumer(&params.consumer)?;
    let mut options = ConsumerOptions::default();
    options.timeout = params.timeout_ms.map(Duration::from_millis);
    options.retry_delay = params.retry_delay_ms.map(Duration::from_millis);
    options.attempts = params.attempts;
    options.from = params.from.map(LogOffset);
    consumer.open(options).await?;
    let info = consumer.info().await?;
    json(consumer_to_api(&params.log, &info))
}

pub(crate) async fn pull(
    request: Request,
    Body(params): Body<api::ConsumerPull>,
) -> Document<api::latest::JobBatch> {
    request.cancel_if_client_leaves();
    let consumer = log(&request, &params.log, params.realm.as_deref())?.consumer(&params.consumer)?;
    let wait = Duration::from_millis(params.wait_ms.unwrap_or(0)).min(WAIT_MAX);
    let batch = consumer.pull(params.max.unwrap_or(1), wait).await?;
    // The credentials may have been revoked during the wait.
    if let Some(admitted) = request.head.extensions.get::<StillAdmitted>() {
        admitted.check()?;
    }
    let spelling = request.node.operator().spelling();
    let jobs = batch.jobs.iter().map(|job| job_to_api(job, spelling)).collect();
    json(api::latest::JobBatch { jobs, missed: batch.missed })
}

pub(crate) async fn settle(request: Request, Body(params): Body<api::ConsumerSettle>) -> Document<()> {
    let consumer = log(&request, &params.log, params.realm.as_deref())?.consumer(&params.consumer)?;
    let mut receipts = Vec::new();
    for receipt in &params.receipts {
        let id = receipt.consumer_id.parse::<ConsumerId>().map_err(Failure::invalid)?;
        receipts.push(JobReceipt {
            consumer: id,
            offset: LogOffset(receipt.offset),
            attempt: receipt.attempt,
        });
    }
    let settled = if params.done { consumer.acknowledge(receipts) } else { consumer.fail(receipts) };
    settled.await?;
    done()
}

pub(crate) async fn delete_consumer(
    request: Request,
    Body(params): Body<api::DeleteConsumer>,
) -> Document<()> {
    let consumer = log(&request, &params.log, params.realm.as_deref())?.consumer(&params.consumer)?;
    consumer.delete().await?;
    done()
}

fn consumer_to_api(log: &str, info: &ConsumerInfo) -> api::Consumer {
    api::Consumer {
        log: log.to_owned(),
        consumer: info.name.to_string(),
        position: info.position.0,
        lag: info.lag,
        in_flight: info.in_flight,
        dead_letters: info.dead_letters,
        missed: info.missed,
        timeout_ms: millis(info.timeout),
        retry_delay_ms: millis(info.retry_delay),
        attempts: info.attempts,
    }
}

fn job_to_api(job: &Job, spelling: Spelling) -> api::latest::Job {
    let JobReceipt { consumer, offset, attempt } = job.receipt;
    let receipt = api::JobReceipt { consumer_id: consumer.to_string(), offset: offset.0, attempt };
    api::latest::Job { entry: entry(&job.entry, spelling), receipt }
}
