//! Drives a server's [`WillTable`], and stores it with one file for each site.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use macula::authorization::{Principal, Right};
use macula::data_dir::file::{load_or_quarantine, replace_own};
use macula::membership::{Event, EventError, MemberState};
use macula::pubsub::durable::DropReason;
use macula::tasks::spawn_blocking;
use macula::{Call, HandlerError, Member, NodeId, Reply};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::publish::{Ingress, publish_as};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::message::{ExportedWill, REPORT_DELAY, ServerRequest, WillUpdate, call};
use super::table::{Job, Review, Task, WillTable};
use crate::session::host::Host;
use crate::session::wills::LOSS_NAME;

/// Name of the directory within the data directory.
const DIRECTORY: &str = "site-wills";

const FILE_BYTES_MAX: u64 = 32 << 20;

/// Minimum interval between reviews, and the interval between checks of the backlogs that precede a report.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maximum time for which a report waits for backlogs.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(30);

struct WillServer {
    host: Arc<Host>,
    directory: Option<PathBuf>,
    table: Mutex<WillTable>,
    changed: Notify,
}

/// Starts keeping the wills of sites, if `fleet.wills` is set. Blocks on disk I/O.
pub(in crate::session) fn serve_wills(host: &Arc<Host>) {
    let operator = host.node().operator();
    if !operator.config().fleet.wills {
        return;
    }
    if operator.scope().is_some() {
        return tracing::warn!("`fleet.wills` has no effect on a node with a scope: set it at the server");
    }
    let directory = operator.data_dir().map(|path| path.join(DIRECTORY));
    let mut table = WillTable::new(Instant::now());
    if let Some(Ok(mut entries)) = directory.as_ref().map(fs::read_dir) {
        while let Some(Ok(entry)) = entries.next() {
            let path = entry.path();
            if path.extension().is_some_and(|it| it == "json")
                && let Some(site) = load_or_quarantine(&path, "a site's wills", FILE_BYTES_MAX, |it| {
                    serde_json::from_slice(it)
                })
            {
                table.restore(site);
            }
        }
    }
    let server = WillServer { host: host.clone(), directory, table: table.into(), changed: Notify::new() };
    host.spawn_until_closed(boxed(Arc::new(server).run()));
}

impl WillServer {
    async fn run(self: Arc<Self>) {
        let node = self.host.node();
        let server = self.clone();
        let answer = move |call: Call| boxed(std::future::ready(server.answer(&call)));
        let _registration = match node.operator().proxy().serve_wills(Box::new(answer)) {
            Ok(registration) => registration,
            Err(error) => return tracing::warn!(%error, "cannot keep the wills of sites"),
        };
        let mut events = node.member_events();
        loop {
            let Review { files, jobs, expired_wills, mut deadline } = self.review();
            if expired_wills > 0 {
                tracing::warn!(
                    wills = expired_wills,
                    "a new board has not taken the wills of the one that it replaces"
                );
                node.operator().record_loss(LOSS_NAME, DropReason::Expired, expired_wills);
            }
            // A will survives a crash, so the need to report it is persisted first.
            if !self.save(files).await {
                let retry = Instant::now() + RETRY_DELAY;
                deadline = Some(deadline.unwrap_or(retry).min(retry));
            }
            for job in jobs {
                self.host.spawn_until_closed(boxed(self.clone().carry_out(job)));
            }
            let earliest = Instant::now() + REVIEW_INTERVAL;
            loop {
                tokio::select! {
                    biased;
                    () = sleep_until(deadline.unwrap_or(earliest)), if deadline.is_some() => break,
                    event = events.recv() => match event {
                        Ok(Event::Left(member)) => self.table.lock().on_left(&member.id()),
                        Err(EventError::Closed) => return,
                        _ => {}
                    },
                    () = self.changed.notified() => {}
                }
                deadline = Some(earliest);
            }
        }
    }

    fn answer(&self, call: &Call) -> Result<Reply, HandlerError> {
        let update: WillUpdate =
            serde_json::from_slice(&call.payload).map_err(|error| HandlerError::new(error.to_string()))?;
        // A node cannot suppress the wills of a certified scope by claiming its prefix.
        let certified = self.host.node().operator().mesh().scope_of(&call.caller).unwrap_or_default();
        let site = hash(&[certified.as_bytes(), &[0], update.scope.as_bytes()]);
        let checksum = self.table.lock().update(site, call.caller, update).map_err(HandlerError::new)?;
        self.changed.notify_one();
        Ok(Reply::new(checksum.map_or_else(|| "null".to_owned(), |sum| sum.to_string())))
    }

    fn review(&self) -> Review {
        let node = self.host.node();
        let operator = node.operator();
        // A node that is leaving loses its members, which must not count as their outage.
        if operator.is_shutting_down() || operator.has_left() {
            return Review::default();
        }
        let members = node.members();
        let present: BTreeSet<NodeId> = members.iter().map(Member::id).collect();
        let answers = |it: &Member| {
            it.id() != node.node_id() && it.state == MemberState::Alive && !operator.is_silent(&it.id())
        };
        let is_alone = !members.iter().any(answers);
        let mut table = self.table.lock();
        table.retire(Instant::now(), &|id| !present.contains(id) && operator.mesh().is_retired(id));
        table.review(Instant::now(), &|id| present.contains(id), is_alone)
    }

    /// Writes or deletes the files of sites, and returns whether that has succeeded.
    async fn save(self: &Arc<Self>, files: Vec<(u64, Option<Vec<u8>>)>) -> bool {
        let Some(directory) = self.directory.clone().filter(|_| !files.is_empty()) else { return true };
        let server = self.clone();
        let write_all = move || {
            let mut failure = None;
            for (site, content) in files {
                if let Err(error) = write(&directory, site, content.as_deref()) {
                    server.table.lock().on_write_failed(site);
                    failure = Some(error);
                }
            }
            failure.inspect(|error| tracing::warn!(%error, "could not save the wills of a site")).is_none()
        };
        spawn_blocking(write_all).await.unwrap_or(false)
    }

    async fn carry_out(self: Arc<Self>, job: Job) {
        let has_succeeded = match &job.task {
            Task::Publish(wills) => {
                tracing::info!(gateway = %job.gateway.short(), wills = wills.len(), "publishing a site's wills");
                let publishing = wills.iter().map(|will| boxed(self.publish(job.gateway, will)));
                !join_all(publishing).await.contains(&false)
            }
            Task::Report(topics) => self.report(job.gateway, topics).await,
            Task::HandOver(wills) | Task::PassInherited(wills) => {
                let request = serde_json::to_vec(&ServerRequest::Inherit { inherited: wills.clone() });
                call(self.host.node(), job.gateway, request.unwrap_or_default()).await.is_some()
            }
        };
        self.table.lock().finish(&job, has_succeeded, Instant::now());
        self.changed.notify_one();
    }

    /// Publishes a will if its gateway could do so now. Returns `false` if it has to be retried.
    async fn publish(&self, gateway: NodeId, exported: &ExportedWill) -> bool {
        let node = self.host.node();
        let lose = |reason, cause: &str| {
            tracing::warn!(gateway = %gateway.short(), cause, "could not publish a site's will");
            node.operator().record_loss(LOSS_NAME, reason, 1);
            true
        };
        let Some(mut message) = exported.message() else {
            return lose(DropReason::Rejected, "it is malformed");
        };
        let topic = &message.topic;
        if !node.operator().allows(&Principal::Node(gateway), &node.realm(), Right::Publish, topic.as_str()) {
            return lose(DropReason::Forbidden, &format!("the site may not publish on `{topic}`"));
        }
        let ingress = Ingress::Mqtt(self.host.replication().publishing(topic));
        // The server signs a retained will, so the site's share of the state does not limit it.
        let reservation = self.host.reserve_retained(&format!("node:{gateway}").into(), &message);
        message.retain &= reservation.is_ok();
        match publish_as(node, None, message, ingress).await {
            Ok(_) => true,
            Err(error) if error.is_temporary() || error.is_storage_failure() => {
                tracing::warn!(gateway = %gateway.short(), %error, "could not publish a site's will; retrying");
                false
            }
            Err(error) => lose(DropReason::Rejected, &error.to_string()),
        }
    }

    /// Tells a gateway about its published wills. Returns whether it has corrected the statuses.
    async fn report(&self, gateway: NodeId, topics: &[String]) -> bool {
        let node = self.host.node();
        let begun = Instant::now();
        // A will that is still in a backlog would arrive after the correction.
        while begun.elapsed() < BACKLOG_TIMEOUT
            && node
                .operator()
                .backlogs()
                .iter()
                .any(|it| it.is_active && !it.is_local && it.messages > 0 && it.age >= Some(begun.elapsed()))
        {
            sleep(REVIEW_INTERVAL).await;
        }
        sleep(REPORT_DELAY).await;
        call(node, gateway, serde_json::to_vec(topics).unwrap_or_default()).await.is_some()
    }
}

fn write(directory: &Path, site: u64, content: Option<&[u8]>) -> io::Result<()> {
    let path = directory.join(format!("{site:016x}.json"));
    match content {
        Some(content) => fs::create_dir_all(directory).and_then(|()| replace_own(&path, content)),
        None if path.exists() => fs::remove_file(path),
        None => Ok(()),
    }
}
