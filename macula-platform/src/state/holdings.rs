//! The objects that a node holds of a realm, with what was changed and is not on the disk yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::actor::{Actor, mix};
use super::codec::{Encode as _, Garbage};
use super::compare::part_of;
use super::edit::{Edit, EditError, shed};
use super::keepers::{SHARDS, Shard};
use super::message::PARTS;
use super::object::{Change, Content, Joined, Object, ObjectId, Part};
use super::rows::Key;
use super::store::{Head, Saved};

/// Changes that take more than this together are written one after the other: nobody else gets to the objects while they are put together.
const SAVED_BYTES_MAX: usize = 4 << 20;

/// So many changes that remove something are written together to a full disk, of objects that take no more than so many bytes then.
const REMOVALS_MAX: usize = 32;
const REMOVED_BYTES_MAX: usize = 4 << 10;

/// An object that this node has, and what it has to do with it.
#[derive(Debug)]
pub(crate) struct Holding {
    pub(crate) object: Object,
    /// 0 if nobody ever changed it.
    digest: u64,
    bytes: usize,
    /// Something was done with it since it was deleted.
    is_alive: bool,
    /// How many handles applications have of it.
    pub(crate) opened: usize,
}

/// What of an object has to be written.
#[derive(Debug, Default)]
struct Unsaved {
    /// The first change that is not on the disk.
    since: SaveNumber,
    /// The rows that are different.
    rows: BTreeSet<Key>,
    /// Nothing stays of what was there before.
    is_new: bool,
}

/// Changes since the start of the process, counted from 1.
pub(crate) type SaveNumber = u64;

#[derive(Debug)]
pub(crate) struct Holdings {
    /// By shard.
    objects: Vec<BTreeMap<ObjectId, Holding>>,
    sums: [u64; SHARDS],
    bytes: usize,
    /// By shard.
    alive: [usize; SHARDS],
    unsaved: BTreeMap<ObjectId, Unsaved>,
    /// The same objects, in the order in which they are written.
    queue: BTreeSet<(SaveNumber, ObjectId)>,
    last_change: SaveNumber,
}

impl Holdings {
    pub(crate) fn new() -> Self {
        let objects = Shard::all().map(|_| BTreeMap::new()).collect();
        Self {
            objects,
            sums: [0; SHARDS],
            bytes: 0,
            alive: [0; SHARDS],
            unsaved: BTreeMap::new(),
            queue: BTreeSet::new(),
            last_change: 0,
        }
    }

    /// How many objects there are, without those that were deleted or only opened.
    pub(crate) fn len(&self) -> usize {
        self.alive.iter().sum()
    }

    /// The same for one shard.
    pub(crate) const fn len_of(&self, shard: Shard) -> usize {
        self.alive[shard.index()]
    }

    /// About what all objects take in memory.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Tells whether two nodes have the same in a shard.
    pub(crate) const fn sum(&self, shard: Shard) -> u64 {
        self.sums[shard.index()]
    }

    /// Returns the digests of the parts of a shard.
    pub(crate) fn part_sums(&self, shard: Shard) -> Box<[u64; PARTS]> {
        let mut sums = Box::new([0; PARTS]);
        for (id, holding) in self.in_shard(shard) {
            let sum: &mut u64 = &mut sums[part_of(tag(id))];
            *sum = sum.wrapping_add(holding.digest());
        }
        sums
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<&Holding> {
        self.objects[id.shard().index()].get(id)
    }

    fn get_mut(&mut self, id: &ObjectId) -> Option<&mut Holding> {
        let shard = id.shard();
        self.objects[shard.index()].get_mut(id)
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ObjectId, &Holding)> {
        self.objects.iter().flatten()
    }

    pub(crate) fn in_shard(&self, shard: Shard) -> impl Iterator<Item = (&ObjectId, &Holding)> {
        self.objects[shard.index()].iter()
    }

    /// Those in a shard behind one of them.
    pub(crate) fn behind<'a>(
        &'a self,
        shard: Shard,
        after: Option<&'a ObjectId>,
    ) -> impl Iterator<Item = (&'a ObjectId, &'a Holding)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.objects[shard.index()].range::<ObjectId, _>((from, Bound::Unbounded))
    }

    /// Takes in what was on the disk.
    pub(crate) fn restore(&mut self, id: ObjectId, object: Object) {
        let shard = id.shard();
        if self.objects[shard.index()].contains_key(&id) || self.unsaved.contains_key(&id) {
            // The disk could not be read before the object was used, or given up: then what is there is to be replaced by all of this.
            let joined = self.join(&id, &object.whole());
            debug_assert!(joined.is_ok(), "it is of the same kind");
            return;
        }
        self.objects[shard.index()].insert(id.clone(), Holding::of(object));
        self.count(shard, &id);
    }

    /// The object; a new one if there is none.
    fn make(&mut self, shard: Shard, id: &ObjectId) -> &mut Holding {
        self.objects[shard.index()].entry(id.clone()).or_insert_with(|| Holding::of(Object::new(id.kind)))
    }

    /// Forgets an object that nobody has open or ever changed.
    fn drop_blank(&mut self, shard: Shard, id: &ObjectId) {
        let objects = &mut self.objects[shard.index()];
        if objects.get(id).is_some_and(|holding| holding.digest == 0 && holding.opened == 0) {
            self.bytes -= objects.remove(id).map_or(0, |holding| holding.bytes);
        }
    }

    pub(crate) fn open(&mut self, id: &ObjectId) {
        let shard = id.shard();
        self.make(shard, id).opened += 1;
        self.count(shard, id);
    }

    pub(crate) fn close(&mut self, id: &ObjectId) {
        if let Some(holding) = self.get_mut(id) {
            holding.opened = holding.opened.saturating_sub(1);
        }
        self.drop_blank(id.shard(), id);
    }

    /// Keeps the sums in step with an object that may have changed.
    fn count(&mut self, shard: Shard, id: &ObjectId) {
        let Some(holding) = self.objects[shard.index()].get_mut(id) else { return };
        // What nobody ever changed is as if it were not there.
        let digest = if holding.object.is_untouched() && holding.object.life().is_none() {
            0
        } else {
            mix(tag(id) ^ holding.object.digest())
        };
        let sum = &mut self.sums[shard.index()];
        *sum = sum.wrapping_sub(holding.digest).wrapping_add(digest);
        holding.digest = digest;
        let bytes = holding.object.bytes() + 2 * id.name.as_str().len();
        self.bytes = self.bytes - holding.bytes + bytes;
        holding.bytes = bytes;
        let is_alive = !holding.object.is_untouched();
        let alive = &mut self.alive[shard.index()];
        *alive = *alive + usize::from(is_alive) - usize::from(holding.is_alive);
        holding.is_alive = is_alive;
    }

    fn note(&mut self, id: &ObjectId, joined: Joined) {
        self.count(id.shard(), id);
        self.last_change += 1;
        self.put_unsaved(id, self.last_change, joined.is_new, joined.rows);
    }

    /// Has an object written. If it is new, nothing of what was to be written before is.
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
            (unsaved.is_new, unsaved.rows) = (true, BTreeSet::new());
        }
        unsaved.rows.extend(rows);
    }

    pub(crate) fn edit(
        &mut self,
        id: &ObjectId,
        now: UnixMillis,
        actor: Actor,
        edit: Edit,
    ) -> Result<Change, EditError> {
        let shard = id.shard();
        match self.make(shard, id).object.edit(id.kind, now, actor, edit) {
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

    pub(crate) fn delete(&mut self, id: &ObjectId, now: UnixMillis, actor: Actor) -> Change {
        let shard = id.shard();
        let change = self.make(shard, id).object.delete(id.kind, now, actor);
        self.note(id, Joined { is_changed: true, is_new: true, rows: Vec::new() });
        change
    }

    /// Takes over what another node knows. Returns whether it was news, and what others have to know on top of it.
    pub(crate) fn join(&mut self, id: &ObjectId, change: &Change) -> Result<(bool, Option<Change>), Garbage> {
        let shard = id.shard();
        let joined = match self.make(shard, id).object.join(id.kind, change) {
            Ok(joined) if joined.is_changed => joined,
            other => {
                self.drop_blank(shard, id);
                return other.map(|_| (false, None));
            }
        };
        let holding = self.make(shard, id);
        let life = *holding.object.life();
        let shed = match holding.object.content_mut() {
            Content::Rows(rows) => shed(rows, &joined.rows),
            Content::Register(_) | Content::Counter(_) => None,
        };
        self.note(id, joined);
        Ok((true, shed.map(|part| Change { life, part: Part::Rows(part) })))
    }

    /// Lets a value that a wrong clock wrote here give way to that of another node, which is joined next.
    pub(crate) fn give_way(&mut self, id: &ObjectId, now: UnixMillis, change: &Change) {
        if let Some(holding) = self.get_mut(id) {
            holding.object.give_way(now, change);
        }
    }

    /// Drops the bytes of a value whose time is over.
    pub(crate) fn trim(&mut self, id: &ObjectId, now: UnixMillis) {
        if self.get_mut(id).is_some_and(|holding| holding.object.trim(now)) {
            self.note(id, Joined { is_changed: true, ..Joined::default() });
        }
    }

    /// Forgets an object, also on the disk.
    pub(crate) fn forget(&mut self, id: &ObjectId) {
        let shard = id.shard();
        let Some(holding) = self.objects[shard.index()].remove(id) else { return };
        self.sums[shard.index()] = self.sums[shard.index()].wrapping_sub(holding.digest);
        self.bytes -= holding.bytes;
        self.alive[shard.index()] -= usize::from(holding.is_alive);
        self.last_change += 1;
        self.put_unsaved(id, self.last_change, true, []);
    }

    /// The last change.
    pub(crate) const fn last_save(&self) -> SaveNumber {
        self.last_change
    }

    /// What has to be written, as it is now: the oldest changes first, and no more than can be put together in a moment. Once that is on the
    /// disk, so are all changes up to the one that is returned.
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

    /// Some of what has to be written, only objects of which there is less than before: for a full disk.
    pub(crate) fn take_removals(&mut self, now: UnixMillis) -> Option<(SaveNumber, Vec<Saved>)> {
        let removes = |(_, id): &&(SaveNumber, ObjectId)| {
            let Some(Holding { object, bytes, .. }) = self.get(id) else { return true };
            let changed = self.unsaved.get(id).map(|unsaved| &unsaved.rows).filter(|rows| !rows.is_empty());
            match (object.content(), changed) {
                (Content::Rows(rows), Some(changed)) => changed.iter().all(|key| rows.get(key).is_none()),
                _ => object.over_for(now).is_some() && *bytes <= REMOVED_BYTES_MAX,
            }
        };
        let ids: Vec<_> = self.queue.iter().filter(removes).take(REMOVALS_MAX).cloned().collect();
        let taken: Vec<_> = ids.into_iter().filter_map(|next| self.take_next(next)).collect();
        (!taken.is_empty()).then(|| (self.written_until(), taken))
    }

    /// One object that has to be written.
    fn take_next(&mut self, next: (SaveNumber, ObjectId)) -> Option<Saved> {
        self.queue.remove(&next);
        let unsaved = self.unsaved.remove(&next.1)?;
        let object = self.get(&next.1).map(|holding| &holding.object);
        Some(saved(next.1, unsaved, object))
    }

    /// Up to where all is on the disk once what was taken is.
    fn written_until(&self) -> SaveNumber {
        self.queue.first().map_or(self.last_change, |(since, _)| since.saturating_sub(1))
    }

    /// Objects behind one of them, as they are now, for a disk that has lost all: as many as can be put together in a moment. None are left
    /// if there are none.
    pub(crate) fn copy_behind(&self, last: Option<&ObjectId>) -> Vec<Saved> {
        let mut copied = Vec::new();
        let mut bytes = 0;
        for shard in Shard::all().skip(last.map_or(0, |last| last.shard().index())) {
            let behind = self.behind(shard, last.filter(|last| last.shard() == shard));
            for (id, holding) in behind.filter(|(_, holding)| holding.digest != 0) {
                let what = Unsaved { rows: all_rows(&holding.object), ..Unsaved::default() };
                copied.push(saved(id.clone(), what, Some(&holding.object)));
                bytes += copied.last().map_or(0, Saved::bytes);
                if bytes >= SAVED_BYTES_MAX {
                    return copied;
                }
            }
        }
        copied
    }

    /// What the disk has of an object cannot be used: it is removed there, and replaced by what is here.
    pub(crate) fn replace_saved(&mut self, id: &ObjectId) {
        let rows = self.get(id).map(|holding| all_rows(&holding.object)).unwrap_or_default();
        self.last_change += 1;
        self.put_unsaved(id, self.last_change, true, rows);
    }

    /// There is no disk, or all is written anew. Returns the last change.
    pub(crate) fn skip_unsaved(&mut self) -> SaveNumber {
        self.unsaved.clear();
        self.queue.clear();
        self.last_change
    }

    /// What was taken did not get to the disk: it has to be written, as it is then.
    pub(crate) fn put_back(&mut self, taken: &[Saved]) {
        for Saved { id, since, is_new, rows, .. } in taken {
            let newer = self.unsaved.remove(id).unwrap_or_default();
            self.queue.remove(&(newer.since, id.clone()));
            let old = rows.iter().filter(|_| !newer.is_new).map(|(key, _)| key.clone());
            self.put_unsaved(id, *since, *is_new || newer.is_new, old.chain(newer.rows));
        }
    }
}

/// Tells objects apart in digests.
pub(crate) fn tag(id: &ObjectId) -> u64 {
    let name = id.name.as_str().as_bytes();
    name.iter().fold(mix(id.kind as u64), |tag, byte| mix(tag ^ u64::from(*byte)))
}

impl Holding {
    /// It is counted later.
    const fn of(object: Object) -> Self {
        Self { object, digest: 0, bytes: 0, is_alive: false, opened: 0 }
    }

    /// Different from that of any other object, and of any other state of this one.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }
}

fn all_rows(object: &Object) -> BTreeSet<Key> {
    match object.content() {
        Content::Rows(rows) => rows.after(Bound::Unbounded).map(|(key, _)| key.clone()).collect(),
        Content::Register(_) | Content::Counter(_) => BTreeSet::new(),
    }
}

/// The bytes of an object, of which there may be nothing left.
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
    Saved { id, since, is_new: what.is_new, head: Some(Head { life: *object.life(), content }), rows }
}
