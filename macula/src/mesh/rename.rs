//! Renames a site, or a board that waits for a name.

use macula_proto::{NodeId, report};
use macula_trust::policy::{is_default_host_name, reported_name};
use macula_trust::{MeshError, WaitingBoard};

use super::handle::Mesh;
use crate::node::renaming::update_renamed_sites;
use crate::node::wiring::renames::prefix_of;
use crate::node::wiring::tags::precedes_0_5;
use crate::{Answer, Node};

/// Minimum length of the start of a board's id.
const ID_CHARS_MIN: usize = 8;

/// The outcome of [`Mesh::rename_site`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renaming {
    /// The nodes that have the new name.
    pub nodes: Vec<NodeId>,
    /// Whether that is a board which has yet to enrol.
    pub is_waiting: bool,
}

/// The names of sites.
impl Mesh {
    /// Renames the site `old`, whether or not it is online. Repeating the call is harmless.
    ///
    /// The site keeps its keys, retained values, waiting messages and part of the fleet file, and
    /// [`Log::history`](crate::Log) finds its earlier readings. Each of its nodes [restarts](crate::Operator::restart) when
    /// it learns the name. The old name stays reserved for the site until that is retired.
    ///
    /// If no site is called `old`, it may be the name or the id of a [waiting board](Self::waiting_boards), which then enrols
    /// as `new`.
    ///
    /// # Errors
    /// [`Error::Mesh`](crate::Error::Mesh) if this node does not hold the authority's key, if `new` is invalid or taken, if the site is unknown
    /// or being replaced, if the policy has rules for its old topics alone, or if it or a server runs a release before 0.5.0.
    pub fn rename_site(&self, old: &str, new: &str) -> Answer<Renaming> {
        let node = self.node.clone();
        let old = old.to_owned();
        let new = new.to_owned();
        self.node.on_node(async move {
            let manager = node.inner.certificates.running().map_err(MeshError::clone)?.clone();
            if !manager.holds_key() {
                let holders = node.inner.trust_store.key_holders();
                return Err(
                    if manager.is_locked() { MeshError::Locked } else { MeshError::NoKey(holders) }.into()
                );
            }
            check_servers(&node, &new)?;
            let mut renaming = Renaming { nodes: nodes_of(&node, &old, &new), is_waiting: false };
            if renaming.nodes.is_empty() {
                let board = waiting_board(&node, &old)?;
                manager.rename_board(board, new.clone()).await?;
                renaming = Renaming { nodes: vec![board], is_waiting: true };
            } else {
                check_site(&node, &renaming.nodes, &old, &new)?;
                manager.rename_site(renaming.nodes.clone(), new.clone()).await?;
                update_renamed_sites(&node);
            }
            let events = &node.inner.core.events;
            for id in &renaming.nodes {
                report!(events, Info, "site_renamed", "renamed a site", node = id, from = old, to = new);
            }
            node.inner.trust_store.flush().await?;
            Ok(renaming)
        })
    }

    /// Returns the names that a node's site has had, starting with the current one. It is empty without a certified scope.
    pub fn site_names(&self, node: &NodeId) -> Vec<String> {
        let mut names = self.node.inner.trust_store.site_names(node);
        if names.len() > 1 && names.first() == names.last() {
            names.pop();
        }
        names
    }

    /// Returns whether a board has enrolled under the default host name of its image, such as `raspberrypi`.
    pub fn has_default_name(&self, node: &NodeId) -> bool {
        self.certificate_of(node).is_some_and(|it| reported_name(&it.roles).is_some_and(is_default_host_name))
    }
}

/// Returns the nodes of the site `old`, including those that an interrupted call has renamed.
fn nodes_of(node: &Node, old: &str, new: &str) -> Vec<NodeId> {
    let store = &node.inner.trust_store;
    let find = |is_old: &dyn Fn(&String) -> bool| {
        let mut nodes = Vec::new();
        for (id, _) in store.members() {
            let names = store.site_names(&id);
            if names.first().is_some_and(|it| is_old(it) || it == new && names.iter().any(is_old)) {
                nodes.push(id);
            }
        }
        nodes
    };
    let nodes = find(&|name| name == old);
    if nodes.is_empty() { find(&|name| name.eq_ignore_ascii_case(old)) } else { nodes }
}

fn waiting_board(node: &Node, text: &str) -> Result<NodeId, MeshError> {
    let is_meant = |it: &WaitingBoard| {
        it.name.eq_ignore_ascii_case(text)
            || text.len() >= ID_CHARS_MIN && it.id.to_string().starts_with(text)
    };
    let mut boards = node.operator().mesh().waiting_boards();
    boards.retain(is_meant);
    let why = match &*boards {
        [board] if board.can_be_renamed => return Ok(board.id),
        [_] => "the waiting board runs a release before 0.5.0, and would lose its messages; upgrade it first"
            .into(),
        [_, ..] => {
            format!("several boards ask for the name `{text}`; give an id from `macula_ctl fleet waiting`")
        }
        [] => {
            let store = &node.inner.trust_store;
            let mut sites = store.enrolled().into_iter().map(|id| store.site_names(&id));
            match sites.find(|names| names.iter().any(|name| name == text)).as_deref() {
                Some([current, ..]) if current != text => format!("`{text}` is already called `{current}`"),
                Some(_) => format!("the certificate of `{text}` is revoked"),
                // A power cut right after the enrolment leaves only the authority's record.
                None if !node.operator().mesh().boards_named(text).is_empty() => unknown_release(text),
                None => return Err(MeshError::UnknownSite(text.chars().take(80).collect())),
            }
        }
    };
    Err(MeshError::NotRenamed(why))
}

/// Fails if a server has the name, or would discard the messages that a site still sends under its old one.
fn check_servers(node: &Node, new: &str) -> Result<(), MeshError> {
    for id in node.inner.trust_store.key_holders() {
        if node.operator().mesh().label_of(&id).is_some_and(|name| name.eq_ignore_ascii_case(new)) {
            return Err(MeshError::NotRenamed(format!("the name `{new}` is taken by a server")));
        }
        if let Some(release) = release_of(node, &id).filter(|release| precedes_0_5(release)) {
            let why = format!("the server {} runs {release}; upgrade or retire it first", id.short());
            return Err(MeshError::NotRenamed(why));
        }
    }
    Ok(())
}

fn unknown_release(site: &str) -> String {
    format!("the release of `{site}` is unknown until it has connected to this server")
}

fn check_site(node: &Node, nodes: &[NodeId], old: &str, new: &str) -> Result<(), MeshError> {
    let refuse = |why: String| Err(MeshError::NotRenamed(why));
    let replaced = node.operator().mesh().replaced_boards();
    for id in nodes {
        if replaced.iter().any(|(board, _)| board == id) {
            return refuse(format!("`{old}` is being replaced; rename it once its new board has taken over"));
        }
        match release_of(node, id) {
            Some(release) if !precedes_0_5(&release) => {}
            Some(release) => {
                return refuse(format!("`{old}` last ran {release}; upgrade it to 0.5.0 or later first"));
            }
            None => return refuse(unknown_release(old)),
        }
    }
    let config = node.operator().config();
    let policy = node.inner.authorization.source.status().policy;
    let is_mentioned = |name| {
        policy
            .as_ref()
            .zip(prefix_of(&config, name))
            .is_some_and(|(policy, it)| policy.mentions_site(it.as_str()))
    };
    if is_mentioned(old) && !is_mentioned(new) {
        return refuse(format!(
            "the policy has rules for the topics or services of `{old}`; add the same for `{new}` first"
        ));
    }
    Ok(())
}

/// Returns the release that a node has run when it was last seen.
fn release_of(node: &Node, id: &NodeId) -> Option<String> {
    node.inner.sites.updated().entries().get(id)?.sighting.version.clone()
}
