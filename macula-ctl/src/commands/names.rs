//! The names that tables show beside ids.
//!
//! An id identifies a node. A name is what a node says about itself, and two may say the same.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_console::api::{ErrorCode, Member, Named};
use parking_lot::RwLock;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::CliError;
use crate::output;

/// How long a table waits for them.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The number of characters of an id that tables show.
const ID_CHARS: usize = 10;

/// Names by id, as the node that was asked knows them.
static KNOWN: RwLock<BTreeMap<String, String>> = RwLock::new(BTreeMap::new());

/// Asks the node for them, unless a program reads the output.
pub(super) async fn learn(client: &Client) {
    if output::is_for_people() {
        *KNOWN.write() = all(client).await;
    }
}

/// The names that the node knows, by id.
pub(super) async fn all(client: &Client) -> BTreeMap<String, String> {
    timeout(ANSWER_MAX, asked(client)).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn asked(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    match client.get("/v1/names").await {
        Err(CliError::Node(info)) if info.code == ErrorCode::NotFound => {}
        names => return names,
    }
    let members: Vec<Named<Member>> = client.get("/v1/members?all=true").await?;
    let named = members.into_iter().map(read).filter_map(|member| Some((member.row.id, member.name?)));
    Ok(named.collect())
}

/// Version 0.1.0 shows a member's name among its tags.
pub(super) fn read(mut member: Named<Member>) -> Named<Member> {
    let told = macula::claimed_name(&member.row.tags).map(str::to_owned);
    member.row.tags.remove(macula::NAME_TAG);
    member.name = member.name.or(told);
    member
}

/// Keeps the name that a node was just heard to have.
pub(super) fn note(id: &str, name: Option<&str>) {
    match name {
        Some(name) => _ = KNOWN.write().insert(id.into(), name.into()),
        None => _ = KNOWN.write().remove(id),
    }
}

/// A node's name, if it is known.
pub(super) fn of(id: &str) -> Option<String> {
    KNOWN.read().get(id).cloned()
}

/// A node for people: the prefix of its id, and its name if that is known.
pub(crate) fn short(id: &str) -> String {
    match of(id) {
        Some(name) => format!("{} {name}", beginning(id)),
        None => beginning(id),
    }
}

/// The prefix of an id that tables show.
pub(super) fn beginning(id: &str) -> String {
    id.chars().take(ID_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_among_the_tags_is_a_name() {
        let row = r#"{"id":"a","addrs":[],"state":"alive","incarnation":1,"is_self":false,"since_s":1,"tags":{"@name":"edge","zone":"x"}}"#;
        let member = read(serde_json::from_str(row).unwrap());
        assert_eq!((member.name.as_deref(), member.row.tags.len()), (Some("edge"), 1));
    }

    #[test]
    fn a_name_stands_behind_its_id() {
        let named = "named23456789";
        let other = "other23456789";
        note(named, Some("edge"));
        assert_eq!([short(named), short(other)], ["named23456 edge", "other23456"]);
        note(named, None);
        assert_eq!(short(named), "named23456");
    }
}
