use macula_dht::Records;
use proptest::prelude::*;

use super::*;
use crate::interest::table::Interests;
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
fn groups_are_never_simplified() {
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
}

/// Returns the interests that a publisher of `topic` finds, and the number of pages that it reads.
fn resolve(interests: &Interests, topic: &str) -> (Vec<Want>, usize) {
    let realm = Realm::default();
    let topic: Name = topic.parse().unwrap();
    let records: Vec<Bytes> =
        resolved_at(&realm, &topic).iter().filter_map(|key| interests.value(key)).collect();
    let pages: BTreeSet<Key> = records
        .iter()
        .flat_map(|value| crate::interest::overflow::resolved_at(&realm, &topic, &parse(value).unwrap()))
        .collect();
    let values = records.into_iter().chain(pages.iter().filter_map(|key| interests.value(key)));
    let values = values.inspect(|value| assert!(value.len() <= ANNOUNCED_BYTES_MAX));
    let wants = values.flat_map(|value| decode(&value).wants).filter(|want| want.pattern.matches(&topic));
    (wants.collect(), pages.len())
}

#[test]
fn publisher_reads_only_the_pages_of_its_topic() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let wants: Vec<Want> = (0..1_000).map(|n| want_in(&format!("a.*.x{n}.#"), &format!("g{n}"))).collect();
    for want in &wants {
        interests.add(&realm, want).unwrap();
    }
    for (n, want) in wants.iter().enumerate() {
        assert_eq!(resolve(&interests, &format!("a.b.x{n}")), (vec![want.clone()], 1));
    }
    for want in &wants {
        interests.remove(&realm, want);
    }
    assert!(interests.keys.is_empty() && interests.pages.is_empty());
}

#[test]
fn groups_of_any_shape_are_found() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    for n in 0..640 {
        let segments: Vec<&str> = (0..6).map(|bit| if n & (1 << bit) == 0 { "*" } else { "x" }).collect();
        interests.add(&realm, &want_in(&format!("a.*.{}", segments.join(".")), &format!("g{n}"))).unwrap();
    }
    assert_eq!(resolve(&interests, "a.b.x.x.x.x.x.x").0.len(), 640);
    assert_eq!(resolve(&interests, "a.b.y.y.y.y.y.y").0.len(), 10);
    interests.add(&realm, &want("a.*")).unwrap();
    assert_eq!(resolve(&interests, "a.b").0, [want("a.#")]);
}

#[test]
fn groups_that_fit_in_one_record_are_all_listed_in_it() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    let key = announced_at(&realm, &pattern("a.b"));
    let group = |n: usize| want_in("a.b", &format!("group-{n:03}"));
    let fits = |count: usize| encode((0..count).map(group).chain([want("a.b")]), &BTreeSet::new()).is_some();
    let count = (1..200).take_while(|count| fits(*count)).count();
    for n in 0..count {
        interests.add(&realm, &group(n)).unwrap();
    }
    let whole = encode((0..count).map(group), &BTreeSet::new());
    assert_eq!(interests.value(&key), whole);

    interests.add(&realm, &group(count)).unwrap();
    assert_eq!(resolve(&interests, "a.b"), ((0..=count).map(group).collect(), 1));
    interests.remove(&realm, &group(count));
    assert_eq!(interests.value(&key), whole);
}

#[test]
fn older_publisher_sees_overflowing_groups_as_an_ordinary_subscription() {
    let realm = Realm::default();
    let mut interests = Interests::default();
    for n in 0..200 {
        interests.add(&realm, &want_in("a.b", &format!("g{n}"))).unwrap();
    }
    let record = parse(&interests.value(&announced_at(&realm, &pattern("a.b"))).unwrap()).unwrap();
    assert_eq!(record.patterns, ["a.b"]);
    assert!(record.conditions.is_empty());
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
