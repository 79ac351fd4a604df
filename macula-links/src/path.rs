//! Loop detection. Messages and calls carry a hashed id (a [`Mark`]) for each node that has published them in a mesh.
//!
//! Hashing hides node ids from other meshes, while still letting each mesh recognize its own nodes.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use macula::pubsub::Headers;
use macula::{Member, Node, NodeId, Realm};
use macula_gateway_core::hash::hash;
use macula_gateway_core::message::LINK_HEADER;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

/// Maximum number of links that a message may cross.
const LINKS_MAX: usize = 8;

/// Size at which the cache of node hashes is cleared. Departed nodes stay in the cache until then.
const MARKS_MAX: usize = 65_536;

/// A hash of a node id and a realm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Mark(u64);

/// Hashed ids of the nodes that have forwarded a message or call, used for loop detection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path(Vec<Mark>);

impl Mark {
    pub(crate) fn of(node: &NodeId, realm: &Realm) -> Self {
        let digest = Sha256::new().chain_update(node.as_bytes()).chain_update(realm.as_str()).finalize();
        Self(digest[..8].iter().fold(0, |mark, byte| mark << 8 | u64::from(*byte)))
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Path {
    /// Parses a header value, skipping malformed entries.
    pub(crate) fn read(header: &[u8]) -> Self {
        let text = std::str::from_utf8(header).unwrap_or_default();
        let marks = text.split(' ').take(LINKS_MAX).filter_map(|mark| u64::from_str_radix(mark, 16).ok());
        Self(marks.map(Mark).collect())
    }

    /// Appends a node to the path. Returns `None` if the path would exceed [`LINKS_MAX`].
    pub(crate) fn and(mut self, mark: Mark) -> Option<Self> {
        self.0.push(mark);
        (self.0.len() <= LINKS_MAX).then_some(self)
    }

    pub(crate) fn marks(&self) -> &[Mark] {
        &self.0
    }

    pub(crate) fn header(&self) -> String {
        let marks: Vec<String> = self.0.iter().map(Mark::to_string).collect();
        marks.join(" ")
    }
}

/// A suffix of the path header that names the link through which a message entered the local mesh.
///
/// It does not parse as a [`Mark`], so [`Path::read`] skips it and it is never forwarded.
pub(crate) struct Stamp(String);

impl Stamp {
    /// Returns the stamp of the link with this subscription name.
    pub(crate) fn of(link: &str) -> Self {
        Self(format!(" @{:016x}", hash(&[link.as_bytes()])))
    }

    pub(crate) fn append_to(&self, header: &[u8]) -> Bytes {
        [header, self.0.as_bytes()].concat().into()
    }

    /// Returns whether a message with these headers entered through this link.
    pub(crate) fn is_on(&self, headers: &Headers) -> bool {
        headers.get(LINK_HEADER).is_some_and(|header| header.ends_with(self.0.as_bytes()))
    }
}

/// Hashed ids of the local mesh's nodes in one realm.
pub(crate) struct LocalMarks {
    node: Node,
    realm: Realm,
    cache: Mutex<MarkCache>,
}

#[derive(Default)]
struct MarkCache {
    members: Option<Arc<[Member]>>,
    marks: HashSet<Mark>,
}

impl LocalMarks {
    pub(crate) fn new(node: &Node, realm: &Realm) -> Self {
        Self { node: node.clone(), realm: realm.clone(), cache: Mutex::default() }
    }

    /// Returns whether `path` contains a node of the local mesh.
    pub(crate) fn has_seen(&self, path: &Path) -> bool {
        let members = self.node.members();
        let mut cache = self.cache.lock();
        if !cache.members.as_ref().is_some_and(|before| Arc::ptr_eq(before, &members)) {
            if cache.marks.len() > MARKS_MAX {
                cache.marks.clear();
            }
            cache.marks.extend(members.iter().map(|member| Mark::of(&member.id(), &self.realm)));
            cache.members = Some(members);
        }
        path.marks().iter().any(|mark| cache.marks.contains(mark))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_round_trips_through_header() {
        let realm = Realm::default();
        let mark = |byte| Mark::of(&NodeId::from_bytes([byte; 32]), &realm);
        let path = Path::default().and(mark(1)).and_then(|path| path.and(mark(2))).unwrap();
        assert_eq!(Path::read(path.header().as_bytes()), path);
        assert_eq!(Path::read(&Stamp::of("garden").append_to(path.header().as_bytes())), path);
        assert_ne!(
            mark(1),
            Mark::of(&NodeId::from_bytes([1; 32]), &"home".parse().unwrap()),
            "marks depend on the realm"
        );
        for odd in [&b""[..], b"x", b"\xff", b" "] {
            assert_eq!(Path::read(odd), Path::default(), "{odd:?}");
        }
    }

    #[test]
    fn path_is_limited_to_eight_links() {
        let mark = Mark::of(&NodeId::from_bytes([1; 32]), &Realm::default());
        let longest = (0..LINKS_MAX).try_fold(Path::default(), |path, _| path.and(mark)).unwrap();
        assert_eq!(Path::read(longest.header().as_bytes()), longest);
        assert_eq!(longest.and(mark), None);
    }
}
