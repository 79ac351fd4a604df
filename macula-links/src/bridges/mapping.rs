//! Topic mappings, which select the topics that cross a bridge and rename them.

use std::fmt;
use std::time::Duration;

use macula::Name;
use macula::config::{Kind, Value};
use macula::pubsub::Pattern;
use macula_mqtt::QoS;
use macula_mqtt::topics::{self, TopicError, is_portable};
use macula_proto::Misspelling;
use toml::Spanned;
use toml::de::DeValue;

use crate::scope::NAMES_MAX;
use crate::settings::{ParseError, field, may_hold_password, unknown_key};

const KEYS: [&str; 9] = [
    "filter",
    "exclude",
    "direction",
    "qos",
    "prefix",
    "prefix_there",
    "queue",
    "queue_expiry",
    "queue_messages_max",
];

pub(super) const EXPIRY: Kind =
    Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(365 * 24 * 60 * 60) };
const COUNT: Kind = Kind::Count { min: 1, max: 1 << 40, unit: "messages" };

/// One entry of a bridge's `topics`.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    pub(super) is_out: bool,
    pub(super) is_in: bool,
    pub(super) qos: QoS,
    /// Whether outgoing messages are queued during an outage.
    pub(super) is_queued: bool,
    pub(super) queue_expiry: Option<Duration>,
    pub(super) queue_messages_max: Option<u64>,
    /// The local topics, as a mesh pattern.
    pub(super) pattern: Pattern,
    here: Side,
    there: Side,
}

/// The topics of a mapping on one side of the bridge.
#[derive(Clone)]
struct Side {
    prefix: String,
    /// The whole filter, including the prefix.
    filter: String,
    /// The whole filters of the topics that do not belong to the mapping.
    excluded: Vec<String>,
}

/// The mappings of a bridge. The first one that matches a topic applies.
#[derive(Clone, Debug, Default)]
pub(super) struct Mappings(pub(super) Vec<Mapping>);

impl Mappings {
    /// Returns the broker's topic for a local one and the mapping that applies, if the bridge sends it.
    pub(super) fn outgoing(&self, local: &str) -> Option<(String, &Mapping)> {
        let mut mappings = self.0.iter().filter(|mapping| mapping.is_out);
        mappings.find_map(|mapping| Some((mapping.here.rename(local, &mapping.there)?, mapping)))
    }

    /// Returns the local topic for one of the broker's, if the bridge receives it.
    pub(super) fn incoming(&self, remote: &str) -> Option<String> {
        let mut mappings = self.0.iter().filter(|mapping| mapping.is_in);
        mappings.find_map(|mapping| mapping.there.rename(remote, &mapping.here))
    }

    /// Returns the index of the mapping that sends a local topic.
    pub(super) fn index_of(&self, local: &str) -> Option<usize> {
        self.0
            .iter()
            .position(|mapping| mapping.is_out && mapping.here.rename(local, &mapping.there).is_some())
    }

    /// Returns whether an incoming mapping subscribes to a broker's topic, but excludes it.
    pub(super) fn excludes(&self, remote: &str) -> bool {
        let mut sides = self.0.iter().filter(|mapping| mapping.is_in).map(|mapping| &mapping.there);
        sides.any(|side| covers(&side.filter, remote) && !side.matches(remote))
    }

    /// Returns the outgoing mapping of a broker's topic that both sides may change.
    pub(super) fn shared(&self, remote: &str) -> Option<&Mapping> {
        let (returned, mapping) = self.outgoing(&self.incoming(remote)?)?;
        (returned == remote).then_some(mapping)
    }

    /// Returns whether there may be [shared](Self::shared) topics.
    pub(super) fn may_share(&self) -> bool {
        let is_received = |sent: &Mapping| {
            self.0.iter().any(|other| other.is_in && overlaps(&other.there.filter, &sent.there.filter))
        };
        self.0.iter().any(|mapping| mapping.is_out && is_received(mapping))
    }

    /// Returns whether a mapping sends some of the gateway's `$SYS/broker/…` topics.
    pub(super) fn sends_statistics(&self) -> bool {
        let is_sent = |filter: &str| filter.starts_with("$SYS/") && overlaps(filter, "$SYS/broker/#");
        self.0.iter().any(|mapping| mapping.is_out && is_sent(&mapping.here.filter))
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
        let side = Side::new("", filter, &[]);
        Ok(Self {
            is_out: false,
            is_in: true,
            qos,
            is_queued: false,
            queue_expiry: None,
            queue_messages_max: None,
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
        let mut excluded = Vec::new();
        let mut direction = "out";
        let mut qos = QoS::AtMostOnce;
        let mut prefix = "";
        let mut prefix_there = "";
        let mut is_queued = true;
        let mut queue_expiry = None;
        let mut queue_messages_max = None;
        for (key, value) in table {
            let name: &str = key.get_ref();
            let text = value.get_ref().as_str();
            let text = text.ok_or_else(|| ParseError::at(key, format!("`{name}`: expected a string")));
            let read = |kind| field(name, kind, value).map_err(|why| ParseError::at(key, why));
            match name {
                "queue" => is_queued = read(Kind::Flag)? == Value::Flag(true),
                "queue_expiry" => {
                    queue_expiry = if let Value::Duration(it) = read(EXPIRY)? { Some(it) } else { None }
                }
                "queue_messages_max" => {
                    queue_messages_max = if let Value::Count(it) = read(COUNT)? { Some(it) } else { None }
                }
                "filter" => filter = Some(text?),
                "exclude" => {
                    let why = || format!("`exclude`: expected a list of up to {NAMES_MAX} topic filters");
                    excluded = filters(value.get_ref()).ok_or_else(|| ParseError::at(key, why()))?;
                }
                "direction" => direction = text?,
                "prefix" => prefix = text?,
                "prefix_there" => prefix_there = text?,
                "qos" => {
                    let number = value.get_ref().as_integer().and_then(|number| number.as_str().parse().ok());
                    let parsed = number.and_then(QoS::of_number);
                    qos = parsed.ok_or_else(|| ParseError::at(key, "`qos`: expected 0, 1 or 2"))?;
                }
                _ => return Err(ParseError::at(key, unknown_key("a topic mapping", &KEYS, name))),
            }
        }
        let filter = filter.ok_or_else(|| failed("`filter` is missing"))?;
        if !["out", "in", "both"].contains(&direction) {
            return Err(failed("`direction` must be \"out\", \"in\" or \"both\""));
        }
        let has_limit = queue_expiry.is_some() || queue_messages_max.is_some();
        if direction == "in" && (has_limit || !is_queued) {
            return Err(failed(
                "the broker queues incoming messages: to prevent that, set `qos = 0` or `clean_session`",
            ));
        }
        if has_limit && !is_queued {
            return Err(failed(
                "`queue_expiry` and `queue_messages_max` have no effect with `queue = false`",
            ));
        }
        let here = Side::new(prefix, filter, &excluded);
        let there = Side::new(prefix_there, filter, &excluded);
        let invalid = |key: &str, why: &str| {
            let warning = warning(filter, prefix, prefix_there)
                .filter(|_| !may_hold_password(&[filter, prefix, prefix_there].concat()));
            let advice = warning.map(|warning| format!("; {warning}")).unwrap_or_default();
            failed(&format!("`{key}` and `filter`: {why}{advice}"))
        };
        let pattern = here.pattern().map_err(|why| invalid("prefix", why))?;
        there.pattern().map_err(|why| invalid("prefix_there", why))?;
        for (exclusion, place) in excluded.iter().zip(1..) {
            check_exclusion(exclusion, &here)
                .map_err(|why| failed(&format!("entry {place} of `exclude`: {why}")))?;
        }
        Ok(Self {
            is_out: direction != "in",
            is_in: direction != "out",
            qos,
            is_queued,
            queue_expiry,
            queue_messages_max,
            pattern,
            here,
            there,
        })
    }

    /// Returns whether the mapping is outgoing and matches a local topic, even if an earlier one applies.
    pub(super) fn sends(&self, local: &str) -> bool {
        self.is_out && self.here.matches(local)
    }

    /// Describes a likely mistake in the filter or in a prefix.
    pub(super) fn warning(&self) -> Option<String> {
        let Side { prefix, filter, excluded } = &self.here;
        let in_exclusion = |whole: &String| {
            let text = &whole[prefix.len()..];
            let misspelling = Misspelling::in_mqtt_filter(text)?;
            Some(format!("{text:?} in `exclude` probably selects the wrong topics, because {misspelling}"))
        };
        warning(&filter[prefix.len()..], prefix, &self.there.prefix)
            .or_else(|| excluded.iter().find_map(in_exclusion))
    }
}

/// Reads a list of filters, or a single one.
fn filters<'a>(value: &'a DeValue<'_>) -> Option<Vec<&'a str>> {
    match value.as_array() {
        Some(items) if items.len() > NAMES_MAX => None,
        Some(items) => items.iter().map(|item| item.get_ref().as_str()).collect(),
        None => Some(vec![value.as_str()?]),
    }
}

/// Checks that an entry of `exclude` is valid and removes some, but not all, of the topics of `side`.
fn check_exclusion(exclusion: &str, side: &Side) -> Result<(), &'static str> {
    let excluded = Side::new(&side.prefix, exclusion, &[]);
    excluded.pattern()?;
    if !overlaps(&excluded.filter, &side.filter) {
        return Err("it matches no topic of `filter`; write it like `filter`, without the prefix");
    }
    if covers(&excluded.filter, &side.filter) {
        return Err("it matches every topic of `filter`");
    }
    Ok(())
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

/// A bridge's checkpoint holds a hash of this text, which must therefore stay the same for the same settings.
impl fmt::Debug for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Side");
        fields.field("prefix", &self.prefix).field("filter", &self.filter);
        if !self.excluded.is_empty() {
            fields.field("excluded", &self.excluded);
        }
        fields.finish()
    }
}

impl Side {
    fn new(prefix: &str, filter: &str, excluded: &[&str]) -> Self {
        let whole = |filter: &str| format!("{prefix}{filter}");
        Self {
            prefix: prefix.into(),
            filter: whole(filter),
            excluded: excluded.iter().copied().map(whole).collect(),
        }
    }

    fn matches(&self, topic: &str) -> bool {
        covers(&self.filter, topic) && !self.excluded.iter().any(|filter| covers(filter, topic))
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
        (!renamed.is_empty() && covers(&other.filter, &renamed)).then_some(renamed)
    }
}

/// Returns whether the filter `wide` matches the topic `narrow`, or every topic of that filter (section 4.7 of MQTT 5).
pub(super) fn covers(wide: &str, narrow: &str) -> bool {
    if narrow.starts_with('$') && wide.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = narrow.split('/');
    for wanted in wide.split('/') {
        if wanted == "#" {
            return true;
        }
        if !levels.next().is_some_and(|level| wanted == level || (wanted == "+" && level != "#")) {
            return false;
        }
    }
    levels.next().is_none()
}

/// Returns whether two filters may match the same topic.
fn overlaps(one: &str, other: &str) -> bool {
    let mut one = one.split('/');
    let mut other = other.split('/');
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(one), Some(other)) if one == other || one == "+" || other == "+" => {}
            _ => return false,
        }
    }
}

/// Converts an MQTT topic to a mesh name.
pub(super) fn mesh_name(topic: &str) -> Result<Name, &'static str> {
    topics::name(topic).map_err(explain)
}

fn explain(error: TopicError) -> &'static str {
    if let TopicError::Malformed(fault) = error { fault.why } else { "the topic is too long" }
}
