//! Handler that queries the nodes of a realm for their subscriptions and procedures.

use macula::gateway::INTERNAL_PROCEDURE_PREFIX;
use macula::pubsub::spelling::{Spelling, canonical, readable};
use macula::trace::{TracedAnswer, TracedEntry, TracedNode};
use macula::{Error, Node, Realm};

use crate::answer::{Document, json};
use crate::api::{InRealm, NodeEntry, SurveyEntry, SurveyedNode};
use crate::input::Query;
use crate::request::Request;

pub(crate) async fn survey(
    request: Request,
    Query(InRealm { realm }): Query<InRealm>,
) -> Document<Vec<SurveyedNode>> {
    json(nodes(&request.node, request.realm(realm.as_deref())?).await?)
}

/// Converts a subscription's pattern to its canonical spelling, which a procedure's name already has.
pub(crate) fn escape(entry: &mut NodeEntry) {
    entry.name = canonical(&entry.name).into_owned();
}

/// Runs a survey and returns one entry per queried node.
pub(crate) async fn nodes(node: &Node, realm: Realm) -> Result<Vec<SurveyedNode>, Error> {
    let mut nodes: Vec<_> = node.operator().survey(realm).await?.iter().map(SurveyedNode::from).collect();
    if node.operator().spelling() == Spelling::Canonical {
        nodes.iter_mut().flat_map(|node| &mut node.entries).for_each(|entry| escape(&mut entry.entry));
    }
    Ok(nodes)
}

impl From<&TracedNode> for SurveyedNode {
    fn from(node: &TracedNode) -> Self {
        let silent = match &node.answer {
            TracedAnswer::Told => None,
            TracedAnswer::Refused(why) | TracedAnswer::Silent(why) => Some(why.clone()),
            TracedAnswer::Busy => Some("the node is busy with other queries".to_owned()),
            _ => Some("the node's release is too old to support this query".to_owned()),
        };
        let is_visible =
            |entry: &&TracedEntry| !entry.is_procedure || !entry.name.starts_with(INTERNAL_PROCEDURE_PREFIX);
        Self {
            node: node.id.to_string(),
            silent,
            entries: node.entries.iter().filter(is_visible).map(SurveyEntry::from).collect(),
            cut: node.is_cut,
        }
    }
}

impl From<&TracedEntry> for SurveyEntry {
    fn from(entry: &TracedEntry) -> Self {
        Self {
            entry: entry.into(),
            procedure: entry.is_procedure,
            description: entry.description.clone(),
            full: entry.is_full,
        }
    }
}

impl From<&TracedEntry> for NodeEntry {
    fn from(entry: &TracedEntry) -> Self {
        Self {
            name: if entry.is_procedure { entry.name.clone() } else { readable(&entry.name).into_owned() },
            filter: entry.filter.clone(),
            group: entry.group.clone(),
            waiting: entry.waiting,
            lost: entry.lost,
        }
    }
}
