//! Subscriptions to patterns of which this node may read only some topics.
//!
//! Publishers check each topic before they send it to such a subscriber, and
//! [`TopicCheck`](crate::deliver::coverage::TopicCheck) does the same for local messages and retained values.

use macula_dht::Directory;
use macula_proto::Realm;
use macula_transport::Transport;

use super::coverage::Coverage;
use crate::{Pattern, PubSub, SubscribeError, SubscribeOptions, Subscription};

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Like [`subscribe`](Self::subscribe), but also accepts a pattern that the gate [allows in
    /// part](macula_proto::Gate::allows_part). The subscription then receives only the allowed topics.
    ///
    /// On a node with a [scope](crate::Scope), this does not wait for a slow uplink. The nodes outside the scope then learn
    /// of the subscription later.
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
