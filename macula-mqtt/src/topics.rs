//! Mapping between MQTT topics and mesh topics: `home/light` becomes `home.light`, and `+` becomes `*`.

use macula_proto::Name;
use macula_proto::spelling::push_level;
pub use macula_proto::spelling::to_mqtt as topic;
use macula_pubsub::Pattern;

use super::codec::Fault;

/// A parsed Topic Filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter<'a> {
    /// The mesh topics that the filter matches.
    pub pattern: Pattern,
    /// The share name of `$share/GROUP/FILTER`.
    pub group: Option<&'a str>,
}

/// The reason a Topic Name or Topic Filter is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicError {
    /// It violates the specification, which closes the connection.
    Malformed(Fault),
    /// It exceeds the mesh's limits on names. The connection stays open.
    TooLong,
    /// It is reserved for another purpose.
    Reserved,
}

impl TopicError {
    const fn malformed(why: &'static str) -> Self {
        Self::Malformed(Fault::malformed(why))
    }
}

/// Converts a Topic Name to a mesh name.
pub fn name(topic: &str) -> Result<Name, TopicError> {
    if topic.is_empty() {
        return Err(TopicError::Malformed(Fault::protocol("topic name is empty")));
    }
    if topic.contains(['+', '#']) {
        return Err(TopicError::malformed("topic name contains a wildcard"));
    }
    let mut name = String::with_capacity(topic.len() + 1);
    for level in topic.split('/') {
        push_level(level, &mut name);
        name.push('.');
    }
    name.pop();
    name.parse().map_err(|_| TopicError::TooLong)
}

/// Returns whether `text` lacks control characters and noncharacters, on which its receiver may close the
/// connection (section 1.5.4 of MQTT 5).
pub fn is_portable(text: &str) -> bool {
    let is_noncharacter = |c: char| matches!(c, '\u{FDD0}'..='\u{FDEF}') || u32::from(c) & 0xFFFE == 0xFFFE;
    !text.chars().any(|c| c.is_control() || is_noncharacter(c))
}

/// Converts a Topic Filter to a mesh pattern.
pub fn filter(filter: &str) -> Result<Filter<'_>, TopicError> {
    let (group, filter) = match filter.strip_prefix("$share/") {
        Some(shared) => match shared.split_once('/') {
            Some((group, _)) if group.contains(['+', '#']) => {
                return Err(TopicError::malformed("share name contains a wildcard"));
            }
            Some((group, filter)) if !group.is_empty() && !filter.is_empty() => (Some(group), filter),
            _ => {
                let why = "a shared subscription must have the form `$share/GROUP/FILTER`";
                return Err(TopicError::Malformed(Fault::protocol(why)));
            }
        },
        None => (None, filter),
    };
    if filter.is_empty() {
        return Err(TopicError::malformed("topic filter is empty"));
    }
    let mut pattern = String::with_capacity(filter.len());
    let mut levels = filter.split('/').peekable();
    while let Some(level) = levels.next() {
        match level {
            "+" => pattern.push('*'),
            "#" if levels.peek().is_none() => pattern.push('#'),
            level if level.contains(['+', '#']) => {
                return Err(TopicError::malformed("misplaced wildcard in a topic filter"));
            }
            level => push_level(level, &mut pattern),
        }
        if levels.peek().is_some() {
            pattern.push('.');
        }
    }
    Ok(Filter { pattern: pattern.parse().map_err(|_| TopicError::TooLong)?, group })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn topics_map_to_mesh_names() {
        for (mqtt, mesh) in [
            ("home/kitchen/light", "home.kitchen.light"),
            ("spBv1.0/été", "spBv1-_2e0.-_c3-_a9t-_c3-_a9"),
            ("/a//", "-_.a.-_.-_"),
            ("a-_b/-/-_", "a-_2d_b.-.-_2d_"),
            ("$SYS/broker", "-_24SYS.broker"),
        ] {
            assert_eq!(name(mqtt).unwrap().as_str(), mesh);
            assert_eq!(topic(mesh), mqtt);
        }
    }

    #[test]
    fn invalid_escapes_are_left_unchanged() {
        for mesh in ["a.-_zz", "-_4", "-_41", "-_2f", "-_ff", "-_C3-_A9"] {
            assert_eq!(topic(mesh), mesh.replace('.', "/"));
        }
    }

    #[test]
    fn filters_become_patterns() {
        for (mqtt, pattern, group) in [
            ("home/+/light", "home.*.light", None),
            ("#", "#", None),
            ("home/#", "home.#", None),
            ("$share/workers/jobs/+", "jobs.*", Some("workers")),
            ("$shared/a", "-_24shared.a", None),
        ] {
            assert_eq!(filter(mqtt), Ok(Filter { pattern: pattern.parse().unwrap(), group }), "{mqtt}");
        }
    }

    #[test]
    fn specification_violations_are_rejected() {
        for bad in
            ["", "a/#/b", "a#", "a/b+", "+a/b", "$share/a", "$share//a", "$share/a/", "$share/+/a", "##"]
        {
            assert!(matches!(filter(bad), Err(TopicError::Malformed(_))), "{bad}");
        }
        for bad in ["", "a/+", "#"] {
            assert!(matches!(name(bad), Err(TopicError::Malformed(_))), "{bad}");
        }
    }

    #[test]
    fn any_topic_of_1024_bytes_and_32_levels_is_accepted() {
        for long in ["é".repeat(512), vec!["-_".repeat(15); 32].join("/"), "/".repeat(31)] {
            assert_eq!(topic(name(&long).unwrap().as_str()), long);
            assert!(filter(&format!("$share/workers/{long}/#")).is_ok());
        }
    }

    #[test]
    fn overlong_topics_are_reported_as_too_long() {
        for long in ["a".repeat(5_121), ["a"; 49].join("/"), "é".repeat(641)] {
            assert_eq!(name(&long), Err(TopicError::TooLong));
            assert_eq!(filter(&long), Err(TopicError::TooLong));
        }
    }

    /// Reference implementation of the matching rules in section 4.7.
    fn matches(filter: &[&str], topic: &[&str]) -> bool {
        match (filter, topic) {
            (["#"], _) | ([], []) => true,
            ([wanted, filter @ ..], [level, topic @ ..]) if *wanted == "+" || wanted == level => {
                matches(filter, topic)
            }
            _ => false,
        }
    }

    fn levels(level: &'static str) -> impl Strategy<Value = String> {
        prop::collection::vec(level, 1..6)
            .prop_map(|levels| levels.join("/"))
            .prop_filter("no topic", |topic| !topic.is_empty())
    }

    proptest! {
        #[test]
        fn topics_round_trip(text in "\\PC{1,60}") {
            prop_assume!(!text.contains(['+', '#']));
            if let Ok(name) = name(&text) {
                prop_assert_eq!(topic(name.as_str()), text);
            }
        }

        #[test]
        fn topics_that_resemble_escapes_round_trip(text in levels("[-_2da./]{0,7}")) {
            if let Ok(name) = name(&text) {
                prop_assert_eq!(topic(name.as_str()), text);
            }
        }

        #[test]
        fn pattern_matches_the_same_topics_as_its_filter(
            wanted in levels("[+a-]|_|b?"), is_open in any::<bool>(), text in levels("[ab-]|_?"),
        ) {
            let wanted = if is_open { wanted + "/#" } else { wanted };
            let here: Vec<_> = wanted.split('/').collect();
            let is_match = matches(&here, &text.split('/').collect::<Vec<_>>());
            prop_assert_eq!(filter(&wanted).unwrap().pattern.matches(&name(&text).unwrap()), is_match);
        }
    }
}
