//! Converts the `topic` lines of a bridge to mappings.
//!
//! Where lines overlap, mosquitto renames a topic by the first matching line that has a prefix, and takes the QoS
//! from the most specific one. In the links file, the first matching mapping decides both. The lines with a prefix
//! therefore come first, and each line follows its intersections with more specific lines.

use std::cmp::Reverse;
use std::fmt::{self, Display};

use super::conversion::quoted;
use super::directive::{Directive, LineError};

/// A `topic` line, or an entry of `topics` in the links file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mapping {
    filter: String,
    direction: Direction,
    pub(super) qos: u8,
    prefix: String,
    prefix_there: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Out,
    In,
    Both,
}

/// Returns mappings of which the first match treats a topic as mosquitto's `lines` do.
pub(super) fn in_order(lines: &[Mapping]) -> Vec<Mapping> {
    let mut by_prefix: Vec<&Mapping> = lines.iter().collect();
    macula_proto::sort::by_key(&mut by_prefix, |line| line.prefix.is_empty() && line.prefix_there.is_empty());
    let mut mappings = Vec::new();
    for line in by_prefix {
        for direction in [Direction::Out, Direction::In].into_iter().filter(|way| line.has(*way)) {
            for exception in line.exceptions(lines, direction) {
                add(&mut mappings, exception);
            }
        }
        for direction in [Direction::Out, Direction::In].into_iter().filter(|way| line.has(*way)) {
            add(&mut mappings, Mapping { direction, ..line.clone() });
        }
    }
    mappings
}

/// Appends a mapping with one direction, unless an earlier one hides it.
fn add(mappings: &mut Vec<Mapping>, added: Mapping) {
    let direction = added.direction;
    let source = added.source(direction);
    let hides = |earlier: &Mapping| {
        earlier.has(direction) && intersection(&earlier.source(direction), &source).as_ref() == Some(&source)
    };
    if mappings.iter().any(hides) {
        return;
    }
    match mappings.last_mut() {
        Some(last) if (Mapping { direction, ..last.clone() }) == added => last.direction = Direction::Both,
        _ => mappings.push(added),
    }
}

impl Mapping {
    /// Parses `topic FILTER [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
    pub(super) fn parse(line: &Directive) -> Result<Self, LineError> {
        let fields = fields(&line.value);
        let field = |at: usize, default: &'static str| fields.get(at).copied().unwrap_or(default);
        let malformed = || line.invalid("must have the form `FILTER [in|out|both [QOS [PREFIX PREFIX]]]`");
        let mapping = Self {
            filter: field(0, "").into(),
            direction: match &*field(1, "out").to_ascii_lowercase() {
                "out" => Direction::Out,
                "in" => Direction::In,
                "both" => Direction::Both,
                _ => return Err(malformed()),
            },
            qos: field(2, "0").parse().ok().filter(|qos| *qos <= 2).ok_or_else(malformed)?,
            prefix: field(3, "").into(),
            prefix_there: field(4, "").into(),
        };
        match mapping.fault() {
            Some(fault) => Err(line.invalid(fault)),
            None => Ok(mapping),
        }
    }

    pub(super) fn has(&self, direction: Direction) -> bool {
        self.direction == direction || self.direction == Direction::Both
    }

    /// Returns the whole filter on the side from which messages travel in `direction`.
    pub(super) fn source(&self, direction: Direction) -> String {
        format!("{}{}", self.source_prefix(direction), self.filter)
    }

    fn source_prefix(&self, direction: Direction) -> &str {
        if direction == Direction::In { &self.prefix_there } else { &self.prefix }
    }

    /// Returns whether a more specific one of the `lines` receives some of this line's topics at a lower QoS.
    pub(super) fn has_lower_incoming_exception(&self, lines: &[Self]) -> bool {
        let is_lower = |part: &Self| part.qos < self.qos && part.filter != self.filter;
        self.has(Direction::In) && self.exceptions(lines, Direction::In).iter().any(is_lower)
    }

    /// Returns the reason why a bridge cannot have this mapping, if any.
    fn fault(&self) -> Option<&'static str> {
        [Direction::Out, Direction::In].into_iter().find_map(|direction| {
            let filter = self.source(direction);
            let is_misplaced = |level: &str| level.len() > 1 && level.contains(['+', '#']);
            if filter.is_empty() {
                Some("needs a filter or two prefixes")
            } else if filter.starts_with("$share/") {
                Some("has a shared subscription, which bridges do not support")
            } else if filter.contains("#/")
                || filter.split('/').any(is_misplaced)
                || self.source_prefix(direction).contains(['+', '#'])
            {
                Some("has a misplaced wildcard")
            } else {
                filter.contains(char::is_control).then_some("has a control character")
            }
        })
    }

    /// Returns the parts of this line that get their QoS from other `lines`, the most specific first.
    fn exceptions(&self, lines: &[Self], direction: Direction) -> Vec<Self> {
        // Mosquitto tries a literal level, then `+`, then `#`. A repeated filter replaces the earlier subscription.
        let rank = |(at, line): &(usize, &Self)| {
            let source = line.source(direction);
            let levels =
                source.split('/').map(|level| ["+", "#"].iter().position(|wildcard| *wildcard == level));
            (levels.collect::<Vec<_>>(), Reverse(*at))
        };
        let mut ranked: Vec<(usize, &Self)> =
            lines.iter().enumerate().filter(|(_, line)| line.has(direction)).collect();
        macula_proto::sort::by_key(&mut ranked, rank);
        let narrowed = |(_, other): (usize, &Self)| {
            let common = intersection(&self.source(direction), &other.source(direction))?;
            let filter = common.strip_prefix(self.source_prefix(direction))?.to_owned();
            Some(Self { filter, direction, qos: other.qos, ..self.clone() })
                .filter(|part| part.fault().is_none())
        };
        let mut parts: Vec<Self> = ranked
            .into_iter()
            .take_while(|(_, other)| !std::ptr::eq(*other, self))
            .filter_map(narrowed)
            .collect();
        while parts.pop_if(|part| part.qos == self.qos).is_some() {}
        parts
    }
}

/// Formats the keys of an inline table.
impl Display for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = match self.direction {
            Direction::Out => "out",
            Direction::In => "in",
            Direction::Both => "both",
        };
        write!(f, "filter = {}, direction = \"{direction}\", qos = {}", quoted(&self.filter), self.qos)?;
        for (key, prefix) in [("prefix", &self.prefix), ("prefix_there", &self.prefix_there)] {
            if !prefix.is_empty() {
                write!(f, ", {key} = {}", quoted(prefix))?;
            }
        }
        Ok(())
    }
}

/// Returns the filter for the topics that match both filters, if there are any.
fn intersection(one: &str, other: &str) -> Option<String> {
    let excludes = |wide: &str, filter: &str| wide.starts_with(['+', '#']) && filter.starts_with('$');
    if excludes(one, other) || excludes(other, one) {
        return None;
    }
    let mut one = one.split('/');
    let mut other = other.split('/');
    let mut common = Vec::new();
    loop {
        match (one.next(), other.next()) {
            (None, None) => break,
            (Some("#"), level) => {
                common.extend(level.into_iter().chain(other));
                break;
            }
            (level, Some("#")) => {
                common.extend(level.into_iter().chain(one));
                break;
            }
            (Some("+"), Some(level)) | (Some(level), Some("+")) => common.push(level),
            (Some(left), Some(right)) if left == right => common.push(left),
            _ => return None,
        }
    }
    Some(common.join("/"))
}

/// Splits the value of a `topic` line. Fields may be quoted, and `#` starts a comment after the first one.
fn fields(value: &str) -> Vec<&str> {
    let mut fields = Vec::new();
    let mut rest = value;
    while !rest.is_empty() && (fields.is_empty() || !rest.starts_with('#')) {
        let in_quotes = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
        let (field, after) = in_quotes.or_else(|| rest.split_once([' ', '\t'])).unwrap_or((rest, ""));
        fields.push(field);
        rest = after.trim_ascii_start();
    }
    fields
}
