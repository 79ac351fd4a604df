//! Queue groups, in which each message is delivered to only one subscription.
//!
//! ```text
//!                        picks a node of the group, in turn
//!   publish ──▶ group ──▶ b ──✗ no connection, or no room
//!                         └──▶ c ──▶ the member there with the shortest queue
//! ```

use std::sync::Arc;

use macula_proto::NodeId;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};

use crate::deliver::dedup::IdKey;
use crate::group::Group;
use crate::message::Content;
use crate::send::link::Link;

/// A node that has subscriptions in a queue group.
#[derive(Debug, Clone)]
pub(crate) enum Member {
    /// The publishing node itself.
    Here,
    There(Arc<Link>),
}

impl Member {
    /// Returns the number of bytes queued for the node, or `None` if it is not connected.
    fn pending_bytes(&self) -> Option<usize> {
        match self {
            Self::Here => Some(0),
            Self::There(link) => link.pending_bytes(),
        }
    }

    /// Returns whether the node is known not to support long topics and large payloads.
    fn is_outdated(&self) -> bool {
        matches!(self, Self::There(link) if link.is_outdated())
    }

    /// Returns whether other members should be tried first.
    fn passes(&self) -> bool {
        match self {
            Self::Here => false,
            Self::There(link) => link.passes(),
        }
    }
}

/// The candidate nodes for a group, in the order to try them.
#[derive(Debug, Clone)]
pub(crate) struct Pick {
    pub(crate) group: Group,
    members: Vec<Member>,
}

impl Pick {
    /// Orders `members`, which must not be empty, by the message's id if it has one, and otherwise round-robin.
    ///
    /// Nodes that cannot receive the message are left out. If there are no others, they stay so that the miss is
    /// reported.
    pub(crate) fn for_message(content: &Content, group: Group, mut members: Vec<Member>) -> Self {
        if content.payload.bytes.len() > PAYLOAD_BYTES_MAX || is_long_name(content.topic.as_str()) {
            let (outdated, current): (Vec<_>, Vec<_>) = members.into_iter().partition(Member::is_outdated);
            members = if current.is_empty() { outdated } else { current };
        }
        match content.payload.headers.id() {
            None => Self::new(group, members, &content.publisher, content.sequence),
            Some(id) => {
                Self::of_id(IdKey::new(content, id, Some(&group)), group, members, &content.publisher)
            }
        }
    }

    /// Orders `members`, which must not be empty, round-robin by `sequence`, with recently unreachable nodes
    /// last. Of the first two nodes, the one with the shorter send queue is preferred.
    pub(crate) fn new(group: Group, mut members: Vec<Member>, publisher: &NodeId, sequence: u64) -> Self {
        // Offset by publisher, so that publishers start at different members.
        let turn = sequence.wrapping_add(u64::from(publisher.as_bytes()[0]));
        let count = members.len();
        members.rotate_left((turn % count.max(1) as u64) as usize);
        members.sort_by_cached_key(Member::passes);
        if let [first, second, ..] = members.as_mut_slice()
            && let (Some(to_first), Some(to_second)) = (first.pending_bytes(), second.pending_bytes())
            && to_second < to_first
        {
            std::mem::swap(first, second);
        }
        // Candidates are popped from the end.
        members.reverse();
        Self { group, members }
    }

    /// Orders `members` by their distance to the message id, so that a duplicate from any publisher reaches
    /// the node that saw the original. Recently unreachable nodes come last.
    pub(crate) fn of_id(id: IdKey, group: Group, mut members: Vec<Member>, publisher: &NodeId) -> Self {
        members.sort_by_cached_key(|member| {
            let node = match member {
                Member::Here => *publisher,
                Member::There(link) => link.peer(),
            };
            (member.passes(), id.distance(&node))
        });
        members.reverse();
        Self { group, members }
    }

    /// Orders the candidates again, for a message that has been given an id.
    pub(crate) fn reorder(self, content: &Content) -> Self {
        Self::for_message(content, self.group, self.members)
    }

    /// Returns the number of remaining candidates.
    pub(crate) fn left(&self) -> usize {
        self.members.len()
    }

    /// Returns the remaining candidates other than this node.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let peer = |member: &Member| match member {
            Member::Here => None,
            Member::There(link) => Some(link.peer()),
        };
        self.members.iter().filter_map(peer).collect()
    }

    /// Removes the unresponsive candidates.
    pub(crate) fn skip_silent(&mut self, is_silent: impl Fn(&NodeId) -> bool) {
        self.members.retain(|member| !matches!(member, Member::There(link) if is_silent(&link.peer())));
    }

    /// Takes the next candidate, preferring responsive nodes.
    pub(crate) fn next(&mut self, is_silent: impl Fn(&NodeId) -> bool) -> Option<Member> {
        let is_silent = |member: &Member| matches!(member, Member::There(link) if is_silent(&link.peer()));
        for _ in 1..self.members.len() {
            if !self.members.last().is_some_and(&is_silent) {
                break;
            }
            self.members.rotate_right(1);
        }
        self.members.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::{GroupError, Scope};

    #[test]
    fn names_are_checked() {
        assert_eq!("".parse::<Group>(), Err(GroupError::Length(0)));
        assert_eq!("x".repeat(65).parse::<Group>(), Err(GroupError::Length(65)));
        let refused = "two words".parse::<Group>().unwrap_err();
        assert_eq!(refused, GroupError::Character { group: "two words".into(), found: ' ' });
        assert_eq!("a.b-c_9".parse::<Group>().unwrap().to_string(), "a.b-c_9");
    }

    #[test]
    fn scope_selects_recipients() {
        let [workers, others]: [Group; 2] = ["workers", "others"].map(|group| group.parse().unwrap());
        let whom = |scope: &Scope| [None, Some(&workers), Some(&others)].map(|group| scope.includes(group));
        assert_eq!(whom(&Scope::default()), [true, true, true]);
        let picked = Scope { grouped: true, groups: vec![workers.clone()], ..Scope::default() };
        assert_eq!(whom(&picked), [true, true, false]);
        assert_eq!(whom(&Scope { grouped: true, ..Scope::default() }), [true, false, false]);
        assert_eq!(whom(&Scope::handed_over(others.clone())), [false, false, true]);
    }
}
