//! The display names of members. Names are not authenticated and never used for access control.
//!
//! A name is gossiped as a reserved tag, which is removed before members are shown to the application.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use macula_membership::{Event, EventError, Member, MemberState, Membership as _};
use macula_proto::NodeId;
use parking_lot::Mutex;

use crate::Operator;
use crate::membership::tags;

/// Maximum number of cached names.
const NAMES_MAX: usize = 16_384;

/// The last known name of each member, including dead and departed ones.
#[derive(Default)]
pub(crate) struct Names {
    by_id: Mutex<BTreeMap<NodeId, Arc<str>>>,
    /// The most recent result of `without_reserved_tags`.
    stripped: ArcSwapOption<StrippedList>,
}

/// A member list with and without its reserved tags.
struct StrippedList {
    raw: Arc<[Member]>,
    without_reserved_tags: Arc<[Member]>,
}

impl Names {
    /// Returns `members` without reserved tags. The result is cached until the list changes.
    pub(crate) fn without_reserved_tags(&self, members: Arc<[Member]>) -> Arc<[Member]> {
        if let Some(last) = self.stripped.load_full().filter(|last| Arc::ptr_eq(&last.raw, &members)) {
            return last.without_reserved_tags.clone();
        }
        let without_reserved_tags: Arc<[Member]> =
            members.iter().cloned().map(tags::without_reserved_tags).collect();
        self.stripped.store(Some(Arc::new(StrippedList {
            raw: members,
            without_reserved_tags: without_reserved_tags.clone(),
        })));
        without_reserved_tags
    }

    pub(crate) fn of(&self, id: &NodeId) -> Option<Arc<str>> {
        self.by_id.lock().get(id).cloned()
    }

    pub(crate) fn learn(&self, member: &Member) {
        let mut names = self.by_id.lock();
        match tags::claimed_name(&member.tags) {
            Some(name) if names.get(&member.id()).is_some_and(|by_id| **by_id == *name) => {}
            Some(name) => {
                if names.len() >= NAMES_MAX {
                    names.pop_first();
                }
                names.insert(member.id(), name.into());
            }
            // A departed member has no tags, so keep its last name.
            None if member.state == MemberState::Left => {}
            None => _ = names.remove(&member.id()),
        }
    }
}

impl Operator<'_> {
    /// Returns the names of the members that have one (`node.name`), including gone members that this node
    /// still remembers. Each member chooses its own name: two may have the same, and a name proves nothing.
    pub fn names(self) -> BTreeMap<NodeId, Arc<str>> {
        let mut names = self.node.inner.core.names.by_id.lock().clone();
        // The cache may lag behind the member list.
        for member in self.node.inner.core.membership.members().iter() {
            match tags::claimed_name(&member.tags) {
                Some(name) => _ = names.insert(member.id(), name.into()),
                None => _ = names.remove(&member.id()),
            }
        }
        names
    }

    /// Returns the [name](Self::names) of one member.
    pub fn name_of(self, id: &NodeId) -> Option<Arc<str>> {
        self.node.inner.core.names.of(id)
    }
}

/// A bounded queue of membership [events](Event), returned by
/// [`Node::member_events`](crate::Node::member_events). A receiver that falls behind gets
/// [`EventError::Lagged`].
#[derive(Debug)]
pub struct EventReceiver {
    events: macula_membership::EventReceiver,
    name: Option<Arc<str>>,
}

impl EventReceiver {
    pub(crate) const fn of(events: macula_membership::EventReceiver) -> Self {
        Self { events, name: None }
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// [`EventError::Lagged`] if events were lost; more may follow. [`EventError::Closed`] if the node is
    /// down.
    pub async fn recv(&mut self) -> Result<Event, EventError> {
        let event = self.events.recv().await?;
        Ok(self.without_reserved_tags(event))
    }

    /// Returns the next event without waiting, if there is one.
    ///
    /// # Errors
    /// [`EventError`], as for [`recv`](Self::recv).
    pub fn try_recv(&mut self) -> Result<Option<Event>, EventError> {
        let event = self.events.try_recv()?;
        Ok(event.map(|event| self.without_reserved_tags(event)))
    }

    /// Returns the [name](Operator::names) of the member in the last event. A member that left has none.
    pub fn name(&self) -> Option<Arc<str>> {
        self.name.clone()
    }

    fn without_reserved_tags(&mut self, event: Event) -> Event {
        self.name = tags::claimed_name(&event.member().tags).map(Into::into);
        match event {
            Event::Joined(member) => Event::Joined(tags::without_reserved_tags(member)),
            Event::Suspected(member) => Event::Suspected(tags::without_reserved_tags(member)),
            Event::Refuted(member) => Event::Refuted(tags::without_reserved_tags(member)),
            Event::Confirmed(member) => Event::Confirmed(tags::without_reserved_tags(member)),
            Event::Left(member) => Event::Left(tags::without_reserved_tags(member)),
            Event::Updated(member) => Event::Updated(tags::without_reserved_tags(member)),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_membership::Incarnation;
    use macula_proto::{Contact, Timestamp};

    use super::*;

    fn member(name: Option<&str>, state: MemberState) -> Member {
        let tags = name.map(|name| ("@name".to_owned(), name.to_owned())).into_iter().collect();
        Member {
            contact: Arc::new(Contact { id: NodeId::from_bytes([7; 32]), addrs: Vec::new() }),
            state,
            incarnation: Incarnation(1),
            tags: Arc::new(tags),
            instance: 1,
            since: Timestamp::default(),
        }
    }

    #[test]
    fn name_is_retained_after_member_leaves() {
        let names = Names::default();
        let by_id = || names.by_id.lock().values().map(ToString::to_string).collect::<Vec<_>>();
        names.learn(&member(Some("edge"), MemberState::Alive));
        names.learn(&member(None, MemberState::Left));
        assert_eq!(by_id(), ["edge"]);
        names.learn(&member(Some("core"), MemberState::Alive));
        assert_eq!(by_id(), ["core"]);
        names.learn(&member(None, MemberState::Alive));
        assert!(by_id().is_empty(), "a live member without a name should be forgotten");
    }

    #[test]
    fn name_is_removed_from_visible_tags() {
        let names = Names::default();
        let members: Arc<[Member]> = [member(Some("edge"), MemberState::Alive)].into();
        let stripped = names.without_reserved_tags(members.clone());
        assert!(stripped[0].tags.is_empty() && stripped[0].id() == members[0].id());
        assert!(
            Arc::ptr_eq(&names.without_reserved_tags(members), &stripped),
            "an unchanged list should be cached"
        );

        let (events, receiver) = tokio::sync::broadcast::channel(2);
        let mut receiver = EventReceiver::of(receiver.into());
        events.send(Event::Joined(member(Some("edge"), MemberState::Alive))).unwrap();
        events.send(Event::Left(member(None, MemberState::Left))).unwrap();
        let joined = receiver.try_recv().unwrap().unwrap();
        assert_eq!((joined.member().tags.len(), receiver.name().as_deref()), (0, Some("edge")));
        receiver.try_recv().unwrap().unwrap();
        assert_eq!(receiver.name(), None);
    }
}
