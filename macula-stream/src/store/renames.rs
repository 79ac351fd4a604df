//! Gives stored messages the current names of their sites.
//!
//! The log is never rewritten. A topic is converted when its entry is read, from two sources:
//!
//! | Source | Entries |
//! |---|---|
//! | The earlier prefixes of this node's scope, which may belong to other sites now | Those from before the change |
//! | The names that a [`RenamedSite`] has had, which stay reserved for it | All |
//!
//! A subscription whose patterns have another name of the site gets that name.

use std::collections::HashMap;
use std::fmt::Write as _;

use macula_proto::patterns::matches;
use macula_proto::{Name, NodeId};
use macula_pubsub::Scope;

use super::record::{Destination, Entry};
use crate::message::{topic_of, with_topic};

/// Number of this node's earlier prefixes that are remembered.
const EARLIER_MAX: usize = 16;

/// A site that has had several names, all of which belong to it alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RenamedSite {
    /// The site's nodes.
    pub nodes: Vec<NodeId>,
    /// The prefixes of its topics, starting with the current one.
    pub prefixes: Vec<Name>,
}

#[derive(Clone, Default)]
pub(crate) struct Renames {
    me: Option<NodeId>,
    /// The prefix of this node's scope, or empty.
    prefix: String,
    /// Its earlier prefixes, each with the index of the last entry that was stored under it.
    earlier: Vec<(String, u64)>,
    sites: Vec<RenamedSite>,
    /// The position in `sites` for each of their prefixes.
    by_prefix: HashMap<String, usize>,
}

impl Renames {
    /// Continues the [saved](Self::encode) prefixes of a node whose log ends at `last_index`.
    pub(super) fn load(me: NodeId, scope: Option<&Scope>, saved: &[u8], last_index: u64) -> Self {
        let Some(scope) = scope else { return Self { me: Some(me), ..Self::default() } };
        let mut earlier = Vec::new();
        let mut previous = scope.former_prefix().map(Name::as_str);
        for record in str::from_utf8(saved).unwrap_or_default().split('\0').skip(1) {
            match record.split_once(' ') {
                Some((prefix, index)) => earlier.push((prefix.to_owned(), index.parse().unwrap_or(0))),
                None => previous = Some(record),
            }
        }
        let prefix = scope.prefix().to_string();
        if let Some(previous) = previous.filter(|previous| *previous != prefix) {
            earlier.push((previous.to_owned(), last_index));
            earlier.drain(..earlier.len().saturating_sub(EARLIER_MAX));
        }
        Self { me: Some(me), prefix, earlier, ..Self::default() }
    }

    /// Encodes this node's prefixes, unless it has had only one. Older releases skip the value, because no protobuf
    /// message starts with a zero.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut text = String::new();
        for (prefix, index) in &self.earlier {
            let _ = write!(text, "\0{prefix} {index}");
        }
        if !text.is_empty() {
            let _ = write!(text, "\0{}", self.prefix);
        }
        text.into_bytes()
    }

    pub(crate) fn sites(&self) -> &[RenamedSite] {
        &self.sites
    }

    pub(crate) fn set_sites(&mut self, sites: Vec<RenamedSite>) {
        self.by_prefix.clear();
        for (position, site) in sites.iter().enumerate() {
            for prefix in &site.prefixes {
                self.by_prefix.insert(prefix.to_string(), position);
            }
        }
        self.sites = sites;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.earlier.is_empty() && self.sites.is_empty()
    }

    /// Returns a topic or pattern under each name of its site, starting with the current one. The result is empty unless the
    /// site was renamed.
    pub(crate) fn aliases(&self, names: &str) -> Vec<String> {
        let Some((site, rest)) = self.site_of(names) else { return Vec::new() };
        site.prefixes.iter().map(|prefix| format!("{prefix}{rest}")).collect()
    }

    /// Returns a pattern under the other names of a renamed site, if that site has subscribed to it. The site and its
    /// publishers change to the new name independently.
    pub(crate) fn further_patterns(&self, destination: &Destination, pattern: &str) -> Vec<String> {
        if !self.site_of(pattern).is_some_and(|(site, _)| self.is_owner(site, destination)) {
            return Vec::new();
        }
        let mut patterns = self.aliases(pattern);
        patterns.retain(|alias| alias != pattern);
        patterns
    }

    /// Returns the entry with the topic that `destination` is to get, unless that is the stored one.
    pub(super) fn convert(&self, destination: &Destination, entry: &Entry) -> Option<Entry> {
        let topic = self.topic_for(destination, topic_of(&entry.message)?, entry.index)?;
        // The new prefix may make the topic too long.
        let message = with_topic(&entry.message, &topic.parse().ok()?)?;
        Some(Entry { message, ..entry.clone() })
    }

    fn topic_for(&self, destination: &Destination, stored: &str, index: u64) -> Option<String> {
        let own = self.earlier.iter().filter(|(_, last)| index <= *last).find_map(|(prefix, _)| {
            let rest = stored.strip_prefix(prefix.as_str()).filter(|rest| rest.starts_with('.'))?;
            Some(format!("{}{rest}", self.prefix))
        });
        if own.is_none() {
            let (site, rest) = self.site_of(stored)?;
            let is_current = stored.strip_suffix(rest) == site.prefixes.first().map(Name::as_str);
            if is_current && !self.is_owner(site, destination) {
                return None;
            }
        }
        let mut topics = self.aliases(own.as_deref().unwrap_or(stored));
        topics.extend(own);
        let current = topics.first()?;
        // The backlog of such a reader goes to another subscription.
        let has_ended = destination.is_closed || destination.is_inherited();
        let patterns = if has_ended { &[][..] } else { &destination.definition.patterns };
        if patterns.iter().any(|pattern| matches(pattern, stored) && !matches(pattern, current)) {
            return None;
        }
        let wanted = topics.iter().find(|topic| patterns.iter().any(|pattern| matches(pattern, topic)));
        Some(wanted.unwrap_or(current).clone()).filter(|topic| topic != stored)
    }

    /// Returns the renamed site to which a topic or pattern belongs, and the part that follows the prefix.
    fn site_of<'a>(&self, names: &'a str) -> Option<(&RenamedSite, &'a str)> {
        if self.sites.is_empty() {
            return None;
        }
        names.match_indices('.').find_map(|(at, _)| {
            let (prefix, rest) = names.split_at(at);
            Some((&self.sites[*self.by_prefix.get(prefix)?], rest))
        })
    }

    fn is_owner(&self, site: &RenamedSite, destination: &Destination) -> bool {
        destination.remote_owner().or(self.me).is_some_and(|owner| site.nodes.contains(&owner))
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Realm, wire};
    use macula_pubsub::ScopeRules;

    use super::*;

    const ME: NodeId = NodeId::from_bytes([1; 32]);

    fn start(name: &str, former: &str, before: &Renames, last_index: u64) -> Renames {
        let scope = Scope::new(Realm::default(), &"sites".parse().unwrap(), name, ScopeRules::default());
        let scope = scope.unwrap().with_former_prefix(former.parse().ok());
        Renames::load(ME, Some(&scope), &before.encode(), last_index)
    }

    fn local(patterns: &[&str]) -> Destination {
        let patterns = patterns.iter().map(ToString::to_string).collect();
        Destination {
            definition: wire::DurableDefinition { patterns, ..Default::default() },
            ..Default::default()
        }
    }

    #[test]
    fn an_earlier_prefix_is_converted_only_in_the_entries_of_its_time() {
        let first = start("pi", "", &Renames::default(), 0);
        assert!(first.is_empty() && first.encode().is_empty());
        let second = start("van", "sites.pi", &first, 5);
        let third = start("shop", "sites.van", &second, 9);
        let restarted = start("shop", "sites.van", &third, 20);
        let topic = |stored, index| restarted.topic_for(&local(&["#"]), stored, index);
        assert_eq!(topic("sites.pi.meter", 5).as_deref(), Some("sites.shop.meter"));
        assert_eq!(topic("sites.van.meter", 9).as_deref(), Some("sites.shop.meter"));
        assert_eq!(
            [topic("sites.pi.meter", 6), topic("sites.van.meter", 10), topic("sites.pi2.a", 1)],
            [None, None, None]
        );
    }

    #[test]
    fn a_subscription_gets_the_name_that_it_asks_for() {
        let mut renames = Renames::load(ME, None, &[], 0);
        let prefixes = ["s.new", "s.mid", "s.old"].map(|it| it.parse::<Name>().unwrap()).into();
        renames.set_sites(vec![RenamedSite { nodes: vec![ME], prefixes }]);
        for (patterns, stored, expected) in [
            (&["s.#"][..], "s.old.a", "s.new.a"),
            (&[], "s.mid.a", "s.new.a"),
            (&["s.#", "s.old.#"], "s.old.a", "s.old.a"),
            (&["s.old.#"], "s.mid.a", "s.old.a"),
            (&["s.old.#"], "s.new.a", "s.old.a"),
            (&["s.#"], "s.older.a", "s.older.a"),
        ] {
            let topic = renames.topic_for(&local(patterns), stored, 1);
            assert_eq!(topic.as_deref().unwrap_or(stored), expected, "{patterns:?}");
        }
        assert_eq!(renames.further_patterns(&local(&[]), "s.old.*"), ["s.new.*", "s.mid.*"]);
        assert_eq!(renames.further_patterns(&local(&[]), "s.new.*"), ["s.mid.*", "s.old.*"]);
    }
}
