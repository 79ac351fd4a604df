use super::*;

fn patterns(texts: impl IntoIterator<Item = String>) -> BTreeSet<Pattern> {
    texts.into_iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn per_device_patterns_become_one() {
    let devices = (0..5_000).map(|n| format!("shop.device{n}.set.#"));
    let all = patterns(devices.chain(["alarm".into()]));
    assert_eq!(cover(all.clone(), |_| true), patterns(["alarm".into(), "shop.*.set.#".into()]));
    assert_eq!(cover(all.clone(), |_| false), all);
}

#[test]
fn unrelated_patterns_are_all_covered() {
    let all = patterns((0..1_000).map(|n| format!("a{}.b{n}.c{n}", n % 300)));
    let covering = cover(all.clone(), |_| true);
    assert!(covering.len() <= PATTERNS_MAX);
    assert!(all.iter().all(|pattern| covering.iter().any(|wider| includes(wider, pattern))));
}

#[test]
fn new_groups_displace_only_those_of_replicas() {
    let groups = |prefix: &str| -> BTreeSet<(Group, Pattern)> {
        let group = |n: u32| {
            (format!("{prefix}{n:038}").parse().unwrap(), format!("site.{n:038}.#").parse().unwrap())
        };
        (0..10_000).map(group).collect()
    };
    let mut announced = groups("b");
    assert!(fit_groups(&mut announced, &groups("b"), &BTreeSet::new()));
    assert_eq!(announced.len(), 10_000);

    let mut all = &groups("a") | &announced;
    let owned = all.clone();
    assert!(!fit_groups(&mut all, &owned, &announced));
    assert!(all.is_superset(&announced));
    assert_eq!(all.len(), GROUPS_BYTES_MAX / (39 + 45 + GROUP_OVERHEAD_BYTES));

    let mut all = owned;
    assert!(fit_groups(&mut all, &groups("a"), &announced));
    assert!(all.is_superset(&groups("a")));
}

#[test]
fn a_single_wildcard_does_not_include_a_multiple_one() {
    let includes = |wider: &str, pattern: &str| includes(&wider.parse().unwrap(), &pattern.parse().unwrap());
    assert!(includes("a.#", "a") && includes("a.#", "a.*.#") && includes("a.*", "a.b"));
    assert!(!includes("a.*", "a.#") && !includes("a.b", "a.*") && !includes("a.*", "a.b.c"));
}
