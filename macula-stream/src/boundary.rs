//! Applies the node's [`Scope`] to durable delivery.
//!
//! Every node learns a proxy's patterns. A proxy in a scope therefore announces the whole scope and its import rules in
//! place of its clients' filters, which then stay private and change without telling the mesh.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_proto::patterns::intersection;
use macula_proto::{Name, NodeId, Realm, wire};
use macula_pubsub::{Group, Pattern, Scope};

/// The boundary of the node's scope, if it has one.
#[derive(Default)]
pub(crate) struct Boundary(pub(crate) Option<Arc<Scope>>);

/// The side of the boundary on which another node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Scope,
    /// Outside the scope, which includes all nodes if there is none.
    Mesh,
}

impl Side {
    pub(crate) const ALL: [Self; 2] = [Self::Scope, Self::Mesh];
}

impl Boundary {
    pub(crate) fn side_of(&self, node: &NodeId) -> Side {
        if self.0.as_ref().is_some_and(|scope| scope.has_member(node)) { Side::Scope } else { Side::Mesh }
    }

    /// Returns whether this node's message may be stored for `owner`. An [internal](Self::mark) pattern applies only
    /// within the owner's scope.
    pub(crate) fn admits(&self, owner: &NodeId, realm: &Realm, topic: &Name, is_internal: bool) -> bool {
        match &self.0 {
            Some(scope) => (!is_internal && scope.may_leave(realm, topic)) || scope.has_member(owner),
            None => !is_internal,
        }
    }

    /// Returns whether a subscription is that of a proxy with the same scope, which alone [announces](Self::patterns) all of it.
    /// A board that has failed before its site was renamed still announces the former name.
    pub(crate) fn is_claimed_by(&self, definition: &wire::DurableDefinition) -> bool {
        let Some(scope) = self.0.as_ref().filter(|_| definition.is_proxy()) else { return false };
        let prefixes = || scope.reserved_prefixes().iter().chain([scope.prefix()]);
        let mut claimed = definition.internal_patterns.iter().filter_map(|it| it.strip_suffix(".#"));
        claimed.any(|prefix| prefixes().any(|own| own.as_str() == prefix))
    }

    /// Returns whether nodes outside the scope may get this node's messages on `topic`.
    pub(crate) fn may_leave(&self, realm: &Realm, topic: &Name) -> bool {
        self.0.as_ref().is_none_or(|scope| scope.may_leave(realm, topic))
    }

    /// Returns the patterns that the proxy announces in order to get the messages of `wanted`.
    pub(crate) fn patterns(&self, realm: &Realm, wanted: &[Pattern]) -> Vec<String> {
        let Some(scope) = &self.0 else { return wanted.iter().map(Pattern::to_string).collect() };
        let mut patterns = BTreeSet::new();
        for pattern in wanted {
            if scope.contains(realm, pattern.as_str()) {
                patterns.extend(scope.imports_for(pattern).chain([scope.pattern()]));
            } else {
                patterns.insert(pattern);
            }
        }
        patterns.into_iter().map(Pattern::to_string).collect()
    }

    /// Returns the groups that the proxy announces. They cannot be widened, since a member has to take each message.
    pub(crate) fn groups(&self, realm: &Realm, wanted: &[(Group, Pattern)]) -> Vec<wire::DurableGroup> {
        let mut groups = Vec::new();
        for (group, pattern) in wanted {
            let parts = self.0.iter().flat_map(|scope| scope.inbound_parts(realm, pattern));
            for pattern in parts.filter(|part| part != pattern).chain([pattern.clone()]) {
                groups.push(wire::DurableGroup { name: group.to_string(), pattern: pattern.to_string() });
            }
        }
        groups
    }

    /// Returns the patterns of a gateway user's subscription in the current scope. The first of them is the user's.
    pub(crate) fn renamed(&self, realm: &Realm, patterns: &[String]) -> Option<Vec<String>> {
        let scope = self.0.as_ref().filter(|scope| scope.realm() == realm)?;
        let first = patterns.first()?;
        let local = scope.local_stored_name(first).unwrap_or(first).parse().ok()?;
        Some(scope.mesh_patterns(&local).ok()?.iter().map(Pattern::to_string).collect())
    }

    /// Marks the patterns that match topics which are not imported as internal. A named subscription gets their imported
    /// parts as further patterns.
    pub(crate) fn mark(&self, realm: &Realm, definition: &mut wire::DurableDefinition) {
        if !definition.is_proxy() {
            definition.patterns = chosen_patterns(definition);
            let chosen: Vec<Pattern> = definition.patterns.iter().filter_map(|it| it.parse().ok()).collect();
            let parts =
                self.0.iter().flat_map(|scope| chosen.iter().flat_map(|it| scope.inbound_parts(realm, it)));
            definition
                .patterns
                .extend(parts.filter(|part| !chosen.contains(part)).map(|part| part.to_string()));
        }
        definition.internal_patterns.clear();
        let Some(scope) = &self.0 else { return };
        let is_internal = |text: &&String| {
            text.parse().is_ok_and(|pattern| !scope.inbound_parts(realm, &pattern).contains(&pattern))
        };
        let all = definition.patterns.iter().chain(definition.groups.iter().map(|group| &group.pattern));
        let internal: BTreeSet<&String> = all.filter(is_internal).collect();
        definition.internal_patterns = internal.into_iter().cloned().collect();
    }
}

/// Returns a subscription's patterns without the imported parts of its internal ones.
pub(crate) fn chosen_patterns(definition: &wire::DurableDefinition) -> Vec<String> {
    let internal = &definition.internal_patterns;
    let is_part = |pattern: &String| {
        internal
            .iter()
            .any(|whole| intersection(pattern, whole).is_some_and(|common| common.contains(pattern)))
    };
    definition
        .patterns
        .iter()
        .filter(|pattern| internal.contains(pattern) || !is_part(pattern))
        .cloned()
        .collect()
}
