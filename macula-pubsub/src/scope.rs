//! [`Scope`], a part of the topic tree that belongs to one site.
//!
//! ```text
//!   local name                   mesh name
//!   zigbee2mqtt.kitchen      ─▶  sites.van.zigbee2mqtt.kitchen        exported
//!   zigbee2mqtt.kitchen.set  ◀─  sites.van.zigbee2mqtt.kitchen.set    imported
//!   homeassistant.status         sites.van.homeassistant.status       stays with the scope's nodes
//!   fleet.firmware           ◀▶  fleet.firmware                       shared
//! ```
//!
//! All layers use mesh names, and only a gateway shows its clients the local ones. This module performs no I/O.

pub(crate) mod gate;

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use macula_proto::patterns::{intersection, matches_plus};
use macula_proto::spelling::push_level;
use macula_proto::{Name, NameError, NodeId, Realm};
use tokio::sync::watch;

use crate::{Pattern, PatternError};

/// The realm under which a scope's nodes store their retained values.
const STORE_REALM: &str = "_scope";

/// The topics that cross a scope's boundary, by their local names. As in MQTT, a leading wildcard matches no topic that
/// starts with `$`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScopeRules {
    /// The topics whose messages may leave the scope.
    pub export: Vec<Pattern>,
    /// The topics on which the scope accepts messages from other nodes.
    pub import: Vec<Pattern>,
    /// The topics that do not belong to the scope, and have the same name everywhere.
    pub shared: Vec<Pattern>,
    /// Time for which exported messages are collected, so that they share their packets. Zero by default.
    pub export_delay: Duration,
    /// The exported topics whose messages never wait, and take the waiting ones with them.
    pub urgent: Vec<Pattern>,
}

/// The topics under one prefix, and the nodes among which they stay unless they are exported or imported.
#[derive(Debug)]
pub struct Scope {
    name: String,
    realm: Realm,
    store_realm: Realm,
    prefix: Name,
    former_prefix: Option<Name>,
    /// The prefixes of the scope's earlier certified names, from the latest to the first.
    reserved_prefixes: Vec<Name>,
    /// Matches all mesh names of the scope.
    whole: Pattern,
    rules: ScopeRules,
    /// The mesh patterns of `rules.import`.
    imports: Vec<Pattern>,
    members: RwLock<BTreeSet<NodeId>>,
    met: AssertUnwindSafe<watch::Sender<BTreeSet<NodeId>>>,
    generation: AtomicU64,
}

impl Scope {
    /// Creates a scope without members, whose topics are under `root` and `name` in `realm`.
    ///
    /// # Errors
    /// Fails if the prefix leaves no room for a rule.
    pub fn new(realm: Realm, root: &Name, name: &str, rules: ScopeRules) -> Result<Self, PatternError> {
        let mut prefix = format!("{root}.");
        push_level(name, &mut prefix);
        let imports = rules.import.iter().map(|import| format!("{prefix}.{import}").parse());
        Ok(Self {
            name: name.into(),
            realm,
            store_realm: STORE_REALM.parse().expect("the name is valid"),
            imports: imports.collect::<Result<_, _>>()?,
            whole: format!("{prefix}.#").parse()?,
            prefix: prefix.parse().map_err(|_| PatternError::Length(prefix.len()))?,
            former_prefix: None,
            reserved_prefixes: Vec::new(),
            rules,
            members: RwLock::default(),
            met: AssertUnwindSafe::default(),
            generation: AtomicU64::new(0),
        })
    }

    /// Sets the prefix that the scope had before it was renamed.
    #[must_use]
    pub fn with_former_prefix(self, former_prefix: Option<Name>) -> Self {
        Self { former_prefix, ..self }
    }

    /// Sets the earlier names that remain reserved for the scope, from the latest to the first. The boundary applies to their
    /// topics too.
    #[must_use]
    pub fn with_reserved_names(self, names: &[&str]) -> Self {
        let reserved_prefixes = names.iter().filter_map(|name| self.prefix_for(name)).collect();
        Self { reserved_prefixes, ..self }
    }

    /// Returns the prefix that the scope had before it was last renamed.
    pub const fn former_prefix(&self) -> Option<&Name> {
        self.former_prefix.as_ref()
    }

    /// Returns the prefixes of the [reserved names](Self::with_reserved_names).
    pub fn reserved_prefixes(&self) -> &[Name] {
        &self.reserved_prefixes
    }

    /// Returns the prefix that the scope would have under another name.
    pub fn prefix_for(&self, name: &str) -> Option<Name> {
        let mut prefix = self.prefix.as_str().trim_end_matches(|it| it != '.').to_owned();
        push_level(name, &mut prefix);
        prefix.parse().ok()
    }

    /// Returns the scope's name, such as `van`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the start of the scope's mesh names, such as `sites.van`.
    pub const fn prefix(&self) -> &Name {
        &self.prefix
    }

    /// Returns the pattern for all mesh names of the scope, such as `sites.van.#`.
    pub const fn pattern(&self) -> &Pattern {
        &self.whole
    }

    /// Returns the realm of the scope's topics. Other realms are not affected.
    pub const fn realm(&self) -> &Realm {
        &self.realm
    }

    /// Returns the realm under which [`LastValues`](crate::LastValues) must store values on the scope's nodes alone.
    pub const fn store_realm(&self) -> &Realm {
        &self.store_realm
    }

    /// Returns the topics that cross the boundary.
    pub const fn rules(&self) -> &ScopeRules {
        &self.rules
    }

    /// Returns the nodes of the scope, including absent ones.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.members.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether `node` is one of the [members](Self::members).
    pub fn has_member(&self, node: &NodeId) -> bool {
        self.members.read().unwrap_or_else(PoisonError::into_inner).contains(node)
    }

    /// Adds or removes a member.
    pub fn set_member(&self, node: NodeId, is_member: bool) {
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        let has_changed = if is_member { members.insert(node) } else { members.remove(&node) };
        self.generation.fetch_add(has_changed.into(), SeqCst);
        self.met.send_if_modified(|met| !is_member && met.remove(&node));
    }

    /// Returns whether `node` is a member that has been connected to this node, in any run.
    ///
    /// Only these members are waited for. Any other may be a dead board that this one replaces.
    pub fn has_met(&self, node: &NodeId) -> bool {
        self.met.borrow().contains(node)
    }

    /// Adds a member, and records that this node has [met](Self::has_met) it.
    pub fn meet(&self, node: NodeId) {
        self.set_member(node, true);
        self.met.send_if_modified(|met| met.insert(node));
    }

    /// Watches the members that this node has [met](Self::has_met).
    pub fn watch_met(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.met.subscribe()
    }

    /// Returns a counter that increases whenever the members change.
    pub fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Returns the mesh name of a local topic or procedure.
    ///
    /// # Errors
    /// Fails if the name is too long with the prefix.
    pub fn mesh_name(&self, local: &Name) -> Result<Name, NameError> {
        match matches_any(&self.rules.shared, local.as_str()) {
            true => Ok(local.clone()),
            false => format!("{}.{local}", self.prefix).parse(),
        }
    }

    /// Returns one or more patterns that together match the mesh names of the topics that `local` matches.
    ///
    /// A pattern cannot exclude the prefix. They therefore also match a prefixed name that both `local` and a shared rule
    /// match, which the caller has to leave out.
    ///
    /// # Errors
    /// Fails if the pattern is too long with the prefix.
    pub fn mesh_patterns(&self, local: &Pattern) -> Result<Vec<Pattern>, PatternError> {
        let shared =
            common_parts(local, self.rules.shared.iter().filter(|it| applies_to(it, local.as_str())));
        if shared.contains(local) {
            return Ok(vec![local.clone()]);
        }
        Ok([format!("{}.{local}", self.prefix).parse()?].into_iter().chain(shared).collect())
    }

    /// Returns a mesh name or pattern without the prefix, or `None` if it is not under the prefix.
    pub fn local_name<'a>(&self, mesh: &'a str) -> Option<&'a str> {
        mesh.strip_prefix(self.prefix.as_str())?.strip_prefix('.')
    }

    /// Like [`local_name`](Self::local_name), for a name that may have been stored before the scope was renamed.
    pub fn local_stored_name<'a>(&self, mesh: &'a str) -> Option<&'a str> {
        self.local_name(mesh).or_else(|| self.local_reserved_name(mesh)).or_else(|| {
            let local = mesh.strip_prefix(self.former_prefix.as_ref()?.as_str())?.strip_prefix('.');
            local.filter(|_| !matches_any(&self.rules.shared, mesh))
        })
    }

    fn local_reserved_name<'a>(&self, mesh: &'a str) -> Option<&'a str> {
        self.reserved_prefixes.iter().find_map(|prefix| mesh.strip_prefix(prefix.as_str())?.strip_prefix('.'))
    }

    /// Returns whether a mesh name, or every name of a pattern, belongs to the scope.
    pub fn contains(&self, realm: &Realm, names: &str) -> bool {
        (self.local_name(names).is_some() || names == self.prefix.as_str()) && *realm == self.realm
    }

    /// Returns whether the scope's clients can use a mesh topic, because it belongs to the scope or is shared.
    pub fn serves(&self, realm: &Realm, topic: &Name) -> bool {
        self.contains(realm, topic.as_str())
            || (*realm == self.realm && matches_any(&self.rules.shared, topic.as_str()))
    }

    /// Returns whether any name of a mesh pattern may belong to the scope.
    pub fn overlaps(&self, realm: &Realm, pattern: &Pattern) -> bool {
        *realm == self.realm
            && (self.contains(realm, pattern.as_str()) || !common_parts(pattern, [&self.whole]).is_empty())
    }

    /// Returns whether one shared rule matches every name of a mesh pattern.
    pub(crate) fn shares(&self, pattern: &Pattern) -> bool {
        common_parts(pattern, &self.rules.shared).contains(pattern)
    }

    /// Returns whether a member's message on a mesh topic may go to other nodes.
    pub fn may_leave(&self, realm: &Realm, topic: &Name) -> bool {
        self.may_cross(realm, topic, &self.rules.export)
    }

    /// Returns whether a mesh topic is one of the scope's own, and is exported.
    pub fn exports(&self, topic: &Name) -> bool {
        self.contains(&self.realm, topic.as_str()) && self.may_leave(&self.realm, topic)
    }

    /// Returns whether a mesh topic is one of the scope's own, and is imported.
    pub fn imports(&self, topic: &Name) -> bool {
        self.contains(&self.realm, topic.as_str()) && self.may_enter(&self.realm, topic)
    }

    /// Returns the time for which a message on a mesh topic may wait before it leaves the scope.
    pub fn export_delay(&self, realm: &Realm, topic: &Name) -> Duration {
        let ScopeRules { export_delay, urgent, .. } = &self.rules;
        let may_wait = !export_delay.is_zero()
            && *realm == self.realm
            && self.local_name(topic.as_str()).is_some_and(|local| !matches_any(urgent, local));
        if may_wait { *export_delay } else { Duration::ZERO }
    }

    /// Returns whether the members accept another node's message on a mesh topic.
    pub fn may_enter(&self, realm: &Realm, topic: &Name) -> bool {
        self.may_cross(realm, topic, &self.rules.import)
    }

    /// Returns the parts of a mesh pattern for which the members want the messages of other nodes.
    pub fn inbound_parts(&self, realm: &Realm, pattern: &Pattern) -> Vec<Pattern> {
        if !self.contains(realm, pattern.as_str()) {
            return vec![pattern.clone()];
        }
        let parts = common_parts(pattern, &self.imports);
        if parts.contains(pattern) { vec![pattern.clone()] } else { parts.into_iter().collect() }
    }

    /// Returns the mesh patterns of the import rules that have a topic in common with `pattern`.
    pub fn imports_for(&self, pattern: &Pattern) -> impl Iterator<Item = &Pattern> {
        self.imports.iter().filter(|import| !common_parts(pattern, [*import]).is_empty())
    }

    fn may_cross(&self, realm: &Realm, topic: &Name, rules: &[Pattern]) -> bool {
        if self.contains(realm, topic.as_str()) {
            return self.local_name(topic.as_str()).is_some_and(|local| matches_any(rules, local));
        }
        self.local_reserved_name(topic.as_str())
            .is_none_or(|local| *realm != self.realm || matches_any(rules, local))
    }
}

fn matches_any(rules: &[Pattern], topic: &str) -> bool {
    rules.iter().any(|rule| rule.matches_text(topic) && applies_to(rule, topic))
}

/// Returns `false` if `names` starts with `$`, and `rule` with a wildcard.
fn applies_to(rule: &Pattern, names: &str) -> bool {
    matches_plus(names) || !rule.as_str().starts_with(['*', '#'])
}

/// Returns patterns for the topics that both `pattern` and one of `rules` match. If that is too complex, a whole rule
/// stands in for its part.
fn common_parts<'a>(pattern: &Pattern, rules: impl IntoIterator<Item = &'a Pattern>) -> BTreeSet<Pattern> {
    let mut common = BTreeSet::new();
    for rule in rules {
        match intersection(pattern.as_str(), rule.as_str()) {
            Some(parts) => common.extend(parts.iter().filter_map(|part| part.parse().ok())),
            None => _ = common.insert(rule.clone()),
        }
    }
    common
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILTER: &str = "(([ab*]|-_24a)(\\.[ab*]){0,2}(\\.#)?|#)";

    fn van(export: &str, import: &str, shared: &str) -> Scope {
        let rule = |text: &str| vec![text.parse().unwrap()];
        let rules = ScopeRules {
            export: rule(export),
            import: rule(import),
            shared: rule(shared),
            ..ScopeRules::default()
        };
        Scope::new(Realm::default(), &"sites".parse().unwrap(), "van", rules).unwrap()
    }

    #[test]
    fn only_the_topics_under_the_prefix_are_confined() {
        let scope = van("*.state", "*.set", "fleet.#");
        for (topic, may_leave, may_enter) in [
            ("sites.van.lamp.state", true, false),
            ("sites.van.lamp.set", false, true),
            ("sites.van.lamp", false, false),
            ("sites.van.-_24app.state", false, false),
            ("sites.van", false, false),
            ("sites.van2.lamp", true, true),
        ] {
            let topic = topic.parse().unwrap();
            assert_eq!(scope.may_leave(&Realm::default(), &topic), may_leave, "{topic}");
            assert_eq!(scope.may_enter(&Realm::default(), &topic), may_enter, "{topic}");
            assert!(scope.may_leave(&"other".parse().unwrap(), &topic));
        }
    }

    #[test]
    fn a_reserved_name_opens_no_way_across_the_boundary() {
        let scope = van("*.state", "*.set", "fleet.#").with_reserved_names(&["bus", "pi"]);
        let crossing = |topic: &str| {
            let topic = topic.parse().unwrap();
            (scope.may_leave(scope.realm(), &topic), scope.may_enter(scope.realm(), &topic))
        };
        assert_eq!(crossing("sites.pi.lamp.state"), (true, false));
        assert_eq!(crossing("sites.bus.lamp.set"), (false, true));
        assert_eq!(crossing("sites.pi2.lamp"), (true, true));
        assert_eq!(scope.local_stored_name("sites.pi.lamp.set"), Some("lamp.set"));
    }

    proptest! {
        #[test]
        fn a_filter_matches_the_same_topics_by_their_mesh_names(
            import in FILTER, shared in FILTER, filter in FILTER, topic in "([abx]|-_24a)(\\.[abx]){0,3}",
        ) {
            let scope = van("#", &import, &shared);
            let filter: Pattern = filter.parse().unwrap();
            let local: Name = topic.parse().unwrap();
            let mesh = scope.mesh_name(&local).unwrap();
            prop_assert_eq!(scope.local_name(mesh.as_str()).unwrap_or(mesh.as_str()), &topic);
            if applies_to(&filter, &topic) {
                let patterns = scope.mesh_patterns(&filter).unwrap();
                let is_shared = filter.matches(&mesh) && matches_any(&scope.rules.shared, mesh.as_str());
                prop_assert_eq!(patterns.iter().any(|it| it.matches(&mesh)), filter.matches(&local) || is_shared);
                let mut parts = patterns.iter().flat_map(|it| scope.inbound_parts(scope.realm(), it));
                let is_wanted = is_shared || filter.matches(&local) && scope.may_enter(scope.realm(), &mesh);
                prop_assert!(parts.any(|it| it.matches(&mesh)) == is_wanted || !is_wanted && !matches_plus(&topic));
            }
        }
    }
}
