//! `log capture` and `log consume`, and the commands that list and end captures and consumers.

use std::time::Duration;

use data_encoding::BASE64;
use hyper::Method;
use macula::pubsub::spelling::{canonical, readable};
use macula_console::api::latest::{Job, JobBatch};
use macula_console::api::{
    Capture, Consumer, ConsumerPull, ConsumerSettle, DeleteConsumer, ErrorCode, Group, OpenConsumer,
    StartCapture, StopCapture,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::group_lookup::group_in;
use super::messages::{millis, query};
use super::program::{Caller, Program};
use super::{logs, names};
use crate::cli::{LogConsume, Named, RealmArg};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row, count};
use crate::signals;
use crate::spelling::{apply_to_entry, spelled};

const SETTLE_ROUTE: &str = "/v1/logs/consumers/settle";

/// Maximum number of entries per request when they are only printed.
const BATCH_ENTRIES: usize = 32;

/// Time that one request waits for a new entry.
const POLL_WAIT: Duration = Duration::from_secs(30);

/// Delay before a request is repeated while the group is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time allowed for reporting the last outcome on exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn capture(client: &Client, named: Named, pattern: String) -> Result<(), CliError> {
    let pattern = canonical(&pattern).into_owned();
    let body = StartCapture { log: named.name, realm: named.scope.realm.clone(), pattern };
    let _: Value = client.send(Method::POST, "/v1/logs/captures", &body).await?;
    output::done(&body, &format!("capturing {} into log {}", spelled(&readable(&body.pattern)), body.log))?;
    if let Some(cause) = ineffective(&readable(&body.pattern)) {
        output::say(&format!("warning: the log will probably stay empty, because {cause}"));
    }
    // The capture has started, so a failed lookup must not fail the command.
    if output::is_human_readable()
        && let Ok(Some(group)) = group_in(client, &named.scope).await
    {
        names::refresh(client).await;
        output::say(&describe_copies(&group));
    }
    Ok(())
}

/// Returns the reason why a capture's pattern matches no ordinary message, if any.
fn ineffective(pattern: &str) -> Option<&'static str> {
    let filter =
        if pattern.contains('/') { pattern.to_owned() } else { pattern.replace('*', "+").replace('.', "/") };
    // The states of bridges are ordinary messages.
    if filter.starts_with("$SYS/") && !filter.starts_with("$SYS/broker/connection/") {
        Some("a gateway's statistics go only to its own clients")
    } else if filter.starts_with("$share/") {
        Some("`$share` has a meaning only for MQTT clients")
    } else {
        None
    }
}

fn describe_copies(group: &Group) -> String {
    let members: Vec<_> =
        group.voters.iter().chain(&group.learners).map(|id| names::name_or_prefix(id)).collect();
    // Only members know the learners.
    let advice = match members.len() == 1 && group.role != "client" {
        true => {
            "; until another server joins the group, that is the only copy: save it with `macula_ctl backup FILE`"
        }
        false => "",
    };
    format!("the log is kept on {}{advice}", members.join(", "))
}

pub(super) async fn stop_capture(client: &Client, named: Named) -> Result<(), CliError> {
    let body = StopCapture { log: named.name, realm: named.scope.realm };
    let _: Value = client.send(Method::POST, "/v1/logs/captures/stop", &body).await?;
    output::done(&body, &format!("capture into log {} stopped", body.log))
}

pub(super) async fn delete_consumer(client: &Client, named: Named, consumer: String) -> Result<(), CliError> {
    let body = DeleteConsumer { log: named.name, realm: named.scope.realm, consumer };
    let _: Value = client.send(Method::POST, "/v1/logs/consumers/delete", &body).await?;
    output::done(&body, &format!("consumer {} deleted", body.consumer))
}

pub(super) async fn captures(client: &Client, scope: &RealmArg) -> Result<(), CliError> {
    let captures = all_captures(client, scope).await?;
    names::refresh(client).await;
    output::rows(&captures)
}

pub(super) async fn all_captures(client: &Client, scope: &RealmArg) -> Result<Vec<Capture>, CliError> {
    of_all_logs(client, "/v1/logs/captures", scope).await
}

pub(super) async fn consumers(client: &Client, scope: &RealmArg) -> Result<(), CliError> {
    let consumers: Vec<Consumer> = of_all_logs(client, "/v1/logs/consumers", scope).await?;
    output::rows(&consumers)
}

async fn of_all_logs<R: DeserializeOwned>(
    client: &Client,
    route: &str,
    scope: &RealmArg,
) -> Result<Vec<R>, CliError> {
    let mut rows = Vec::new();
    for log in logs::all(client, scope).await? {
        let of_log: Vec<R> =
            client.get(&format!("{route}?name={}{}", query(&log.log), scope.query())).await?;
        rows.extend(of_log);
    }
    Ok(rows)
}

pub(super) async fn consume(client: &Client, args: &LogConsume) -> Result<(), CliError> {
    let program = args.exec.as_deref().map(|exec| Program::find(exec, &args.args)).transpose()?;
    let open = OpenConsumer {
        log: args.named.name.clone(),
        realm: args.named.scope.realm.clone(),
        consumer: args.consumer.clone(),
        timeout_ms: args.timeout.map(millis),
        retry_delay_ms: args.retry_delay.map(millis),
        attempts: args.attempts,
        from: args.from,
    };
    let consumer: Consumer = client.send(Method::POST, "/v1/logs/consumers", &open).await?;
    // Install the signal handlers before the first entry, so that no program outlives this process.
    let stop = signals::stop_or_stdout_closed();
    output::say(&format!("consuming {} as {} from offset {}", open.log, open.consumer, consumer.position));

    let worker = Worker { client, args, program, timeout: Duration::from_millis(consumer.timeout_ms) };
    let mut unreported = None;
    let outcome = tokio::select! {
        outcome = worker.work(&mut unreported) => outcome,
        outcome = stop => outcome,
    };
    for body in unreported.into_iter().flat_map(Unreported::into_requests) {
        // If this fails, the entries are redelivered after the consumer's timeout.
        let _: Result<Result<Value, _>, _> =
            timeout(EXIT_TIMEOUT, client.send(Method::POST, SETTLE_ROUTE, &body)).await;
    }
    outcome
}

/// A batch whose outcome the group does not know yet.
struct Unreported {
    settle: ConsumerSettle,
    /// Number of leading entries that were processed successfully.
    processed: usize,
}

impl Unreported {
    /// Returns the requests that acknowledge the processed entries and release the others.
    fn into_requests(mut self) -> impl Iterator<Item = ConsumerSettle> {
        let receipts = self.settle.receipts.split_off(self.processed);
        let failed = ConsumerSettle { done: false, receipts, ..self.settle.clone() };
        let done = ConsumerSettle { done: true, ..self.settle };
        [done, failed].into_iter().filter(|request| !request.receipts.is_empty())
    }
}

/// The state of one `log consume` command.
struct Worker<'a> {
    client: &'a Client,
    args: &'a LogConsume,
    program: Option<Program>,
    timeout: Duration,
}

impl Worker<'_> {
    /// Processes entries. `unreported` holds the outcome to report if this future fails or is dropped.
    async fn work(&self, unreported: &mut Option<Unreported>) -> Result<(), CliError> {
        let log = &self.args.named.name;
        let realm = &self.args.named.scope.realm;
        let consumer = &self.args.consumer;
        let batch_entries = if self.program.is_some() { 1 } else { BATCH_ENTRIES };
        let mut left = self.args.count.unwrap_or(usize::MAX);
        while left > 0 {
            let pull = ConsumerPull {
                log: log.clone(),
                realm: realm.clone(),
                consumer: consumer.clone(),
                max: Some(left.min(batch_entries)),
                wait_ms: Some(millis(POLL_WAIT)),
            };
            let mut batch: JobBatch = self.post("/v1/logs/consumers/pull", &pull).await?;
            if batch.missed > 0 {
                output::say(&format!("gap: {} deleted before processing", count(batch.missed, "entry")));
            }
            if batch.jobs.is_empty() {
                continue;
            }
            let settle = ConsumerSettle {
                log: pull.log,
                realm: pull.realm,
                consumer: pull.consumer,
                done: false,
                receipts: batch.jobs.iter().map(|job| job.receipt.clone()).collect(),
            };
            let Unreported { settle, processed } = unreported.insert(Unreported { settle, processed: 0 });
            let mut is_done = true;
            for job in &mut batch.jobs {
                if self.program.is_none() {
                    apply_to_entry(&mut job.entry);
                }
                is_done &= self.process(job).await?;
                *processed += usize::from(is_done);
            }
            settle.done = is_done;
            let _: Value = self.post(SETTLE_ROUTE, &*settle).await?;
            *unreported = None;
            left = left.saturating_sub(batch.jobs.len());
        }
        Ok(())
    }

    /// Prints an entry or runs the program on it, and returns whether that succeeded.
    async fn process(&self, job: &Job) -> Result<bool, CliError> {
        let offset = job.entry.offset;
        let Some(program) = &self.program else {
            output::next(job, || format!("{offset}  {}", logs::content(&job.entry)))?;
            return Ok(true);
        };
        let (payload, _) = job.entry.entry.to_bytes().map_err(CliError::broken)?;
        let message = job.entry.message.as_deref();
        let caller = Caller {
            id: message.map(|message| message.publisher.clone()).unwrap_or_default(),
            headers: message.map(|message| message.headers.clone()).unwrap_or_default(),
            variables: vec![
                ("MACULA_OFFSET", offset.to_string()),
                ("MACULA_ATTEMPT", job.receipt.attempt.to_string()),
                ("MACULA_TOPIC", message.map(|message| message.topic.clone()).unwrap_or_default()),
            ],
        };
        let input = BASE64.encode(&payload);
        let run = timeout(self.timeout, program.run(&input, &caller, None, None)).await;
        match run.unwrap_or_else(|_| Err(format!("killed after {:?}", self.timeout))) {
            Ok(stdout) => output::write(&stdout).map(|()| true),
            Err(cause) => {
                output::say(&format!("entry {offset}, attempt {}: {cause}", job.receipt.attempt));
                Ok(false)
            }
        }
    }

    /// Sends a request, and repeats it for as long as the group is unavailable.
    async fn post<A: DeserializeOwned>(&self, route: &str, body: &impl Serialize) -> Result<A, CliError> {
        loop {
            match self.client.send(Method::POST, route, body).await {
                Err(CliError::Node(error))
                    if matches!(error.code, ErrorCode::Timeout | ErrorCode::Unreachable) => {}
                answer => return answer,
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Row for Capture {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("log", self.log.clone()),
            ("pattern", spelled(&self.pattern)),
            ("node", names::short_or(&self.node, self.node_name.as_deref())),
            ("stored", self.stored.to_string()),
            ("missed", self.missed.to_string()),
        ]
    }
}

impl Row for Consumer {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("log", self.log.clone()),
            ("consumer", self.consumer.clone()),
            ("position", self.position.to_string()),
            ("lag", self.lag.to_string()),
            ("in flight", self.in_flight.to_string()),
            ("dead letters", self.dead_letters.to_string()),
            ("missed", self.missed.to_string()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captures_without_effect_are_recognized() {
        assert!(["$SYS.#", "$share.g.m.#"].iter().all(|it| ineffective(it).is_some()));
        assert!(["m.*.a", "m/+/a", "$SYS.broker.connection.#"].iter().all(|it| ineffective(it).is_none()));
    }
}
