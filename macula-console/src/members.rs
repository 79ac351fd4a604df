//! Handlers for the member list and the node's tags.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::membership::{Event, EventError};
use macula::{Node, NodeId};
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{self, Document, LINES_MAX, LineSender, Stream, json};
use crate::api::{self, MemberEvent, MemberLine};
use crate::failure::Failure;
use crate::fields::{now_ms, texts};
use crate::input::{Body, Query};
use crate::network::NodePaths;
use crate::request::Request;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct MembersQuery {
    /// Whether to include dead and departed members.
    #[serde(default)]
    all: bool,
}

pub(crate) async fn members(
    request: Request,
    Query(MembersQuery { all }): Query<MembersQuery>,
) -> Document<Vec<api::Named<api::WithPath<api::Member>>>> {
    let node = &request.node;
    let mut members = node.members().to_vec();
    if all {
        members.extend(node.operator().gone_members());
    }
    let paths = NodePaths::new(node);
    let rows = members.iter().map(|member| paths.attach(&member.id(), to_api(node, member)));
    let mut names = as_text(node.operator().names());
    let named = rows.map(|row| api::Named { name: names.remove(&row.row.id), row });
    json(named.collect())
}

/// Returns the members' self-assigned names by id.
pub(crate) async fn names(request: Request) -> Document<BTreeMap<String, String>> {
    json(as_text(request.node.operator().names()))
}

pub(crate) async fn labels(request: Request) -> Document<BTreeMap<String, String>> {
    json(as_text(request.node.operator().mesh().labels()))
}

fn as_text(names: BTreeMap<NodeId, Arc<str>>) -> BTreeMap<String, String> {
    names.into_iter().map(|(id, name)| (id.to_string(), name.to_string())).collect_tree()
}

fn present(node: &Node) -> Vec<api::Member> {
    node.members().iter().map(|member| to_api(node, member)).collect()
}

/// Streams the member list, then each change. If a slow client overflows the bounded event queue, it gets the
/// number of lost events and the list again.
pub(crate) async fn events(request: Request) -> Stream<api::Named<MemberLine>> {
    let node = request.node.clone();
    // Subscribe before reading the list, so that no change is missed.
    let mut events = node.member_events();
    request.stream(LINES_MAX, |lines| async move {
        send(&lines, MemberEvent::Members { members: present(&node) }, None).await?;
        loop {
            match events.recv().await {
                Ok(event) => {
                    let member = event.member();
                    // Prefer the name recorded with the event, since a departed member no longer advertises
                    // one.
                    let name = events
                        .name()
                        .filter(|name| {
                            node.operator().mesh().label_with(&member.id(), name).as_ref() == Some(name)
                        })
                        .or_else(|| node.operator().name_of(&member.id()))
                        .map(|name| name.to_string());
                    if let Some(event) = named(&event, to_api(&node, member)) {
                        send(&lines, event, name).await?;
                    }
                }
                Err(EventError::Lagged(lost)) => {
                    send(&lines, MemberEvent::Lagged { lost }, None).await?;
                    send(&lines, MemberEvent::Members { members: present(&node) }, None).await?;
                }
                Err(_) => return None,
            }
        }
    })
}

/// Sends an event with the current time and the member's name.
async fn send(
    lines: &LineSender<api::Named<MemberLine>>,
    event: MemberEvent,
    name: Option<String>,
) -> Option<()> {
    answer::send(lines, &api::Named { row: MemberLine { at_ms: now_ms(), event }, name }).await
}

/// Converts a membership event. Returns `None` for kinds that the API does not expose.
fn named(event: &Event, member: api::Member) -> Option<MemberEvent> {
    Some(match event {
        Event::Joined(_) => MemberEvent::Joined(member),
        Event::Suspected(_) => MemberEvent::Suspected(member),
        Event::Refuted(_) => MemberEvent::Refuted(member),
        Event::Confirmed(_) => MemberEvent::Confirmed(member),
        Event::Left(_) => MemberEvent::Left(member),
        Event::Updated(_) => MemberEvent::Updated(member),
        _ => return None,
    })
}

fn to_api(node: &Node, member: &macula::Member) -> api::Member {
    api::Member {
        is_self: member.contact.id == node.node_id(),
        since_s: node.operator().since(member.since).as_secs(),
        certificate: certificate(node, member),
        ..member.into()
    }
}

/// Returns `revoked` or `missing` if the member has no valid certificate.
pub(crate) fn certificate(node: &Node, member: &macula::Member) -> Option<String> {
    let mesh = node.operator().mesh();
    let id = member.id();
    match () {
        () if mesh.is_revoked(&id) => Some("revoked".to_owned()),
        () if mesh.lacks_certificate(&id) => Some("missing".to_owned()),
        () => None,
    }
}

/// Fields that depend on the observing node get default values.
impl From<&macula::Member> for api::Member {
    fn from(member: &macula::Member) -> Self {
        Self {
            id: member.contact.id.to_string(),
            addrs: texts(&member.contact.addrs),
            state: member.state.to_string(),
            incarnation: member.incarnation.0,
            tags: macula::membership::Tags::clone(&member.tags),
            is_self: false,
            since_s: 0,
            certificate: None,
        }
    }
}

/// Returns the node's membership status.
pub(crate) fn mesh(node: &Node) -> api::Mesh {
    match node.members().len() {
        _ if node.operator().has_left() => api::Mesh::Left,
        0 | 1 => api::Mesh::Alone,
        _ => api::Mesh::Joined,
    }
}

pub(crate) async fn tags(request: Request) -> Document<BTreeMap<String, String>> {
    json(macula::membership::Tags::clone(&request.node.operator().tags()))
}

/// Changes tags and returns the resulting set.
pub(crate) async fn change_tags(
    request: Request,
    Body(api::ChangeTags { set, remove }): Body<api::ChangeTags>,
) -> Document<BTreeMap<String, String>> {
    if set.is_empty() && remove.is_empty() {
        return Err(Failure::invalid("no change: specify `set` or `remove`"));
    }
    let before = request.node.operator().tags();
    if let Some(missing) = remove.iter().find(|name| !before.contains_key(*name)) {
        return Err(Failure::not_found(format!("this node has no tag `{missing}`")));
    }
    request.node.operator().change_tags(&set, &remove)?;
    tags(request).await
}
