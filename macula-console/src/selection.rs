//! Selects the node that a person means by a name, an id or an id prefix. The admin API and `macula_ctl` share these rules:
//!
//! 1. A full id selects its node, even an unknown one.
//! 2. A name wins over an id prefix. If no node has exactly that name, letter case is ignored.
//! 3. A text of four characters or more that is both a name and another node's id prefix is ambiguous. Nodes choose their
//!    own names, so this could be impersonation.
//! 4. A shorter prefix may be a mistyped name, so the caller is told about it.
//! 5. A certified scope is a name too. In any letter case, it wins over the names that nodes have chosen.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use macula::NodeId;
use macula_proto::sort::CollectTree as _;

/// Minimum length at which an id prefix is unlikely to match by coincidence.
const PREFIX_CHARS_MIN: usize = 4;

/// Number of id characters shown next to a name.
const ID_CHARS: usize = 10;

/// Maximum number of candidates listed in an error.
const CANDIDATES_MAX: usize = 8;

/// The nodes that can be selected, by id.
pub type Candidates = BTreeMap<String, Candidate>;

/// A node that can be selected.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Candidate {
    /// The node's last known name.
    pub name: Option<String>,
    /// The scope in the node's certificate.
    pub scope: Option<String>,
    /// The state that errors show, such as `alive`. Empty if it is unknown.
    pub state: String,
    /// Whether the node is only remembered, so that it yields to any other match, such as its replacement.
    pub is_former: bool,
    /// Whether the node wins over others of the same name.
    pub is_preferred: bool,
}

/// A selected node. It is displayed as its name and short id, as in `van (xnoiefq2ab)`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Selected {
    /// The full id.
    pub id: String,
    /// The node's scope, or else its last known name.
    pub name: Option<String>,
    /// The names of other nodes that differ from this one's only in letter case.
    pub similar_names: BTreeSet<String>,
    /// The text, if it is no name and has so few characters that it may match the id by coincidence.
    pub short_prefix: Option<String>,
}

/// The reason why a text does not select a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SelectionError {
    /// No node matches the text.
    #[error("no known node has the name `{0}` or an id that starts with `{0}`")]
    Unknown(String),
    /// Several nodes match.
    #[error("`{text}` matches {count} nodes: {candidates}")]
    Ambiguous {
        /// The text as it was typed.
        text: String,
        /// Number of matching nodes.
        count: usize,
        /// A description of the first of them.
        candidates: String,
    },
}

/// Returns the canonical form of `text` if it is a full id, which needs no candidates.
pub fn full_id(text: &str) -> Option<String> {
    trimmed(text).parse::<NodeId>().ok().map(|id| id.to_string())
}

/// Selects the node that `text` means.
///
/// # Errors
/// [`SelectionError`] if no node matches, or more than one.
pub fn select(text: &str, candidates: &Candidates) -> Result<Selected, SelectionError> {
    if let Some(id) = full_id(text) {
        return Ok(Selected::new(id, candidates));
    }
    let text = trimmed(text);
    let is_short = text.len() < PREFIX_CHARS_MIN;
    let mut found = by_name(text, candidates);
    let is_name = !found.is_empty();
    if !(is_name && is_short) {
        let prefix = text.to_ascii_lowercase();
        found.extend(matching(candidates, |id, _| !prefix.is_empty() && id.starts_with(&prefix)));
    }
    match found.first() {
        None => Err(SelectionError::Unknown(text.escape_debug().to_string())),
        Some(id) if found.len() == 1 => {
            let short_prefix = (is_short && !is_name).then(|| text.to_owned());
            Ok(Selected { short_prefix, ..Selected::new((*id).to_owned(), candidates) })
        }
        Some(_) => Err(ambiguity(text, &found, candidates)),
    }
}

impl Candidate {
    fn label(&self) -> Option<&String> {
        self.scope.as_ref().or(self.name.as_ref())
    }
}

impl Selected {
    fn new(id: String, candidates: &Candidates) -> Self {
        let name = candidates.get(&id).and_then(Candidate::label).cloned();
        let is_similar =
            |other: &&String| name.as_ref().is_some_and(|it| it != *other && it.eq_ignore_ascii_case(other));
        let names = candidates.values().filter(|node| !node.is_former).filter_map(Candidate::label);
        let similar_names = names.filter(is_similar).cloned().collect();
        Self { id, name, similar_names, short_prefix: None }
    }
}

impl fmt::Display for Selected {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id.get(..ID_CHARS).unwrap_or(&self.id);
        match &self.name {
            Some(name) => write!(formatter, "{name} ({id})"),
            None => formatter.write_str(id),
        }
    }
}

/// Removes the whitespace and quotes that lists and environment files leave around a value.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''))
}

fn by_name<'a>(text: &str, candidates: &'a Candidates) -> BTreeSet<&'a str> {
    let is_similar = |name: Option<&str>| name.is_some_and(|it| it.eq_ignore_ascii_case(text));
    let is_scope = candidates.values().any(|node| !node.is_former && is_similar(node.scope.as_deref()));
    let name_of = |node: &'a Candidate| match node.scope.as_deref() {
        scope if is_scope || is_similar(scope) => scope,
        _ => node.name.as_deref(),
    };
    let mut named = matching(candidates, |_, node| name_of(node) == Some(text));
    if named.is_empty() {
        named = matching(candidates, |_, node| is_similar(name_of(node)));
    }
    // Names that differ in case belong to different sites, of which none is preferred.
    let spellings: BTreeSet<&str> = named.iter().filter_map(|id| name_of(&candidates[*id])).collect_tree();
    let preferred: BTreeSet<&str> =
        named.iter().copied().filter(|id| candidates[*id].is_preferred).collect_tree();
    if spellings.len() == 1 && preferred.len() == 1 { preferred } else { named }
}

/// Returns the ids of the nodes that match. Former nodes count only if no other node does.
fn matching<'a>(
    candidates: &'a Candidates,
    is_match: impl Fn(&str, &'a Candidate) -> bool,
) -> BTreeSet<&'a str> {
    let mut found: Vec<_> = candidates.iter().filter(|(id, node)| is_match(id, node)).collect();
    if found.iter().any(|(_, node)| !node.is_former) {
        found.retain(|(_, node)| !node.is_former);
    }
    found.into_iter().map(|(id, _)| id.as_str()).collect()
}

fn ambiguity(text: &str, found: &BTreeSet<&str>, candidates: &Candidates) -> SelectionError {
    let describe = |id: &&str| {
        let node @ Candidate { state, .. } = &candidates[*id];
        let name =
            node.label().filter(|name| *name != text).map(|name| format!(" {name}")).unwrap_or_default();
        let state = if state.is_empty() { String::new() } else { format!(" ({state})") };
        format!("{id}{name}{state}")
    };
    let mut shown: Vec<String> = found.iter().take(CANDIDATES_MAX).map(describe).collect();
    if found.len() > CANDIDATES_MAX {
        shown.push("…".into());
    }
    SelectionError::Ambiguous { text: text.into(), count: found.len(), candidates: shown.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds candidates from ids, names and states. Live nodes are preferred.
    fn nodes(nodes: &[(&str, &str, &str)]) -> Candidates {
        let candidate = |&(id, name, state): &(&str, &str, &str)| {
            let node = Candidate {
                name: (!name.is_empty()).then(|| name.into()),
                scope: None,
                state: state.into(),
                is_former: state == "retired",
                is_preferred: state == "alive",
            };
            (id.to_owned(), node)
        };
        nodes.iter().map(candidate).collect()
    }

    fn chosen(text: &str, candidates: &Candidates) -> Result<String, String> {
        select(text, candidates).map(|node| node.id).map_err(|error| error.to_string())
    }

    #[test]
    fn name_in_any_case_wins_over_a_short_prefix() {
        for state in ["alive", "missing", "retired"] {
            let nodes = nodes(&[("hqxyz", "van", "alive"), ("office", "HQ", state)]);
            for text in ["HQ", "hq", "Hq", " hq\r", "\"hq\"", "hq\u{a0}"] {
                let selected = select(text, &nodes).unwrap();
                assert_eq!(selected.to_string(), "HQ (office)", "{text:?} {state}");
                assert_eq!(selected.short_prefix, None);
            }
        }
    }

    #[test]
    fn names_that_differ_in_case_need_the_exact_spelling() {
        let nodes = nodes(&[("one", "HQ", "missing"), ("two", "Hq", "alive")]);
        assert_eq!(
            chosen("hq", &nodes).unwrap_err(),
            "`hq` matches 2 nodes: one HQ (missing), two Hq (alive)"
        );
        let exact = select("HQ", &nodes).unwrap();
        assert_eq!((&*exact.id, exact.similar_names), ("one", ["Hq".to_owned()].into()));
    }

    #[test]
    fn shared_name_selects_the_preferred_node_or_the_replacement() {
        let nodes = nodes(&[
            ("a1", "edge", "alive"),
            ("a2", "edge", "dead"),
            ("b1", "core", "missing"),
            ("b2", "core", ""),
            ("c1", "van", "retired"),
            ("c2", "van", "missing"),
        ]);
        assert_eq!(chosen("edge", &nodes).unwrap(), "a1");
        assert_eq!(chosen("core", &nodes).unwrap_err(), "`core` matches 2 nodes: b1 (missing), b2");
        assert_eq!(chosen("van", &nodes).unwrap(), "c2");
        assert!(chosen("edg", &nodes).is_err(), "names do not match by prefix");
    }

    #[test]
    fn scope_wins_over_a_chosen_name_in_any_case() {
        let mut nodes =
            nodes(&[("one", "SHOP", "alive"), ("two", "", "missing"), ("three", "till", "alive")]);
        for (id, scope) in [("one", "van"), ("two", "shop"), ("three", "kiosk")] {
            nodes.get_mut(id).unwrap().scope = Some(scope.into());
        }
        for (text, expected) in
            [("shop", "shop (two)"), ("SHOP", "shop (two)"), ("van", "van (one)"), ("till", "kiosk (three)")]
        {
            assert_eq!(select(text, &nodes).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn short_prefix_selects_a_node_and_is_pointed_out() {
        let nodes = nodes(&[("hwabcdefghijkl", "van", "alive"), ("office", "hq", "alive")]);
        for text in ["h", "hw", "hwa"] {
            let selected = select(text, &nodes).unwrap();
            assert_eq!((&*selected.id, selected.short_prefix.as_deref()), ("hwabcdefghijkl", Some(text)));
        }
        for text in ["hwab", "HWABC"] {
            assert_eq!(select(text, &nodes).unwrap().short_prefix, None);
        }
    }

    #[test]
    fn name_cannot_shadow_a_long_prefix() {
        for name in ["abcd", "ABCD"] {
            let nodes = nodes(&[("abcdefghijkl", "", "dead"), ("impostor", name, "alive")]);
            assert!(chosen("abcd", &nodes).unwrap_err().contains("matches 2 nodes"));
            assert_eq!(chosen("abcde", &nodes).unwrap(), "abcdefghijkl");
        }
    }

    #[test]
    fn full_id_needs_no_candidate_and_beats_a_name() {
        let id = NodeId::from_bytes([7; 32]).to_string();
        let nodes = nodes(&[("impostor", &id, "alive")]);
        assert_eq!(chosen(&format!(" {}\n", id.to_uppercase()), &nodes).unwrap(), id);
    }

    #[test]
    fn unknown_and_ambiguous_nodes_are_rejected() {
        let two = nodes(&[("abcd", "", "alive"), ("abcx", "", "dead")]);
        assert_eq!(chosen("abc", &two).unwrap_err(), "`abc` matches 2 nodes: abcd (alive), abcx (dead)");
        for unknown in ["x", "", " "] {
            assert!(chosen(unknown, &two).unwrap_err().starts_with("no known node"), "{unknown}");
        }
        let many = (10..20).map(|n| (format!("a{n}"), Candidate::default())).collect();
        assert!(chosen("a", &many).unwrap_err().ends_with("a16, a17, …"));
    }
}
