//! Shared state: registers, counters, sets and maps that are replicated as CRDTs.
//!
//! Start with [`Node::state`].

mod health;
mod objects;

use std::time::Duration;

use macula_platform::node;
pub use macula_platform::state::VALUE_BYTES_MAX;
pub use macula_platform::{
    DEPTH_MAX, ELEMENT_BYTES_MAX, Edit, EditError, FIELD_BYTES_MAX, HandoverCause, HandoverError, Kind,
    KindError, ObjectId, ObjectInfo, ObjectList, SiteUsage, StateError, StateStatus, View,
};
use macula_proto::{Name, Realm};
use tokio::sync::watch;

use crate::node::readiness::Deadline;
use crate::node::wiring::discovery::Milestone;
use crate::{Answer, Error, Node};
pub use objects::{Changes, Counter, Map, Register, Set, Values};

/// Maximum time after startup for which opening an object waits for the node to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

impl crate::Operator<'_> {
    /// Returns whether this node has received the retained values that the servers hold for its scope, since it started.
    pub fn has_scope_values(self) -> bool {
        let inner = &self.node.inner;
        inner.groups.state.has_scope_values()
            && !inner.core.scope.as_ref().is_some_and(|it| it.is_migrating())
    }
}

/// Shared state: values that every node may change at any time, even while it is cut off. Replicas that have
/// received the same changes are equal.
impl Node {
    /// Returns the shared state of the node's first realm.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::{Decode, Node};
    ///
    /// let node = Node::builder().listen("127.0.0.1:0").start().await?;
    /// let state = node.state();
    ///
    /// let greeting = state.lww("greeting").await?;
    /// greeting.set("hello").await?;
    /// assert_eq!(greeting.get().expect("it was set").text()?, "hello");
    ///
    /// let visits = state.counter("visits").await?;
    /// visits.add(2).await?;
    /// assert_eq!(visits.value(), 2);
    ///
    /// let present = state.set("present").await?;
    /// present.add("ada").await?;
    /// assert!(present.contains("ada"));
    ///
    /// let room = state.map("kitchen").await?;
    /// room.lww("colour").set("green").await?;
    /// room.set("lamps").add("ceiling").await?;
    /// assert_eq!(room.fields().len(), 2);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn state(&self) -> State {
        self.state_in(self.realm())
    }

    /// Like [`state`](Self::state), in a given realm.
    pub fn state_in(&self, realm: Realm) -> State {
        State { node: self.clone(), realm }
    }
}

/// The shared state of a realm, returned by [`Node::state`].
///
/// Five replica nodes store each object. Every node that has the object open holds an additional copy.
#[derive(Clone)]
pub struct State {
    node: Node,
    realm: Realm,
}

macula_proto::opaque_debug!(State);

impl State {
    /// Opens a last-write-wins register. All kinds of objects are opened as [`open`](Self::open) describes.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid. [`Error::State`] if the node is not in the realm, or the
    /// policy forbids it.
    pub fn lww(&self, name: &str) -> Answer<Register> {
        self.open_as(Kind::Lww, name, Register::of)
    }

    /// Opens a multi-value register, which keeps all values that were written concurrently.
    ///
    /// # Errors
    /// As for [`lww`](Self::lww).
    pub fn mv(&self, name: &str) -> Answer<Values> {
        self.open_as(Kind::Mv, name, Values::of)
    }

    /// Opens a counter that goes up and down.
    ///
    /// # Errors
    /// As for [`lww`](Self::lww).
    pub fn counter(&self, name: &str) -> Answer<Counter> {
        self.open_as(Kind::Counter, name, Counter::of)
    }

    /// Opens a set. If an element is added and removed concurrently, it stays.
    ///
    /// # Errors
    /// As for [`lww`](Self::lww).
    pub fn set(&self, name: &str) -> Answer<Set> {
        self.open_as(Kind::Set, name, Set::of)
    }

    /// Opens a map, whose fields hold registers, counters, sets and further maps.
    ///
    /// # Errors
    /// As for [`lww`](Self::lww).
    pub fn map(&self, name: &str) -> Answer<Map> {
        self.open_as(Kind::Map, name, Map::of)
    }

    fn open_as<T: Send + 'static>(&self, kind: Kind, name: &str, of: fn(Shared) -> T) -> Answer<T> {
        let id = name.parse::<Name>().map(|name| ObjectId { name, kind });
        let state = self.clone();
        self.node.on_node_with(id, move |id| async move { Ok(of(state.open_here(id).await?)) })
    }

    /// Opens an object of any kind, which is empty if it does not exist yet. This node receives its changes
    /// until the last clone of the handle is dropped.
    ///
    /// Waits up to 2 s for the replicas to send their state, and then continues with the local state. See
    /// [`Shared::is_complete`].
    ///
    /// # Errors
    /// [`Error::State`] if the node is not in the realm, the policy forbids it, or the kind is
    /// [`Kind::Sealed`].
    pub fn open(&self, id: ObjectId) -> Answer<Shared> {
        let state = self.clone();
        self.node.on_node(async move { state.open_here(id).await })
    }

    async fn open_here(self, id: ObjectId) -> Result<Shared, Error> {
        let id = ObjectId { name: id.name.for_object()?, kind: id.kind };
        // Until it has joined, a new node would consider itself the only replica.
        self.node
            .inner
            .discovery
            .reaches(
                Milestone::Joined,
                Deadline::After(JOIN_TIMEOUT.saturating_sub(self.node.operator().uptime())),
            )
            .await;
        let inner = self.node.inner.groups.state.open(self.realm, id).await?;
        Ok(Shared { node: self.node, inner, copies: 0 })
    }

    /// Lists the objects whose names begin with `prefix`, by name. An object's content is included if it
    /// takes at most `content_max` bytes of memory; with 0, none is.
    ///
    /// # Errors
    /// [`Error::State`] if the node is not in the realm.
    pub fn objects(&self, prefix: &str, content_max: usize) -> Answer<Vec<ObjectInfo>> {
        let Self { node, realm } = self.clone();
        let prefix = prefix.to_owned();
        let layer = node.inner.groups.state.clone();
        node.on_node(async move { Ok(layer.objects(&realm, &prefix, content_max).await?) })
    }

    /// Like [`objects`](Self::objects), but also reports whether the replicas of all objects were consulted.
    ///
    /// # Errors
    /// [`Error::State`] if the node is not in the realm.
    pub fn list(&self, prefix: &str, content_max: usize) -> Answer<ObjectList> {
        let Self { node, realm } = self.clone();
        let prefix = prefix.to_owned();
        let layer = node.inner.groups.state.clone();
        node.on_node(async move { Ok(layer.object_list(&realm, &prefix, content_max).await?) })
    }

    /// Returns the approximate memory size of this node's copies of the objects and the retained value with this name.
    pub fn memory_bytes(&self, name: &Name) -> usize {
        self.node.inner.groups.state.memory_bytes(&self.realm, name)
    }

    /// Sets the function that decides whether this node adopts a copy from a node that may only read the object.
    /// `macula-plugin` uses it to recover the deployments after a restore.
    #[doc(hidden)]
    pub fn adopt_copies(&self, check: macula_platform::state::CopyCheck) {
        self.node.inner.groups.state.adopt_copies(check);
    }

    /// Returns statistics about this node's share of the realm's state.
    ///
    /// # Errors
    /// [`Error::State`] if the node is not in the realm.
    pub fn status(&self) -> Result<StateStatus, Error> {
        Ok(self.node.inner.groups.state.status(&self.realm)?)
    }
}

/// An object that is open on this node, of any kind.
#[derive(Clone)]
pub struct Shared {
    node: Node,
    inner: node::SharedObject,
    copies: usize,
}

macula_proto::opaque_debug!(Shared);

impl Shared {
    /// Returns the object's name and kind.
    pub fn id(&self) -> &ObjectId {
        self.inner.id()
    }

    /// Makes each change through this handle wait until `copies` other replicas have written it to disk. The
    /// maximum is 4, and the default is 0.
    #[must_use]
    pub fn on_replicas(self, copies: usize) -> Self {
        Self { copies, ..self }
    }

    /// Changes the object. Returns once the change is on this node's disk, if it has a data directory.
    ///
    /// # Errors
    /// [`Error::State`]. Nothing has changed if the policy forbids the change, it breaks a limit, or there
    /// are [too few replicas](crate::state::StateError::TooFewKeepers). After
    /// [`Unsaved`](crate::state::StateError::Unsaved) or [`Copies`](crate::state::StateError::Copies) the
    /// change is made, but is on fewer disks than requested.
    pub fn edit(&self, edit: Edit) -> Answer<()> {
        let inner = self.inner.clone();
        let copies = self.copies;
        self.node.on_node(async move { Ok(inner.edit(edit, copies).await?) })
    }

    /// Deletes the object on all nodes, including concurrent changes. If it is used again, it starts empty.
    ///
    /// # Errors
    /// As for [`edit`](Self::edit).
    pub fn delete(&self) -> Answer<()> {
        let inner = self.inner.clone();
        let copies = self.copies;
        self.node.on_node(async move { Ok(inner.delete(copies).await?) })
    }

    /// Returns the local copy of the object's content.
    pub fn view(&self) -> View {
        self.inner.view(&[])
    }

    /// Returns whether the object's replicas have confirmed the local copy. If not, for example because this
    /// node is cut off, the copy may lack changes that were made on other nodes.
    pub fn is_complete(&self) -> bool {
        self.inner.is_complete()
    }

    /// Returns the content of a nested map field. `fields` is the path to it, as names and kinds.
    pub fn view_in(&self, fields: &[(String, Kind)]) -> View {
        self.inner.view(fields)
    }

    /// Returns whether the object, or the map field at the path `fields`, has any content.
    pub fn exists(&self, fields: &[(String, Kind)]) -> bool {
        self.inner.exists(fields)
    }

    /// Returns whether the set, or the set at the path `fields` of a map, contains `element`.
    pub fn contains(&self, fields: &[(String, Kind)], element: impl AsRef<[u8]>) -> bool {
        self.inner.contains(fields, element.as_ref())
    }

    /// Returns a stream of the current content, followed by the content after each local or remote change.
    /// Changes in quick succession may be merged.
    pub fn changes(&self) -> Changes<View> {
        let shared = self.clone();
        self.watch(move || shared.view())
    }

    fn watch<T>(&self, read: impl Fn() -> T + Send + 'static) -> Changes<T> {
        let mut changed: watch::Receiver<()> = self.inner.changes();
        changed.mark_changed();
        Changes::new(changed, self.node.clone(), Box::new(read))
    }
}
