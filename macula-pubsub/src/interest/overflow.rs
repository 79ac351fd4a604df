//! Overflow pages: further records for the queue groups that do not fit in a node's interest record.
//!
//! ```text
//!   subscription   shape in the record at `site`   page            watched by a publisher of site.7.door
//!   site.*.door    segments 1 and 3                0:site.*.door   yes
//!   site.*.lamp    segments 1 and 3                0:site.*.lamp   no
//! ```
//!
//! A shape is the set of positions at which a pattern has literal segments. A page's key derives from those
//! segments, so a publisher only watches the pages whose patterns are likely to match its topic. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::{Key, Name, Realm, wire};

use super::keys::{PREFIX_DEPTH, Want, encode};
use crate::Pattern;
use crate::topic::pattern::Segment;

/// Maximum number of pages per shape. A page holds about 20 shared subscriptions of MQTT clients.
pub(super) const PAGES_MAX: u16 = 2_048;

/// Number of shapes in one record above which further patterns are placed by their literal prefix alone.
const SHAPES_MAX: usize = 8;

/// Encoded size of a shape and its number of pages.
const ENTRY_BYTES: usize = 6;

/// Space that a record with queue groups keeps free for the list of shapes, its field header and the fallback flag.
pub(super) const RESERVED_BYTES: usize = (SHAPES_MAX + 1) * ENTRY_BYTES + 4;

/// This node's pages, by directory key.
pub(super) type Pages = BTreeMap<Key, Page>;

/// The contents of one overflow record.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) realm: Realm,
    wants: BTreeSet<Want>,
    /// Whether an interest has failed to fit since the last removal.
    is_full: bool,
}

/// The interests of one record that have been moved to pages. Each stays on its page until it is removed.
#[derive(Debug, Default)]
pub(super) struct Overflow {
    placements: BTreeMap<Want, Placement>,
    shapes: BTreeMap<Shape, ShapeUsage>,
}

#[derive(Debug)]
struct Placement {
    shape: Shape,
    page: Key,
    subscriptions: usize,
}

#[derive(Debug, Default)]
struct ShapeUsage {
    pages: u16,
    wants: usize,
}

/// A set of segment positions, with the first segment in the lowest bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Shape(u32);

/// Returns the keys of the pages that `record` refers to and that may have subscriptions to `topic`.
pub(super) fn resolved_at(realm: &Realm, topic: &Name, record: &wire::Interest) -> Vec<Key> {
    let mut keys = Vec::new();
    for entry in record.overflow.as_chunks::<ENTRY_BYTES>().0.iter().take(SHAPES_MAX + 1) {
        let mut entry = entry.as_slice();
        let shape = Shape(entry.get_u32());
        let pages = entry.get_u16().min(PAGES_MAX);
        if let Some(template) = shape.template(topic.as_str()) {
            keys.extend((0..pages).map(|number| page_key(realm, &template, number)));
        }
    }
    keys
}

impl Overflow {
    pub(super) fn is_empty(&self) -> bool {
        self.placements.is_empty()
    }

    /// Iterates over the interests on all pages.
    pub(super) fn wants(&self) -> impl ExactSizeIterator<Item = &Want> {
        self.placements.keys()
    }

    /// Returns the key of the page that lists `want`, if any.
    pub(super) fn page_of(&self, want: &Want) -> Option<Key> {
        self.placements.get(want).map(|placement| placement.page)
    }

    /// Adds a subscription to the first page with room. Returns `None` if there is no such page.
    pub(super) fn add(&mut self, pages: &mut Pages, realm: &Realm, want: &Want) -> Option<()> {
        if let Some(placement) = self.placements.get_mut(want) {
            placement.subscriptions += 1;
            return Some(());
        }
        encode([want.clone()], &BTreeSet::new())?;
        let mut shape = Shape::of(&want.pattern);
        if self.shapes.len() >= SHAPES_MAX && !self.shapes.contains_key(&shape) {
            shape = shape.prefix();
        }
        let template = shape.template(want.pattern.as_str())?;
        let (number, page) = (0..PAGES_MAX).find_map(|number| {
            let key = page_key(realm, &template, number);
            let empty = || Page { realm: realm.clone(), wants: BTreeSet::new(), is_full: false };
            pages.entry(key).or_insert_with(empty).try_add(want).then_some((number, key))
        })?;
        let usage = self.shapes.entry(shape).or_default();
        usage.pages = usage.pages.max(number + 1);
        usage.wants += 1;
        self.placements.insert(want.clone(), Placement { shape, page, subscriptions: 1 });
        Some(())
    }

    /// Removes a subscription, if it is on a page.
    pub(super) fn remove(&mut self, pages: &mut Pages, want: &Want) {
        let Some(placement) = self.placements.get_mut(want) else { return };
        placement.subscriptions -= 1;
        if placement.subscriptions > 0 {
            return;
        }
        let shape = placement.shape;
        let key = placement.page;
        self.placements.remove(want);
        if let Some(usage) = self.shapes.get_mut(&shape) {
            usage.wants -= 1;
            if usage.wants == 0 {
                self.shapes.remove(&shape);
            }
        }
        if let Some(page) = pages.get_mut(&key) {
            page.wants.remove(want);
            page.is_full = false;
            if page.wants.is_empty() {
                pages.remove(&key);
            }
        }
    }

    /// Encodes each shape with its number of pages.
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.shapes.len() * ENTRY_BYTES);
        for (shape, usage) in &self.shapes {
            bytes.put_u32(shape.0);
            bytes.put_u16(usage.pages);
        }
        bytes.into()
    }
}

impl Page {
    /// Encodes the record, or returns `None` if it is too large.
    pub(super) fn encode(&self) -> Option<Bytes> {
        encode(self.wants.iter().cloned(), &BTreeSet::new())
    }

    /// Adds `want` if it fits, and returns whether it did.
    fn try_add(&mut self, want: &Want) -> bool {
        if self.is_full {
            return false;
        }
        self.wants.insert(want.clone());
        self.is_full = self.encode().is_none();
        if self.is_full {
            self.wants.remove(want);
        }
        !self.is_full
    }
}

impl Shape {
    /// Returns the positions of the literal segments. Those after a `#` have no fixed position, and are left out.
    fn of(pattern: &Pattern) -> Self {
        let fixed = pattern.segments().take_while(|segment| *segment != Segment::Many).zip(0..u32::BITS);
        let literals = fixed.filter(|(segment, _)| *segment != Segment::One);
        Self(literals.fold(0, |bits, (_, position)| bits | (1 << position)))
    }

    /// Returns the positions of the literal prefix, which are the same for all patterns at one key.
    fn prefix(self) -> Self {
        let depth = self.0.trailing_ones().min(PREFIX_DEPTH as u32);
        Self((1 << depth) - 1)
    }

    /// Returns a topic or pattern up to the shape's last position, with `*` at the positions outside the shape.
    /// Returns `None` if it has too few segments.
    fn template(self, text: &str) -> Option<String> {
        let mut segments = text.split('.');
        let mut template = Vec::new();
        for position in 0..u32::BITS - self.0.leading_zeros() {
            let segment = segments.next()?;
            template.push(if self.0 & (1 << position) == 0 { "*" } else { segment });
        }
        Some(template.join("."))
    }
}

fn page_key(realm: &Realm, template: &str, number: u16) -> Key {
    Key::derive("topic-overflow", realm, &format!("{number}:{template}"))
}
