//! Coordinates the nodes that have the same bridge, its partners.
//!
//! Every partner queues all outgoing messages, and offers a procedure that is named after the broker's session.
//! Once per round, it calls the others for their claims (see `election`) and their progress. A standby deletes the
//! messages that have been forwarded, so it can resume where the active node stopped.
//!
//! The partners do not share a queue group, because that would not keep the order of messages.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula::authorization::{Principal, Right};
use macula::data_dir::file::replace_own;
use macula::gateway::INTERNAL_PROCEDURE_PREFIX;
use macula::pubsub::Pattern;
use macula::pubsub::durable::{Span, SpanSet};
use macula::rpc::{CallError, RegisterOptions};
use macula::tasks::spawn_blocking;
use macula::{Call, CallRequest, Error, HandlerError, Member, Name, NodeId, Registration, Reply};
use macula_gateway_core::hash::hash;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::config::Bridge;
use super::election::{Activity, Claim, Election, Role, Round};
use crate::context::LinkContext;
use crate::progress::SharedProgress;

/// Pause between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Number of rounds between lookups of the partners, and between writes of the progress file.
const LOOKUP_ROUNDS: u64 = 10;
const SAVE_ROUNDS: u64 = 30;

/// Timeout for a call or a lookup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which a partner that does not answer counts as failed, even though it is still a member.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time after which a member that no longer offers the procedure is forgotten. A node that shuts down withdraws the
/// procedure before it leaves, and must remain a partner because it may return with a queue.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a starting node waits for its earlier partners to appear among the members.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Age of the oldest queued message at which a bridge has a backlog.
const BACKLOG_AGE: Duration = Duration::from_secs(5);

/// Maximum number of spans in a report, which must fit in a reply. The messages of further ones may be repeated.
const SPANS_MAX: usize = 8_192;

/// The failover task of a bridge.
pub(super) struct Failover {
    link: Arc<LinkContext>,
    procedure: Name,
    responder: Arc<Responder>,
    registration: Option<Registration>,
    election: Election,
    partners: BTreeMap<NodeId, Partner>,
    file: Option<PathBuf>,
    /// Hash of the content that was last written to `file`.
    saved_hash: u64,
}

/// The state from which the procedure answers.
struct Responder {
    /// See [`Revision::run`].
    run: u64,
    /// This node's outgoing patterns.
    patterns: Vec<String>,
    progress: Arc<SharedProgress>,
    claim: Mutex<Option<Claim>>,
    /// The nodes that have called since the last round.
    callers: Mutex<BTreeSet<NodeId>>,
    /// The claims that callers have sent. One counts once its caller has answered as a partner.
    rivals: Mutex<BTreeMap<NodeId, Claim>>,
}

#[derive(Default)]
struct Partner {
    revision: Revision,
    patterns: Vec<Pattern>,
    silent_since: Option<Instant>,
    withdrawn_since: Option<Instant>,
}

/// A version of a node's progress.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Revision {
    /// Random number that changes when the bridge restarts.
    run: u64,
    changes: u64,
}

/// The procedure's request.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The caller's claim. It may be withdrawn on receipt of the reply, but the winner must still learn of it.
    claim: Option<Claim>,
    /// The last revision that the caller has received.
    known: Revision,
}

/// The procedure's reply.
#[derive(Serialize, Deserialize)]
struct Report {
    claim: Option<Claim>,
    revision: Revision,
    /// The outgoing patterns, unless the caller has had a report from this run.
    patterns: Option<Vec<String>>,
    /// The spans that have changed since the caller's revision.
    forwarded: Vec<Span>,
    /// See [`SharedProgress::watermark`].
    #[serde(default)]
    watermark: u64,
}

/// The content of the progress file.
#[derive(Default, Serialize, Deserialize)]
struct SavedProgress {
    procedure: String,
    partners: Vec<[u8; 32]>,
    forwarded: SpanSet,
}

impl Failover {
    /// Restores the partners and the progress of an earlier run.
    pub(super) fn open(bridge: &Bridge, link: Arc<LinkContext>, progress: Arc<SharedProgress>) -> Self {
        let user = bridge.user.as_deref().unwrap_or_default();
        let client_id = bridge.client_id.as_deref().unwrap_or_default();
        let session = [bridge.name.as_str(), &bridge.url(), user, client_id].join("\0");
        let procedure = format!("{INTERNAL_PROCEDURE_PREFIX}bridge.{:016x}", hash(&[session.as_bytes()]));
        let file = link
            .hub
            .node
            .operator()
            .data_dir()
            .map(|data| data.join(format!("links/{}.progress", link.name)));
        let saved: Option<SavedProgress> =
            file.as_ref().and_then(|file| serde_json::from_slice(&fs::read(file).ok()?).ok());
        let saved = saved.filter(|saved| saved.procedure == procedure).unwrap_or_default();
        *progress.forwarded.lock() = saved.forwarded;
        *progress.patterns.lock() = link.scope.sent.iter().cloned().collect();
        let patterns = link.scope.sent.iter().map(|pattern| pattern.as_str().to_owned()).collect();
        Self {
            link,
            procedure: procedure.parse().expect("the procedure name is valid"),
            responder: Arc::new(Responder {
                run: rand::random(),
                patterns,
                progress,
                claim: Mutex::default(),
                callers: Mutex::default(),
                rivals: Mutex::default(),
            }),
            registration: None,
            election: Election::default(),
            partners: saved
                .partners
                .into_iter()
                .map(|id| (NodeId::from_bytes(id), Partner::default()))
                .collect(),
            file,
            saved_hash: 0,
        }
    }

    /// Keeps `role` current. `is_unreachable` says whether the last attempt to connect to the broker has failed.
    pub(super) async fn run(mut self, role: &watch::Sender<Role>, is_unreachable: &AtomicBool) -> Infallible {
        let node = self.link.hub.node.clone();
        let started = Instant::now();
        let mut rounds = 0_u64;
        loop {
            let partners = self.partners.len();
            self.register().await;
            let is_undecided = *role.borrow() == Role::Undecided;
            self.find_partners(is_undecided || rounds.is_multiple_of(LOOKUP_ROUNDS)).await;
            let round = self.exchange(started.elapsed() < REJOIN_TIMEOUT).await;
            // A node that is leaving loses its members, which is no reason to take over.
            if node.operator().is_shutting_down() {
                self.save().await;
                std::future::pending::<()>().await;
            }
            let decided = self.election.decide(node.node_id(), round);
            let activity = if is_unreachable.load(Relaxed) { Activity::Unreachable } else { self.activity() };
            *self.responder.claim.lock() = self.election.term.map(|term| Claim { term, activity });
            role.send_if_modified(|role| std::mem::replace(role, decided) != decided);
            self.responder.progress.exchanged.notify_one();
            if decided == Role::Active {
                self.forget_absent_partners();
            }
            rounds += 1;
            if rounds.is_multiple_of(SAVE_ROUNDS) || self.partners.len() != partners {
                self.save().await;
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Offers the procedure if necessary, and reports a policy that prevents failover.
    async fn register(&mut self) {
        let LinkContext { hub, realm, status, .. } = &*self.link;
        let me = Principal::Node(hub.node.node_id());
        let allows = |right| hub.node.operator().allows(&me, realm, right, self.procedure.as_str());
        let is_allowed = allows(Right::Register) && allows(Right::Call);
        status.set_failover_forbidden(!is_allowed);
        if !is_allowed {
            self.registration = None;
        } else if self.registration.is_none() {
            let responder = self.responder.clone();
            let handler = move |call: Call| std::future::ready(responder.answer(&call));
            let registering = hub.node.register_in(
                realm.clone(),
                self.procedure.as_str(),
                RegisterOptions::default(),
                handler,
            );
            match registering.await {
                Ok(registration) => self.registration = Some(registration),
                Err(error) => tracing::debug!(%error, "could not register a bridge for failover; retrying"),
            }
        }
    }

    async fn find_partners(&mut self, uses_directory: bool) {
        let node = &self.link.hub.node;
        let mut found = std::mem::take(&mut *self.responder.callers.lock());
        if uses_directory && node.members().len() > 1 {
            let lookup = node.operator().providers_in(self.link.realm.clone(), self.procedure.as_str());
            if let Ok(Ok(providers)) = timeout(REQUEST_TIMEOUT, lookup).await {
                found.extend(providers.iter().map(|provider| provider.contact.id));
            }
        }
        for id in found {
            self.partners.entry(id).or_default();
        }
        self.partners.remove(&node.node_id());
    }

    /// Collects the reports of the partners that are members, and merges their progress.
    async fn exchange(&mut self, awaits_absent: bool) -> Round {
        let members = self.members();
        let present: Vec<NodeId> = self.partners.keys().copied().filter(|id| members.contains(id)).collect();
        let mut is_incomplete = awaits_absent && present.len() < self.partners.len();
        let replies = join_all(present.iter().map(|id| self.call(*id))).await;
        let progress = &self.responder.progress;
        let mut claims = Vec::new();
        for (id, reply) in present.into_iter().zip(replies) {
            let partner = self.partners.entry(id).or_default();
            if let Err(Error::Call(CallError::UnknownProcedure { .. } | CallError::Forbidden { .. })) = reply
            {
                if partner.withdrawn_since.get_or_insert_with(Instant::now).elapsed() >= WITHDRAWAL_TIMEOUT {
                    self.partners.remove(&id);
                    self.responder.rivals.lock().remove(&id);
                }
                continue;
            }
            if let Some(report) =
                reply.ok().and_then(|reply| serde_json::from_slice::<Report>(&reply.payload).ok())
            {
                let patterns = match report.patterns {
                    Some(patterns) => patterns.iter().filter_map(|pattern| pattern.parse().ok()).collect(),
                    None => std::mem::take(&mut partner.patterns),
                };
                *partner = Partner { revision: report.revision, patterns, ..Partner::default() };
                progress.forwarded.lock().merge(report.forwarded);
                progress.watermark.fetch_max(report.watermark, Relaxed);
                claims.extend(report.claim.map(|claim| (id, claim)));
                claims.extend(self.responder.rivals.lock().remove_entry(&id));
            } else {
                is_incomplete |=
                    partner.silent_since.get_or_insert_with(Instant::now).elapsed() < SILENCE_TIMEOUT;
            }
        }
        let theirs = self.partners.values().flat_map(|partner| &partner.patterns);
        *progress.patterns.lock() = self.link.scope.sent.iter().chain(theirs).cloned().collect();
        let rival = claims.into_iter().max_by_key(|(id, claim)| (claim.term, *id));
        Round { rival, is_incomplete, oldest: *progress.oldest.lock() }
    }

    async fn call(&self, partner: NodeId) -> Result<Reply, Error> {
        let request =
            Request { claim: *self.responder.claim.lock(), known: self.partners[&partner].revision };
        let payload = serde_json::to_vec(&request).expect("there are no maps");
        let request = CallRequest::new(self.procedure.clone()).realm(self.link.realm.clone()).to(partner);
        self.link.hub.node.call_with(request.payload(Bytes::from(payload)).timeout(REQUEST_TIMEOUT)).await
    }

    fn members(&self) -> BTreeSet<NodeId> {
        self.link.hub.node.members().iter().map(Member::id).collect_tree()
    }

    fn activity(&self) -> Activity {
        let LinkContext { hub, realm, name, status, .. } = &*self.link;
        let age = hub.node.operator().local_backlog(realm, name).and_then(|backlog| backlog.age);
        if status.is_up() && age.is_none_or(|age| age < BACKLOG_AGE) {
            Activity::Current
        } else {
            Activity::Busy
        }
    }

    /// Forgets the absent partners that have no queue.
    fn forget_absent_partners(&mut self) {
        let members = self.members();
        if self.partners.keys().all(|id| members.contains(id)) {
            return;
        }
        let LinkContext { hub, realm, name, .. } = &*self.link;
        let mut backlogs = hub.node.operator().backlogs();
        backlogs.retain(|backlog| backlog.realm == *realm && backlog.name == *name);
        self.partners
            .retain(|id, _| members.contains(id) || backlogs.iter().any(|backlog| backlog.owner == *id));
    }

    async fn save(&mut self) {
        if let Some((file, content)) = self.take_unsaved() {
            let _ = spawn_blocking(move || write(&file, &content)).await;
        }
    }

    /// Returns the progress file and its new content, if that has changed since the last call.
    fn take_unsaved(&mut self) -> Option<(PathBuf, Vec<u8>)> {
        let file = self.file.clone()?;
        let saved = SavedProgress {
            procedure: self.procedure.as_str().into(),
            partners: self.partners.keys().map(|id| *id.as_bytes()).collect(),
            forwarded: self.responder.progress.forwarded.lock().clone(),
        };
        let content = serde_json::to_vec(&saved).expect("there are no maps");
        let content_hash = hash(&[&content]);
        (std::mem::replace(&mut self.saved_hash, content_hash) != content_hash).then_some((file, content))
    }
}

impl Drop for Failover {
    fn drop(&mut self) {
        if let Some((file, content)) = self.take_unsaved() {
            write(&file, &content);
        }
    }
}

impl Responder {
    fn answer(&self, call: &Call) -> Result<Reply, HandlerError> {
        let Request { claim, known } =
            serde_json::from_slice(&call.payload).map_err(|error| HandlerError::new(error.to_string()))?;
        self.callers.lock().insert(call.caller);
        self.rivals.lock().extend(claim.map(|claim| (call.caller, claim)));
        let since = if known.run == self.run { known.changes } else { 0 };
        let forwarded = self.progress.forwarded.lock();
        let report = Report {
            watermark: self.progress.watermark.load(Relaxed),
            claim: *self.claim.lock(),
            revision: Revision { run: self.run, changes: forwarded.changes() },
            patterns: (known.run != self.run).then(|| self.patterns.clone()),
            forwarded: forwarded.changed_since(since).take(SPANS_MAX).collect(),
        };
        Ok(Reply::new(serde_json::to_vec(&report).expect("there are no maps")))
    }
}

fn write(file: &Path, content: &[u8]) {
    // Ignore errors: the directory usually exists already, and any other failure also fails the write below.
    let _ = file.parent().map(fs::create_dir);
    if let Err(error) = replace_own(file, content) {
        tracing::debug!(%error, path = %file.display(), "could not write a bridge's progress");
    }
}
