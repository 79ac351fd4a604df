//! Resolves a node given by id, unique id prefix or name.

use std::collections::{BTreeMap, BTreeSet};

use macula::NodeId;
use macula_console::api::{ErrorCode, Group, Member, Peer, Site};

use super::names;
use crate::client::Client;
use crate::error::CliError;

/// Maximum number of candidates listed in an error.
const CANDIDATES_MAX: usize = 8;

/// Minimum length at which a name that is also an id prefix is ambiguous. Shorter matches are treated as
/// coincidence, while longer ones could be impersonation.
const AMBIGUOUS_PREFIX_CHARS: usize = 4;

/// Resolves `text` to a full node id. If several nodes share the name, as after replacing a machine, prefers
/// the live one.
pub(crate) async fn resolve(client: &Client, text: &str) -> Result<String, CliError> {
    resolve_with(client, text, |_, state| matches!(state, "alive" | "suspect")).await
}

/// Resolves `text` to a full node id. If several nodes share the name, selects one with
/// `is_preferred(id, state)`.
pub(super) async fn resolve_with(
    client: &Client,
    text: &str,
    is_preferred: impl Fn(&str, &str) -> bool,
) -> Result<String, CliError> {
    // A full id is accepted even if the node is unknown.
    if text.parse::<NodeId>().is_ok() {
        return Ok(text.into());
    }
    choose(text, &known(client).await?, &names::all(client).await, is_preferred)
}

/// Returns all members, sites, peers and Raft members with their state, which is empty if it is unknown.
async fn known(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    let members: Vec<Member> = client.get("/v1/members?all=true").await?;
    let peers: Vec<Peer> = client.get("/v1/peers").await?;
    // A lost voter stays in its group long after its membership entry has expired.
    let groups: Vec<Group> = client.get("/v1/groups").await?;
    let voters = groups.into_iter().flat_map(|group| group.voters.into_iter().chain(group.learners));
    let mut known: BTreeMap<_, _> = members.into_iter().map(|member| (member.id, member.state)).collect();
    let sites: Vec<Site> = match client.get("/v1/sites?cached=true").await {
        // An older node has no list of sites.
        Err(CliError::Node(info)) if info.code == ErrorCode::NotFound => Vec::new(),
        sites => sites?,
    };
    for site in sites {
        known.entry(site.id).or_insert(site.state);
    }
    for id in peers.into_iter().map(|peer| peer.id).chain(voters) {
        known.entry(id).or_default();
    }
    Ok(known)
}

fn choose(
    text: &str,
    known: &BTreeMap<String, String>,
    names: &BTreeMap<String, String>,
    is_preferred: impl Fn(&str, &str) -> bool,
) -> Result<String, CliError> {
    let wrong = |message: String| {
        CliError::usage(message, "`macula_ctl sites` lists ids and names; any unique prefix of an id works")
    };
    let state = |id: &str| known.get(id).map_or("", String::as_str);
    let mut named: BTreeSet<&String> =
        names.iter().filter(|(_, name)| *name == text).map(|(id, _)| id).collect();
    // A retired site keeps its name, but yields it to its replacement.
    if named.iter().any(|id| known.contains_key(*id)) {
        named.retain(|id| known.contains_key(*id));
    }
    let by_prefix = known.keys().filter(|id| !text.is_empty() && id.starts_with(text));
    let is_coincidence = !named.is_empty() && text.len() < AMBIGUOUS_PREFIX_CHARS;
    let by_prefix: BTreeSet<&String> = by_prefix.filter(|_| !is_coincidence).collect();
    let mut matching: Vec<_> = named.iter().copied().filter(|id| is_preferred(id, state(id))).collect();
    if matching.len() != 1 || !by_prefix.is_empty() {
        matching = by_prefix.union(&named).copied().collect();
    }
    match matching[..] {
        [one] => Ok(one.clone()),
        [] => Err(wrong(format!("no known node has the name `{text}` or an id that starts with `{text}`"))),
        ref several => {
            let shown = |id: &&String| match state(id) {
                "" => (*id).clone(),
                state => format!("{id} ({state})"),
            };
            let shown: Vec<_> = several.iter().take(CANDIDATES_MAX).map(shown).collect();
            let shown = shown.join(", ");
            let more = if several.len() > CANDIDATES_MAX { ", …" } else { "" };
            Err(wrong(format!("`{text}` matches {} nodes: {shown}{more}", several.len())))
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
    fn unique_prefix_resolves() {
        assert_eq!(chosen("bb").unwrap(), "bbb");
        assert_eq!(chosen("abcd").unwrap(), "abcdefghijkl");
    }

    #[test]
    fn name_resolves_to_the_unique_or_preferred_node() {
        assert_eq!(chosen("edge").unwrap(), "abcdefghijkl", "the other one is dead");
        assert_eq!(chosen("b").unwrap(), "zzz", "a short id prefix loses to a name");
        assert_eq!(chosen("core").unwrap_err(), "`core` matches 2 nodes: abcxefghijkl (alive), bbb");
        assert!(chosen("edg").is_err(), "names do not match by prefix");
    }

    #[test]
    fn absent_site_takes_its_name_from_a_retired_one() {
        let names = map(&[("old", "van"), ("new", "van")]);
        assert_eq!(choose("van", &map(&[("new", "missing")]), &names, |_, _| false).unwrap(), "new");
    }

    #[test]
    fn name_cannot_shadow_an_id_prefix() {
        let known = map(&[("abcdefghijkl", "dead"), ("impostor", "alive")]);
        let names = map(&[("impostor", "abcd")]);
        let choose = |text| choose(text, &known, &names, |_, state| state == "alive");
        assert!(choose("abcd").unwrap_err().to_string().contains("matches 2 nodes"));
        assert_eq!(choose("abcde").unwrap(), "abcdefghijkl");
    }

    #[test]
    fn unknown_and_ambiguous_nodes_are_rejected() {
        assert_eq!(
            chosen("abc").unwrap_err(),
            "`abc` matches 2 nodes: abcdefghijkl (alive), abcxefghijkl (alive)"
        );
        for unknown in ["x", ""] {
            assert!(chosen(unknown).unwrap_err().starts_with("no known node"), "{unknown}");
        }
        let many = (10..20).map(|n| (format!("a{n}"), String::new())).collect();
        let refused = choose("a", &many, &BTreeMap::new(), |_, _| true).unwrap_err().to_string();
        assert!(refused.ends_with("a16, a17, …"), "{refused}");
    }
}
