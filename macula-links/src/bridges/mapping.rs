//! Topic mappings, which select the topics that cross a bridge and rename them.

use macula::Name;
use macula::pubsub::Pattern;
use macula_mqtt::QoS;
use macula_mqtt::topics::{self, TopicError, is_portable};
use macula_proto::Misspelling;
use toml::Spanned;
use toml::de::DeValue;

use crate::file::{ParseError, may_hold_password, unknown_key};

const KEYS: [&str; 5] = ["filter", "direction", "qos", "prefix", "prefix_there"];

/// One entry of a bridge's `topics`.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    pub(super) is_out: bool,
    pub(super) is_in: bool,
    pub(super) qos: QoS,
    /// The local topics, as a mesh pattern.
    pub(super) pattern: Pattern,
    here: Side,
    there: Side,
}

/// The topics of a mapping on one side of the bridge.
#[derive(Clone, Debug)]
struct Side {
    prefix: String,
    /// The whole filter, including the prefix.
    filter: String,
}

/// The mappings of a bridge. The first one that matches a topic applies.
#[derive(Clone, Debug, Default)]
pub(super) struct Mappings(pub(super) Vec<Mapping>);

impl Mappings {
    /// Returns the broker's topic for a local one and the highest QoS, if the bridge sends it.
    pub(super) fn outgoing(&self, local: &str) -> Option<(String, QoS)> {
        let mut mappings = self.0.iter().filter(|mapping| mapping.is_out);
        mappings.find_map(|mapping| Some((mapping.here.rename(local, &mapping.there)?, mapping.qos)))
    }

    /// Returns the local topic for one of the broker's, if the bridge receives it.
    pub(super) fn incoming(&self, remote: &str) -> Option<String> {
        let mut mappings = self.0.iter().filter(|mapping| mapping.is_in);
        mappings.find_map(|mapping| mapping.there.rename(remote, &mapping.here))
    }

    /// Returns the filters to subscribe to on the broker, each with its QoS.
    pub(super) fn subscriptions(&self) -> impl Iterator<Item = (&str, QoS)> {
        let mappings = self.0.iter().filter(|mapping| mapping.is_in);
        mappings.map(|mapping| (mapping.there.filter.as_str(), mapping.qos))
    }

    /// Returns the distinct local patterns of the selected mappings.
    pub(super) fn patterns(&self, is_selected: impl Fn(&Mapping) -> bool) -> Vec<Pattern> {
        let selected = self.0.iter().filter(|mapping| is_selected(mapping));
        let mut patterns: Vec<Pattern> = selected.map(|mapping| mapping.pattern.clone()).collect();
        patterns.sort();
        patterns.dedup();
        patterns
    }
}

impl Mapping {
    /// Creates a mapping that receives `filter` without renaming its topics.
    pub(super) fn incoming(filter: &str, qos: QoS) -> Result<Self, &'static str> {
        let side = Side::new("", filter);
        Ok(Self {
            is_out: false,
            is_in: true,
            qos,
            pattern: side.pattern()?,
            here: side.clone(),
            there: side,
        })
    }

    /// Parses a table of `topics`.
    pub(super) fn read(item: &Spanned<DeValue<'_>>) -> Result<Self, ParseError> {
        let failed = |why: &str| ParseError::at(item, format!("`topics`: {why}"));
        let table = item.get_ref().as_table();
        let table = table.ok_or_else(|| failed("expected a table such as `{ filter = \"sensors/#\" }`"))?;
        let mut filter = None;
        let mut direction = "out";
        let mut qos = QoS::AtMostOnce;
        let mut prefix = "";
        let mut prefix_there = "";
        for (key, value) in table {
            let name: &str = key.get_ref();
            let text = value.get_ref().as_str();
            let text = text.ok_or_else(|| ParseError::at(key, format!("`{name}`: expected a string")));
            match name {
                "filter" => filter = Some(text?),
                "direction" => direction = text?,
                "prefix" => prefix = text?,
                "prefix_there" => prefix_there = text?,
                "qos" => {
                    let number = value.get_ref().as_integer().and_then(|number| number.as_str().parse().ok());
                    let quality = number.and_then(QoS::of_number);
                    qos = quality.ok_or_else(|| ParseError::at(key, "`qos`: expected 0, 1 or 2"))?;
                }
                _ => return Err(ParseError::at(key, unknown_key("a topic mapping", &KEYS, name))),
            }
        }
        let filter = filter.ok_or_else(|| failed("`filter` is missing"))?;
        if !["out", "in", "both"].contains(&direction) {
            return Err(failed("`direction` must be \"out\", \"in\" or \"both\""));
        }
        let here = Side::new(prefix, filter);
        let there = Side::new(prefix_there, filter);
        let invalid = |key: &str, why: &str| {
            let warning = warning(filter, prefix, prefix_there)
                .filter(|_| !may_hold_password(&[filter, prefix, prefix_there].concat()));
            let advice = warning.map(|warning| format!("; {warning}")).unwrap_or_default();
            failed(&format!("`{key}` and `filter`: {why}{advice}"))
        };
        let pattern = here.pattern().map_err(|why| invalid("prefix", why))?;
        there.pattern().map_err(|why| invalid("prefix_there", why))?;
        Ok(Self { is_out: direction != "in", is_in: direction != "out", qos, pattern, here, there })
    }

    /// Describes a likely mistake in the filter or in a prefix.
    pub(super) fn warning(&self) -> Option<String> {
        warning(&self.here.filter[self.here.prefix.len()..], &self.here.prefix, &self.there.prefix)
    }
}

fn warning(filter: &str, prefix: &str, prefix_there: &str) -> Option<String> {
    // The prefixes are then whole topics, which lets authors name unusual ones.
    if filter.is_empty() {
        return None;
    }
    let in_prefix = |prefix: &str| {
        let found = Misspelling::in_mqtt_filter(&format!("{prefix}#"))
            .filter(|_| prefix.ends_with(['/', '.', ' ']))?;
        Some(found.map_correction(|correction| correction.trim_end_matches('#').to_owned()))
    };
    let parts = [
        ("filter", filter, Misspelling::in_mqtt_filter(filter)),
        ("prefix", prefix, in_prefix(prefix)),
        ("prefix_there", prefix_there, in_prefix(prefix_there)),
    ];
    parts.into_iter().find_map(|(key, text, misspelling)| {
        Some(format!("`{key}` = {text:?} probably selects the wrong topics, because {}", misspelling?))
    })
}

impl Side {
    fn new(prefix: &str, filter: &str) -> Self {
        Self { prefix: prefix.into(), filter: format!("{prefix}{filter}") }
    }

    /// Validates the filter, and converts it to a mesh pattern.
    fn pattern(&self) -> Result<Pattern, &'static str> {
        if self.prefix.contains(['+', '#']) {
            return Err("a prefix must not contain wildcards");
        }
        if !is_portable(&self.filter) {
            return Err("a topic must not contain control characters");
        }
        if self.filter.starts_with("$share/") {
            return Err("a bridge cannot use shared subscriptions");
        }
        topics::filter(&self.filter).map(|filter| filter.pattern).map_err(explain)
    }

    /// Returns the name of `topic` on the `other` side, if the filters of both sides match.
    fn rename(&self, topic: &str, other: &Self) -> Option<String> {
        if !self.matches(topic) {
            return None;
        }
        let renamed = match topic.strip_prefix(self.prefix.as_str()) {
            Some(rest) => format!("{}{rest}", other.prefix),
            // `a/#` also matches its parent `a`, which is shorter than the prefix `a/`.
            None => other.prefix.strip_suffix('/')?.to_owned(),
        };
        (!renamed.is_empty() && other.matches(&renamed)).then_some(renamed)
    }

    /// Returns whether the filter matches `topic` (section 4.7 of MQTT 5).
    fn matches(&self, topic: &str) -> bool {
        if topic.starts_with('$') && self.filter.starts_with(['+', '#']) {
            return false;
        }
        let mut levels = topic.split('/');
        for wanted in self.filter.split('/') {
            if wanted == "#" {
                return true;
            }
            if !levels.next().is_some_and(|level| wanted == "+" || wanted == level) {
                return false;
            }
        }
        levels.next().is_none()
    }
}

/// Converts an MQTT topic to a mesh name.
pub(super) fn mesh_name(topic: &str) -> Result<Name, &'static str> {
    topics::name(topic).map_err(explain)
}

fn explain(error: TopicError) -> &'static str {
    if let TopicError::Malformed(fault) = error { fault.why } else { "the topic is too long" }
}
