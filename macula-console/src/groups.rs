//! Groups, elections, locks and logs over the admin API.

use std::str::FromStr;
use std::time::Duration;

use macula::authorization::Right;
use macula::{
    CoordinationError, ElectionView, Error, FencingToken, Foreign, Kinship, Leader, LockGuard, LockMode,
    LogOffset, NameError, Node, NodeId, Realm, RealmStatus, Refusal, Retention, VoterId,
};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, LINES_MAX, LineSender, Stream, done, json, lines, send};
use crate::api::{self, ElectionEvent, ErrorCode, LockEvent, TailLine};
use crate::failure::Failure;
use crate::input::{Body, Query};
use crate::request::{Request, millis};
use crate::required_right::RequiredRight;

/// How long a client waits for a lock if it does not say.
const LOCK_WAIT: Duration = Duration::from_secs(3_600);

/// Pause between two tries of a tail whose group does not answer.
const TAIL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Deserialize, JsonSchema)]
pub(crate) struct HowSure {
    /// Whether the leaders are asked which of the voters answer them. It may take a second.
    #[serde(default)]
    ask: bool,
}

pub(crate) async fn groups(
    request: Request,
    Query(HowSure { ask }): Query<HowSure>,
) -> Document<Vec<api::Group>> {
    let node = &request.node;
    let groups = if ask { node.groups_asked().await? } else { node.groups() };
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
    let at_rest = node.group_part_at_rest(&status.realm);
    let kept = member.or(at_rest.as_ref());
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
        last: kept.and_then(|kept| kept.last),
        applied: kept.and_then(|kept| kept.applied),
        foreign: status.foreign.map(|Foreign { group, node, kinship }| api::Foreign {
            group: group.to_string(),
            node: node.to_string(),
            kinship: match kinship {
                Kinship::Stranger => "stranger".into(),
                Kinship::Older => "older".into(),
                Kinship::Newer => "newer".into(),
            },
        }),
        recovering: status.recovering,
        grants_in_ms: status.grants_in.map(millis),
        stopped: member.and_then(|member| member.stopped.clone()),
        unkept: node.unkept_group(status),
        has_part: Some(node.has_group_part(&status.realm)),
    }
}

fn nodes<'a>(members: impl IntoIterator<Item = &'a VoterId>) -> Vec<String> {
    members.into_iter().map(|member| member.node.to_string()).collect()
}

pub(crate) async fn manage(request: Request, Body(asked): Body<api::Manage>) -> Document<()> {
    let realm = request.realm(asked.realm.as_deref())?;
    let id = |text: &str| text.parse::<NodeId>().map_err(Failure::invalid);
    let change = match (&asked.add, &asked.remove, asked.transfer.as_deref()) {
        (Some(node), None, None) => macula::Manage::Add(id(node)?),
        (None, Some(node), None) => macula::Manage::Remove(id(node)?),
        (None, None, Some("any")) => macula::Manage::Transfer(None),
        (None, None, Some(node)) => macula::Manage::Transfer(Some(id(node)?)),
        _ => return Err(Failure::invalid("exactly one of `add`, `remove` and `transfer` is needed")),
    };
    request.node.manage_group(realm, change).await?;
    done()
}

pub(crate) async fn abandon(
    request: Request,
    Body(api::InRealm { realm }): Body<api::InRealm>,
) -> Document<api::Abandoned> {
    let group = request.node.abandon_group(request.realm(realm.as_deref())?).await?;
    json(api::Abandoned { group: group.to_string() })
}

pub(crate) async fn recover(
    request: Request,
    Body(api::Recover { realm, force }): Body<api::Recover>,
) -> Document<api::Recovered> {
    let recovered = request.node.recover_group(request.realm(realm.as_deref())?, force).await?;
    json(api::Recovered {
        replaced: recovered.replaced.to_string(),
        group: recovered.group.to_string(),
        epoch: recovered.epoch.0,
        last: recovered.last,
        uncertain: recovered.uncertain,
        lost: nodes(&recovered.lost),
    })
}

/// An election or a log.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "NameInRealm")]
pub(crate) struct Named {
    /// Its name.
    name: String,
    /// Realm; the node's first one if absent.
    realm: Option<String>,
}

/// A candidacy in an election.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Candidacy {
    /// The election.
    name: String,
    /// Realm; the node's first one if absent.
    realm: Option<String>,
    /// What observers see of the candidate.
    #[serde(default)]
    value: String,
}

/// A place in a log.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct PlaceInLog {
    /// The log.
    name: String,
    /// Realm; the node's first one if absent.
    realm: Option<String>,
    /// The first offset to read.
    #[serde(default)]
    from: u64,
}

fn election(request: &Request, name: &str, realm: Option<&str>) -> Result<macula::Election, Failure> {
    Ok(request.node.election_in(request.realm(realm)?, name)?)
}

fn log(request: &Request, name: &str, realm: Option<&str>) -> Result<macula::Log, Failure> {
    Ok(request.node.log_in(request.realm(realm)?, name)?)
}

/// A page of a list.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Page {
    /// Realm; the node's first one if absent.
    realm: Option<String>,
    /// The last name of the page before; absent for the first page.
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
    let found = request.node.elections(realm, after).await?;
    json(found.into_iter().map(api::Election::from).collect())
}

impl From<macula::ElectionInfo> for api::Election {
    fn from(info: macula::ElectionInfo) -> Self {
        Self {
            election: info.election.to_string(),
            leader: info.leader.owner.to_string(),
            value: api::Payload::show(&info.leader.value, ""),
            token: info.leader.token.to_string(),
            waiting: info.waiting,
        }
    }
}

/// What observers see.
fn view(view: &ElectionView, valid: Duration, me: NodeId) -> ElectionEvent {
    // A node that was elected and may not rely on it any more does not know who leads.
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
    // So that the first line is not what nobody has asked for yet.
    election.get_leader().await?;
    let me = request.node.node_id();
    request.stream(LINES_MAX, |lines| async move { tell(&election, &lines, me).await })
}

/// Writes each view, and that of a leader again while it is valid.
async fn tell(election: &macula::Election, lines: &LineSender<ElectionEvent>, me: NodeId) -> Option<()> {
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

/// Campaigns as long as the client stays.
pub(crate) async fn campaign(
    request: Request,
    Query(Candidacy { name, realm, value }): Query<Candidacy>,
) -> Stream<ElectionEvent> {
    let election = election(&request, &name, realm.as_deref())?;
    if election.is_candidate() {
        return Err(Failure::new(ErrorCode::Conflict, "this node is a candidate in that election already")
            .hint(Some("`election observe` shows who leads; `election resign` ends its candidacy")));
    }
    let right = RequiredRight::new(&request.node, &request.realm(realm.as_deref())?, Right::Elect, &name);
    let (lines, response) = lines(LINES_MAX);
    let me = request.node.node_id();
    let down = request.node.closed();
    tokio::spawn(async move {
        let error = election.campaign(value).await.err().map(|error| Failure::from(error).into_info());
        let stands = error.is_none() || election.is_candidate();
        if let Some(error) = error {
            let event = if stands { ElectionEvent::Waits(error) } else { ElectionEvent::Failed(error) };
            let _ = send(&lines, &event).await;
        }
        if stands {
            tokio::select! {
                biased;
                () = election.resigned() => {
                    let _ = send(&lines, &ElectionEvent::Resigned).await;
                    // The next candidacy is somebody else's.
                    return;
                }
                _ = right.guard(&lines, tell(&election, &lines, me)) => {}
                () = lines.closed() => {}
                () = down.cancelled() => {}
            }
        }
        if let Err(error) = election.resign().await {
            tracing::debug!(%error, "could not resign; the candidacy ends with the node's session");
        }
    });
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
    let found = request.node.locks(realm, after).await?;
    json(found.into_iter().map(api::Lock::from).collect())
}

impl From<macula::LockInfo> for api::Lock {
    fn from(info: macula::LockInfo) -> Self {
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

/// A lock, and how it is wanted.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct WantedLock {
    /// The lock.
    name: String,
    /// Realm; the node's first one if absent.
    realm: Option<String>,
    /// Whether others may share it.
    #[serde(default)]
    shared: bool,
    /// How long to wait, in milliseconds; 0: not at all; absent: an hour.
    wait_ms: Option<u64>,
}

/// Holds a lock as long as the client stays.
pub(crate) async fn hold(request: Request, Query(asked): Query<WantedLock>) -> Stream<LockEvent> {
    let lock = request.node.lock_in(request.realm(asked.realm.as_deref())?, &asked.name)?;
    let (lines, response) = lines(LINES_MAX);
    tokio::spawn(async move {
        let wait = asked.wait_ms.map_or(LOCK_WAIT, Duration::from_millis);
        let acquiring = match (wait.is_zero(), asked.shared) {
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
            Ok(guard) => keep(&request.node, guard, lines).await,
            Err(error) => {
                let _ = send(&lines, &LockEvent::Failed(Failure::from(error).into_info())).await;
            }
        }
    });
    Ok(response)
}

async fn keep(node: &Node, guard: LockGuard, lines: LineSender<LockEvent>) {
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
    // If the lines end without that, the client has lost its node, and the lock with it.
    if !guard.is_held() && !node.is_shutting_down() {
        let _ = send(&lines, &LockEvent::Lost).await;
    }
    drop(lines);
    if let Err(error) = guard.release().await {
        tracing::debug!(%error, "could not release a lock; it is free when the node's session ends");
    }
}

pub(crate) async fn append(request: Request, Body(asked): Body<api::Append>) -> Document<api::Appended> {
    append_as(&request, &asked, None).await
}

/// A route of its own, as a node that does not know tokens would append without a look at them.
pub(crate) async fn append_fenced(
    request: Request,
    Body(api::AppendFenced { append, token }): Body<api::AppendFenced>,
) -> Document<api::Appended> {
    let token = token.trim().parse::<FencingToken>().map_err(Failure::invalid)?;
    append_as(&request, &append, Some(token)).await
}

async fn append_as(
    request: &Request,
    asked: &api::Append,
    token: Option<FencingToken>,
) -> Document<api::Appended> {
    let log = request.node.log_in(request.realm(asked.realm.as_deref())?, &asked.log)?;
    let bytes = |entry: &api::Payload| entry.to_bytes().map(|(bytes, _)| bytes).map_err(Failure::invalid);
    let entries = asked.entries.iter().map(bytes).collect::<Result<Vec<_>, _>>()?;
    let count = entries.len();
    let first = match token {
        Some(token) => log.append_all_fenced(token, entries).await?,
        None => log.append_all(entries).await?,
    };
    json(api::Appended { first: first.0, count })
}

/// What `u64::MAX` stands for in a [`Retention`].
fn limits(retention: Retention) -> api::LogLimits {
    let limit = |bound: u64| Some(bound).filter(|bound| *bound < u64::MAX);
    api::LogLimits {
        entries: limit(retention.entries),
        bytes: limit(retention.bytes),
        age_ms: retention.age.map(millis),
    }
}

/// Changes the limits that are given, and keeps the others.
pub(crate) async fn retain(request: Request, Body(asked): Body<api::RetainLog>) -> Document<api::RetainLog> {
    let log = request.node.log_in(request.realm(asked.realm.as_deref())?, &asked.name)?;
    let before = log.info().await?.map(|info| info.retention).unwrap_or_default();
    let bound = |asked: Option<u64>, before| match asked {
        Some(0) => u64::MAX,
        asked => asked.unwrap_or(before),
    };
    let retention = Retention {
        entries: bound(asked.entries, before.entries),
        bytes: bound(asked.bytes, before.bytes),
        age: match asked.age_ms {
            Some(0) => None,
            Some(age) => Some(Duration::from_millis(age)),
            None => before.age,
        },
    };
    log.retain(retention).await?;
    let api::LogLimits { entries, bytes, age_ms } = limits(retention);
    json(api::RetainLog { entries, bytes, age_ms, ..asked })
}

pub(crate) async fn delete_log(request: Request, Body(Named { name, realm }): Body<Named>) -> Document<()> {
    let log = log(&request, &name, realm.as_deref())?;
    // Deleting can be asked for again until it is answered, so the group takes it for done.
    if log.info().await?.is_none() {
        return Err(Error::Coordination(Refusal::LogUnknown.into()).into());
    }
    log.delete().await?;
    done()
}

pub(crate) async fn logs(request: Request, Query(page): Query<Page>) -> Document<Vec<api::Log>> {
    let (realm, after) = page.read(&request)?;
    let found = request.node.logs(realm, after).await?;
    json(found.into_iter().map(api::Log::from).collect())
}

impl From<macula::LogInfo> for api::Log {
    fn from(info: macula::LogInfo) -> Self {
        Self {
            log: info.log.to_string(),
            first: info.first.0,
            next: info.next.0,
            bytes: info.bytes,
            retention: limits(info.retention),
        }
    }
}

fn entry(entry: &macula::LogEntry) -> api::LogEntry {
    api::LogEntry {
        offset: entry.offset.0,
        at_ms: entry.stamp.0,
        entry: api::Payload::show(&entry.entry, ""),
    }
}

pub(crate) async fn read(
    request: Request,
    Query(PlaceInLog { name, realm, from }): Query<PlaceInLog>,
) -> Document<Vec<api::LogEntry>> {
    let page = log(&request, &name, realm.as_deref())?.read(LogOffset(from)).await?;
    if page.log.is_none() {
        let hint = "`macula_ctl log list` lists the logs";
        return Err(Failure::not_found(format!("there is no log `{name}`")).hint(Some(hint)));
    }
    json(page.entries.iter().map(entry).collect())
}

pub(crate) async fn tail(
    request: Request,
    Query(PlaceInLog { name, realm, from }): Query<PlaceInLog>,
) -> Stream<TailLine> {
    let mut tail = log(&request, &name, realm.as_deref())?.tail(LogOffset(from));
    request.stream(LINES_MAX, |lines| async move {
        loop {
            let line = match tail.next().await {
                Ok(next) => TailLine::Entry(entry(&next)),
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
