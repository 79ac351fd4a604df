//! Clears the retained values that match a pattern.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::StreamExt as _;
use futures_util::stream;
use macula::pubsub::spelling;
use macula::{Error, Name, Node, Realm};

use crate::answer::{Document, json};
use crate::api;
use crate::failure::Failure;
use crate::input::Body;
use crate::request::Request;

/// Maximum number of values that are cleared at the same time.
const CONCURRENT_CLEARS_MAX: usize = 64;

/// Maximum number of topics named in a response.
const EXAMPLES_MAX: usize = 10;

pub(crate) async fn clear_matching(
    request: Request,
    Body(params): Body<api::ClearRetained>,
) -> Document<api::MatchingCleared> {
    let node = request.node.clone();
    let realm = request.realm(params.realm.as_deref())?;
    let pattern = spelling::canonical(&params.pattern).into_owned();
    let found = node.operator().list_retained(realm.clone(), &pattern).await?;
    let failed = found.failed;
    let mut topics: Vec<Name> = found.values.iter().map(|value| value.topic.clone()).collect();
    topics.extend(found.deferred.iter().map(|value| value.topic().clone()));
    topics.sort_unstable();
    drop(found);
    let examples = topics.iter().take(EXAMPLES_MAX).map(readable).collect();
    let mut summary = api::MatchingCleared { matched: topics.len(), cleared: 0, examples, failed };
    if params.dry_run {
        return json(summary);
    }
    let clears: Vec<_> = topics.iter().map(|topic| clear(&node, &realm, topic)).collect();
    let outcomes: Vec<_> = stream::iter(clears).buffered(CONCURRENT_CLEARS_MAX).collect().await;
    request.shared.sources.retained_clears.fetch_add(1, Relaxed);
    summary.cleared = outcomes.iter().filter(|outcome| matches!(outcome, Ok(true))).count();
    let first_error = topics.iter().zip(outcomes).find_map(|(topic, outcome)| Some((topic, outcome.err()?)));
    let Some((topic, error)) = first_error else { return json(summary) };
    let cause = Failure::from(error).into_info();
    let api::MatchingCleared { matched, cleared, .. } = summary;
    let why =
        format!("cleared {cleared} of {matched} retained values; `{}`: {}", readable(topic), cause.message);
    Err(Failure::new(cause.code, why).hint(cause.hint.as_deref()))
}

async fn clear(node: &Node, realm: &Realm, topic: &Name) -> Result<bool, Error> {
    node.clear_retained(realm.clone(), topic.as_str()).await
}

fn readable(topic: &Name) -> String {
    spelling::readable(topic.as_str()).into_owned()
}
