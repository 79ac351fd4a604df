use macula_proto::patterns::intersection;
use proptest::prelude::*;

use super::*;

/// Maximum number of segments in the exhaustive tests.
const SEGMENTS_MAX: usize = 5;

fn rules(patterns: &[String]) -> Vec<Rule> {
    patterns.iter().map(|pattern| Rule::new(pattern.clone(), 1)).collect()
}

/// A direct, recursive definition of pattern matching, as a reference for the compiled matcher.
fn matches(pattern: &str, name: &macula_proto::Name) -> bool {
    fn segments_match(pattern: &[&str], name: &[&str]) -> bool {
        match (pattern, name) {
            ([], _) => name.is_empty(),
            (["#", rest @ ..], _) => (0..=name.len()).any(|skip| segments_match(rest, &name[skip..])),
            ([first, rest @ ..], [segment, tail @ ..]) => {
                (*first == "*" || first == segment) && segments_match(rest, tail)
            }
            (_, []) => false,
        }
    }
    segments_match(&pattern.split('.').collect::<Vec<_>>(), &name.segments().collect::<Vec<_>>())
}

fn search(rules: &[Rule], wanted: &str, segments_max: usize) -> (Option<String>, usize) {
    let rules: Vec<&Rule> = rules.iter().collect();
    let mut search = Search { rules: &rules, wanted: wanted.split('.').collect(), segments_max, steps: 0 };
    (search.run(), search.steps)
}

fn uncovered_by(patterns: &[&str], wanted: &str) -> Option<String> {
    let patterns: Vec<String> = patterns.iter().copied().map(String::from).collect();
    search(&rules(&patterns), wanted, NAME_SEGMENTS_MAX).0
}

/// Returns every name of up to [`SEGMENTS_MAX`] segments from `a`, `b` and `x`. No rule mentions `x`.
fn names() -> Vec<macula_proto::Name> {
    let mut names: Vec<String> = ["a", "b", "x"].map(String::from).into();
    let mut from = 0;
    for _ in 1..SEGMENTS_MAX {
        let longer =
            names[from..].iter().flat_map(|name| ["a", "b", "x"].map(|last| format!("{name}.{last}")));
        let longer: Vec<_> = longer.collect();
        from = names.len();
        names.extend(longer);
    }
    names.iter().map(|name| name.parse().unwrap()).collect()
}

fn any_pattern() -> impl Strategy<Value = String> {
    let segment = prop_oneof![Just("a"), Just("b"), Just("*"), Just("#")];
    prop::collection::vec(segment, 1..=4).prop_map(|segments| segments.join("."))
}

#[test]
fn documented_cases() {
    for (patterns, wanted, shape) in [
        (&["home.#"][..], "home.*.light", None),
        (&["home.#"], "home", None),
        (&["home.*"], "home.#", Some("home")),
        (&["home", "home.*"], "home.#", Some("home.*.*")),
        (&["home", "home.*", "home.*.#"], "home.#", None),
        (&["home.kitchen", "home.hall"], "home.*", Some("home.*")),
        (&["#.light"], "home.#", Some("home")),
        (&["*.#"], "#", None),
        (&["a.#"], "#", Some("*")),
        (&[], "#", Some("*")),
        (&[], "a.*.#.b", Some("a.*.b")),
        (&["#.*.*"], "*.#.*", None),
    ] {
        assert_eq!(uncovered_by(patterns, wanted).as_deref(), shape, "{patterns:?} and {wanted}");
    }
}

#[test]
fn names_end_at_the_segment_limit() {
    let ladder: Vec<String> = (1..=NAME_SEGMENTS_MAX).map(|len| vec!["*"; len].join(".")).collect();
    let ladder = rules(&ladder);
    assert_eq!(search(&ladder, "#", NAME_SEGMENTS_MAX).0, None);
    let longest = vec!["*"; NAME_SEGMENTS_MAX].join(".");
    assert_eq!(search(&ladder[..NAME_SEGMENTS_MAX - 1], "#", NAME_SEGMENTS_MAX).0, Some(longest));
}

#[test]
fn worst_case_search_is_bounded() {
    // Worst case: the search cannot merge any prefixes, and no single rule covers the pattern.
    let worst_case = |segments_max: usize| {
        let ladder = (1..=segments_max).map(|len| vec!["*"; len].join("."));
        let from_the_end = (0..14).map(|behind| format!("#.a{}", ".*".repeat(behind)));
        let rules = rules(&ladder.chain(from_the_end).collect::<Vec<_>>());
        search(&rules, "#.a.#.a.#.a.#.a.#.a.#.a.#.a.#", segments_max)
    };
    let (shape, steps) = worst_case(16);
    assert_eq!(shape, None);
    assert!((10_000..=90_000).contains(&steps), "{steps} steps");
    let (shape, steps) = worst_case(NAME_SEGMENTS_MAX);
    assert!(shape.is_some(), "an unfinished search must deny");
    assert_eq!(steps, STEPS_MAX + 1);
}

proptest! {
    #[test]
    fn coverage_agrees_with_exhaustive_check(
        patterns in prop::collection::vec(any_pattern(), 0..5),
        wanted in any_pattern(),
    ) {
        let rules = rules(&patterns);
        let is_allowed = |name: &macula_proto::Name| rules.iter().any(|rule| matches(&rule.pattern, name));
        let are_all = names().iter().filter(|name| matches(&wanted, name)).all(is_allowed);
        let shape = search(&rules, &wanted, SEGMENTS_MAX).0;
        prop_assert_eq!(shape.is_none(), are_all, "{:?}", shape);
        if let Some(shape) = shape {
            let name = shape.replace('*', "x").parse().unwrap();
            prop_assert!(matches(&wanted, &name) && !is_allowed(&name), "{} is no witness", shape);
        }
    }

    #[test]
    fn matcher_agrees_with_reference(pattern in any_pattern()) {
        let rule = Rule::new(pattern, 1);
        for name in names() {
            let is_matched = rule.matches(&Name::of(name.as_str()).unwrap());
            prop_assert_eq!(is_matched, matches(&rule.pattern, &name), "{}", name);
        }
    }
}

#[test]
fn overly_complex_patterns_are_given_up() {
    assert_eq!(intersection("#.a.#.a.#.a.#.a.#.a.#.a.#.a.#", "#.b.#.b.#.b.#.b.#.b.#.b.#.b.#"), None);
}

proptest! {
    #[test]
    fn intersection_matches_the_common_names(
        one in "([ab*#+]|-_24a)(\\.[ab*#]){0,3}",
        other in "([ab*#+]|-_24a)(\\.[ab*#]){0,3}",
        names in prop::collection::vec("([abx]|-_24[ax])(\\.[abx]){0,4}", 32),
    ) {
        let parts = intersection(&one, &other).unwrap();
        for name in &names {
            let matches = |pattern: &String| Rule::new(pattern.clone(), 1).matches(&Name::of(name).unwrap());
            prop_assert_eq!(parts.iter().any(matches), matches(&one) && matches(&other), "{}", name);
        }
    }
}
