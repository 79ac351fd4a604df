//! The members of the mesh, and what this one says about itself.

use std::collections::BTreeMap;

use macula::{Event, EventError, Node};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{self, Document, LINES_MAX, LineSender, Stream, json};
use crate::api::{self, MemberEvent, MemberLine};
use crate::failure::Failure;
use crate::input::{Body, Query};
use crate::request::{Request, now_ms, texts};

#[derive(Deserialize, JsonSchema)]
pub(crate) struct WhichMembers {
    /// Whether the dead and those who left are wanted, too.
    #[serde(default)]
    all: bool,
}

pub(crate) async fn members(
    request: Request,
    Query(WhichMembers { all }): Query<WhichMembers>,
) -> Document<Vec<api::Named<api::Member>>> {
    let node = &request.node;
    let mut rows = present(node);
    if all {
        rows.extend(node.gone_members().iter().map(|member| shown(node, member)));
    }
    let mut names = names_of(node);
    let named = rows.into_iter().map(|row| api::Named { name: names.remove(&row.id), row });
    json(named.collect())
}

/// What members call themselves, by id.
pub(crate) async fn names(request: Request) -> Document<BTreeMap<String, String>> {
    json(names_of(&request.node))
}

fn names_of(node: &Node) -> BTreeMap<String, String> {
    node.names().into_iter().map(|(id, name)| (id.to_string(), name.to_string())).collect()
}

fn present(node: &Node) -> Vec<api::Member> {
    node.members().iter().map(|member| shown(node, member)).collect()
}

/// Writes the members and what changes. What a slow client does not take waits in the receiver's bounded queue; what is lost there is
/// counted, and the list sent again.
pub(crate) async fn events(request: Request) -> Stream<api::Named<MemberLine>> {
    let node = request.node.clone();
    // Before the list is taken, so that no change falls between them.
    let mut events = node.member_events();
    request.stream(LINES_MAX, |lines| async move {
        send(&lines, MemberEvent::Members { members: present(&node) }, None).await?;
        loop {
            match events.recv().await {
                Ok(event) => {
                    let member = event.member();
                    // A member that left says nothing any more.
                    let name =
                        events.name().or_else(|| node.name_of(&member.id())).map(|name| name.to_string());
                    if let Some(event) = named(&event, shown(&node, member)) {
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

/// Writes a line with the time, and the name of the member that it is about.
async fn send(
    lines: &LineSender<api::Named<MemberLine>>,
    event: MemberEvent,
    name: Option<String>,
) -> Option<()> {
    answer::send(lines, &api::Named { row: MemberLine { at_ms: now_ms(), event }, name }).await
}

/// `None` for kinds of events that this API does not have.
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

fn shown(node: &Node, member: &macula::Member) -> api::Member {
    api::Member {
        is_self: member.contact.id == node.node_id(),
        since_s: node.since(member.since).as_secs(),
        certificate: certificate(node, member),
        ..member.into()
    }
}

/// What is wrong with a member's certificate, if anything.
pub(crate) fn certificate(node: &Node, member: &macula::Member) -> Option<String> {
    let mesh = node.mesh();
    let id = member.id();
    match () {
        () if mesh.is_revoked(&id) => Some("revoked".to_owned()),
        () if mesh.lacks_certificate(&id) => Some("missing".to_owned()),
        () => None,
    }
}

/// As somebody else's node sees it, who does not say since when.
impl From<&macula::Member> for api::Member {
    fn from(member: &macula::Member) -> Self {
        Self {
            id: member.contact.id.to_string(),
            addrs: texts(&member.contact.addrs),
            state: member.state.to_string(),
            incarnation: member.incarnation.0,
            tags: macula::Tags::clone(&member.tags),
            is_self: false,
            since_s: 0,
            certificate: None,
        }
    }
}

/// Whether the node is in a mesh: see [`api::Mesh`].
pub(crate) fn mesh(node: &Node) -> api::Mesh {
    match node.members().len() {
        _ if node.has_left() => api::Mesh::Left,
        0 | 1 => api::Mesh::Alone,
        _ => api::Mesh::Joined,
    }
}

pub(crate) async fn tags(request: Request) -> Document<BTreeMap<String, String>> {
    json(macula::Tags::clone(&request.node.tags()))
}

/// Answers with the tags after the change.
pub(crate) async fn change_tags(
    request: Request,
    Body(api::ChangeTags { set, remove }): Body<api::ChangeTags>,
) -> Document<BTreeMap<String, String>> {
    if set.is_empty() && remove.is_empty() {
        return Err(Failure::invalid("no change: say what to `set`, or what to `remove`"));
    }
    let before = request.node.tags();
    if let Some(missing) = remove.iter().find(|name| !before.contains_key(*name)) {
        return Err(Failure::not_found(format!("this node has no tag `{missing}`")));
    }
    request.node.change_tags(&set, &remove)?;
    tags(request).await
}
