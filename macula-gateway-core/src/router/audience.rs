//! Matches topics to the sessions that subscribe to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use macula::pubsub::{Pattern, Trie};
use macula::{Message, Name};
use macula_mqtt::QoS;

use super::Subscriber;
use crate::delivery::{Incoming, SessionId, Subscription};
use crate::message::{Routed, has_retain_flag};

/// Maximum number of topics whose recipients are cached.
const TOPICS_MAX: usize = 10_000;

/// The escaped form of `$`; see docs/MQTT.md.
const DOLLAR: &str = "-_24";

/// The subscriptions of all sessions.
#[derive(Default)]
pub(super) struct Audiences {
    trie: Trie<SessionId, (Arc<dyn Subscriber>, Arc<Subscription>)>,
    /// Recipients by topic, cleared whenever a subscription changes.
    known: HashMap<Name, Arc<[Recipient]>>,
}

/// A session that receives a topic, with the merged options of its matching subscriptions.
#[derive(Clone)]
pub struct Recipient {
    pub session: Arc<dyn Subscriber>,
    /// Whether the session's own messages are skipped.
    pub no_local: bool,
    quality: QoS,
    raises_quality: bool,
    keeps_retain_flag: bool,
    identifiers: Arc<[u32]>,
}

impl Audiences {
    pub(super) fn add(&mut self, session: &Arc<dyn Subscriber>, wanted: &Arc<Subscription>) {
        self.trie.insert(&wanted.pattern, session.id(), (session.clone(), wanted.clone()));
        self.known.clear();
    }

    pub(super) fn remove(&mut self, session: SessionId, pattern: &Pattern) {
        self.trie.remove(pattern, &session);
        self.known.clear();
    }

    /// Returns the subscribed patterns that match `topic`.
    pub(super) fn patterns(&self, topic: &Name) -> BTreeSet<Pattern> {
        let mut patterns = BTreeSet::new();
        self.trie.matching(topic, |_, (_, wanted)| _ = patterns.insert(wanted.pattern.clone()));
        patterns.retain(|pattern| !is_hidden(topic, pattern));
        patterns
    }

    /// Returns the recipients of `topic`, with each session listed once.
    pub(super) fn of(&mut self, topic: &Name) -> Arc<[Recipient]> {
        if let Some(known) = self.known.get(topic) {
            return known.clone();
        }
        let mut recipients: BTreeMap<SessionId, Recipient> = BTreeMap::new();
        self.trie.matching(topic, |id, (session, wanted)| {
            if is_hidden(topic, &wanted.pattern) {
                return;
            }
            match recipients.get_mut(id) {
                Some(recipient) => recipient.add(wanted),
                None => _ = recipients.insert(*id, Recipient::new(session.clone(), wanted)),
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

impl Recipient {
    pub(super) fn new(session: Arc<dyn Subscriber>, wanted: &Subscription) -> Self {
        Self {
            session,
            no_local: wanted.no_local,
            quality: wanted.quality,
            raises_quality: wanted.raises_quality,
            keeps_retain_flag: wanted.keeps_retain_flag,
            identifiers: wanted.identifier.into_iter().collect(),
        }
    }

    /// Merges in another matching subscription of the same session.
    fn add(&mut self, wanted: &Subscription) {
        self.no_local &= wanted.no_local;
        self.quality = self.quality.max(wanted.quality);
        self.raises_quality |= wanted.raises_quality;
        self.keeps_retain_flag |= wanted.keeps_retain_flag;
        let mut identifiers: Vec<u32> = self.identifiers.iter().copied().chain(wanted.identifier).collect();
        identifiers.sort_unstable();
        self.identifiers = identifiers.into();
    }

    /// Returns the QoS at which this session receives a message published at `published`.
    pub(super) fn quality_of(&self, published: QoS) -> QoS {
        if self.raises_quality { self.quality } else { self.quality.min(published) }
    }

    /// Returns whether the session receives the topic at QoS 1 or 2.
    pub(crate) fn is_reliable(&self) -> bool {
        self.quality > QoS::AtMostOnce
    }

    /// Returns whether the session must get the topic's messages from the gateway's durable subscription.
    pub(super) fn is_durable(&self) -> bool {
        self.is_reliable() && self.session.is_persistent()
    }

    pub(super) fn identifiers(&self) -> Arc<[u32]> {
        self.identifiers.clone()
    }

    /// Prepares an empty message that stands in for a missed clearing message.
    pub(super) fn clearing(&self, message: &Arc<Routed>) -> Incoming {
        Incoming {
            message: message.clone(),
            quality: QoS::AtMostOnce,
            retain: self.keeps_retain_flag,
            identifiers: self.identifiers.clone(),
        }
    }

    /// Prepares a message for this session's queue.
    pub(super) fn incoming(&self, message: &Arc<Routed>, published: QoS, of: &Message) -> Incoming {
        Incoming {
            message: message.clone(),
            quality: self.quality_of(published),
            retain: self.keeps_retain_flag && has_retain_flag(of),
            identifiers: self.identifiers.clone(),
        }
    }
}
