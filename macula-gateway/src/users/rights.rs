//! Per-user authorization. Decisions are cached until the policy changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::gateway::SESSIONS_PROCEDURE;
use macula::{Node, Realm};
use macula_proto::{Events, report};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Forbidden;
use crate::metrics::Metrics;

/// Size at which the cache is cleared, since a client can request any number of names.
const DECISIONS_MAX: usize = 4_096;

/// Minimum interval between log lines about a user's denials.
const PERIOD: Duration = Duration::from_secs(60);

/// The rights of one user, shared by all of its clients.
pub(crate) struct Rights {
    node: Node,
    realm: Realm,
    principal: Principal,
    user: Arc<str>,
    cache: Mutex<DecisionCache>,
    refused: Mutex<Refused>,
    /// Destinations for counting and reporting denials.
    reporting: Option<(Arc<Metrics>, Events)>,
}

/// Cached decisions of one policy.
#[derive(Default)]
struct DecisionCache {
    /// The policy generation that made them.
    generation: u64,
    decisions: HashMap<Box<str>, Decisions>,
}

/// The decisions for one name, as bit sets indexed by [`Right`].
#[derive(Clone, Copy, Default)]
struct Decisions {
    decided: u16,
    allowed: u16,
}

/// State for rate-limiting the log of denials.
#[derive(Default)]
struct Refused {
    logged: Option<Instant>,
    further: u64,
}

impl Rights {
    /// Creates the rights of `user`, without reporting denials.
    pub(crate) fn new(node: &Node, user: &str) -> Self {
        let node = node.clone();
        let realm = node.realm();
        let principal = Principal::User(user.into());
        Self {
            node,
            realm,
            principal,
            user: user.into(),
            cache: Mutex::default(),
            refused: Mutex::default(),
            reporting: None,
        }
    }

    /// Enables counting and logging of denials.
    pub(super) fn with_reporting(self, metrics: Arc<Metrics>, events: Events) -> Self {
        Self { reporting: Some((metrics, events)), ..self }
    }

    /// Returns the user name without the policy's `user:` prefix.
    pub(crate) fn user(&self) -> &Arc<str> {
        &self.user
    }

    /// Checks that the user holds `right` for a name, or for every name that a pattern matches.
    pub(crate) fn check(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        if self.allows(right, name) {
            return Ok(());
        }
        self.note(right, name);
        Err(Forbidden { user: self.user.clone(), right, name: name.into(), revocation: None })
    }

    /// Like [`check`](Self::check), but does not count or log a denial.
    pub(crate) fn allows(&self, right: Right, name: &str) -> bool {
        let generation = self.node.operator().policy_generation();
        let is_internal = matches!(right, Right::Call | Right::Register) && name == SESSIONS_PROCEDURE;
        // Generation 0 means that there has never been a policy.
        !is_internal && (generation == 0 || self.decide(generation, right, name))
    }

    fn decide(&self, generation: u64, right: Right, name: &str) -> bool {
        let mut cache = self.cache.lock();
        if cache.generation != generation {
            *cache = DecisionCache { generation, decisions: HashMap::new() };
        }
        let bit = 1 << right as u8;
        let mut decisions = cache.decisions.get(name).copied().unwrap_or_default();
        if decisions.decided & bit == 0 {
            decisions.decided |= bit;
            if self.node.operator().allows(&self.principal, &self.realm, right, name) {
                decisions.allowed |= bit;
            }
            if cache.decisions.len() >= DECISIONS_MAX {
                cache.decisions.clear();
            }
            cache.decisions.insert(name.into(), decisions);
        }
        decisions.allowed & bit != 0
    }

    /// Counts a denial, and logs it unless one was logged within [`PERIOD`].
    fn note(&self, right: Right, name: &str) {
        let Some((metrics, events)) = &self.reporting else { return };
        metrics.note_forbidden();
        let mut refused = self.refused.lock();
        if refused.logged.is_some_and(|logged| logged.elapsed() < PERIOD) {
            refused.further += 1;
            return;
        }
        let further = std::mem::take(&mut refused.further);
        refused.logged = Some(Instant::now());
        drop(refused);
        let user = self.user.escape_debug();
        let name = name.escape_debug();
        report!(
            events,
            Warn,
            "client_forbidden",
            "the policy denied a client's request",
            user = user,
            right = right.key(),
            name = name,
            others_since_last = further
        );
    }
}

#[cfg(test)]
mod tests {
    use macula::authorization::Policy;

    use super::*;

    #[tokio::test]
    async fn decisions_are_cached_until_policy_changes() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let rights = Rights::new(&node, "anna");
        let may = |right, name| rights.check(right, name).is_ok();
        assert!(may(Right::Publish, "home.door"), "there is no policy");
        assert!(!may(Right::Call, SESSIONS_PROCEDURE), "clients must not reach other clients' sessions");
        let policy = |text| Some(Policy::parse("test", text).unwrap());
        node.operator().set_policy(policy("[user.anna]\npublish = [\"home.#\"]\nsubscribe = [\"home.*\"]\n"));
        for _ in 0..2 {
            assert!(may(Right::Publish, "home.door") && may(Right::Subscribe, "home.*"));
            assert!(!may(Right::Subscribe, "home.#") && !may(Right::Call, "home.door"));
        }
        node.operator().set_policy(policy("[user.anna]\ncall = [\"home.#\"]\n"));
        assert!(!may(Right::Publish, "home.door") && may(Right::Call, "home.door"));
        let forbidden = rights.check(Right::Publish, "home.door").unwrap_err().to_string();
        assert_eq!(forbidden, "the policy does not allow the user `anna` to publish `home.door`");
        node.shutdown().await;
    }
}
