//! Resolves a node given by id, unique id prefix or name, with the rules of [`selection`].

use macula_console::api::{ErrorCode, Group, Member, Peer, Site};
use macula_console::selection::{self, Candidate, Candidates, Selected};

use super::names;
use crate::client::Client;
use crate::error::CliError;
use crate::target::announce;

/// Resolves `text` to a node. If several nodes share the name, as after replacing a machine, prefers the live one.
pub(crate) async fn resolve(client: &Client, text: &str) -> Result<Selected, CliError> {
    resolve_with(client, text, |candidates| {
        let is_live = |node: &Candidate| matches!(&*node.state, "alive" | "suspect");
        // A scope with several live nodes selects the one that is named after it, which has no other name.
        let namesakes = candidates.values().filter(|node| is_live(node) && node.name == node.scope);
        let scopes: Vec<String> = namesakes.filter_map(|node| node.scope.clone()).collect();
        for node in candidates.values_mut() {
            let yields = node.name != node.scope && node.scope.as_ref().is_some_and(|it| scopes.contains(it));
            node.is_preferred = is_live(node) && !yields;
        }
    })
    .await
}

/// Like [`resolve`], for the target of a change, which it prints. Returns the full id.
pub(super) async fn target(client: &Client, text: &str) -> Result<String, CliError> {
    let node = resolve(client, text).await?;
    announce("node", &node);
    Ok(node.id)
}

/// Like [`target`], but `adjust` marks the preferred nodes and may add others.
pub(super) async fn target_with(
    client: &Client,
    text: &str,
    adjust: impl FnOnce(&mut Candidates),
) -> Result<String, CliError> {
    let node = resolve_with(client, text, adjust).await?;
    announce("node", &node);
    Ok(node.id)
}

/// Adds a node that a command prefers to others of the same name, and that the mesh may have forgotten.
pub(super) fn prefer(candidates: &mut Candidates, id: &str, name: Option<&str>) {
    let node = candidates.entry(id.to_owned()).or_default();
    node.is_former = false;
    node.is_preferred = true;
    node.name = node.name.take().or_else(|| name.map(String::from));
}

async fn resolve_with(
    client: &Client,
    text: &str,
    adjust: impl FnOnce(&mut Candidates),
) -> Result<Selected, CliError> {
    let (mut candidates, names) = match selection::full_id(text) {
        Some(_) => (Candidates::new(), names::all(client).await),
        // Without the names, a name could be taken for an id prefix.
        None => (known(client).await?, names::fetch(client).await?),
    };
    for (id, name) in names {
        let is_former = !candidates.contains_key(&id);
        let node = candidates.entry(id).or_default();
        // A label is a scope unless the node has none.
        if node.scope.is_none() {
            node.name = Some(name);
        }
        node.is_former = is_former;
    }
    adjust(&mut candidates);
    Ok(selection::select(text, &candidates)?)
}

/// Returns all members, sites, peers and Raft members.
async fn known(client: &Client) -> Result<Candidates, CliError> {
    let members: Vec<Member> = client.get("/v1/members?all=true").await?;
    let peers: Vec<Peer> = client.get("/v1/peers").await?;
    // A lost voter stays in its group long after its membership entry has expired.
    let groups: Vec<Group> = client.get("/v1/groups").await?;
    let voters = groups.into_iter().flat_map(|group| group.voters.into_iter().chain(group.learners));
    let sites: Vec<Site> = match client.get("/v1/sites?cached=true").await {
        // An older node has no list of sites.
        Err(CliError::Node(info)) if info.code == ErrorCode::NotFound => Vec::new(),
        sites => sites?,
    };
    let mut known = Candidates::new();
    for site in sites {
        let node = known.entry(site.id).or_default();
        node.name = site.name;
        node.scope = site.scope;
        node.state = site.state;
    }
    for member in members {
        known.entry(member.id).or_default().state = member.state;
    }
    for id in peers.into_iter().map(|peer| peer.id).chain(voters) {
        known.entry(id).or_default();
    }
    Ok(known)
}
