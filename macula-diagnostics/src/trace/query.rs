//! Trace queries and the wire encoding of queries and entries.

use macula_proto::{Action, Name, Realm, wire};
use macula_pubsub::{FILTER_BYTES_MAX, GROUP_BYTES_MAX, Pattern};
use macula_rpc::DESCRIPTION_BYTES_MAX;

use super::TracedEntry;

/// A request for a node's subscriptions or procedures.
#[derive(Clone, Debug)]
pub(super) enum Query {
    /// Entries that match or resemble one name.
    Name(TraceTarget),
    /// All entries in a realm.
    Realm(Realm),
}

/// The topic or procedure being traced.
#[derive(Clone, Debug)]
pub(super) struct TraceTarget {
    pub(super) realm: Realm,
    pub(super) name: Name,
    pub(super) kind: TargetKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetKind {
    Topic,
    Procedure,
}

impl TraceTarget {
    /// Returns the action that the policy must allow.
    pub(super) fn action(&self) -> Action<'_> {
        match self.kind {
            TargetKind::Topic => Action::Publish(&self.name),
            TargetKind::Procedure => Action::Call(&self.name),
        }
    }
}

impl Query {
    pub(super) fn to_wire(&self) -> wire::TraceAsk {
        let TraceTarget { realm, name, kind } = match self {
            Self::Realm(realm) => return wire::TraceAsk { realm: realm.to_wire(), ..Default::default() },
            Self::Name(target) => target,
        };
        let realm = realm.to_wire();
        let name = name.to_string();
        match kind {
            TargetKind::Topic => wire::TraceAsk { realm, topic: name, ..Default::default() },
            TargetKind::Procedure => wire::TraceAsk { realm, procedure: name, ..Default::default() },
        }
    }

    pub(super) fn from_wire(request: &wire::TraceAsk) -> Option<Self> {
        let realm = Realm::from_wire(&request.realm).ok()?;
        let (name, kind) = match (request.topic.is_empty(), request.procedure.is_empty()) {
            (true, true) => return Some(Self::Realm(realm)),
            (true, false) => (&request.procedure, TargetKind::Procedure),
            (false, _) => (&request.topic, TargetKind::Topic),
        };
        Some(Self::Name(TraceTarget { realm, name: name.parse().ok()?, kind }))
    }
}

pub(super) fn entry_to_wire(entry: &TracedEntry) -> wire::TraceEntry {
    wire::TraceEntry {
        realm: entry.realm.to_wire(),
        name: entry.name.clone(),
        filter: entry.filter.clone().unwrap_or_default(),
        group: entry.group.clone().unwrap_or_default(),
        waiting: entry.waiting,
        lost: entry.lost,
        is_full: entry.is_full,
        is_barred: entry.is_barred,
        is_procedure: entry.is_procedure,
        description: entry.description.clone(),
    }
}

/// Decodes an entry, truncating oversized text. Returns `None` if its realm or name is invalid.
pub(super) fn entry_from_wire(entry: wire::TraceEntry) -> Option<TracedEntry> {
    let optional = |text: String, bytes_max| (!text.is_empty()).then(|| truncate(&text, bytes_max));
    Some(TracedEntry {
        realm: Realm::from_wire(&entry.realm).ok()?,
        name: entry.name.parse::<Pattern>().ok()?.to_string(),
        is_procedure: entry.is_procedure,
        description: truncate(&entry.description, DESCRIPTION_BYTES_MAX),
        filter: optional(entry.filter, FILTER_BYTES_MAX),
        group: optional(entry.group, GROUP_BYTES_MAX),
        waiting: entry.waiting,
        lost: entry.lost,
        is_full: entry.is_full,
        is_barred: entry.is_barred,
        cause: None,
    })
}

/// Truncates `text` to at most `bytes_max` bytes, at a character boundary.
pub(super) fn truncate(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_round_trips() {
        let realm: Realm = "shop".parse().unwrap();
        let name =
            |kind| Query::Name(TraceTarget { realm: realm.clone(), name: "a.b".parse().unwrap(), kind });
        for query in [name(TargetKind::Topic), name(TargetKind::Procedure), Query::Realm(realm.clone())] {
            assert_eq!(format!("{:?}", Query::from_wire(&query.to_wire())), format!("{:?}", Some(&query)));
        }
    }

    #[test]
    fn entry_with_invalid_name_is_dropped() {
        let entry = |name: &str| wire::TraceEntry { name: name.into(), ..Default::default() };
        assert_eq!(entry_from_wire(entry("home.*")).unwrap().name, "home.*");
        assert_eq!(entry_from_wire(entry("<b>")), None);
    }

    #[test]
    fn truncation_keeps_whole_characters() {
        assert_eq!(truncate("aä", 2), "a");
    }
}
