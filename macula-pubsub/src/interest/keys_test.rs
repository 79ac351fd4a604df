use proptest::prelude::*;

use super::*;
use crate::topic::pattern::tests::{any_pattern, any_topic};

fn pattern(text: &str) -> Pattern {
    text.parse().unwrap()
}

fn want(pattern: &str) -> Want {
    Want { pattern: pattern.parse().unwrap(), filter: None, group: None }
}

fn want_in(pattern: &str, group: &str) -> Want {
    Want { group: Some(group.parse().unwrap()), ..want(pattern) }
}

fn want_if(pattern: &str, filter: &str) -> Want {
    Want { filter: Some(filter.parse().unwrap()), ..want(pattern) }
}

#[test]
fn publisher_resolves_only_topic_and_prefixes() {
    let realm = Realm::default();
    assert_eq!(resolved_at(&realm, &"a.b".parse().unwrap()).len(), 4);
    assert_eq!(resolved_at(&realm, &"a.b.c.d.e.f".parse().unwrap()).len(), 6);
}

#[test]
fn an_exact_topic_and_a_prefix_of_the_same_name_have_different_keys() {
    let realm = Realm::default();
    assert_ne!(announced_at(&realm, &pattern("a.b")), announced_at(&realm, &pattern("a.b.#")));
    let other: Realm = "other".parse().unwrap();
    assert_ne!(announced_at(&realm, &pattern("a.b")), announced_at(&other, &pattern("a.b")));
}

#[test]
fn a_pattern_is_listed_until_its_last_subscription_is_gone() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let key = interests.add(&realm, &want("a.*")).unwrap();
    interests.add(&realm, &want("a.*"));
    interests.add(&realm, &want("a.#.z"));
    let listed = |interests: &Interests| decode(&interests.value(&key).unwrap()).wants;
    assert_eq!(listed(&interests), [want("a.#.z"), want("a.*")]);
    interests.remove(&realm, &want("a.*"));
    assert_eq!(listed(&interests).len(), 2);
    interests.remove(&realm, &want("a.*"));
    assert_eq!(listed(&interests), [want("a.#.z")]);
    interests.remove(&realm, &want("a.#.z"));
    assert_eq!(interests.value(&key), None);
}

#[test]
fn oversized_interest_collapses_to_prefix() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let mut key = None;
    for n in 0..200 {
        key = interests.add(&realm, &want(&format!("a.*.some-long-segment-{n}")));
    }
    let value = interests.value(&key.unwrap()).unwrap();
    assert!(value.len() <= INTEREST_BYTES_MAX);
    assert_eq!(decode(&value).wants, [want("a.#")]);
}

#[test]
fn remote_records_are_validated() {
    assert_eq!(decode(&Bytes::from(vec![0xff; 40])).invalid, 1);
    assert_eq!(decode(&Bytes::from(vec![0; INTEREST_BYTES_MAX + 1])).invalid, 1);
    let mixed = announced(&["a.*", "b*"], &[]);
    assert_eq!(decode(&mixed), Decoded { wants: vec![want("a.*")], trees: vec![], invalid: 1 });
    assert_eq!(decode(&announced(&["a"; 200], &[])).wants.len(), INTEREST_PATTERNS_MAX);
}

fn announced(patterns: &[&str], conditions: &[(u32, &str)]) -> Bytes {
    let condition = |(pattern, filter): &(u32, &str)| wire::InterestCondition {
        pattern: *pattern,
        filter: (*filter).into(),
        ..Default::default()
    };
    let patterns = patterns.iter().map(ToString::to_string).collect();
    wire::Interest { patterns, conditions: conditions.iter().map(condition).collect(), ..Default::default() }
        .encode_to_vec()
        .into()
}

#[test]
fn unfiltered_subscription_supersedes_filters() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let hot = want_if("a.*", "json.celsius > 30");
    let new = want_if("a.*", "header.new");
    let key = interests.add(&realm, &hot).unwrap();
    interests.add(&realm, &new);
    let listed = |interests: &Interests| decode(&interests.value(&key).unwrap()).wants;
    assert_eq!(listed(&interests), [new.clone(), hot.clone()]);
    interests.add(&realm, &want("a.*"));
    assert_eq!(listed(&interests), [want("a.*")]);
    interests.remove(&realm, &want("a.*"));
    interests.remove(&realm, &new);
    assert_eq!(listed(&interests), [hot]);
}

#[test]
fn oversized_interest_drops_filters_before_patterns() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let long = format!("header.x == \"{}\"", "x".repeat(400));
    let mut key = interests.add(&realm, &want_if("a.*", &long)).unwrap();
    assert_eq!(decode(&interests.value(&key).unwrap()).wants, [want_if("a.*", &long)]);
    for pattern in ["a.*.b", "a.*.c"] {
        key = interests.add(&realm, &want_if(pattern, &long)).unwrap();
    }
    let listed = decode(&interests.value(&key).unwrap()).wants;
    assert_eq!(listed, [want("a.*"), want("a.*.b"), want("a.*.c")]);
}

#[test]
fn tree_flags_are_announced_if_they_fit() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let key = interests.add(&realm, &want("a.*")).unwrap();
    interests.add(&realm, &want("a.#"));
    assert_eq!(interests.set_tree(&realm, &pattern("a.*"), true), Some(key));
    assert_eq!(interests.set_tree(&realm, &pattern("a.*"), true), None, "nothing new");
    let trees = |interests: &Interests| decode(&interests.value(&key).unwrap()).trees;
    assert_eq!(trees(&interests), [pattern("a.*")]);
    for n in 0..100 {
        interests.add(&realm, &want(&format!("a.*.some-long-segment-{n}")));
    }
    assert_eq!(trees(&interests), [], "the covering pattern has no tree");
    for n in 0..100 {
        interests.remove(&realm, &want(&format!("a.*.some-long-segment-{n}")));
    }
    assert_eq!(trees(&interests), [pattern("a.*")]);
    assert_eq!(interests.set_tree(&realm, &pattern("a.*"), false), Some(key));
    assert_eq!(trees(&interests), []);
}

#[test]
fn unlisted_patterns_are_omitted() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let key = interests.add(&realm, &want("a.*")).unwrap();
    let listed = |interests: &Interests| interests.value(&key).map(|value| decode(&value).wants);
    assert_eq!(interests.set_unlisted(&realm, &pattern("a.*"), true), Some(key));
    assert_eq!((listed(&interests), interests.is_listed(&realm, &pattern("a.*"))), (None, false));
    interests.add(&realm, &want_in("a.*", "workers"));
    interests.add(&realm, &want("a.#"));
    assert_eq!(listed(&interests).unwrap(), [want("a.#"), want_in("a.*", "workers")]);
    interests.remove(&realm, &want("a.*"));
    interests.add(&realm, &want("a.*"));
    assert!(interests.is_listed(&realm, &pattern("a.*")), "a new subscription is listed again");
}

#[test]
fn groups_are_listed_whole_or_refused() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let mut groups = vec![
        want_in("a.*", "workers"),
        Want { group: Some("hot".parse().unwrap()), ..want_if("a.*", "json.hot") },
    ];
    let mut key = None;
    for group in &groups {
        key = interests.add(&realm, group);
    }
    let key = key.unwrap();
    let listed = |interests: &Interests| decode(&interests.value(&key).unwrap()).wants;
    groups.reverse();
    assert_eq!(listed(&interests), groups);
    interests.add(&realm, &want("a.*"));
    assert_eq!(listed(&interests), [vec![want("a.*")], groups.clone()].concat());

    // Ungrouped patterns collapse into a covering pattern, while queue group interests are kept.
    for n in 0..100 {
        interests.add(&realm, &want(&format!("a.*.some-long-segment-{n}")));
    }
    assert_eq!(listed(&interests), [vec![want("a.#")], groups.clone()].concat());
    let added = (0..100).take_while(|n| {
        let long = want_in(&format!("a.*.{}", "x".repeat(100)), &format!("group-{n}"));
        interests.add(&realm, &long).is_some()
    });
    let added = added.count();
    assert!((10..100).contains(&added), "{added}");
    assert_eq!(listed(&interests).len(), 1 + groups.len() + added);
    assert!(interests.add(&realm, &want("a.*")).is_some(), "ungrouped interests always fit");
}

#[test]
fn invalid_group_name_is_skipped() {
    let condition =
        |pattern, group: &str| wire::InterestCondition { pattern, group: group.into(), ..Default::default() };
    let conditions = vec![condition(0, "two words"), condition(0, "workers"), condition(1, "two words")];
    let patterns = vec!["a".into(), "b".into()];
    let value = wire::Interest { patterns, conditions, ..Default::default() };
    let decoded = decode(&value.encode_to_vec().into());
    assert_eq!(decoded, Decoded { wants: vec![want_in("a", "workers")], trees: vec![], invalid: 2 });
}

#[test]
fn unknown_filters_and_dangling_conditions_are_ignored() {
    let value = announced(&["a.*", "b"], &[(0, "header.x ~= 3"), (7, "header.x")]);
    assert_eq!(decode(&value), Decoded { wants: vec![want("a.*"), want("b")], trees: vec![], invalid: 0 });
}

proptest! {
    #[test]
    fn matching_patterns_are_announced_at_resolved_keys(
        wanted in any_pattern(),
        topic in any_topic(),
    ) {
        let realm = Realm::default();
        let topic = topic.parse::<Name>().unwrap();
        let wanted = pattern(&wanted);
        if wanted.matches(&topic) {
            prop_assert!(resolved_at(&realm, &topic).contains(&announced_at(&realm, &wanted)));
        }
    }

    #[test]
    fn garbage_decodes_to_valid_patterns_or_nothing(value: Vec<u8>) {
        prop_assert!(decode(&value.into()).wants.len() <= 2 * INTEREST_PATTERNS_MAX);
    }

    #[test]
    fn the_value_covers_every_pattern_at_its_key(
        suffixes in prop::collection::btree_set("[a-z]{1,40}", 1..60),
        at in any::<prop::sample::Index>(),
    ) {
        let realm = Realm::default();
        let mut interests = Interests::default();
        let suffixes: Vec<String> = suffixes.into_iter().collect();
        let mut key = None;
        for suffix in &suffixes {
            key = interests.add(&realm, &want(&format!("p.*.{suffix}")));
        }
        let value = interests.value(&key.unwrap()).unwrap();
        let topic: Name = format!("p.x.{}", suffixes[at.index(suffixes.len())]).parse().unwrap();
        prop_assert!(value.len() <= INTEREST_BYTES_MAX);
        prop_assert!(decode(&value).wants.iter().any(|listed| listed.pattern.matches(&topic)));
    }
}
