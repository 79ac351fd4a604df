//! `raft`, `election` and `lock`.

use std::pin::pin;
use std::time::Duration;

use hyper::Method;
use macula::coordination::CoordinationError;
use macula_console::api::{
    Abandoned, Election, ElectionEvent, ElectionView, Group, Lock, Manage, Recover, Recovered, Resigned,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::group_lookup::{group_in, refused, warn_of_other_group};
use super::inspect::pages;
use super::messages::{query, short_input, shown};
use super::names::{self, short};
use super::{ids, lock_run};
use crate::cli::{ElectionCommand, LockCommand, MemberArgs, RaftCommand, RealmArg};
use crate::client::{Client, await_with_notice};
use crate::error::CliError;
use crate::output::{self, Cell, Row};
use crate::signals;

/// Maximum time to wait for the node to learn the new leader after a transfer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Polling interval while waiting for the new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn raft(client: &Client, command: RaftCommand) -> Result<(), CliError> {
    let (change, done) = match command {
        RaftCommand::Status => return status(client).await,
        RaftCommand::Members(scope) => return members(client, &scope).await,
        RaftCommand::Add(MemberArgs { id, scope }) => {
            let id = ids::target(client, &id).await?;
            let voters = voters_in(client, &scope).await?;
            // Four voters need a majority of three, so they tolerate one failure, just like three voters.
            let is_even = voters.len() % 2 == 1 && !voters.contains(&id);
            let note = if is_even {
                "; an even number of voters tolerates no more failures than one voter fewer"
            } else {
                ""
            };
            let done = format!("the node becomes a voter once it has caught up{note}");
            (Manage { add: Some(id), realm: scope.realm, ..Manage::default() }, done)
        }
        RaftCommand::Remove(MemberArgs { id, scope }) => {
            let voters = voters_in(client, &scope).await?;
            // A replacement machine may share the name of the old one, so prefer the voter.
            let id = ids::target_with(client, &id, |known| {
                voters.iter().for_each(|voter| ids::prefer(known, voter, None));
            })
            .await?;
            names::refresh(client).await;
            let done = format!("removed {} from the group", short(&id));
            (Manage { remove: Some(id), realm: scope.realm, ..Manage::default() }, done)
        }
        RaftCommand::Transfer { id, scope } => {
            let to = match id {
                Some(id) => ids::target(client, &id).await?,
                None => "any".into(),
            };
            return transfer(client, &scope, to).await;
        }
        RaftCommand::Recover { group, scope, yes, force } => {
            return recover(client, group, yes, Recover { realm: scope.realm, force }).await;
        }
        RaftCommand::Abandon { scope, yes, force } => {
            may_abandon(client, &scope, force).await?;
            if !yes {
                confirm(
                    "this deletes the node's copy of the group. Other members keep theirs, but data that \
                     only this node has is lost. Continue? [yes/no]",
                )?;
            }
            let abandoned: Abandoned =
                client.send(Method::POST, "/v1/groups/abandon", &json!({ "realm": scope.realm })).await?;
            let done = format!("this node left group {}", abandoned.group);
            return output::done(&abandoned, &done);
        }
    };
    let _: Value = client.send(Method::POST, "/v1/groups/manage", &change).await?;
    output::done(&change, &done)
}

async fn voters_in(client: &Client, scope: &RealmArg) -> Result<Vec<String>, CliError> {
    Ok(group_in(client, scope).await?.map(|group| group.voters).unwrap_or_default())
}

/// Transfers leadership and prints the new leader.
async fn transfer(client: &Client, scope: &RealmArg, to: String) -> Result<(), CliError> {
    let leader = async || Ok::<_, CliError>(group_in(client, scope).await?.and_then(|group| group.leader));
    let before = leader().await?;
    let change = Manage { transfer: Some(to), realm: scope.realm.clone(), ..Manage::default() };
    let _: Value = client.send(Method::POST, "/v1/groups/manage", &change).await?;
    names::refresh(client).await;
    // This node may learn of the change slightly later than the old leader.
    let new_leader = async {
        loop {
            let leader = leader().await?;
            if leader.is_some() && (leader != before || leader == change.transfer) {
                return Ok::<_, CliError>(leader);
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    };
    let leader = timeout(LEADER_TIMEOUT, new_leader).await.unwrap_or(Ok(None))?;
    let who = leader.as_deref().map_or_else(|| "another node".into(), short);
    let mut document = json!(change);
    document["leader"] = json!(leader);
    output::done(&document, &format!("{who} leads"))
}

/// Returns whether the group was recovered without this node.
fn is_replaced(group: &Group) -> bool {
    group.stopped.is_some() && group.foreign.as_ref().is_some_and(|foreign| foreign.kinship == "newer")
}

async fn status(client: &Client) -> Result<(), CliError> {
    let groups: Vec<Group> = client.get("/v1/groups?ask=true").await?;
    names::refresh(client).await;
    output::rows(&groups)?;
    // Only voters have timely information about unresponsive voters.
    for group in groups.iter().filter(|group| matches!(&*group.role, "leader" | "voter")) {
        let is_leader_silent = group.leader.as_ref().is_some_and(|leader| group.silent.contains(leader));
        let advice = match group {
            group if is_replaced(group) => {
                "the group was recovered without this node: `macula_ctl raft abandon` lets the node join it again"
            }
            Group { stopped: Some(_), .. } => {
                "the group continues without this node, which rejoins automatically once the problem is \
                 resolved"
            }
            Group { has_majority: false, .. } => {
                "the group is waiting for a majority of its voters. `macula_ctl status` shows whether \
                 this node is cut off. If the majority is permanently lost, `macula_ctl raft recover` \
                 continues from one node's data"
            }
            _ if is_leader_silent => {
                "this node cannot reach the leader and is relaying through another voter: check the \
                 connection between them"
            }
            _ if !group.silent.is_empty() => {
                "`macula_ctl raft remove ID` removes a voter that is permanently lost"
            }
            _ => continue,
        };
        output::say(advice);
    }
    groups.iter().filter_map(|group| group.unkept.as_deref()).for_each(output::say);
    Ok(())
}

/// Prompts for confirmation, and fails unless the answer is `yes`.
pub(super) fn confirm(question: &str) -> Result<(), CliError> {
    output::say(question);
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(CliError::io("stdin"))?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(CliError::usage("not confirmed: nothing was changed", "answer `yes`, or give --yes"))
}

fn no_member(group: &Group) -> CliError {
    refused(CoordinationError::NoMember(group.realm.parse().unwrap_or_default()))
}

/// Checks that abandoning is safe. Abandoning a healthy group would leave it with a voter that never votes.
async fn may_abandon(client: &Client, scope: &RealmArg, force: bool) -> Result<(), CliError> {
    let is_used =
        |group: &Group| group.voters.len() > 1 && group.foreign.is_none() && group.stopped.is_none();
    match group_in(client, scope).await? {
        Some(group) if group.role == "client" => Err(no_member(&group)),
        Some(group) if force || !is_used(&group) => Ok(()),
        Some(group) if !group.has_majority => Err(CliError::usage(
            "the group has no majority, and this node may hold the only remaining copy",
            "`macula_ctl raft recover` continues from that copy; --force deletes it anyway",
        )),
        Some(group) if matches!(&*group.role, "voter" | "leader") => Err(CliError::usage(
            "this node is a voter in a healthy group, which would lose its vote",
            "`macula_ctl raft remove ID` removes the node safely; --force abandons the group anyway",
        )),
        _ => Ok(()),
    }
}

/// Recovers the node's group, after a confirmation prompt unless `yes` is set.
async fn recover(
    client: &Client,
    group: Option<String>,
    yes: bool,
    request: Recover,
) -> Result<(), CliError> {
    let found = group_in(client, &RealmArg { realm: request.realm.clone() }).await?;
    if let Some(found) = found.as_ref().filter(|found| found.has_part == Some(false)) {
        return Err(no_member(found));
    }
    let is_led = found.as_ref().is_some_and(|found| found.leader.is_some());
    let (known, applied) = found.map_or((None, None), |found| (found.group, found.applied));
    if group.is_some() && group != known {
        let known = known.unwrap_or_else(|| "none".into());
        let message = format!("the node's group is {known}, not the one given with --group");
        return Err(CliError::usage(message, "`macula_ctl raft status` shows it"));
    }
    if !yes && is_led && !request.force {
        return Err(CliError::usage(
            "the group has a leader and a majority, so it needs no recovery",
            "--force recovers it anyway",
        ));
    }
    if !yes {
        let known = known.as_deref().unwrap_or("of this realm");
        let applied = applied.map_or_else(|| "nothing".into(), |applied| format!("up to command {applied}"));
        confirm(&format!(
            "this node becomes the only member of group {known}. It has applied {applied}; data that only \
             the other voters have is lost. They must be permanently down, and any that returns needs \
             `raft abandon`. Continue? [yes/no]"
        ))?;
    }
    let recovered: Recovered = client.send(Method::POST, "/v1/groups/recover", &request).await?;
    output::one(&recovered, || {
        format!(
            "group {} became group {} with this node as its only member, keeping everything up to command \
             {} ({} of them may not have been committed). Logs accept entries now; elections and locks \
             resume in a minute, with tokens starting at {}.0. Nodes that join become voters",
            recovered.replaced, recovered.group, recovered.last, recovered.uncertain, recovered.epoch
        )
    })
}

/// A row of `raft members`.
#[derive(serde::Serialize)]
struct Member {
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    role: &'static str,
}

async fn members(client: &Client, scope: &RealmArg) -> Result<(), CliError> {
    let mut members = Vec::new();
    if let Some(group) = group_in(client, scope).await? {
        let role = |node: &String| if group.leader.as_ref() == Some(node) { "leader" } else { "voter" };
        let names = names::chosen(client).await.unwrap_or_default();
        let row = |node: &String, role| Member { node: node.clone(), name: names.get(node).cloned(), role };
        members.extend(group.voters.iter().map(|node| row(node, role(node))));
        members.extend(group.learners.iter().map(|node| row(node, "learner")));
    }
    output::rows(&members)
}

pub(crate) async fn election(client: &Client, command: ElectionCommand) -> Result<(), CliError> {
    match command {
        ElectionCommand::List(scope) => {
            let elections = pages(client, "/v1/elections", &scope, |row: &Election| &row.election).await?;
            names::refresh(client).await;
            output::rows(&elections)
        }
        ElectionCommand::Observe(named) => {
            let path = format!("/v1/elections/observe?{}", named.query());
            follow(client, &path, signals::stop_or_stdout_closed()).await
        }
        ElectionCommand::Campaign { named, value } => {
            let value = short_input(value)?;
            warn_of_other_group(client, &named.scope).await?;
            let path = format!("/v1/elections/campaign?{}&value={}", named.query(), query(&value));
            follow(client, &path, signals::stop_requested()).await
        }
        ElectionCommand::Resign(named) => {
            let body = json!({ "name": named.name, "realm": named.scope.realm });
            let resigned: Resigned = client.send(Method::POST, "/v1/elections/resign", &body).await?;
            let done = match resigned.was_candidate {
                true => "this node resigned",
                false => "this node was not a candidate",
            };
            output::done(&resigned, done)
        }
    }
}

/// Prints each distinct view of an election until `end` completes.
async fn follow(
    client: &Client,
    path: &str,
    end: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let mut events = client.lines(path).await?;
    let mut end = pin!(end);
    let mut last = None;
    let mut valid = Duration::MAX;
    loop {
        let event = tokio::select! {
            event = timeout(valid, await_with_notice(client, None, events.next::<ElectionEvent>())) => event,
            outcome = &mut end => return outcome,
        };
        let is_silent = event.is_err();
        let mut view = match event {
            Ok(event) => match event?.ok_or_else(CliError::stopped)? {
                ElectionEvent::View(view) => view,
                ElectionEvent::Resigned => {
                    output::say("this node resigned");
                    return if output::is_human_readable() {
                        Ok(())
                    } else {
                        output::line(&ElectionEvent::Resigned)
                    };
                }
                ElectionEvent::Waits(error) => {
                    output::say(&format!("not a candidate yet: {}", error.message));
                    continue;
                }
                ElectionEvent::Failed(error) => return Err(CliError::Node(error)),
            },
            // The leader's node stopped responding, so another node may have taken over.
            Err(_) => ElectionView::default(),
        };
        valid = view.valid_ms.take().map_or(Duration::MAX, Duration::from_millis);
        if last.as_ref() == Some(&view) {
            continue;
        }
        if view.leader.as_ref().is_some_and(|leader| names::of(leader).is_none()) {
            names::refresh(client).await;
        }
        output::next(&ElectionEvent::View(view.clone()), || match is_silent {
            true => "this node may have lost the leadership".into(),
            false => describe_leader(&view),
        })?;
        last = Some(view);
    }
}

fn describe_leader(view: &ElectionView) -> String {
    match &view.leader {
        _ if view.is_leader => {
            format!("this node leads, token {}", view.token.as_deref().unwrap_or_default())
        }
        Some(leader) => {
            let value = view.value.as_ref().map(shown).unwrap_or_default();
            format!("{} leads  {value}", short(leader)).trim_end().to_owned()
        }
        None => "nobody leads".into(),
    }
}

pub(crate) async fn lock(client: &Client, command: LockCommand) -> Result<(), CliError> {
    match command {
        LockCommand::List(scope) => {
            let locks = pages(client, "/v1/locks", &scope, |row: &Lock| &row.lock).await?;
            names::refresh(client).await;
            output::rows(&locks)
        }
        LockCommand::Run(args) => lock_run::run(client, args).await,
    }
}

impl Row for Group {
    fn cells(&self) -> Vec<Cell> {
        let [voters, silent] = [&self.voters, &self.silent]
            .map(|nodes| nodes.iter().map(|node| short(node)).collect::<Vec<_>>());
        vec![
            ("realm", self.realm.clone()),
            ("group", self.group.clone().unwrap_or_else(|| "none known".into())),
            (
                "role",
                match &self.stopped {
                    Some(_) if is_replaced(self) => "replaced".into(),
                    Some(why) => format!("stopped: {why}"),
                    None if self.recovering => {
                        let left =
                            self.grants_in_ms.map(|left| format!(": grants in {} s", left.div_ceil(1_000)));
                        format!("{}, recovering{}", self.role, left.unwrap_or_default())
                    }
                    None => self.role.clone(),
                },
            ),
            (
                "leader",
                match &self.leader {
                    Some(leader) => short(leader),
                    None if self.group.is_some() && !self.has_majority => "none: no majority".into(),
                    None => String::new(),
                },
            ),
            ("voters", voters.join(", ")),
            ("silent", silent.join(", ")),
            ("applied", self.applied.map(|applied| applied.to_string()).unwrap_or_default()),
            (
                "other group",
                self.foreign
                    .as_ref()
                    .map(|foreign| {
                        let at = format!("{} at {}", foreign.group, short(&foreign.node));
                        match foreign.kinship.as_str() {
                            "older" => {
                                format!(
                                    "{at}: predates the recovery of this group and must be abandoned there"
                                )
                            }
                            "newer" => {
                                format!(
                                    "{at}: replaces this group after a recovery, so this one must be \
                                 abandoned here"
                                )
                            }
                            _ => format!("{at}: one must be abandoned"),
                        }
                    })
                    .unwrap_or_default(),
            ),
        ]
    }
}

impl Row for Member {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("node", self.node.clone()),
            ("name", self.name.clone().unwrap_or_default()),
            ("role", self.role.into()),
        ]
    }
}

impl Row for Election {
    fn cells(&self) -> Vec<Cell> {
        let value = shown(&self.value);
        let waiting = self.waiting.to_string();
        vec![
            ("election", self.election.clone()),
            ("leader", short(&self.leader)),
            ("value", value),
            ("token", self.token.clone()),
            ("waiting", waiting),
        ]
    }
}

impl Row for Lock {
    fn cells(&self) -> Vec<Cell> {
        let [holders, waiting] = [self.holders, self.waiting].map(|count| count.to_string());
        vec![
            ("lock", self.lock.clone()),
            ("mode", self.mode.clone()),
            ("holder", short(&self.holder)),
            ("holders", holders),
            ("waiting", waiting),
        ]
    }
}
