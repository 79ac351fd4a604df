//! Live views of one realm: active topics, the survey, elections, locks and logs.
//!
//! The realm follows the view's name, as in `elections home`, and defaults to the node's first realm.
//! `topics` also takes a pattern, as in `topics home kitchen.#`.

use std::sync::Arc;
use std::time::Duration;

use macula::{Answer, Error, Node, Realm};
use serde::Serialize;

use super::source::Sources;
use super::topics::TopicsInUse;
use super::view::{Rows, View, rows, view};
use crate::failure::Failure;
use crate::{api, survey};

/// Page size of the node's list operations.
const PAGE_ROWS: usize = 256;

/// Number of rows after which no further page is read.
const ROWS_MAX: usize = 2_000;

/// Refresh interval of the survey, which is expensive because it queries other nodes.
const SURVEY_PERIOD: Duration = Duration::from_secs(5);

/// Returns the view called `name`, or `None` if it is not a realm view.
pub(super) fn named(name: &str, arguments: &str, sources: &Sources) -> Result<Option<View>, Failure> {
    let (realm, pattern) = arguments.split_once(' ').unwrap_or((arguments, "#"));
    let realm = Some(realm).filter(|realm| !realm.is_empty());
    let realm = realm.map(str::parse::<Realm>).transpose().map_err(Error::Realm)?;
    if name == "topics" {
        let topics = Arc::new(TopicsInUse::new(realm, pattern, sources.retained_clears.clone()));
        return Ok(Some(view(move |node| {
            let topics = topics.clone();
            async move { Ok(topics.rows(&node).await?) }
        })));
    }
    let in_realm = move |node: &Node| realm.clone().unwrap_or_else(|| node.realm());
    Ok(Some(match name {
        "survey" => view(move |node| {
            let realm = in_realm(&node);
            async move {
                let nodes = survey::nodes(&node, realm).await?;
                rows(nodes.into_iter().map(|node| (node.node.clone(), node)))
            }
        })
        .every(SURVEY_PERIOD),
        "elections" => view(move |node| {
            let realm = in_realm(&node);
            let page = move |after| node.operator().elections(realm.clone(), after);
            listed::<_, _, api::Election>(page, |info| info.election.clone())
        }),
        "locks" => view(move |node| {
            let realm = in_realm(&node);
            let page = move |after| node.operator().locks(realm.clone(), after);
            listed::<_, _, api::Lock>(page, |info| info.lock.clone())
        }),
        "logs" => view(move |node| {
            let realm = in_realm(&node);
            let page = move |after| node.operator().logs(realm.clone(), after);
            listed::<_, _, api::Log>(page, |info| info.log.clone())
        }),
        _ => return Ok(None),
    }))
}

/// Reads a paginated list into rows keyed by name.
async fn listed<I, N, R>(
    page: impl Fn(Option<N>) -> Answer<Vec<I>> + Send,
    name: fn(&I) -> N,
) -> Result<Rows, Failure>
where
    I: Send,
    N: ToString + Send,
    R: From<I> + Serialize,
{
    let mut listed = Rows::new();
    let mut after = None;
    loop {
        let next = page(after.take()).await?;
        after = next.last().map(name);
        let is_last = next.len() < PAGE_ROWS;
        listed.extend(rows(next.into_iter().map(|info| (name(&info), R::from(info))))?);
        if is_last || listed.len() >= ROWS_MAX {
            return Ok(listed);
        }
    }
}
