//! Nodes as people name them: by id, by any unique prefix of it, or by name.

use std::collections::{BTreeMap, BTreeSet};

use macula::NodeId;
use macula_console::api::{Group, Member, Peer};

use super::names;
use crate::client::Client;
use crate::error::CliError;

/// Maximum number of candidates that an error lists.
const NAMED_MAX: usize = 8;

/// A prefix of an id that is as long as this is no coincidence: if it is also a node's name, one of the two is a trap.
const MEANT_CHARS: usize = 4;

/// The whole id of a node; of several with one name, that of the live one. A machine that was replaced left its name to another.
pub(super) async fn whole(client: &Client, text: &str) -> Result<String, CliError> {
    preferred(client, text, |_, state| matches!(state, "alive" | "suspect")).await
}

/// The same, but of several with one name the one that `is_meant`, by its id and its state.
pub(super) async fn preferred(
    client: &Client,
    text: &str,
    is_meant: impl Fn(&str, &str) -> bool,
) -> Result<String, CliError> {
    // Also that of a node that nobody here knows.
    if text.parse::<NodeId>().is_ok() {
        return Ok(text.into());
    }
    choose(text, &known(client).await?, &names::all(client).await, is_meant)
}

/// Every node that any table shows, with its state as a member; empty for those that are not members.
async fn known(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    let members: Vec<Member> = client.get("/v1/members?all=true").await?;
    let peers: Vec<Peer> = client.get("/v1/peers").await?;
    // A voter that is lost is named there long after membership has forgotten it.
    let groups: Vec<Group> = client.get("/v1/groups").await?;
    let voters = groups.into_iter().flat_map(|group| group.voters.into_iter().chain(group.learners));
    let mut known: BTreeMap<_, _> = members.into_iter().map(|member| (member.id, member.state)).collect();
    for id in peers.into_iter().map(|peer| peer.id).chain(voters) {
        known.entry(id).or_default();
    }
    Ok(known)
}

fn choose(
    text: &str,
    known: &BTreeMap<String, String>,
    names: &BTreeMap<String, String>,
    is_meant: impl Fn(&str, &str) -> bool,
) -> Result<String, CliError> {
    let wrong = |message: String| {
        CliError::usage(
            message,
            "`macula_ctl members` lists ids and names; as many characters of an id as tell one node from the others will do",
        )
    };
    let state = |id: &str| known.get(id).map_or("", String::as_str);
    let named: BTreeSet<&String> = names.iter().filter(|(_, name)| *name == text).map(|(id, _)| id).collect();
    let begin = known.keys().filter(|id| !text.is_empty() && id.starts_with(text));
    let is_chance = !named.is_empty() && text.len() < MEANT_CHARS;
    let begin: BTreeSet<&String> = begin.filter(|_| !is_chance).collect();
    let mut matching: Vec<_> = named.iter().copied().filter(|id| is_meant(id, state(id))).collect();
    if matching.len() != 1 || !begin.is_empty() {
        matching = begin.union(&named).copied().collect();
    }
    match matching[..] {
        [one] => Ok(one.clone()),
        [] => {
            Err(wrong(format!("no node is known that is called `{text}`, or whose id begins with `{text}`")))
        }
        ref several => {
            let shown = |id: &&String| match state(id) {
                "" => (*id).clone(),
                state => format!("{id} ({state})"),
            };
            let shown: Vec<_> = several.iter().take(NAMED_MAX).map(shown).collect();
            let shown = shown.join(", ");
            let more = if several.len() > NAMED_MAX { ", …" } else { "" };
            Err(wrong(format!("`{text}` may be any of {} nodes: {shown}{more}", several.len())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(id, text)| ((*id).to_owned(), (*text).to_owned())).collect()
    }

    fn chosen(text: &str) -> Result<String, String> {
        let known =
            map(&[("abcdefghijkl", "alive"), ("abcxefghijkl", "alive"), ("bbb", ""), ("ccc", "dead")]);
        let names = map(&[
            ("abcdefghijkl", "edge"),
            ("abcxefghijkl", "core"),
            ("bbb", "core"),
            ("ccc", "edge"),
            ("zzz", "b"),
        ]);
        choose(text, &known, &names, |id, state| state == "alive" && id != "abcxefghijkl")
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_beginning_picks_the_only_node_that_has_it() {
        assert_eq!(chosen("bb").unwrap(), "bbb");
        assert_eq!(chosen("abcd").unwrap(), "abcdefghijkl");
    }

    #[test]
    fn a_name_picks_the_only_node_that_has_it_or_the_only_one_that_can_be_meant() {
        assert_eq!(chosen("edge").unwrap(), "abcdefghijkl", "the other one is dead");
        assert_eq!(chosen("b").unwrap(), "zzz", "that another id begins so is a chance");
        assert_eq!(chosen("core").unwrap_err(), "`core` may be any of 2 nodes: abcxefghijkl (alive), bbb");
        assert!(chosen("edg").is_err(), "names are whole");
    }

    #[test]
    fn a_name_does_not_take_an_id_away() {
        let known = map(&[("abcdefghijkl", "dead"), ("impostor", "alive")]);
        let names = map(&[("impostor", "abcd")]);
        let choose = |text| choose(text, &known, &names, |_, state| state == "alive");
        assert!(choose("abcd").unwrap_err().to_string().contains("any of 2 nodes"));
        assert_eq!(choose("abcde").unwrap(), "abcdefghijkl");
    }

    #[test]
    fn what_picks_none_or_several_is_refused_and_they_are_named() {
        assert_eq!(
            chosen("abc").unwrap_err(),
            "`abc` may be any of 2 nodes: abcdefghijkl (alive), abcxefghijkl (alive)"
        );
        for nobody in ["x", ""] {
            assert!(chosen(nobody).unwrap_err().starts_with("no node is known"), "{nobody}");
        }
        let many = (10..20).map(|n| (format!("a{n}"), String::new())).collect();
        let refused = choose("a", &many, &BTreeMap::new(), |_, _| true).unwrap_err().to_string();
        assert!(refused.ends_with("a16, a17, …"), "{refused}");
    }
}
