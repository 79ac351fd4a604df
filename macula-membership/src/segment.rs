//! Keeps the private members of different segments out of each other's lists, so that a site's traffic and memory do not
//! depend on the number of sites.
//!
//! Members without a segment list everyone, and are listed by everyone. The hubs are among them, so every member is still
//! monitored. Segments apply only while the mesh is [tiered](crate::topology).

use std::fmt;
use std::sync::Arc;

use macula_proto::NodeId;
use sha2::{Digest as _, Sha256};

/// The reserved tag with which a member names its [`Segment`]. It applies while the member is private.
pub const SEGMENT_TAG: &str = "@seg";

/// A group of private members that need not know those of other such groups. It is displayed as the value of [`SEGMENT_TAG`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment(u32);

/// Callback that returns the segment to which a node's list may be limited. It runs with the state machine locked and
/// must return quickly.
pub type SegmentLookup = Arc<dyn Fn(&NodeId) -> Option<Segment> + Send + Sync>;

impl Segment {
    /// Returns the segment for a name. If two names collide, their members merely list each other.
    pub fn named(name: &str) -> Self {
        let hash = Sha256::digest(name);
        Self(u32::from_be_bytes(std::array::from_fn(|at| hash[at])))
    }

    pub(crate) fn from_tag(tag: &str) -> Option<Self> {
        u32::from_str_radix(tag, 16).ok().map(Self)
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The part of the member list that one node keeps: all of it, or one segment and the members without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListView(pub(crate) Option<Segment>);

impl ListView {
    pub(crate) const ALL: Self = Self(None);

    /// Returns whether the view has the members of `segment`.
    pub(crate) fn includes(self, segment: Option<Segment>) -> bool {
        self.0.zip(segment).is_none_or(|(own, other)| own == other)
    }
}

/// An optional [`SegmentLookup`]. Without one, no list is limited.
#[derive(Default)]
pub(crate) struct AssignedSegments(pub(crate) Option<SegmentLookup>);

impl AssignedSegments {
    pub(crate) fn of(&self, id: &NodeId) -> Option<Segment> {
        self.0.as_ref()?(id)
    }
}

impl fmt::Debug for AssignedSegments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AssignedSegments").finish_non_exhaustive()
    }
}
