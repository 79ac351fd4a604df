//! Applies a user's rights to the subscriptions of one session.

use std::sync::Arc;

use macula::Name;
use macula::authorization::Right;
use macula::pubsub::Pattern;
use macula_gateway_clients::users::Rights;

/// A session's rights, and the result of checking its subscriptions against them.
pub(super) struct Permissions {
    pub(super) rights: Arc<Rights>,
    /// The policy generation that the subscriptions and queue were last checked against, or 0 if unchecked.
    generation: u64,
    is_parked: bool,
    /// Whether any subscription has been allowed only in part, so that messages are checked before they are queued.
    is_filtered: bool,
}

impl Permissions {
    pub(super) const fn new(rights: Arc<Rights>) -> Self {
        Self { rights, generation: 0, is_parked: false, is_filtered: false }
    }

    /// Adopts the rights of a new connection, against which nothing has been checked yet.
    pub(super) fn replace(&mut self, rights: Arc<Rights>) {
        self.rights = rights;
        self.generation = 0;
    }

    /// Records that the caller removes all that this generation of the policy forbids.
    pub(super) const fn check_against(&mut self, generation: u64) {
        self.generation = generation;
        self.is_parked = false;
    }

    pub(super) const fn is_checked_against(&self, generation: u64) -> bool {
        self.generation == generation
    }

    /// Starts filtering the session's messages unless the policy allows all of `pattern`.
    pub(super) fn filter_unless_allowed(&mut self, pattern: &Pattern) {
        self.is_filtered |= !self.rights.allows(Right::Subscribe, pattern.as_str());
    }

    pub(super) fn may_read(&self, topic: &Name) -> bool {
        !self.is_filtered || self.rights.allows(Right::Subscribe, topic.as_str())
    }

    /// Checks the subscriptions of an offline client, which keeps its messages until it connects.
    pub(super) fn park_if_forbidden<'a>(&mut self, patterns: impl Iterator<Item = &'a Pattern>) {
        let rights = &self.rights;
        self.is_parked = false;
        for pattern in patterns.filter(|pattern| !rights.allows(Right::Subscribe, pattern.as_str())) {
            self.is_filtered = true;
            self.is_parked |= !rights.is_filtered() || rights.readable_parts(pattern.as_str()).is_empty();
        }
    }

    /// Returns whether the policy forbids a subscription of the offline client.
    pub(super) const fn is_parked(&self) -> bool {
        self.is_parked
    }
}
