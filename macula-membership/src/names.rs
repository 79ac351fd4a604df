//! The display names of members. Names are not authenticated and never used for access control.
//!
//! A name is gossiped as a reserved tag, which is removed before members are shown to the application.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use arc_swap::ArcSwapOption;
use futures_core::Stream;
use macula_proto::NodeId;
use parking_lot::Mutex;

use crate::{Event, EventError, Member, MemberState, Tags};

/// Maximum number of cached names.
const NAMES_MAX: usize = 16_384;

/// Maximum length of a node name, which is also used as a directory and socket name.
const NAME_BYTES_MAX: usize = 32;

/// The reserved tag that carries a node's name, if one was configured.
///
/// It cannot collide with a configured tag. Nodes of version 0.1.0 forward and display it as an ordinary tag.
pub const NAME_TAG: &str = "@name";

/// Prefix of reserved tags. It is not allowed in the names of configured tags.
const RESERVED_PREFIX: char = '@';

/// Checks that `name` is a valid node name.
///
/// # Errors
/// Returns a description of the rule that the name violates.
pub fn check_name(name: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    if let Some(found) = name.chars().find(|c| !allowed(*c)) {
        return Err(format!("{found:?} is not allowed"));
    }
    match name.len() {
        _ if name.starts_with('.') => Err("it begins with a dot".into()),
        1..=NAME_BYTES_MAX => Ok(()),
        bytes => Err(format!("it has {bytes} characters")),
    }
}

/// Returns the node name in a member's raw tags, if it is valid. Names are not authenticated.
pub fn claimed_name(tags: &Tags) -> Option<&str> {
    tags.get(NAME_TAG).map(String::as_str).filter(|name| check_name(name).is_ok())
}

/// Returns a member's raw tags without the reserved ones, such as its name.
pub fn configured_tags(tags: &Tags) -> Tags {
    tags.iter()
        .filter(|(key, _)| !key.starts_with(RESERVED_PREFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Removes the reserved tags from a member before it is shown to the application.
pub fn without_reserved_tags(mut member: Member) -> Member {
    if member.tags.keys().any(|key| key.starts_with(RESERVED_PREFIX)) {
        member.tags = Arc::new(configured_tags(&member.tags));
    }
    member
}

/// The last known name of each member, including dead and departed ones.
#[derive(Debug, Default)]
pub struct Names {
    by_id: Mutex<BTreeMap<NodeId, Arc<str>>>,
    /// The most recent result of `without_reserved_tags`.
    stripped: ArcSwapOption<StrippedList>,
}

/// A member list with and without its reserved tags.
#[derive(Debug)]
struct StrippedList {
    raw: Arc<[Member]>,
    without_reserved_tags: Arc<[Member]>,
}

impl Names {
    /// Returns `members` without reserved tags. The result is cached until the list changes.
    pub fn without_reserved_tags(&self, members: Arc<[Member]>) -> Arc<[Member]> {
        if let Some(last) = self.stripped.load_full().filter(|last| Arc::ptr_eq(&last.raw, &members)) {
            return last.without_reserved_tags.clone();
        }
        let stripped: Arc<[Member]> = members.iter().cloned().map(without_reserved_tags).collect();
        self.stripped
            .store(Some(Arc::new(StrippedList { raw: members, without_reserved_tags: stripped.clone() })));
        stripped
    }

    /// Returns all names. Those of `members` take precedence, because the cache may lag behind the list.
    pub fn all(&self, members: &[Member]) -> BTreeMap<NodeId, Arc<str>> {
        let mut names = self.by_id.lock().clone();
        for member in members {
            match claimed_name(&member.tags) {
                Some(name) => _ = names.insert(member.id(), name.into()),
                None => _ = names.remove(&member.id()),
            }
        }
        names
    }

    /// Returns the name of one member.
    pub fn of(&self, id: &NodeId) -> Option<Arc<str>> {
        self.by_id.lock().get(id).cloned()
    }

    /// Records the name that an absent node had, unless one is known.
    pub fn restore(&self, id: NodeId, name: &str) {
        let mut names = self.by_id.lock();
        if names.len() < NAMES_MAX && check_name(name).is_ok() {
            names.entry(id).or_insert_with(|| name.into());
        }
    }

    /// Records the name in a member's raw tags.
    pub fn learn(&self, member: &Member) {
        let mut names = self.by_id.lock();
        match claimed_name(&member.tags) {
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

/// A bounded queue of membership [events](Event) whose members have no reserved tags. A receiver that
/// falls behind gets [`EventError::Lagged`]. As a [`Stream`], it ends in place of [`EventError::Closed`].
#[derive(Debug)]
pub struct EventReceiver {
    events: crate::EventReceiver,
    name: Option<Arc<str>>,
}

impl EventReceiver {
    /// Wraps a receiver whose members have raw tags.
    #[doc(hidden)]
    pub const fn of(events: crate::EventReceiver) -> Self {
        Self { events, name: None }
    }

    /// Waits for the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no event is lost.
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

    /// Returns the name of the member in the last event. A member that left has none.
    pub fn name(&self) -> Option<Arc<str>> {
        self.name.clone()
    }

    fn without_reserved_tags(&mut self, event: Event) -> Event {
        self.name = claimed_name(&event.member().tags).map(Into::into);
        match event {
            Event::Joined(member) => Event::Joined(without_reserved_tags(member)),
            Event::Suspected(member) => Event::Suspected(without_reserved_tags(member)),
            Event::Refuted(member) => Event::Refuted(without_reserved_tags(member)),
            Event::Confirmed(member) => Event::Confirmed(without_reserved_tags(member)),
            Event::Left(member) => Event::Left(without_reserved_tags(member)),
            Event::Updated(member) => Event::Updated(without_reserved_tags(member)),
        }
    }
}

impl Stream for EventReceiver {
    type Item = Result<Event, EventError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.events).poll_next(cx).map_ok(|event| self.without_reserved_tags(event))
    }
}

/// The reserved tag that carries the node's release, for members that have no connection to it.
pub const VERSION_TAG: &str = "@ver";

/// Returns the release in a member's raw tags, if it is fit to be shown.
pub fn version_of(tags: &Tags) -> Option<&str> {
    let is_valid = |text: &&str| text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_graphic());
    tags.get(VERSION_TAG).map(String::as_str).filter(is_valid)
}

/// Returns whether a release is older than 0.5.0.
pub fn precedes_0_5(release: &str) -> bool {
    let mut numbers = release.split('.').map(|number| number.parse::<u64>().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < (0, 5)
}

/// Adds a tag if it fits within the membership limits, and returns whether it did.
pub fn add_tag(tags: &mut Tags, name: &str, value: String) -> bool {
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    let has_room = tags.len() < crate::TAGS_MAX && bytes + name.len() + value.len() <= crate::TAGS_BYTES_MAX;
    if has_room {
        tags.insert(name.into(), value);
    }
    has_room
}

#[cfg(test)]
mod tests {
    use macula_proto::{Contact, Timestamp};

    use super::*;
    use crate::Incarnation;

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
