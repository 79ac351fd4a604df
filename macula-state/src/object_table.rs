//! The in-memory table of a realm's objects, with digests and tracking of unsaved changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::actor::{Actor, mix};
use super::authorship::BytesByAuthor;
use super::codec::{Decode as _, DecodeError, Encode as _};
use super::edit::{Edit, EditError, shed};
use super::object::{Delta, Joined, Object, ObjectId};
use crate::content::{Content, DeltaPayload, Kind};
use crate::now::Now;
use crate::packed::PackedRegisters;
use crate::register::Register;
use crate::row::Key;
use crate::saved::{Head, SaveNumber, Saved};
use crate::shard::{PARTS, SHARDS, Shard};
use crate::stamp::Stamp;

/// Size at which a write batch is cut off. The table is locked while a batch is being encoded.
const SAVED_BYTES_MAX: usize = 4 << 20;

/// Maximum number of objects in a batch of removals, which is written when the disk is full.
const REMOVALS_MAX: usize = 32;
/// Maximum size of a deleted or expired object that still qualifies for a batch of removals.
const REMOVED_BYTES_MAX: usize = 4 << 10;

/// An object and its bookkeeping.
#[derive(Debug)]
pub(crate) struct ObjectEntry {
    pub(crate) object: Object,
    /// Hash of the object's id and state, or zero if the object has never been modified.
    digest: u64,
    bytes: usize,
    /// Whether the object has been modified since it was created or last deleted.
    is_alive: bool,
    /// Number of open handles.
    pub(crate) opened: usize,
}

/// The unsaved changes of one object.
#[derive(Debug, Default)]
struct Unsaved {
    /// Sequence number of the oldest unsaved change.
    since: SaveNumber,
    /// Keys of the modified rows.
    rows: BTreeSet<Key>,
    /// Whether the stored object is replaced entirely.
    is_new: bool,
}

#[derive(Debug)]
pub(crate) struct ObjectTable {
    /// Memory limit for objects, in bytes.
    pub(super) bytes_max: usize,

    /// The objects of each shard.
    objects: Vec<BTreeMap<ObjectId, ObjectEntry>>,
    /// The encoded registers of the [packed](Self::pack) tombstones of each shard.
    packed: Vec<PackedRegisters>,
    sums: [u64; SHARDS],
    bytes: usize,
    authors: BytesByAuthor,
    /// Number of live objects in each shard.
    alive: [usize; SHARDS],
    unsaved: BTreeMap<ObjectId, Unsaved>,
    /// The keys of `unsaved`, in write order.
    queue: BTreeSet<(SaveNumber, ObjectId)>,
    last_change: SaveNumber,
}

impl ObjectTable {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let objects = Shard::all().map(|_| BTreeMap::new()).collect();
        Self {
            bytes_max,
            objects,
            packed: Shard::all().map(|_| PackedRegisters::default()).collect(),
            sums: [0; SHARDS],
            bytes: 0,
            authors: BytesByAuthor::default(),
            alive: [0; SHARDS],
            unsaved: BTreeMap::new(),
            queue: BTreeSet::new(),
            last_change: 0,
        }
    }

    /// Returns the number of objects, excluding those that are deleted or were never modified.
    pub(crate) fn len(&self) -> usize {
        self.alive.iter().sum()
    }

    /// Like [`len`](Self::len), for one shard.
    pub(crate) const fn len_of(&self, shard: Shard) -> usize {
        self.alive[shard.index()]
    }

    /// Returns the approximate memory size of all objects.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the part of [`bytes`](Self::bytes) that one node has written.
    pub(crate) fn bytes_by(&self, author: u64) -> usize {
        self.authors.get(author)
    }

    /// Returns the size of an object, or zero if it has never been modified.
    pub(crate) fn bytes_of(&self, id: &ObjectId) -> usize {
        self.get(id).filter(|entry| entry.digest != 0).map_or(0, |entry| entry.bytes)
    }

    /// Returns the digest of a shard.
    pub(crate) const fn sum(&self, shard: Shard) -> u64 {
        self.sums[shard.index()]
    }

    /// Returns the digest of each partition of a shard.
    pub(crate) fn part_sums(&self, shard: Shard) -> Box<[u64; PARTS]> {
        let mut sums = Box::new([0; PARTS]);
        for (id, entry) in self.in_shard(shard) {
            let sum: &mut u64 = &mut sums[part_of(tag(id))];
            *sum = sum.wrapping_add(entry.digest());
        }
        sums
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<&ObjectEntry> {
        self.objects[id.shard().index()].get(id)
    }

    fn get_mut(&mut self, id: &ObjectId) -> Option<&mut ObjectEntry> {
        let shard = id.shard();
        self.objects[shard.index()].get_mut(id)
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ObjectId, &ObjectEntry)> {
        self.objects.iter().flatten()
    }

    pub(crate) fn in_shard(&self, shard: Shard) -> impl Iterator<Item = (&ObjectId, &ObjectEntry)> {
        self.objects[shard.index()].iter()
    }

    /// Returns the objects of a shard that sort after `after`.
    pub(crate) fn after_id<'a>(
        &'a self,
        shard: Shard,
        after: Option<&'a ObjectId>,
    ) -> impl Iterator<Item = (&'a ObjectId, &'a ObjectEntry)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.objects[shard.index()].range::<ObjectId, _>((from, Bound::Unbounded))
    }

    pub(crate) fn register(&self, id: &ObjectId) -> Option<&Register> {
        if let Content::Register(register) = self.get(id)?.object.content() { Some(register) } else { None }
    }

    /// Returns the sealed registers that have been written and whose names start with `prefix`, which is a name or empty.
    pub(crate) fn sealed_with_prefix(&self, prefix: &str) -> Vec<(&ObjectId, &ObjectEntry)> {
        let first = prefix.parse().ok().map(|name| ObjectId { name, kind: Kind::Sealed });
        let from = first.as_ref().map_or(Bound::Unbounded, Bound::Included);
        let mut found = Vec::new();
        for objects in &self.objects {
            for (id, entry) in objects.range::<ObjectId, _>((from, Bound::Unbounded)) {
                if !id.name.as_str().starts_with(prefix) {
                    break;
                }
                if id.kind == Kind::Sealed && entry.digest != 0 {
                    found.push((id, entry));
                }
            }
        }
        found
    }

    pub(crate) fn sealed_ids(&self) -> Vec<ObjectId> {
        self.sealed_with_prefix("").iter().map(|(id, _)| (*id).clone()).collect()
    }

    /// Replaces a register, whatever its stamp.
    pub(crate) fn set_register(&mut self, id: &ObjectId, register: Register) {
        self.set_register_in_memory(id, register);
        self.note(id, Joined { is_changed: true, ..Joined::default() });
    }

    /// Like [`set_register`](Self::set_register), but does not queue a write.
    pub(crate) fn set_register_in_memory(&mut self, id: &ObjectId, register: Register) {
        self.modify(id.shard(), id, |object| *object.content_mut() = Content::Register(register));
        self.count(id.shard(), id);
    }

    /// Inserts an object that was loaded from the disk.
    pub(crate) fn restore(&mut self, id: ObjectId, object: Object) {
        let shard = id.shard();
        if self.objects[shard.index()].contains_key(&id) || self.unsaved.contains_key(&id) {
            // The object was used or evicted before the disk became readable. Joining it schedules the merged
            // state for writing.
            let joined = self.join(&id, &object.whole());
            debug_assert!(joined.is_ok(), "the id determines the kind");
            return;
        }
        self.objects[shard.index()].insert(id.clone(), ObjectEntry::of(object));
        self.attribute(shard, &id, BytesByAuthor::add);
        self.count(shard, &id);
    }

    /// Returns an object's entry, creating an empty one if necessary.
    fn make(&mut self, shard: Shard, id: &ObjectId) -> &mut ObjectEntry {
        self.objects[shard.index()].entry(id.clone()).or_insert_with(|| ObjectEntry::of(Object::new(id.kind)))
    }

    /// Modifies an object, which is created if necessary, and updates the usage of its authors.
    fn modify<R>(&mut self, shard: Shard, id: &ObjectId, change: impl FnOnce(&mut Object) -> R) -> R {
        self.attribute(shard, id, BytesByAuthor::subtract);
        let result = change(&mut self.make(shard, id).object);
        self.attribute(shard, id, BytesByAuthor::add);
        result
    }

    /// Calls `book` with each author's part of an object's size.
    fn attribute(&mut self, shard: Shard, id: &ObjectId, book: fn(&mut BytesByAuthor, u64, usize)) {
        let Some(ObjectEntry { object, .. }) = self.objects[shard.index()].get(id) else { return };
        let mut rest = entry_bytes(id, object);
        if let Content::Rows(rows) = object.content() {
            for &(author, bytes) in rows.authors().entries() {
                book(&mut self.authors, author, bytes);
                rest -= bytes;
            }
        }
        if let Some(author) = object.author() {
            book(&mut self.authors, author, rest);
        }
    }

    /// Removes an entry that is not open and has never been modified.
    fn drop_blank(&mut self, shard: Shard, id: &ObjectId) {
        let objects = &mut self.objects[shard.index()];
        if objects.get(id).is_some_and(|entry| entry.digest == 0 && entry.opened == 0) {
            self.bytes -= objects.remove(id).map_or(0, |entry| entry.bytes);
        }
    }

    pub(crate) fn open(&mut self, id: &ObjectId) {
        let shard = id.shard();
        self.make(shard, id).opened += 1;
        self.count(shard, id);
    }

    pub(crate) fn close(&mut self, id: &ObjectId) {
        if let Some(entry) = self.get_mut(id) {
            entry.opened = entry.opened.saturating_sub(1);
        }
        self.drop_blank(id.shard(), id);
    }

    /// Updates the digests, sizes and counts after an object may have changed.
    fn count(&mut self, shard: Shard, id: &ObjectId) {
        let Some(entry) = self.objects[shard.index()].get_mut(id) else { return };
        // An unmodified object must have the same digest as a missing one.
        let digest = if entry.object.is_untouched() && entry.object.epoch().is_none() {
            0
        } else {
            mix(tag(id) ^ entry.object.digest())
        };
        let sum = &mut self.sums[shard.index()];
        *sum = sum.wrapping_sub(entry.digest).wrapping_add(digest);
        entry.digest = digest;
        let bytes = entry_bytes(id, &entry.object);
        self.bytes = self.bytes - entry.bytes + bytes;
        entry.bytes = bytes;
        let is_alive = !entry.object.is_untouched();
        let alive = &mut self.alive[shard.index()];
        *alive = *alive + usize::from(is_alive) - usize::from(entry.is_alive);
        entry.is_alive = is_alive;
    }

    fn note(&mut self, id: &ObjectId, joined: Joined) {
        self.count(id.shard(), id);
        self.last_change += 1;
        self.put_unsaved(id, self.last_change, joined.is_new, joined.rows);
    }

    /// Queues an object for writing. If `is_new` is set, previously queued rows are discarded.
    fn put_unsaved(
        &mut self,
        id: &ObjectId,
        since: SaveNumber,
        is_new: bool,
        rows: impl IntoIterator<Item = Key>,
    ) {
        let unsaved = self.unsaved.entry(id.clone()).or_insert_with(|| {
            self.queue.insert((since, id.clone()));
            Unsaved { since, ..Unsaved::default() }
        });
        if is_new {
            unsaved.is_new = true;
            unsaved.rows = BTreeSet::new();
        }
        unsaved.rows.extend(rows);
    }

    pub(crate) fn edit(
        &mut self,
        id: &ObjectId,
        now: UnixMillis,
        actor: Actor,
        edit: Edit,
    ) -> Result<Delta, EditError> {
        let shard = id.shard();
        match self.modify(shard, id, |object| object.edit(id.kind, now, actor, edit)) {
            Ok((change, joined)) => {
                self.note(id, joined);
                Ok(change)
            }
            Err(refusal) => {
                self.drop_blank(shard, id);
                Err(refusal)
            }
        }
    }

    pub(crate) fn delete(&mut self, id: &ObjectId, now: UnixMillis, actor: Actor) -> Delta {
        let shard = id.shard();
        let change = self.modify(shard, id, |object| object.delete(id.kind, now, actor));
        self.note(id, Joined { is_changed: true, is_new: true, rows: Vec::new() });
        change
    }

    /// Joins a delta. Returns whether the object changed, and a further delta to replicate if excess
    /// concurrent values were dropped.
    pub(crate) fn join(
        &mut self,
        id: &ObjectId,
        change: &Delta,
    ) -> Result<(bool, Option<Delta>), DecodeError> {
        let shard = id.shard();
        let joined = match self.modify(shard, id, |object| object.join(id.kind, change)) {
            Ok(joined) if joined.is_changed => joined,
            other => {
                self.drop_blank(shard, id);
                return other.map(|_| (false, None));
            }
        };
        let shed = self.modify(shard, id, |object| {
            let Content::Rows(rows) = object.content_mut() else { return None };
            let part = DeltaPayload::Rows(shed(rows, &joined.rows)?);
            Some(Delta { epoch: *object.epoch(), part })
        });
        self.note(id, joined);
        Ok((true, shed))
    }

    /// Discards a local value with a future timestamp in favour of `change`, which the caller joins next.
    pub(crate) fn discard_future_value(&mut self, id: &ObjectId, now: UnixMillis, change: &Delta) {
        if self.get(id).and_then(|entry| entry.object.stamp()).is_some_and(|stamp| stamp.is_ahead(now)) {
            self.modify(id.shard(), id, |object| object.discard_future_value(now, change));
        }
    }

    /// Frees the bytes of an expired value.
    pub(crate) fn trim(&mut self, id: &ObjectId, now: UnixMillis) {
        if self.get(id).is_some() && self.modify(id.shard(), id, |object| object.trim(now)) {
            self.note(id, Joined { is_changed: true, ..Joined::default() });
        }
    }

    /// Removes an object and queues its removal from the disk.
    pub(crate) fn forget(&mut self, id: &ObjectId) {
        if self.remove(id).is_some() {
            self.last_change += 1;
            self.put_unsaved(id, self.last_change, true, []);
        }
    }

    /// Reduces a sealed tombstone to the encoding of `register`, unless it has yet to be saved. It stays on the disk, but counts as absent
    /// until it is [unpacked](Self::unpack).
    pub(crate) fn pack(&mut self, id: &ObjectId, register: &Register) -> bool {
        let packed = &mut self.packed[id.shard().index()];
        let before = packed.bytes();
        if self.unsaved.contains_key(id)
            || packed.insert(tag(id) as u32, id.name.as_str().as_bytes(), &register.to_bytes()).is_none()
        {
            return false;
        }
        self.bytes += packed.bytes() - before;
        self.remove(id);
        true
    }

    /// Reverses [`pack`](Self::pack). Returns whether the object was packed.
    pub(crate) fn unpack(&mut self, id: &ObjectId) -> bool {
        let packed = &mut self.packed[id.shard().index()];
        let before = packed.bytes();
        if before == 0 || id.kind != Kind::Sealed {
            return false;
        }
        let Some(encoded) = packed.remove(tag(id) as u32, id.name.as_str().as_bytes()) else { return false };
        self.bytes -= before - packed.bytes();
        unpacked(&encoded).map(|object| self.restore(id.clone(), object)).is_some()
    }

    /// Returns copies of a shard's packed tombstones.
    pub(crate) fn packed_in(&self, shard: Shard) -> impl Iterator<Item = (ObjectId, Object)> {
        self.packed[shard.index()].iter().filter_map(|record| {
            let name = str::from_utf8(record.name).ok()?.parse().ok()?;
            Some((ObjectId { name, kind: Kind::Sealed }, unpacked(record.register)?))
        })
    }

    fn remove(&mut self, id: &ObjectId) -> Option<ObjectEntry> {
        let shard = id.shard();
        self.attribute(shard, id, BytesByAuthor::subtract);
        let entry = self.objects[shard.index()].remove(id)?;
        self.sums[shard.index()] = self.sums[shard.index()].wrapping_sub(entry.digest);
        self.bytes -= entry.bytes;
        self.alive[shard.index()] -= usize::from(entry.is_alive);
        Some(entry)
    }

    pub(crate) fn has_unsaved(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the number of the latest change.
    pub(crate) const fn last_save(&self) -> SaveNumber {
        self.last_change
    }

    /// Takes a bounded batch of unsaved objects, oldest first. Also returns the sequence number up to which
    /// all changes will be durable once the batch is written.
    pub(crate) fn take_unsaved(&mut self) -> Option<(SaveNumber, Vec<Saved>)> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < SAVED_BYTES_MAX
            && let Some(next) = self.queue.first().cloned()
        {
            let Some(saved) = self.take_next(next) else { continue };
            bytes += saved.bytes();
            taken.push(saved);
        }
        (!taken.is_empty()).then(|| (self.written_until(), taken))
    }

    /// Like [`take_unsaved`](Self::take_unsaved), but takes only removals, which a full disk may still
    /// accept.
    pub(crate) fn take_removals(&mut self, now: UnixMillis) -> Option<(SaveNumber, Vec<Saved>)> {
        let removes = |(_, id): &&(SaveNumber, ObjectId)| {
            let Some(ObjectEntry { object, bytes, .. }) = self.get(id) else { return true };
            let changed = self.unsaved.get(id).map(|unsaved| &unsaved.rows).filter(|rows| !rows.is_empty());
            match (object.content(), changed) {
                (Content::Rows(rows), Some(changed)) => changed.iter().all(|key| rows.get(key).is_none()),
                // The name counts twice, and a third time in a sealed value.
                _ => {
                    object.expired_for(now).is_some()
                        && *bytes <= REMOVED_BYTES_MAX + 3 * id.name.as_str().len()
                }
            }
        };
        let ids: Vec<_> = self.queue.iter().filter(removes).take(REMOVALS_MAX).cloned().collect();
        let taken: Vec<_> = ids.into_iter().filter_map(|next| self.take_next(next)).collect();
        (!taken.is_empty()).then(|| (self.written_until(), taken))
    }

    /// Dequeues and encodes one unsaved object.
    fn take_next(&mut self, next: (SaveNumber, ObjectId)) -> Option<Saved> {
        self.queue.remove(&next);
        let unsaved = self.unsaved.remove(&next.1)?;
        let object = self.get(&next.1).map(|entry| &entry.object);
        Some(saved(next.1, unsaved, object))
    }

    /// Returns the sequence number up to which all changes have been taken for writing.
    fn written_until(&self) -> SaveNumber {
        self.queue.first().map_or(self.last_change, |(since, _)| since.saturating_sub(1))
    }

    /// Encodes a bounded batch of the objects after `last`, for rewriting the file. Returns an empty batch at
    /// the end.
    pub(crate) fn copy_after(&self, last: Option<&ObjectId>) -> Vec<Saved> {
        let mut copied = Vec::new();
        let mut bytes = 0;
        for shard in Shard::all().skip(last.map_or(0, |last| last.shard().index())) {
            let after_id = self.after_id(shard, last.filter(|last| last.shard() == shard));
            for (id, entry) in after_id.filter(|(_, entry)| entry.digest != 0) {
                let what = Unsaved { rows: all_rows(&entry.object), ..Unsaved::default() };
                copied.push(saved(id.clone(), what, Some(&entry.object)));
                bytes += copied.last().map_or(0, Saved::bytes);
                if bytes >= SAVED_BYTES_MAX {
                    return copied;
                }
            }
        }
        copied
    }

    /// Queues a write that replaces a damaged object on disk with its in-memory state, or deletes it if it is
    /// not in memory.
    pub(crate) fn replace_saved(&mut self, id: &ObjectId) {
        let rows = self.get(id).map(|entry| all_rows(&entry.object)).unwrap_or_default();
        self.last_change += 1;
        self.put_unsaved(id, self.last_change, true, rows);
    }

    /// Clears the write queue and returns the sequence number of the latest change. Used when there is no
    /// disk or the file is being rewritten.
    pub(crate) fn skip_unsaved(&mut self) -> SaveNumber {
        self.unsaved.clear();
        self.queue.clear();
        self.last_change
    }

    /// Requeues the objects of a batch that failed to be written.
    pub(crate) fn put_back(&mut self, taken: &[Saved]) {
        for Saved { id, since, is_new, rows, .. } in taken {
            let newer = self.unsaved.remove(id).unwrap_or_default();
            self.queue.remove(&(newer.since, id.clone()));
            let old = rows.iter().filter(|_| !newer.is_new).map(|(key, _)| key.clone());
            self.put_unsaved(id, *since, *is_new || newer.is_new, old.chain(newer.rows));
        }
    }

    pub(crate) fn digest_of(&self, id: &ObjectId) -> u64 {
        self.get(id).map_or(0, ObjectEntry::digest)
    }

    /// Returns whether the memory limit permits a delta. Deltas that shrink an object or barely grow it are
    /// always permitted.
    pub(crate) fn has_room(&self, now: Now, id: &ObjectId, change: &Delta) -> bool {
        let bytes = change.bytes();
        let small_delta_bytes = small_delta_bytes(id.kind);
        if self.bytes() + bytes <= self.bytes_max {
            return true;
        }
        match self.get(id) {
            Some(entry) => {
                entry.object.growth(change) <= small_delta_bytes as i64 || change.removes(now.unix)
            }
            None => bytes <= small_delta_bytes && change.removes(now.unix),
        }
    }
}

/// Returns an object's tag: the hash of its id, which identifies it in digests and anti-entropy messages.
pub(crate) fn tag(id: &ObjectId) -> u64 {
    let name = id.name.as_str().as_bytes();
    name.iter().fold(mix(id.kind as u64), |tag, byte| mix(tag ^ u64::from(*byte)))
}

impl ObjectEntry {
    /// Creates an entry whose digest and size have not been computed yet.
    const fn of(object: Object) -> Self {
        Self { object, digest: 0, bytes: 0, is_alive: false, opened: 0 }
    }

    /// Returns a hash of the object's id and state.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }
}

fn unpacked(encoded: &[u8]) -> Option<Object> {
    let register = Register::from_bytes(Bytes::copy_from_slice(encoded)).ok()?;
    Some(Object::restore(Stamp::default(), Content::Register(register)))
}

fn entry_bytes(id: &ObjectId, object: &Object) -> usize {
    object.bytes() + 2 * id.name.as_str().len()
}

fn all_rows(object: &Object) -> BTreeSet<Key> {
    match object.content() {
        Content::Rows(rows) => rows.after(Bound::Unbounded).map(|(key, _)| key.clone()).collect(),
        Content::Register(_) | Content::Counter(_) => BTreeSet::new(),
    }
}

/// Encodes an object's unsaved changes, or its removal if `object` is `None`.
fn saved(id: ObjectId, what: Unsaved, object: Option<&Object>) -> Saved {
    let since = what.since;
    let Some(object) = object else { return Saved { id, since, is_new: true, head: None, rows: Vec::new() } };
    let (content, rows) = match object.content() {
        Content::Register(register) => (register.to_bytes(), Vec::new()),
        Content::Counter(counter) => (counter.to_bytes(), Vec::new()),
        Content::Rows(all) => {
            let row = |key: Key| {
                let row: Option<Bytes> = all.get(&key).map(super::codec::Encode::to_bytes);
                (key, row)
            };
            (all.context().to_bytes(), what.rows.into_iter().map(row).collect())
        }
    };
    Saved { id, since, is_new: what.is_new, head: Some(Head { epoch: *object.epoch(), content }), rows }
}

pub(super) const fn part_of(tag: u64) -> usize {
    (tag >> 58) as usize
}

/// Returns the maximum delta size that is exempt from the memory limit. Counters and sealed values carry more
/// metadata than other kinds.
pub(super) const fn small_delta_bytes(kind: Kind) -> usize {
    match kind {
        Kind::Sealed | Kind::Counter => 1_024,
        _ => 256,
    }
}
