//! The monitoring overlay, which determines the members that this node probes and prefers for gossip.
//!
//! Members are ordered on each of a few rings by SHA-256(ring number ‖ id). A node probes its successor on
//! each ring and is probed by its predecessors. It therefore keeps two connections per ring regardless of
//! mesh size, and every member has one monitor per ring. This follows Rapid §4.1, with fewer rings.

use std::net::IpAddr;

use macula_proto::NodeId;

use crate::Statement;
use crate::config::RINGS_MAX;

/// An accuser is trusted if, on some ring, fewer than this many members are expected between it and the
/// subject.
const MONITOR_DISTANCE_MAX: u128 = 8;

/// The members that are on this node's rings. See the `topology` module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The members that are not private.
    Core,
    /// The private members of one site, or none if the site is unknown.
    Site(Option<IpAddr>),
}

impl Scope {
    fn includes(self, member: &Statement) -> bool {
        match self {
            Self::All => true,
            Self::Core => !member.is_private(),
            Self::Site(site) => member.is_private() && site.is_some() && member.site() == site,
        }
    }
}

/// This node's neighbours on each ring, chosen among the live and suspected members.
#[derive(Debug)]
pub(crate) struct Overlay {
    me: NodeId,
    here: [u64; RINGS_MAX],
    rings: Vec<Ring>,
    scope: Scope,
    /// Neighbours that are not on the rings.
    hubs: Vec<NodeId>,
    /// Successors, predecessors and hubs, deduplicated and sorted by id.
    neighbours: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Ring {
    successor: Option<Neighbour>,
    predecessor: Option<Neighbour>,
}

/// A member and its distance along the ring. Ordered by distance, with the id as a tie-breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Neighbour {
    distance: u64,
    id: NodeId,
}

impl Overlay {
    pub(crate) fn new(me: NodeId, here: [u64; RINGS_MAX], rings: usize) -> Self {
        Self {
            me,
            here,
            rings: vec![Ring::default(); rings],
            scope: Scope::All,
            hubs: Vec::new(),
            neighbours: Vec::new(),
        }
    }

    pub(crate) const fn scope(&self) -> Scope {
        self.scope
    }

    /// Replaces the neighbours with `hubs` and the nearest of the `members` that are within `scope`.
    pub(crate) fn rebuild<'a>(
        &mut self,
        scope: Scope,
        hubs: Vec<NodeId>,
        members: impl Iterator<Item = &'a Statement>,
    ) {
        self.scope = scope;
        self.hubs = hubs;
        self.rings.fill(Ring::default());
        for member in members {
            self.consider(member);
        }
        self.list();
    }

    /// Adds a member, which may be nearer than a current neighbour. Returns whether it became a neighbour.
    pub(crate) fn insert(&mut self, member: &Statement) -> bool {
        let changed = self.consider(member);
        if changed {
            self.list();
        }
        changed
    }

    /// Installs `member` wherever it is nearer than the current neighbour. Returns whether anything changed.
    fn consider(&mut self, member: &Statement) -> bool {
        let id = member.id();
        if id == self.me || !self.scope.includes(member) {
            return false;
        }
        let there = member.positions();
        let mut changed = false;
        for (ring, (here, there)) in self.rings.iter_mut().zip(self.here.iter().zip(there)) {
            changed |= nearer(&mut ring.successor, Neighbour { distance: there.wrapping_sub(*here), id });
            changed |= nearer(&mut ring.predecessor, Neighbour { distance: here.wrapping_sub(*there), id });
        }
        changed
    }

    fn list(&mut self) {
        let both = self.rings.iter().flat_map(|ring| [ring.successor, ring.predecessor]);
        self.neighbours.clear();
        self.neighbours.extend(both.flatten().map(|neighbour| neighbour.id));
        self.neighbours.extend(&self.hubs);
        self.neighbours.sort_unstable();
        self.neighbours.dedup();
    }

    /// Removes a member and, if it was a neighbour, rebuilds the rings from `rest`. Returns whether it was
    /// one.
    pub(crate) fn remove<'a>(&mut self, gone: &NodeId, rest: impl Iterator<Item = &'a Statement>) -> bool {
        if !self.contains(gone) {
            return false;
        }
        let hubs = self.hubs.iter().copied().filter(|hub| hub != gone).collect();
        self.rebuild(self.scope, hubs, rest);
        true
    }

    /// Returns the successor on each ring.
    pub(crate) fn successors(&self) -> impl Iterator<Item = NodeId> {
        self.rings.iter().filter_map(|ring| ring.successor).map(|neighbour| neighbour.id)
    }

    /// Returns the successor on the ring selected by `probe_round`, cycling through the rings.
    pub(crate) fn successor(&self, probe_round: usize) -> Option<NodeId> {
        self.rings[probe_round % self.rings.len()].successor.map(|neighbour| neighbour.id)
    }

    /// Returns the successors, predecessors and hubs, deduplicated and sorted by id.
    pub(crate) fn neighbours(&self) -> &[NodeId] {
        &self.neighbours
    }

    pub(crate) fn contains(&self, id: &NodeId) -> bool {
        self.neighbours.binary_search(id).is_ok()
    }
}

/// Returns the number of distinct members that monitor `subject`, which are its predecessors on `rings`
/// rings.
pub(crate) fn monitors<'a>(
    subject: &Statement,
    rings: usize,
    members: impl Iterator<Item = &'a Statement>,
) -> usize {
    let mut overlay = Overlay::new(subject.id(), *subject.positions(), rings);
    for member in members {
        overlay.consider(member);
    }
    let mut watching: Vec<NodeId> =
        overlay.rings.iter().filter_map(|ring| ring.predecessor).map(|neighbour| neighbour.id).collect();
    watching.sort_unstable();
    watching.dedup();
    watching.len()
}

/// Returns whether `watcher` is a plausible predecessor of `subject` in a mesh of `present` members. A few
/// members may lie between them, since nearer ones may have died or be unknown to `watcher`.
///
/// With n members, the gap between neighbours is exponentially distributed with a mean of 1/n of the ring. A
/// true predecessor is more than [`MONITOR_DISTANCE_MAX`] mean gaps away in about one case in 3,000.
pub(crate) fn is_monitor(watcher: &Statement, subject: &Statement, rings: usize, present: usize) -> bool {
    let near = |(from, to): (&u64, &u64)| {
        let between = u128::from(to.wrapping_sub(*from)) * present as u128;
        between < MONITOR_DISTANCE_MAX << u64::BITS
    };
    watcher.positions().iter().zip(subject.positions()).take(rings).any(near)
}

/// Stores `candidate` in `slot` if it is nearer, and returns whether it was.
fn nearer(slot: &mut Option<Neighbour>, candidate: Neighbour) -> bool {
    let is_nearer = slot.is_none_or(|current| candidate < current);
    if is_nearer {
        *slot = Some(candidate);
    }
    is_nearer
}
