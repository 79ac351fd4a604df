//! A trie for matching a topic against many patterns at once.
//!
//! ```text
//!   patterns      a.b   a.*   a.#.z            (root)
//!                                                 │ a
//!                                                (·)
//!                                     b ┌─────────┼ * ───┐ #
//!                                      (1)       (2)    (↺)   a `#` node takes any segment and stays
//!                                                        │ z
//!                                                       (3)
//! ```
//!
//! Matching advances a set of active nodes, visiting each at most once per topic segment. The cost depends on
//! the number of distinct matching nodes, not on the number of subscriptions. Runs of wildcards (`#.#`,
//! `#.*`, `*.#.#`) are normalized so that a `#` is never followed by another wildcard.

use std::num::NonZeroUsize;

use macula_proto::{Name, SmallMap};

use crate::Pattern;
use crate::topic::pattern::Segment;

/// A map from patterns to values. `K` distinguishes values that share a pattern.
///
/// ```
/// use macula_pubsub::Trie;
///
/// let mut trie = Trie::new();
/// trie.insert(&"a.#".parse()?, 1, "everything under a");
/// trie.insert(&"a.b".parse()?, 2, "just a.b");
/// let mut found = Vec::new();
/// trie.matching(&"a.c".parse().unwrap(), |key, _| found.push(*key));
/// assert_eq!(found, [1]);
/// # Ok::<(), macula_pubsub::PatternError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Trie<K, V> {
    /// Node 0 is the root. Freed nodes are reused.
    nodes: Vec<Node<K, V>>,
    free: Vec<usize>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Node<K, V> {
    literals: SmallMap<Box<str>, usize>,
    /// The `*` child. Its index is not zero, because the root has no parent.
    one: Option<NonZeroUsize>,
    many: Option<NonZeroUsize>,
    /// Whether this is a `#` node, which stays active on any segment.
    takes_any: bool,
    values: SmallMap<K, V>,
}

const ROOT: usize = 0;

impl<K: Ord, V> Trie<K, V> {
    /// Creates an empty trie.
    pub fn new() -> Self {
        Self { nodes: vec![Node::new(false)], free: Vec::new(), len: 0 }
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the trie has no values.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts a value, and returns the one that it replaces.
    pub fn insert(&mut self, pattern: &Pattern, key: K, value: V) -> Option<V> {
        let mut at = ROOT;
        for segment in canonical(pattern) {
            at = match self.nodes[at].child(segment) {
                Some(child) => child,
                None => self.grow(at, segment),
            };
        }
        let replaced = self.nodes[at].values.insert(key, value);
        self.len += usize::from(replaced.is_none());
        replaced
    }

    /// Removes a value, and frees the nodes that become unused.
    pub fn remove(&mut self, pattern: &Pattern, key: &K) -> Option<V> {
        let segments = canonical(pattern);
        let mut path = vec![ROOT];
        for segment in &segments {
            path.push(self.nodes[path[path.len() - 1]].child(*segment)?);
        }
        let removed = self.nodes[path[path.len() - 1]].values.remove(key)?;
        self.len -= 1;
        for (depth, segment) in segments.iter().enumerate().rev() {
            let child = path[depth + 1];
            if !self.nodes[child].is_bare() {
                break;
            }
            self.nodes[path[depth]].unlink(*segment);
            self.free.push(child);
        }
        Some(removed)
    }

    /// Calls `found` once for each value whose pattern matches `topic`. Returns the number of nodes visited.
    pub fn matching<'a>(&'a self, topic: &Name, mut found: impl FnMut(&'a K, &'a V)) -> usize {
        let mut active = Vec::with_capacity(8);
        self.enter(ROOT, &mut active);
        let mut visited = active.len();
        let mut next = Vec::with_capacity(8);
        for segment in topic.segments() {
            for &at in &active {
                self.step(at, segment, &mut next);
            }
            // Remove duplicates, since a `#` node can stay active and be entered again in the same step.
            next.sort_unstable();
            next.dedup();
            visited += next.len();
            std::mem::swap(&mut active, &mut next);
            next.clear();
        }
        for &at in &active {
            self.nodes[at].values.iter().for_each(|(key, value)| found(key, value));
        }
        visited
    }

    /// Appends the successors of node `at` on `segment` to `next`.
    fn step(&self, at: usize, segment: &str, next: &mut Vec<usize>) {
        let node = &self.nodes[at];
        if node.takes_any {
            next.push(at);
        }
        if let Some(&child) = node.literals.get(segment) {
            self.enter(child, next);
        }
        if let Some(child) = node.one {
            self.enter(child.get(), next);
        }
    }

    /// Activates a node along with its `#` child, which may match zero segments.
    fn enter(&self, at: usize, active: &mut Vec<usize>) {
        active.push(at);
        active.extend(self.nodes[at].many.map(NonZeroUsize::get));
    }

    fn grow(&mut self, parent: usize, segment: Segment<'_>) -> usize {
        let node = Node::new(segment == Segment::Many);
        let child = match self.free.pop() {
            Some(freed) => {
                self.nodes[freed] = node;
                freed
            }
            None => {
                self.nodes.push(node);
                self.nodes.len() - 1
            }
        };
        self.nodes[parent].link(segment, child);
        child
    }
}

impl<K: Ord, V> Default for Trie<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Node<K, V> {
    fn new(takes_any: bool) -> Self {
        Self { literals: SmallMap::new(), one: None, many: None, takes_any, values: SmallMap::new() }
    }

    fn child(&self, segment: Segment<'_>) -> Option<usize> {
        match segment {
            Segment::Literal(literal) => self.literals.get(literal).copied(),
            Segment::One => self.one.map(NonZeroUsize::get),
            Segment::Many => self.many.map(NonZeroUsize::get),
        }
    }

    fn link(&mut self, segment: Segment<'_>, child: usize) {
        match segment {
            Segment::Literal(literal) => {
                self.literals.insert(literal.into(), child);
            }
            Segment::One => self.one = NonZeroUsize::new(child),
            Segment::Many => self.many = NonZeroUsize::new(child),
        }
    }

    fn unlink(&mut self, segment: Segment<'_>) {
        match segment {
            Segment::Literal(literal) => {
                self.literals.remove(literal);
            }
            Segment::One => self.one = None,
            Segment::Many => self.many = None,
        }
    }

    fn is_bare(&self) -> bool {
        self.values.is_empty() && self.literals.is_empty() && self.one.is_none() && self.many.is_none()
    }
}

/// Returns the pattern's segments in canonical form. Within each run of wildcards, the `*`s come first, and
/// any `#`s are merged into a single one at the end.
fn canonical(pattern: &Pattern) -> Vec<Segment<'_>> {
    let mut segments = Vec::with_capacity(8);
    let mut owes_many = false;
    for segment in pattern.segments() {
        match segment {
            Segment::Many => owes_many = true,
            Segment::One => segments.push(segment),
            Segment::Literal(_) => {
                if std::mem::take(&mut owes_many) {
                    segments.push(Segment::Many);
                }
                segments.push(segment);
            }
        }
    }
    if owes_many {
        segments.push(Segment::Many);
    }
    segments
}

#[cfg(test)]
#[path = "trie_test.rs"]
mod tests;
