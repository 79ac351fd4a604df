//! Tests of causal contexts, with a plain set of dots as the model.

use std::collections::BTreeSet;

use allocation_counter::measure;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn actor(node: u64, generation: u16) -> Actor {
    Actor { node, run: 7 << 16 }.within(Generation(generation))
}

fn dot(random: &mut StdRng) -> Dot {
    let actor = actor(random.random_range(1..4), random.random_range(1..3));
    Dot { actor, number: random.random_range(1..40) }
}

fn insert(context: &mut CausalContext, dot: Dot) -> bool {
    context.join(&[dot].into_iter().collect())
}

#[test]
fn context_matches_a_set_of_dots() {
    for seed in 0..200 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut context = CausalContext::default();
        let mut model = BTreeSet::new();
        for _ in 0..12 {
            let count = [1, 5, 60][random.random_range(0..3)];
            let dots: Vec<_> = (0..count).map(|_| dot(random)).collect();
            let has_changed = dots.iter().any(|dot| !model.contains(dot));
            model.extend(&dots);
            assert_eq!(context.join(&dots.into_iter().collect()), has_changed, "seed {seed}");
            let one = dot(random);
            assert_eq!(insert(&mut context, one), model.insert(one), "seed {seed}");
        }
        assert_eq!(context, model.iter().copied().collect::<CausalContext>(), "seed {seed}");
        assert_eq!(CausalContext::from_bytes(context.to_bytes()), Ok(context.clone()));
        let actors: BTreeSet<_> = model.iter().map(|dot| dot.actor).collect();
        assert_eq!(context.actors(), actors.len());
        for actor in actors {
            let numbers = || model.iter().filter(|dot| dot.actor == actor).map(|dot| dot.number);
            assert_eq!(context.last(&actor), numbers().max().unwrap());
            assert!(
                (1..41)
                    .all(|number| context.contains(&Dot { actor, number })
                        == numbers().any(|one| one == number))
            );
            let of_run = model.iter().filter(|dot| dot.actor.is_run(&actor)).count();
            assert_eq!(context.count(&actor), of_run as u64);
        }
    }
}

#[test]
fn inactive_actors_without_elements_are_pruned() {
    let old = actor(1, 1);
    let removed = actor(2, 1);
    let there = actor(3, 1);
    let dots = [old, removed, there].map(|actor| Dot { actor, number: 1 });
    let mut context: CausalContext = dots.into_iter().collect();
    assert!(
        context.join(&CausalContext::removed(Generation(4), [dots[1]].into_iter())),
        "a later removal generation changes the context"
    );
    assert_eq!(CausalContext::from_bytes(context.to_bytes()), Ok(context.clone()));
    context.forget(Generation(3), |actor| *actor == there);
    assert_eq!(dots.map(|dot| context.contains(&dot)), [false, true, true]);
    context.forget(Generation(4), |actor| *actor == there);
    assert_eq!(dots.map(|dot| context.contains(&dot)), [false, false, true]);
}

#[test]
fn sequence_numbers_do_not_overflow() {
    let actor = actor(1, 1);
    let mut context: CausalContext = [Dot { actor, number: u64::MAX - 1 }].into_iter().collect();
    assert!(insert(&mut context, Dot { actor, number: 1 }));
    assert!(!insert(&mut context, Dot { actor, number: u64::MAX - 1 }));
    assert_eq!((context.last(&actor), context.count(&actor)), (u64::MAX - 1, 2));
    let mut bytes = Vec::new();
    Dot { actor, number: u64::MAX }.encode(&mut bytes);
    assert!(Dot::from_bytes(bytes.into()).is_err(), "the next sequence number would overflow");
}

#[test]
fn size_per_actor_matches_documentation() {
    let mut context = CausalContext::default();
    let dot = |node| Dot { actor: actor(node, 600), number: 100_000 };
    let grown = measure(|| context = (1..=1_000).map(dot).collect());
    assert!(grown.bytes_current <= 2 * 40_000, "{} bytes for 1,000 actors", grown.bytes_current);
    assert_eq!(context.bytes(), 40_000);
    assert!(context.to_bytes().len() < 22_000, "{} bytes on the wire", context.to_bytes().len());
}
