//! Tests of concurrent edits and edit validation.

use std::collections::BTreeSet;

use crdts::{CmRDT as _, CvRDT as _, MVReg};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::codec::Decode as _;
use crate::message::CHANGE_BYTES_MAX;
use crate::object::{Delta, Object};

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

fn actor(node: u64) -> Actor {
    Actor { node, run: 7 << 16 }
}

fn text(text: impl ToString) -> Bytes {
    text.to_string().into()
}

fn edit(object: &mut Object, kind: Kind, node: u64, edit: Edit) -> Delta {
    object.edit(kind, NOW, actor(node), edit).unwrap().0
}

fn field(name: &str, kind: Kind, edit: Edit) -> Edit {
    Edit::Field(name.into(), kind, Box::new(edit))
}

fn view_of(object: &Object, kind: Kind) -> View {
    view(object.content(), kind, &[], NOW)
}

/// Applies two concurrent edits to replicas with a common history, and returns the converged view.
fn concurrently(kind: Kind, before: Vec<Edit>, one: Edit, other: Edit) -> View {
    let mut first = Object::new(kind);
    before.into_iter().for_each(|before| drop(edit(&mut first, kind, 1, before)));
    let mut second = first.clone();
    let one = edit(&mut first, kind, 1, one);
    let other = edit(&mut second, kind, 2, other);
    first.join(kind, &other).unwrap();
    second.join(kind, &one).unwrap();
    assert_eq!(first.whole(), second.whole());
    view_of(&first, kind)
}

#[test]
fn only_concurrent_updates_survive_field_removal() {
    let before = || {
        vec![
            field("lamps", Kind::Set, Edit::Insert(vec![text("hall"), text("attic")])),
            field("visits", Kind::Counter, Edit::Count(100)),
            field("owner", Kind::Lww, Edit::Write(text("ada"))),
            field("deep", Kind::Map, field("names", Kind::Mv, Edit::Write(text("x")))),
        ]
    };
    let all = || ["lamps", "visits", "owner", "deep"].map(String::from).to_vec();
    let meanwhile = |edit| concurrently(Kind::Map, before(), Edit::RemoveFields(all()), edit);
    let only = |name: &str, kind, view| View::Map([((name.to_owned(), kind), view)].into());
    assert_eq!(
        meanwhile(field("lamps", Kind::Set, Edit::Insert(vec![text("kitchen")]))),
        only("lamps", Kind::Set, View::Set([text("kitchen")].into()))
    );
    assert_eq!(
        meanwhile(field("visits", Kind::Counter, Edit::Count(2))),
        only("visits", Kind::Counter, View::Counter(2))
    );
    assert_eq!(
        meanwhile(field("owner", Kind::Lww, Edit::Write(text("bob")))),
        only("owner", Kind::Lww, View::Lww(Some(text("bob"))))
    );
    assert_eq!(
        meanwhile(field("deep", Kind::Map, field("names", Kind::Mv, Edit::Write(text("y"))))),
        only("deep", Kind::Map, only("names", Kind::Mv, View::Mv(vec![text("y")])))
    );
    assert_eq!(meanwhile(Edit::RemoveFields(all())), View::Map([].into()));
    let removed = Edit::RemoveFields(all());
    let counted = field("visits", Kind::Counter, Edit::Count(1));
    let all_of_its_counts = only("visits", Kind::Counter, View::Counter(101));
    assert_eq!(concurrently(Kind::Map, before(), counted, removed), all_of_its_counts);
}

#[test]
fn restarts_do_not_accumulate_totals_in_a_field() {
    let mut map = Object::new(Kind::Map);
    for month in 0..40 {
        let now = UnixMillis(NOW.0 + month * 30 * 86_400_000);
        let count = field("visits", Kind::Counter, Edit::Count(1));
        map.edit(Kind::Map, now, Actor { node: 1, run: month << 16 }, count).unwrap();
    }
    let Content::Rows(rows) = map.content() else { panic!("expected rows") };
    let (_, row) = rows.under(&[]).next().unwrap();
    assert_eq!((row.0.len(), row.counted()), (2, 40));
}

#[test]
fn concurrent_add_wins_over_remove() {
    let hall = || vec![text("hall")];
    let before = || vec![Edit::Insert(hall())];
    let there = View::Set(hall().into_iter().collect());
    assert_eq!(concurrently(Kind::Set, before(), Edit::Remove(hall()), Edit::Insert(hall())), there);
    assert_eq!(
        concurrently(Kind::Set, before(), Edit::Remove(hall()), Edit::Remove(hall())),
        View::Set([].into())
    );
}

#[test]
fn mv_register_matches_crdts_crate() {
    for seed in 0..60 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut replicas = vec![(Object::new(Kind::Mv), MVReg::<u32, u64>::new()); 3];
        for value in 0..40_u32 {
            let at = random.random_range(0..3);
            let other = random.random_range(0..3);
            if random.random() {
                let (object, register) = &mut replicas[at];
                edit(object, Kind::Mv, at as u64 + 1, Edit::Write(text(value)));
                let context = register.read_ctx().derive_add_ctx(at as u64);
                register.apply(register.write(value, context));
            } else {
                let (delta, other_register) = replicas[other].clone();
                replicas[at].0.join(Kind::Mv, &delta.whole()).unwrap();
                replicas[at].1.merge(other_register);
            }
            let theirs: BTreeSet<_> = replicas[at].1.read().val.into_iter().map(text).collect();
            let View::Mv(values) = view_of(&replicas[at].0, Kind::Mv) else { panic!("expected a register") };
            assert_eq!(values.into_iter().collect::<BTreeSet<_>>(), theirs, "seed {seed}");
        }
    }
}

#[test]
fn oldest_concurrent_values_are_dropped_beyond_the_limits() {
    for (length, retained) in [(10, VALUES_MAX), (VALUE_BYTES_MAX, 4)] {
        let mut all = Object::new(Kind::Mv);
        for node in 1..=20 {
            let mut one = Object::new(Kind::Mv);
            let value = vec![node as u8; length].into();
            let at = UnixMillis(NOW.0 + node);
            one.edit(Kind::Mv, at, actor(node), Edit::Write(value)).unwrap();
            let joined = all.join(Kind::Mv, &one.whole()).unwrap();
            let Content::Rows(rows) = all.content_mut() else { panic!("expected rows") };
            assert_eq!(shed(rows, &joined.rows).is_some(), node as usize > retained);
        }
        let View::Mv(values) = view_of(&all, Kind::Mv) else { panic!("expected a register") };
        let nodes: Vec<_> = values.iter().map(|value| usize::from(value[0])).collect();
        assert_eq!(nodes, (21 - retained..21).rev().collect::<Vec<_>>());
        assert!(all.whole().to_bytes().len() < CHANGE_BYTES_MAX);
    }
}

#[test]
fn large_deltas_split_into_equivalent_chunks() {
    let element = |number: u32| Bytes::from(format!("{number:0400}"));
    let mut author = Object::new(Kind::Map);
    let added = field("all", Kind::Set, Edit::Insert((0..3_000).map(element).collect()));
    let added = edit(&mut author, Kind::Map, 1, added);
    let removed = edit(&mut author.clone(), Kind::Map, 1, Edit::RemoveFields(vec!["all".into()]));
    for (change, count) in [(added, 3_000), (removed, 0)] {
        let mut reader = Object::new(Kind::Map);
        let before = if count == 0 { author.whole() } else { reader.whole() };
        reader.join(Kind::Map, &before).unwrap();
        let pieces = change.split();
        assert!(pieces.len() > 4, "{} pieces", pieces.len());
        for piece in pieces.iter().rev() {
            let bytes = piece.to_bytes();
            assert!(
                bytes.len() <= piece.bytes() && bytes.len() < CHANGE_BYTES_MAX / 2,
                "{} bytes",
                bytes.len()
            );
            reader.join(Kind::Map, &Delta::from_bytes(bytes).unwrap()).unwrap();
        }
        let View::Map(fields) = view_of(&reader, Kind::Map) else { panic!("expected a map") };
        let elements = fields.values().map(|view| if let View::Set(all) = view { all.len() } else { 0 });
        assert_eq!(elements.sum::<usize>(), count);
    }
}

#[test]
fn rejected_edit_changes_nothing() {
    let mut map = Object::new(Kind::Map);
    edit(&mut map, Kind::Map, 1, field("full", Kind::Counter, Edit::Count(i64::MAX)));
    let before = map.whole();
    let deep = (0..=DEPTH_MAX).fold(Edit::Clear, |edit, _| field("in", Kind::Map, edit));
    let long = |bytes| vec![text("short"), vec![0; bytes].into()];
    let too_long = |what, bytes_max| EditError::TooLong { what, bytes: bytes_max + 1, bytes_max };
    for (refused, cause) in [
        (Edit::Count(1), EditError::Kind(Kind::Map)),
        (field("a", Kind::Set, Edit::Count(1)), EditError::Kind(Kind::Set)),
        (
            field("a", Kind::Lww, Edit::WriteFor(text("x"), Duration::from_secs(1))),
            EditError::Kind(Kind::Lww),
        ),
        (field("full", Kind::Counter, Edit::Count(1)), EditError::OutOfRange),
        (deep, EditError::TooDeep),
        (
            field("a", Kind::Set, Edit::Insert(long(ELEMENT_BYTES_MAX + 1))),
            too_long("an element", ELEMENT_BYTES_MAX),
        ),
        (
            field("a", Kind::Lww, Edit::Write(vec![0; VALUE_BYTES_MAX + 1].into())),
            too_long("the value", VALUE_BYTES_MAX),
        ),
        (field(&"a".repeat(256), Kind::Lww, Edit::Clear), too_long("the name of a field", FIELD_BYTES_MAX)),
    ] {
        assert_eq!(map.edit(Kind::Map, NOW, actor(1), refused), Err(cause));
    }
    assert_eq!(map.whole(), before);
}

#[test]
fn malformed_row_keys_are_hidden() {
    let mut rows = Rows::default();
    let deep = [0, Kind::Map as u8].repeat(2_000);
    for key in [b"".as_slice(), &[9], &[1, 0xff, 3], &[1, b'a', 99], &deep] {
        let key = Key::copy_from_slice(key);
        let change = rows.put_change(actor(1), &key, Leaf::Present);
        rows.change(&key, &change, &mut Vec::new());
    }
    let View::Map(fields) = view(&Content::Rows(rows), Kind::Map, &[], NOW) else { panic!("expected a map") };
    assert_eq!(fields.keys().collect::<Vec<_>>(), [&(String::new(), Kind::Map)]);
}

#[test]
fn object_at_actor_limit_fits_a_message_and_allows_removals() {
    let mut set = Object::new(Kind::Set);
    let hall = || vec![text("hall")];
    edit(&mut set, Kind::Set, 1, Edit::Insert(hall()));
    let generation = Generation::at(NOW);
    let dot = |node: usize| Dot { actor: actor(node as u64).within(generation), number: 1 };
    let Content::Rows(rows) = set.content_mut() else { panic!("expected rows") };
    rows.join(&RowsDelta::Seen((1..=ACTORS_MAX).map(dot).collect()));
    let late = actor(1 << 40);
    assert_eq!(set.edit(Kind::Set, NOW, late, Edit::Insert(hall())), Err(EditError::Crowded));
    edit(&mut set, Kind::Set, 7, Edit::Insert(vec![text("attic")]));
    let bytes = set.whole().to_bytes().len();
    assert!(bytes < CHANGE_BYTES_MAX / 2, "{bytes} bytes");
    set.edit(Kind::Set, NOW, late, Edit::Remove(hall())).unwrap();
    assert_eq!(view_of(&set, Kind::Set), View::Set([text("attic")].into()));
}
