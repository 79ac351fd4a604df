//! Handlers for the fleet file and for the enrolment of boards.

use std::collections::BTreeMap;
use std::time::Duration;

use macula::config::fleet::FleetFile;
use macula::gateway::HandoverStep;
use macula::mesh::{BoardDecision, FleetTerms, Invite};
use macula::{Node, NodeId};
use macula_fleet::{Assignment, AssignmentStatus, FleetError};
use macula_proto::report;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::reconfigure;
use crate::request::Request;

/// Minimum length of the start of a board's id.
const ID_CHARS_MIN: usize = 8;

/// Maximum number of sites that are named for one user.
const USER_SITES_MAX: usize = 10;

pub(crate) async fn file(request: Request) -> Document<api::Fleet> {
    request.shared.rollout.check_server().map_err(failure)?;
    json(request.shared.rollout.file().unwrap_or_default())
}

pub(crate) async fn site(request: Request, Path(name): Path<String>) -> Document<api::SiteSettings> {
    let api::Fleet { text, version, .. } = request.shared.rollout.file().unwrap_or_default();
    let file = FleetFile::parse("the applied file", &text).map_err(Failure::invalid)?;
    let mesh = request.node.operator().mesh();
    let names = mesh.boards_named(&name).first().map(|board| mesh.site_names(board));
    let values =
        file.values_for_names(&names.filter(|names| !names.is_empty()).unwrap_or_else(|| vec![name]));
    json(api::SiteSettings {
        version,
        settings: values.settings,
        users: values.users.keys().cloned().collect(),
    })
}

pub(crate) async fn users(request: Request) -> Document<Vec<api::FleetUser>> {
    let rollout = &request.shared.rollout;
    let text = rollout.file().unwrap_or_default().text;
    let file = FleetFile::parse("the applied file", &text).map_err(Failure::invalid)?;
    let mut users = BTreeMap::new();
    for user in file.users().into_iter().filter(|user| !user.passwords.is_empty()) {
        users.insert(user.name.clone(), api::FleetUser { name: user.name.clone(), ..Default::default() });
    }
    let mut sites = rollout.sites();
    macula_proto::sort::by(&mut sites, |a, b| a.name.cmp(&b.name));
    for site in sites {
        let names = request.node.operator().mesh().site_names(&site.id);
        for name in file.values_for_names(&names).users.keys() {
            let Some(user) = users.get_mut(name) else { continue };
            user.site_count += 1;
            user.sites.extend((user.sites.len() < USER_SITES_MAX).then(|| site.name.clone()));
        }
    }
    json(users.into_values().collect())
}

pub(crate) async fn apply(request: Request, Body(fleet): Body<api::Fleet>) -> Document<()> {
    request.shared.rollout.store(fleet, &request.caller.name).map_err(failure)?;
    json(())
}

pub(crate) async fn assignment(request: Request) -> Document<AssignmentStatus> {
    json(request.shared.site_settings.status(&request.node).await.map_err(failure)?)
}

pub(crate) async fn assign(
    request: Request,
    Body(assignment): Body<Assignment>,
) -> Document<AssignmentStatus> {
    let edit_config = |edit| async {
        reconfigure::edit(&request, edit).await.map(drop).map_err(|failure| failure.into_info().message)
    };
    json(request.shared.site_settings.apply(&request.node, &assignment, edit_config).await.map_err(failure)?)
}

pub(crate) async fn invite(
    request: Request,
    Body(params): Body<api::FleetInvite>,
) -> Document<api::IssuedTicket> {
    let mut terms = FleetTerms::default();
    terms.needs_approval = params.needs_approval;
    terms.survives_restore = params.survives_restore;
    crate::mesh::issue(&request, Invite::new().expires(Duration::from_millis(params.expires_ms)).fleet(terms))
        .await
}

pub(crate) async fn waiting(request: Request) -> Document<Vec<api::WaitingBoard>> {
    let mut boards = Vec::new();
    for board in request.node.operator().mesh().waiting_boards() {
        boards.push(api::WaitingBoard {
            id: board.id.to_string(),
            name: board.name,
            address: board.address.to_string(),
            asked_ms: board.at.0,
            is_name_taken: board.is_name_taken,
        });
    }
    json(boards)
}

pub(crate) async fn approve(request: Request, Path(text): Path<String>) -> Document<()> {
    let mut boards = request.node.operator().mesh().waiting_boards();
    boards.retain(|it| it.name == text || text.len() >= ID_CHARS_MIN && it.id.to_string().starts_with(&text));
    let hint = Some("`macula_ctl fleet waiting` lists their names and ids");
    match &*boards {
        [] => Err(Failure::not_found(format!("no board `{text}` is waiting")).hint(hint)),
        [board] => decide(&request, board.id, &board.name, BoardDecision::Approve).await,
        _ => {
            Err(Failure::invalid(format!("several boards ask for the name `{text}`: give the id")).hint(hint))
        }
    }
}

pub(crate) async fn replace(request: Request, Path(name): Path<String>) -> Document<()> {
    let mesh = request.node.operator().mesh();
    match *mesh.boards_named(&name) {
        [] => Err(Failure::not_found(format!("no site has the scope `{name}`"))
            .hint(Some("see `macula_ctl sites`"))),
        [board] => {
            decide(&request, board, &mesh.scope_of(&board).unwrap_or(name), BoardDecision::Replace).await
        }
        ref boards => {
            let marked = mesh.replaced_boards();
            let mut successors = boards.to_vec();
            successors.retain(|board| marked.iter().all(|(old, _)| old != board));
            let hint = match *successors {
                [new] => format!(
                    "if the new board has failed too, run `macula_ctl sites retire {}` and repeat this command",
                    new.short()
                ),
                _ => "add the new board with `macula_ctl invite --scope`, and then retire the old one".into(),
            };
            Err(Failure::new(ErrorCode::Conflict, format!("the site `{name}` has several boards"))
                .hint(Some(&hint)))
        }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct CollectSessions {
    /// Whether to include the messages on topics that do not leave the site.
    #[serde(default)]
    private: bool,
}

pub(crate) async fn collect_sessions(
    request: Request,
    Path(name): Path<String>,
    Query(CollectSessions { private }): Query<CollectSessions>,
) -> Document<api::SessionHandover> {
    let (board, _) = marked_board(&request.node, &name)?;
    let handover = match request.node.operator().gateway() {
        Some(gateway) => {
            gateway.hand_over_board(board, HandoverStep::Collect { includes_private: private }).await?
        }
        None => None,
    };
    let counts = handover.unwrap_or_default();
    json(api::SessionHandover {
        is_listed: handover.is_some(),
        is_online: request.node.members().iter().any(|member| member.id() == board),
        stored_messages: counts.stored_messages,
        missing_messages: counts.missing_messages,
        private_messages: counts.private_messages,
    })
}

pub(crate) async fn keep(request: Request, Path(name): Path<String>) -> Document<()> {
    let (board, name) = marked_board(&request.node, &name)?;
    decide(&request, board, &name, BoardDecision::Cancel).await
}

fn marked_board(node: &Node, name: &str) -> Result<(NodeId, String), Failure> {
    let mut replaced = node.operator().mesh().replaced_boards().into_iter();
    let found = replaced.find(|(_, scope)| scope.eq_ignore_ascii_case(name));
    found.ok_or_else(|| Failure::not_found(format!("the site `{name}` is not marked for replacement")))
}

pub(crate) async fn rename(
    request: Request,
    Path(site): Path<String>,
    Body(api::RenameSite { name }): Body<api::RenameSite>,
) -> Document<api::SiteRenamed> {
    let renaming = request.node.operator().mesh().rename_site(&site, &name).await?;
    let members = request.node.members();
    json(api::SiteRenamed {
        name,
        nodes: renaming.nodes.iter().map(NodeId::to_string).collect(),
        is_waiting: renaming.is_waiting,
        is_online: renaming.nodes.iter().all(|id| members.iter().any(|member| member.id() == *id)),
    })
}

async fn decide(request: &Request, board: NodeId, name: &str, decision: BoardDecision) -> Document<()> {
    let operator = request.node.operator();
    operator.mesh().decide(board, name, decision).await?;
    request.shared.rollout.wake();
    report!(
        operator.admin_events(),
        Info,
        "board_decided",
        "recorded a decision about a board",
        node = board,
        name = name,
        decision = format!("{decision:?}").to_lowercase(),
        user = request.caller.name,
    );
    json(())
}

fn failure(error: FleetError) -> Failure {
    match error {
        FleetError::Invalid(_) => Failure::invalid(error),
        FleetError::NotServer => Failure::new(ErrorCode::Conflict, error)
            .hint(Some("run the command at a server; `macula_ctl fleet init` sets one up")),
        _ => Failure::new(ErrorCode::Conflict, error),
    }
}
