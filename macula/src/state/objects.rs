//! Typed handles to shared objects and to the fields of maps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_core::Stream;
use macula_platform::{Edit, Kind, View};
use macula_proto::erase::{BoxFuture, FutureSlot, boxed};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Shared;
use crate::payload::{CodecError, IntoEntry};
use crate::{Answer, Decode, Node};

/// After a slow read, a watcher pauses for this multiple of the read's duration, up to `PAUSE_MAX`. Reading
/// blocks writers, which matters for objects with tens of thousands of elements.
const PAUSE_FACTOR: u32 = 9;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Reads up to this duration need no pause.
const FAST_READ: Duration = Duration::from_millis(1);

/// A [`Stream`] of an object's content after each change, returned by [`Shared::changes`].
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
/// let visits = node.state().counter("visits").await?;
/// let mut changes = visits.changes();
/// assert_eq!(changes.next().await, Some(0));
/// visits.add(3).await?;
/// assert_eq!(changes.next().await, Some(3));
/// # Ok(())
/// # }
/// ```
pub struct Changes<T> {
    changed: watch::Receiver<()>,
    /// Completes with `true` after a change, and with `false` once the node has stopped.
    waiting: FutureSlot<bool>,
    read: Box<dyn Fn() -> T + Send>,
    node: Node,
    not_before: Instant,
}

macula_proto::opaque_debug!(Changes<T>);

impl<T> Changes<T> {
    pub(super) fn new(changed: watch::Receiver<()>, node: Node, read: Box<dyn Fn() -> T + Send>) -> Self {
        Self { changed, waiting: FutureSlot::empty(), read, node, not_before: Instant::now() }
    }

    /// Waits for a change and returns the new content. The first call returns the current content at once.
    /// `None` once the node is shut down.
    ///
    /// If the object takes more than 1 ms to read, the next call first pauses for up to 2 s, and reports all
    /// changes of that time as one.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no change is lost.
    pub async fn next(&mut self) -> Option<T> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl<T> Stream for Changes<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let Self { changed, waiting, read, node, not_before } = self.get_mut();
        if !std::task::ready!(waiting.poll(cx, || next_change(node.clone(), changed.clone(), *not_before))) {
            return Poll::Ready(None);
        }
        changed.mark_unchanged();
        let begun = Instant::now();
        let value = read();
        let took = begun.elapsed();
        if took > FAST_READ {
            *not_before = Instant::now() + PAUSE_MAX.min(took * PAUSE_FACTOR);
        }
        Poll::Ready(Some(value))
    }
}

fn next_change(
    node: Node,
    mut changed: watch::Receiver<()>,
    not_before: Instant,
) -> BoxFuture<'static, bool> {
    boxed(async move {
        let delay = not_before.saturating_duration_since(Instant::now());
        if !delay.is_zero() {
            // Sleep on the node's runtime, because the caller's may have no timers. A shutdown is detected below.
            let pause = async move {
                sleep(delay).await;
                Ok(())
            };
            let _ = node.on_node(pause).await;
        }
        tokio::select! {
            biased;
            changed = changed.changed() => changed.is_ok(),
            () = node.inner.closed.cancelled() => false,
        }
    })
}

/// Decodes register values and set elements.
impl Decode for Bytes {
    fn bytes(&self) -> &Bytes {
        self
    }
}

/// A whole object, or a field nested in a map.
#[derive(Clone)]
struct ObjectPath {
    shared: Shared,
    /// The path to the field, as names and kinds. Empty for a whole object.
    fields: Vec<(String, Kind)>,
}

impl ObjectPath {
    const fn whole(shared: Shared) -> Self {
        Self { shared, fields: Vec::new() }
    }

    fn edit(&self, edit: Edit) -> Answer<()> {
        let into = |edit, (field, kind): &(String, Kind)| Edit::Field(field.clone(), *kind, Box::new(edit));
        self.shared.edit(self.fields.iter().rev().fold(edit, into))
    }

    fn edit_with(&self, value: Result<Bytes, CodecError>, edit: impl FnOnce(Bytes) -> Edit) -> Answer<()> {
        match value {
            Ok(value) => self.edit(edit(value)),
            Err(error) => Answer::new(ready(Err(error.into()))),
        }
    }

    fn view(&self) -> View {
        self.shared.inner.view(&self.fields)
    }

    fn field(&self, name: &str, kind: Kind) -> Self {
        let mut target = self.clone();
        target.fields.push((name.to_owned(), kind));
        target
    }

    fn changes<T>(&self, read: impl Fn(View) -> T + Send + 'static) -> Changes<T> {
        let target = self.clone();
        self.shared.watch(move || read(target.view()))
    }
}

macro_rules! objects {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $name(ObjectPath);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0.shared.id().name)
            }
        }

        impl $name {
            pub(super) const fn of(shared: Shared) -> Self {
                Self(ObjectPath::whole(shared))
            }

            /// Returns the underlying object, which for a field is the outermost map.
            pub const fn shared(&self) -> &Shared {
                &self.0.shared
            }

            /// Makes each change through this handle wait until `copies` other replicas have written it to
            /// disk. The maximum is 4, and the default is 0.
            #[must_use]
            pub fn on_replicas(mut self, copies: usize) -> Self {
                self.0.shared.copies = copies;
                self
            }
        }
    )*};
}

objects! {
    /// A last-write-wins register. Of two concurrent writes, the same one wins on all nodes.
    Register;
    /// A multi-value register. It keeps all concurrently written values, until a node that has seen them
    /// writes again.
    Values;
    /// A counter in which each change counts exactly once, despite retries and partitions.
    Counter;
    /// A set of texts or other values. If an element is added and removed concurrently, it stays.
    Set;
    /// A map of named fields of any kind. If a field is changed and removed concurrently, it stays.
    Map;
}

impl Register {
    /// Writes a value of at most 64 KiB: text, bytes or `Json(…)`.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the value cannot be encoded. Otherwise as [`Shared::edit`].
    pub fn set<M>(&self, value: impl IntoEntry<M>) -> Answer<()> {
        self.0.edit_with(value.into_entry(), Edit::Write)
    }

    /// Writes a value that expires after `lifetime`, unless it is overwritten. A register in a map cannot
    /// expire.
    ///
    /// # Errors
    /// As for [`set`](Self::set).
    pub fn set_for<M>(&self, value: impl IntoEntry<M>, lifetime: Duration) -> Answer<()> {
        self.0.edit_with(value.into_entry(), |value| Edit::WriteFor(value, lifetime))
    }

    /// Removes the value.
    ///
    /// # Errors
    /// As for [`Shared::edit`].
    pub fn clear(&self) -> Answer<()> {
        self.0.edit(Edit::Clear)
    }

    /// Returns the value, if there is one.
    pub fn get(&self) -> Option<Bytes> {
        Self::read(self.0.view())
    }

    /// Returns a stream of the current value and all later ones.
    pub fn changes(&self) -> Changes<Option<Bytes>> {
        self.0.changes(Self::read)
    }

    fn read(view: View) -> Option<Bytes> {
        if let View::Lww(value) = view { value } else { None }
    }
}

impl Values {
    /// Writes a value of at most 64 KiB, which replaces all values that this node knows.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the value cannot be encoded. Otherwise as [`Shared::edit`].
    pub fn set<M>(&self, value: impl IntoEntry<M>) -> Answer<()> {
        self.0.edit_with(value.into_entry(), Edit::Write)
    }

    /// Removes all values that this node knows.
    ///
    /// # Errors
    /// As for [`Shared::edit`].
    pub fn clear(&self) -> Answer<()> {
        self.0.edit(Edit::Clear)
    }

    /// Returns the values, newest first. There are several if they were written concurrently.
    pub fn get(&self) -> Vec<Bytes> {
        Self::read(self.0.view())
    }

    /// Returns a stream of the current values and all later ones.
    pub fn changes(&self) -> Changes<Vec<Bytes>> {
        self.0.changes(Self::read)
    }

    fn read(view: View) -> Vec<Bytes> {
        if let View::Mv(values) = view { values } else { Vec::new() }
    }
}

impl Counter {
    /// Adds `by`, which may be negative.
    ///
    /// # Errors
    /// As for [`Shared::edit`]; for instance, if the value would leave the range of an `i64`.
    pub fn add(&self, by: i64) -> Answer<()> {
        self.0.edit(Edit::Count(by))
    }

    /// Returns the value of the local copy.
    pub fn value(&self) -> i64 {
        Self::read(self.0.view())
    }

    /// Returns a stream of the current value and all later ones.
    pub fn changes(&self) -> Changes<i64> {
        self.0.changes(Self::read)
    }

    fn read(view: View) -> i64 {
        if let View::Counter(value) = view { value } else { 0 }
    }
}

impl Set {
    /// Adds an element of at most 4 KiB.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the element cannot be encoded. Otherwise as [`Shared::edit`].
    pub fn add<M>(&self, element: impl IntoEntry<M>) -> Answer<()> {
        self.0.edit_with(element.into_entry(), |element| Edit::Insert(vec![element]))
    }

    /// Adds several elements atomically. If one is too long, none is added.
    ///
    /// # Errors
    /// As for [`add`](Self::add).
    pub fn add_all<M>(&self, elements: impl IntoIterator<Item: IntoEntry<M>>) -> Answer<()> {
        match elements.into_iter().map(IntoEntry::into_entry).collect() {
            Ok(elements) => self.0.edit(Edit::Insert(elements)),
            Err(error) => Answer::new(ready(Err(error.into()))),
        }
    }

    /// Removes an element, if it is there.
    ///
    /// # Errors
    /// As for [`add`](Self::add).
    pub fn remove<M>(&self, element: impl IntoEntry<M>) -> Answer<()> {
        self.0.edit_with(element.into_entry(), |element| Edit::Remove(vec![element]))
    }

    /// Returns whether the set contains `element`.
    pub fn contains(&self, element: impl AsRef<[u8]>) -> bool {
        self.0.shared.inner.contains(&self.0.fields, element.as_ref())
    }

    /// Returns all elements of the local copy.
    pub fn members(&self) -> BTreeSet<Bytes> {
        Self::read(self.0.view())
    }

    /// Returns a stream of the current elements and the elements after each change.
    pub fn changes(&self) -> Changes<BTreeSet<Bytes>> {
        self.0.changes(Self::read)
    }

    fn read(view: View) -> BTreeSet<Bytes> {
        if let View::Set(elements) = view { elements } else { BTreeSet::new() }
    }
}

/// Field names can contain any characters, up to 255 bytes. Maps can be nested eight levels deep.
impl Map {
    /// Returns the register in a field.
    #[must_use]
    pub fn lww(&self, field: &str) -> Register {
        Register(self.0.field(field, Kind::Lww))
    }

    /// Returns the multi-value register in a field.
    #[must_use]
    pub fn mv(&self, field: &str) -> Values {
        Values(self.0.field(field, Kind::Mv))
    }

    /// Returns the counter in a field.
    #[must_use]
    pub fn counter(&self, field: &str) -> Counter {
        Counter(self.0.field(field, Kind::Counter))
    }

    /// Returns the set in a field.
    #[must_use]
    pub fn set(&self, field: &str) -> Set {
        Set(self.0.field(field, Kind::Set))
    }

    /// Returns the map in a field.
    #[must_use]
    pub fn map(&self, field: &str) -> Self {
        Self(self.0.field(field, Kind::Map))
    }

    /// Removes a field of any kind, with all of its content.
    ///
    /// # Errors
    /// As for [`Shared::edit`].
    pub fn remove(&self, field: &str) -> Answer<()> {
        self.0.edit(Edit::RemoveFields(vec![field.to_owned()]))
    }

    /// Returns the content of all fields. A name occurs with several kinds if nodes wrote those concurrently.
    pub fn fields(&self) -> BTreeMap<(String, Kind), View> {
        Self::read(self.0.view())
    }

    /// Returns a stream of the current fields and the fields after each change.
    pub fn changes(&self) -> Changes<BTreeMap<(String, Kind), View>> {
        self.0.changes(Self::read)
    }

    fn read(view: View) -> BTreeMap<(String, Kind), View> {
        if let View::Map(fields) = view { fields } else { BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn watcher_pauses_after_slow_read() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let (sender, mut changed) = watch::channel(());
        changed.mark_changed();
        let reading = Duration::from_millis(20);
        let read = move || std::thread::sleep(reading); // tidy: allow(sleep): simulates reading a large object
        let mut changes = Changes::new(changed, node.clone(), Box::new(read));
        assert!(changes.next().await.is_some());
        let begun = Instant::now();
        sender.send_replace(());
        assert!(changes.next().await.is_some());
        assert!(begun.elapsed() >= reading * PAUSE_FACTOR);
        node.shutdown().await;
        assert!(changes.next().await.is_none());
    }
}
