//! Authorization of users and their clients. Decisions are cached until the policy changes.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::gateway::INTERNAL_PROCEDURE_PREFIX;
use macula::plugin::OBJECT_PREFIX;
use macula::{Name, Node, Realm};
use macula_proto::spelling::readable;
use macula_proto::{Events, report};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Forbidden;
use crate::metrics::Metrics;
use crate::namespace::Namespace;

/// Size at which the cache is cleared, since a client can request any number of names.
const DECISIONS_MAX: usize = 4_096;

/// Minimum interval between log lines about a user's denials.
const PERIOD: Duration = Duration::from_secs(60);

/// The rights of a client or its session.
pub struct Rights {
    shared: Arc<UserRights>,
    /// Set for MQTT clients.
    client: Option<ClientId>,
}

/// An MQTT client identifier.
struct ClientId {
    id: Arc<str>,
    /// A unique number that stands for `id` in the cache, since an identifier can have 64 KiB.
    number: u64,
}

/// The state that all clients of one user share.
pub(super) struct UserRights {
    node: Node,
    realm: Realm,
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
    /// Whether the policy has `{client}`, so that clients cannot share decisions.
    is_per_client: bool,
    /// Decisions by name, followed by the client's number (or 0) if they are per client.
    decisions: HashMap<Box<str>, Decisions>,
    /// Buffer for a key of `decisions`.
    key: String,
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
    pub fn new(node: &Node, user: &str) -> Self {
        Self::of(Arc::new(UserRights::new(node, user)))
    }

    pub(super) const fn of(shared: Arc<UserRights>) -> Self {
        Self { shared, client: None }
    }

    /// Makes these the rights of the MQTT client `id`. An empty `id` stands for a client of another protocol.
    pub fn with_client(self, id: &str) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let client =
            (!id.is_empty()).then(|| ClientId { id: id.into(), number: NEXT_NUMBER.fetch_add(1, Relaxed) });
        Self { client, ..self }
    }

    /// Returns the user name without the policy's `user:` prefix.
    pub fn user(&self) -> &Arc<str> {
        &self.shared.user
    }

    /// Returns the MQTT client identifier, which is empty for other protocols.
    pub fn client_id(&self) -> Arc<str> {
        self.client.as_ref().map_or_else(Arc::default, |client| client.id.clone())
    }

    /// Checks that the user holds `right` for a name, or for every name that a pattern matches.
    pub fn check(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        if self.allows(right, name) {
            return Ok(());
        }
        self.shared.note(right, name);
        Err(Forbidden { user: self.user().clone(), right, name: name.into(), revocation: None })
    }

    /// Checks that the client may subscribe to `pattern`, for which a part suffices if [`is_filtered`](Self::is_filtered).
    pub fn check_subscription(&self, pattern: &str) -> Result<(), Forbidden> {
        if self.allows(Right::Subscribe, pattern)
            || (self.is_filtered() && !self.readable_parts(pattern).is_empty())
        {
            return Ok(());
        }
        self.check(Right::Subscribe, pattern)
    }

    /// Returns whether a partly allowed subscription is granted, and its messages are filtered.
    pub fn is_filtered(&self) -> bool {
        self.client.is_some() && self.shared.node.operator().config().gateway.filter_subscriptions
    }

    /// Returns the [allowed parts](macula::Operator::allowed_parts) of a subscription's pattern.
    pub fn readable_parts(&self, pattern: &str) -> Vec<String> {
        self.allowed_parts(Right::Subscribe, pattern)
    }

    /// Like [`readable_parts`](Self::readable_parts), for any right.
    pub fn allowed_parts(&self, right: Right, pattern: &str) -> Vec<String> {
        let principal = self.shared.principal(self.client.as_ref());
        self.shared.node.operator().allowed_parts(&principal, &self.shared.realm, right, pattern)
    }

    /// Returns whether the policy lets both the user and this node read a message that was queued earlier.
    pub fn may_deliver(&self, topic: &Name) -> bool {
        let UserRights { node, realm, .. } = &*self.shared;
        let me = Principal::Node(node.node_id());
        self.allows(Right::Subscribe, topic.as_str())
            && node.operator().allows(&me, realm, Right::Subscribe, Namespace::of(node).key(topic).as_str())
    }

    /// Like [`check`](Self::check), but does not count or log a denial.
    pub fn allows(&self, right: Right, name: &str) -> bool {
        let generation = self.shared.node.operator().policy_generation();
        let is_internal = match right {
            Right::Call | Right::Register => name.starts_with(INTERNAL_PROCEDURE_PREFIX),
            Right::State | Right::Log | Right::Lock | Right::Elect => name.starts_with(OBJECT_PREFIX),
            _ => false,
        };
        // Generation 0 means that there has never been a policy.
        if is_internal || generation == 0 {
            return !is_internal;
        }
        let filter = self.client.as_ref().and_then(|_| without_dollar_topics(name));
        self.shared.decide(generation, self.client.as_ref(), right, filter.as_deref().unwrap_or(name))
    }
}

/// Rewrites an MQTT filter's leading wildcard as the policy's `+`, since neither matches a `$` topic. Returns `None` if
/// there is no such wildcard.
fn without_dollar_topics(pattern: &str) -> Option<String> {
    if pattern == "#" { Some("+.#".into()) } else { pattern.strip_prefix('*').map(|rest| format!("+{rest}")) }
}

impl UserRights {
    pub(super) fn new(node: &Node, user: &str) -> Self {
        Self {
            node: node.clone(),
            realm: node.realm(),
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

    fn principal(&self, client: Option<&ClientId>) -> Principal {
        let user = self.user.to_string();
        match client {
            Some(client) => Principal::Client { user, id: client.id.to_string() },
            None => Principal::User(user),
        }
    }

    fn decide(&self, generation: u64, client: Option<&ClientId>, right: Right, name: &str) -> bool {
        let operator = self.node.operator();
        let mut cache = self.cache.lock();
        if cache.generation != generation {
            let is_per_client = operator.policy().policy.is_some_and(|policy| policy.uses_client());
            *cache = DecisionCache { generation, is_per_client, ..DecisionCache::default() };
        }
        let cache = &mut *cache;
        // A shared decision is made without the id, so it stays safe even if the policy has just been replaced.
        let client = client.filter(|_| cache.is_per_client);
        let key = if cache.is_per_client {
            cache.key.clear();
            // Writing to a string cannot fail.
            let _ = write!(cache.key, "{name} {}", client.map_or(0, |client| client.number));
            cache.key.as_str()
        } else {
            name
        };
        let bit = 1 << right as u8;
        let mut decisions = cache.decisions.get(key).copied().unwrap_or_default();
        if decisions.decided & bit == 0 {
            decisions.decided |= bit;
            if operator.allows(&self.principal(client), &self.realm, right, name) {
                decisions.allowed |= bit;
            }
            if cache.decisions.len() >= DECISIONS_MAX {
                cache.decisions.clear();
            }
            cache.decisions.insert(key.into(), decisions);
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
        let name = readable(name);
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
        assert!(
            !may(Right::Call, macula::gateway::SESSIONS_PROCEDURE),
            "clients must not reach other clients' sessions"
        );
        assert!(!may(Right::State, "-_24plugins.catalog"), "it holds the plugins' settings");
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

    #[tokio::test]
    async fn an_mqtt_wildcard_needs_no_right_to_dollar_topics() {
        let policy = Policy::parse("test", "[user.anna]\nsubscribe = [\"+/#\"]\n").unwrap();
        let node = Node::builder().listen("127.0.0.1:0").policy(policy).start().await.unwrap();
        let [mqtt, http] = ["lamp", ""].map(|id| Rights::new(&node, "anna").with_client(id));
        for pattern in ["#", "*", "*.door"] {
            assert!(mqtt.allows(Right::Subscribe, pattern), "{pattern}");
            assert!(!http.allows(Right::Subscribe, pattern), "{pattern}");
        }
        assert!(mqtt.check_subscription("-_24other.#").is_err());
        assert_eq!(mqtt.readable_parts("*.door"), ["*.door"]);
        node.shutdown().await;
    }

    #[tokio::test]
    async fn clients_of_one_user_do_not_share_decisions_that_depend_on_their_id() {
        let policy = Policy::parse("test", "[user.house]\npublish = [\"tele.{client}\"]\n").unwrap();
        let node = Node::builder().listen("127.0.0.1:0").policy(policy).start().await.unwrap();
        let shared = Arc::new(UserRights::new(&node, "house"));
        let [lamp, plug, http] = ["lamp", "plug", ""].map(|id| Rights::of(shared.clone()).with_client(id));
        for _ in 0..2 {
            assert!(lamp.allows(Right::Publish, "tele.lamp") && plug.allows(Right::Publish, "tele.plug"));
            assert!(!plug.allows(Right::Publish, "tele.lamp") && !http.allows(Right::Publish, "tele.lamp"));
        }
        node.shutdown().await;
    }
}
