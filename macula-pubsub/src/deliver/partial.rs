//! Subscriptions to patterns of which this node may read only some topics.
//!
//! Publishers check each topic before they send it to such a subscriber, and [`TopicCheck`] does the same for local
//! messages and retained values.

use std::fmt;
use std::sync::Arc;

use macula_dht::Directory;
use macula_proto::{Access, Action, Forbidden, Gate, Name, NodeId, Realm};
use macula_transport::Transport;

use crate::pubsub::Inner;
use crate::{Pattern, PubSub, SubscribeError, SubscribeOptions, Subscription};

/// How much of a pattern the gate has to allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    Whole,
    /// At least one topic. The others are filtered out.
    Part,
}

/// The gate's decisions about the individual topics of this node's subscription.
pub(crate) struct TopicCheck {
    gate: Arc<dyn Gate>,
    me: NodeId,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Like [`subscribe`](Self::subscribe), but also accepts a pattern that the gate [allows in
    /// part](Gate::allows_part). The subscription then receives only the allowed topics.
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe).
    pub async fn subscribe_partly(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.subscribe_from(realm, pattern, options, None, false, Coverage::Part).await
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Checks that this node may subscribe to `pattern`, and returns how much of it is allowed.
    pub(crate) fn check_subscription(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        required: Coverage,
    ) -> Result<Coverage, Forbidden> {
        match self.check(realm, Action::Subscribe(pattern.as_str())) {
            Ok(()) => Ok(Coverage::Whole),
            Err(_) if required == Coverage::Part && self.topic_check().allows(realm, pattern, None) => {
                Ok(Coverage::Part)
            }
            Err(forbidden) => Err(forbidden),
        }
    }

    pub(crate) fn topic_check(&self) -> TopicCheck {
        TopicCheck { gate: self.gate.clone(), me: self.me }
    }
}

impl TopicCheck {
    /// Returns whether a subscription to `pattern` may receive `topic`, or any topic if that is `None`.
    pub(crate) fn allows(&self, realm: &Realm, pattern: &Pattern, topic: Option<&Name>) -> bool {
        let action = Action::Subscribe(pattern.as_str());
        self.gate.allows_part(Access { peer: self.me, realm, action }, topic)
    }
}

impl fmt::Debug for TopicCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicCheck").finish_non_exhaustive()
    }
}
