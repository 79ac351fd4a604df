//! Handlers for consensus groups, elections, locks and logs.

use std::str::FromStr;
use std::time::Duration;

use macula::authorization::Right;
use macula::coordination::{
    CoordinationError, ElectionView, FencingToken, GroupLineage, Leader, LockGuard, LockMode, LogOffset,
    RealmStatus, Refusal, Retention, RivalGroup, VoterId,
};
use macula::error::NameError;
use macula::pubsub::spelling::Spelling;
use macula::{Error, Node, NodeId, Realm};
use macula_http::RequiredRight;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, LINES_MAX, LineSender, Stream, done, json, lines, send};
use crate::api::latest::TailLine;
use crate::api::{self, ElectionEvent, ErrorCode, LockEvent};
use crate::failure::Failure;
use crate::input::{Body, Query};
use crate::request::{Request, millis};

/// Default timeout for acquiring a lock.
const LOCK_WAIT: Duration = Duration::from_secs(3_600);

/// Delay before a tail retries while its group is unavailable.
const TAIL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Deserialize, JsonSchema)]
pub(crate) struct GroupsQuery {
    /// Whether to ask each leader which voters are responding. This can take a second.
    #[serde(default)]
    ask: bool,
}

pub(crate) async fn groups(
    request: Request,
    Query(GroupsQuery { ask }): Query<GroupsQuery>,
) -> Document<Vec<api::Group>> {
    let node = &request.node;
    let groups = if ask { node.operator().refresh_groups().await? } else { node.operator().groups() };
    json(groups.iter().map(|status| group(node, status)).collect())
}

pub(crate) fn group(node: &Node, status: &RealmStatus) -> api::Group {
    let member = status.member.as_ref();
    let role = match member {
        Some(member) if status.leader == Some(member.me) => "leader",
        Some(member) if member.voters.contains(&member.me) => "voter",
        Some(_) => "learner",
        None => "client",
    };
    let at_rest = node.operator().inactive_group_status(&status.realm);
    let log_status = member.or(at_rest.as_ref());
    api::Group {
        realm: status.realm.to_string(),
        group: status.group.map(|group| group.to_string()),
        leader: status.leader.map(|leader| leader.node.to_string()),
        voters: nodes(&status.voters),
        silent: nodes(&status.silent),
        has_majority: status.group.is_some() && status.has_majority(),
        learners: member.map(|member| nodes(&member.learners)).unwrap_or_default(),
        role: role.into(),
        term: member.map(|member| member.term),
        last: log_status.and_then(|log_status| log_status.last),
        applied: log_status.and_then(|log_status| log_status.applied),
        foreign: status.foreign.map(|RivalGroup { group, node, kinship }| api::Foreign {
            group: group.to_string(),
            node: node.to_string(),
            kinship: match kinship {
                GroupLineage::Stranger => "stranger".into(),
                GroupLineage::Older => "older".into(),
                GroupLineage::Newer => "newer".into(),
            },
        }),
        recovering: status.recovering,
        grants_in_ms: status.grants_in.map(millis),
        stopped: member.and_then(|member| member.stopped.clone()),
        unkept: node.operator().group_warning(status),
        has_part: Some(node.operator().has_group_copy(&status.realm)),
    }
}

fn nodes<'a>(members: impl IntoIterator<Item = &'a VoterId>) -> Vec<String> {
    members.into_iter().map(|member| member.node.to_string()).collect()
}

pub(crate) async fn manage(request: Request, Body(params): Body<api::Manage>) -> Document<()> {
    let realm = request.realm(params.realm.as_deref())?;
    let id = |text: &str| text.parse::<NodeId>().map_err(Failure::invalid);
    let change = match (&params.add, &params.remove, params.transfer.as_deref()) {
        (Some(node), None, None) => macula::coordination::Manage::Add(id(node)?),
        (None, Some(node), None) => macula::coordination::Manage::Remove(id(node)?),
        (None, None, Some("any")) => macula::coordination::Manage::Transfer(None),
        (None, None, Some(node)) => macula::coordination::Manage::Transfer(Some(id(node)?)),
        _ => return Err(Failure::invalid("exactly one of `add`, `remove` and `transfer` is needed")),
    };
    request.node.operator().manage_group(realm, change).await?;
    done()
}

pub(crate) async fn abandon(
    request: Request,
    Body(api::InRealm { realm }): Body<api::InRealm>,
) -> Document<api::Abandoned> {
    let group = request.node.operator().abandon_group(request.realm(realm.as_deref())?).await?;
    json(api::Abandoned { group: group.to_string() })
}

pub(crate) async fn recover(
    request: Request,
    Body(api::Recover { realm, force }): Body<api::Recover>,
) -> Document<api::Recovered> {
    let recovered = request.node.operator().recover_group(request.realm(realm.as_deref())?, force).await?;
    json(api::Recovered {
        replaced: recovered.replaced.to_string(),
        group: recovered.group.to_string(),
        epoch: recovered.epoch.0,
        last: recovered.last,
        uncertain: recovered.uncertain,
        lost: nodes(&recovered.lost),
    })
}

/// Identifies an election or a log.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "NameInRealm")]
pub(crate) struct Named {
    /// Name of the election or log.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

/// Query of `GET /v1/elections/campaign`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Candidacy {
    /// Election name.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// The value shown to observers while this candidate is the leader.
    #[serde(default)]
    value: String,
}

/// Query of `GET /v1/logs/read` and `GET /v1/logs/tail`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct LogQuery {
    /// Log name.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// The first offset to read.
    #[serde(default)]
    from: u64,
}

fn election(request: &Request, name: &str, realm: Option<&str>) -> Result<macula::Election, Failure> {
    Ok(request.node.election_in(request.realm(realm)?, name)?)
}

pub(crate) fn log(request: &Request, name: &str, realm: Option<&str>) -> Result<macula::Log, Failure> {
    Ok(request.node.log_in(request.realm(realm)?, name)?)
}

/// Pagination parameters of a list.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Page {
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// The last name of the previous page. Omit it for the first page.
    after: Option<String>,
}

impl Page {
    fn read<N: FromStr<Err = NameError>>(&self, request: &Request) -> Result<(Realm, Option<N>), Failure> {
        let after = self.after.as_deref().map(str::parse).transpose().map_err(Error::Name)?;
        Ok((request.realm(self.realm.as_deref())?, after))
    }
}

pub(crate) async fn elections(request: Request, Query(page): Query<Page>) -> Document<Vec<api::Election>> {
    let (realm, after) = page.read(&request)?;
    let found = request.node.operator().elections(realm, after).await?;
    json(found.into_iter().map(api::Election::from).collect())
}

impl From<macula::coordination::ElectionInfo> for api::Election {
    fn from(info: macula::coordination::ElectionInfo) -> Self {
        Self {
            election: info.election.to_string(),
            leader: info.leader.owner.to_string(),
            value: api::Payload::show(&info.leader.value, ""),
            token: info.leader.token.to_string(),
            waiting: info.waiting,
        }
    }
}

/// Converts an election view to an event for the client.
fn view(view: &ElectionView, valid: Duration, me: NodeId) -> ElectionEvent {
    // An elected node whose lease is no longer valid does not know the current leader.
    let leader = view.leader.as_ref().filter(|leader| view.is_leader || leader.owner != me);
    let shown = |leader: &Leader| api::Payload::show(&leader.value, "");
    ElectionEvent::View(api::ElectionView {
        is_leader: view.is_leader,
        leader: leader.map(|leader| leader.owner.to_string()),
        value: leader.map(shown),
        token: leader.map(|leader| leader.token.to_string()),
        valid_ms: view.is_leader.then(|| millis(valid)),
    })
}

pub(crate) async fn observe(
    request: Request,
    Query(Named { name, realm }): Query<Named>,
) -> Stream<ElectionEvent> {
    let election = election(&request, &name, realm.as_deref())?;
    // Fetch the leader first, so that the first line is not an empty initial view.
    election.get_leader().await?;
    let me = request.node.node_id();
    request.stream(LINES_MAX, |lines| async move { stream_views(&election, &lines, me).await })
}

/// Streams each view. While this node leads, repeats the view after a quarter of the remaining lease.
async fn stream_views(
    election: &macula::Election,
    lines: &LineSender<ElectionEvent>,
    me: NodeId,
) -> Option<()> {
    let mut changes = election.changes();
    let mut valid = Duration::ZERO;
    loop {
        let next = tokio::select! {
            next = changes.next() => next,
            () = tokio::time::sleep(valid / 4), if !valid.is_zero() => election.view(),
        };
        valid = election.valid_for();
        send(lines, &view(&next, valid, me)).await?;
    }
}

/// Campaigns until the client disconnects.
pub(crate) async fn campaign(
    request: Request,
    Query(Candidacy { name, realm, value }): Query<Candidacy>,
) -> Stream<ElectionEvent> {
    let election = election(&request, &name, realm.as_deref())?;
    if election.is_candidate() {
        return Err(Failure::new(ErrorCode::Conflict, "this node is already a candidate in that election")
            .hint(Some("`election observe` shows the leader; `election resign` ends the candidacy")));
    }
    let right = RequiredRight::new(&request.node, &request.realm(realm.as_deref())?, Right::Elect, &name);
    let (lines, response) = lines(LINES_MAX);
    let me = request.node.node_id();
    let down = request.node.closed();
    tokio::spawn(boxed(async move {
        let error = election.campaign(value).await.err();
        let error = error.map(|error| Failure::from(error).with_names(&request.node).into_info());
        let is_candidate = error.is_none() || election.is_candidate();
        if let Some(error) = error {
            let event = if is_candidate { ElectionEvent::Waits(error) } else { ElectionEvent::Failed(error) };
            let _ = send(&lines, &event).await;
        }
        if is_candidate {
            tokio::select! {
                biased;
                () = election.resigned() => {
                    // A node that stops ends the stream without an event, which the client reports as a failure.
                    if !down.is_cancelled() {
                        let _ = send(&lines, &ElectionEvent::Resigned).await;
                    }
                    // Do not resign again: a new candidacy would belong to another client.
                    return;
                }
                _ = right.guard(&lines, stream_views(&election, &lines, me)) => {}
                () = lines.closed() => {}
            }
        }
        if let Err(error) = election.resign().await {
            tracing::debug!(%error, "could not resign; the candidacy ends with the node's session");
        }
    }));
    Ok(response)
}

pub(crate) async fn resign(
    request: Request,
    Body(Named { name, realm }): Body<Named>,
) -> Document<api::Resigned> {
    let election = election(&request, &name, realm.as_deref())?;
    let was_candidate = election.is_candidate();
    election.resign().await?;
    json(api::Resigned { was_candidate })
}

pub(crate) async fn locks(request: Request, Query(page): Query<Page>) -> Document<Vec<api::Lock>> {
    let (realm, after) = page.read(&request)?;
    let found = request.node.operator().locks(realm, after).await?;
    json(found.into_iter().map(api::Lock::from).collect())
}

impl From<macula::coordination::LockInfo> for api::Lock {
    fn from(info: macula::coordination::LockInfo) -> Self {
        Self {
            lock: info.lock.to_string(),
            mode: match info.mode {
                LockMode::Exclusive => "exclusive".into(),
                LockMode::Shared => "shared".into(),
            },
            holder: info.owner.to_string(),
            holders: info.holders,
            waiting: info.waiting,
        }
    }
}

/// Query of `GET /v1/locks/hold`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct LockQuery {
    /// Lock name.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Whether to acquire the lock in shared mode.
    #[serde(default)]
    shared: bool,
    /// Timeout in milliseconds, or 0 to fail immediately if the lock is taken. Defaults to one hour.
    wait_ms: Option<u64>,
}

/// Holds a lock until the client disconnects.
pub(crate) async fn hold(request: Request, Query(params): Query<LockQuery>) -> Stream<LockEvent> {
    let lock = request.node.lock_in(request.realm(params.realm.as_deref())?, &params.name)?;
    let (lines, response) = lines(LINES_MAX);
    tokio::spawn(boxed(async move {
        let wait = params.wait_ms.map_or(LOCK_WAIT, Duration::from_millis);
        let acquiring = match (wait.is_zero(), params.shared) {
            (true, true) => lock.try_lock(LockMode::Shared),
            (true, false) => lock.try_lock(LockMode::Exclusive),
            (false, true) => lock.acquire_shared(wait),
            (false, false) => lock.acquire(wait),
        };
        let acquired = tokio::select! {
            acquired = acquiring => acquired,
            () = lines.closed() => return,
        };
        match acquired {
            Ok(guard) => hold_lock(&request.node, guard, lines).await,
            Err(error) => {
                let failed = Failure::from(error).with_names(&request.node).into_info();
                let _ = send(&lines, &LockEvent::Failed(failed)).await;
            }
        }
    }));
    Ok(response)
}

async fn hold_lock(node: &Node, guard: LockGuard, lines: LineSender<LockEvent>) {
    while guard.is_held() {
        let valid = guard.valid_for();
        let held = LockEvent::Held { token: guard.token().to_string(), valid_ms: millis(valid) };
        if send(&lines, &held).await.is_none() {
            break;
        }
        tokio::select! {
            () = guard.lost() => {}
            () = lines.closed() => break,
            () = tokio::time::sleep(valid / 4) => {}
        }
    }
    // During shutdown the stream just ends, which also tells the client that the lock is lost.
    if !guard.is_held() && !node.operator().is_shutting_down() {
        let _ = send(&lines, &LockEvent::Lost).await;
    }
    drop(lines);
    if let Err(error) = guard.release().await {
        tracing::debug!(%error, "could not release a lock; it will be released when the node's session ends");
    }
}

pub(crate) async fn append(request: Request, Body(params): Body<api::Append>) -> Document<api::Appended> {
    append_as(&request, &params, None).await
}

/// Appends with a fencing token. This is a separate route because older nodes would ignore a token field and
/// append anyway.
pub(crate) async fn append_fenced(
    request: Request,
    Body(api::AppendFenced { append, token }): Body<api::AppendFenced>,
) -> Document<api::Appended> {
    let token = token.trim().parse::<FencingToken>().map_err(Failure::invalid)?;
    append_as(&request, &append, Some(token)).await
}

async fn append_as(
    request: &Request,
    params: &api::Append,
    token: Option<FencingToken>,
) -> Document<api::Appended> {
    let log = request.node.log_in(request.realm(params.realm.as_deref())?, &params.log)?;
    let bytes = |entry: &api::Payload| entry.to_bytes().map(|(bytes, _)| bytes).map_err(Failure::invalid);
    let entries = params.entries.iter().map(bytes).collect::<Result<Vec<_>, _>>()?;
    let count = entries.len();
    let first = match token {
        Some(token) => log.append_all_fenced(token, entries).await?,
        None => log.append_all(entries).await?,
    };
    json(api::Appended { first: first.0, count })
}

/// Converts a [`Retention`], in which `u64::MAX` means no limit.
fn limits(retention: Retention) -> api::LogLimits {
    let limit = |bound: u64| Some(bound).filter(|bound| *bound < u64::MAX);
    api::LogLimits {
        entries: limit(retention.entries),
        bytes: limit(retention.bytes),
        age_ms: retention.age.map(millis),
    }
}

/// Updates the limits in the request and leaves the others unchanged.
pub(crate) async fn retain(request: Request, Body(params): Body<api::RetainLog>) -> Document<api::RetainLog> {
    let log = request.node.log_in(request.realm(params.realm.as_deref())?, &params.name)?;
    let before = log.info().await?.map(|info| info.retention).unwrap_or_default();
    let bound = |limit: Option<u64>, before| match limit {
        Some(0) => u64::MAX,
        limit => limit.unwrap_or(before),
    };
    let retention = Retention {
        entries: bound(params.entries, before.entries),
        bytes: bound(params.bytes, before.bytes),
        age: match params.age_ms {
            Some(0) => None,
            Some(age) => Some(Duration::from_millis(age)),
            None => before.age,
        },
    };
    log.retain(retention).await?;
    request.shared.history.wake();
    let api::LogLimits { entries, bytes, age_ms } = limits(retention);
    json(api::RetainLog { entries, bytes, age_ms, ..params })
}

pub(crate) async fn delete_log(request: Request, Body(Named { name, realm }): Body<Named>) -> Document<()> {
    let log = log(&request, &name, realm.as_deref())?;
    // Deletion is idempotent so that it can be retried, so the group does not report a missing log.
    if log.info().await?.is_none() {
        return Err(Error::Coordination(Refusal::LogUnknown.into()).into());
    }
    log.delete().await?;
    done()
}

pub(crate) async fn logs(request: Request, Query(page): Query<Page>) -> Document<Vec<api::Log>> {
    let (realm, after) = page.read(&request)?;
    let found = request.node.operator().logs(realm, after).await?;
    json(found.into_iter().map(api::Log::from).collect())
}

impl From<macula::coordination::LogInfo> for api::Log {
    fn from(info: macula::coordination::LogInfo) -> Self {
        Self {
            log: info.log.to_string(),
            first: info.first.0,
            next: info.next.0,
            bytes: info.bytes,
            retention: limits(info.retention),
        }
    }
}

pub(crate) fn entry(entry: &macula::coordination::LogEntry, spelling: Spelling) -> api::latest::LogEntry {
    let offset = entry.offset.0;
    let at_ms = entry.stamp.0;
    let Some(message) = entry.message() else {
        return api::latest::LogEntry {
            offset,
            at_ms,
            message: None,
            entry: api::Payload::show(&entry.entry, ""),
        };
    };
    let payload = api::Payload::show(&message.payload, &message.content_type);
    let headers = message.headers.into_iter();
    let message = api::latest::CapturedMessage {
        topic: spelling.apply(message.topic.as_str()).into_owned(),
        publisher: message.publisher.to_string(),
        content_type: message.content_type,
        time: message.time.into(),
        headers: headers
            .map(|(name, value)| (name, String::from_utf8_lossy(&value).into_owned()))
            .collect_tree(),
    };
    api::latest::LogEntry { offset, at_ms, message: Some(Box::new(message)), entry: payload }
}

pub(crate) async fn read(
    request: Request,
    Query(LogQuery { name, realm, from }): Query<LogQuery>,
) -> Document<Vec<api::latest::LogEntry>> {
    let page = log(&request, &name, realm.as_deref())?.read(LogOffset(from)).await?;
    if page.log.is_none() {
        let hint = "`macula_ctl log list` lists the logs";
        return Err(Failure::not_found(format!("there is no log `{name}`")).hint(Some(hint)));
    }
    let spelling = request.node.operator().spelling();
    json(page.entries.iter().map(|next| entry(next, spelling)).collect())
}

pub(crate) async fn tail(
    request: Request,
    Query(LogQuery { name, realm, from }): Query<LogQuery>,
) -> Stream<TailLine> {
    let mut tail = log(&request, &name, realm.as_deref())?.tail(LogOffset(from));
    let spelling = request.node.operator().spelling();
    request.stream(LINES_MAX, |lines| async move {
        loop {
            let line = match tail.next().await {
                Ok(next) => TailLine::Entry(entry(&next, spelling)),
                Err(Error::Coordination(
                    CoordinationError::Unavailable { .. } | CoordinationError::NoGroup { .. },
                )) => {
                    tokio::time::sleep(TAIL_PAUSE).await;
                    continue;
                }
                Err(Error::Coordination(error @ CoordinationError::LogRewound { .. })) => {
                    TailLine::Rewound { rewound: error.to_string() }
                }
                Err(error) => {
                    let failed = Failure::from(error).into_info();
                    return send(&lines, &TailLine::Failed { failed }).await;
                }
            };
            send(&lines, &line).await?;
        }
    })
}
