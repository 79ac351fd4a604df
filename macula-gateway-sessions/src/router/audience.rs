//! Matches topics to the sessions that subscribe to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use macula::Name;
use macula::pubsub::{Pattern, Trie};

use super::Subscriber;
use super::subscriber::Recipient;
use crate::delivery::{SessionId, Subscription};

/// Maximum number of topics whose recipients are cached.
const TOPICS_MAX: usize = 10_000;

/// The escaped form of `$`; see docs/reference/mqtt.md.
const DOLLAR: &str = "-_24";

/// The subscriptions of all sessions.
#[derive(Default)]
pub(super) struct Audiences {
    trie: Trie<SessionId, (Arc<dyn Subscriber>, Arc<Subscription>)>,
    /// Recipients by topic, cleared whenever a subscription changes.
    known: HashMap<Name, Arc<[Recipient]>>,
}

impl Audiences {
    pub(super) fn add(&mut self, session: &Arc<dyn Subscriber>, subscription: &Arc<Subscription>) {
        self.trie.insert(&subscription.pattern, session.id(), (session.clone(), subscription.clone()));
        self.known.clear();
    }

    pub(super) fn remove(&mut self, session: SessionId, pattern: &Pattern) {
        self.trie.remove(pattern, &session);
        self.known.clear();
    }

    /// Returns the subscribed patterns that match `topic`.
    pub(super) fn patterns(&self, topic: &Name) -> BTreeSet<Pattern> {
        let mut patterns = BTreeSet::new();
        self.trie.matching(topic, |_, (_, subscription)| _ = patterns.insert(subscription.pattern.clone()));
        patterns.retain(|pattern| !is_hidden(topic, pattern));
        patterns
    }

    /// Returns the recipients of `topic`, with each session listed once.
    pub(super) fn of(&mut self, topic: &Name) -> Arc<[Recipient]> {
        if let Some(known) = self.known.get(topic) {
            return known.clone();
        }
        let mut recipients: BTreeMap<SessionId, Recipient> = BTreeMap::new();
        self.trie.matching(topic, |id, (session, subscription)| {
            if is_hidden(topic, &subscription.pattern) {
                return;
            }
            match recipients.get_mut(id) {
                Some(recipient) => recipient.add(subscription),
                None => _ = recipients.insert(*id, Recipient::new(session.clone(), subscription)),
            }
        });
        let recipients: Arc<[Recipient]> = recipients.into_values().collect();
        if self.known.len() >= TOPICS_MAX {
            self.known.clear();
        }
        self.known.insert(topic.clone(), recipients.clone());
        recipients
    }
}

/// Returns whether `topic` starts with `$` and `pattern` with a wildcard, in which case they must not match
/// (MQTT 5, section 4.7.2).
pub(super) fn is_hidden(topic: &Name, pattern: &Pattern) -> bool {
    topic.as_str().starts_with(DOLLAR) && pattern.as_str().starts_with(['*', '#'])
}
