//! The member tag with which a node claims a scope, such as `d 5f3a09c1 sites.van`.

use macula_membership::Member;
use macula_proto::{Name, Realm};
use macula_pubsub::{Pattern, Scope};

pub(crate) const SCOPE_TAG: &str = "@scope";

/// The parts of a [`SCOPE_TAG`].
#[derive(Clone, Copy)]
pub(crate) struct ScopeTag<'a> {
    /// Whether the node has a data directory.
    pub(crate) is_durable: bool,
    /// A checksum of the exported, imported and shared filters.
    pub(crate) rules: &'a str,
    /// The prefix, followed by `@` and the realm unless that is the default one.
    pub(crate) identity: &'a str,
}

impl<'a> ScopeTag<'a> {
    pub(crate) fn of(member: &'a Member) -> Option<Self> {
        Self::parse(member.tags.get(SCOPE_TAG)?)
    }

    /// Returns whether a topic is under the scope's prefix.
    #[cfg(feature = "coordination")]
    pub(crate) fn covers(self, topic: &Name) -> bool {
        let prefix = self.identity.split_once('@').map_or(self.identity, |(prefix, _)| prefix);
        topic.as_str().strip_prefix(prefix).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Ignores further words, so that later releases can add some.
    pub(crate) fn parse(value: &'a str) -> Option<Self> {
        let mut words = value.split(' ');
        Some(Self { is_durable: words.next()? == "d", rules: words.next()?, identity: words.next()? })
    }
}

pub(super) fn value(scope: &Scope, is_durable: bool) -> String {
    let rules = scope.rules();
    let lists = [&rules.export, &rules.import, &rules.shared].map(|patterns| {
        let mut texts: Vec<&str> = patterns.iter().map(Pattern::as_str).collect();
        texts.sort_unstable();
        texts.join(" ")
    });
    let checksum = crc32fast::hash(lists.join("\n").as_bytes());
    format!(
        "{} {checksum:08x} {}",
        if is_durable { 'd' } else { 'm' },
        identity(scope.prefix(), scope.realm())
    )
}

pub(super) fn identity(prefix: &Name, realm: &Realm) -> String {
    format!("{prefix}@{}", realm.to_wire()).trim_end_matches('@').to_owned()
}
