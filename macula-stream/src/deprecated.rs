//! The former names of methods.

use macula_proto::Realm;
use macula_pubsub::{Group, LiveCopy, Pattern};
use macula_transport::Transport;

use crate::{Durable, DurableError, DurableSubscription};

impl<T: Transport> Durable<T> {
    #[deprecated(since = "0.4.0", note = "has no effect: pass `outbox` to `PubSub::set_outbox`")]
    #[doc(hidden)]
    pub fn live_copy_observer(&self) -> impl Fn(LiveCopy<'_>) + Send + Sync + use<T> {
        |_| {}
    }

    #[deprecated(since = "0.2.0", note = "renamed to `set_proxy_patterns`")]
    #[doc(hidden)]
    pub async fn set_gateway_patterns(
        &self,
        realm: &Realm,
        patterns: &[Pattern],
    ) -> Result<(), DurableError> {
        self.set_proxy_patterns(realm, patterns).await
    }

    #[deprecated(since = "0.2.0", note = "renamed to `set_proxy_groups`")]
    #[doc(hidden)]
    pub async fn set_gateway_groups(
        &self,
        realm: &Realm,
        groups: &[(Group, Pattern)],
    ) -> Result<(), DurableError> {
        self.set_proxy_groups(realm, groups).await
    }

    #[deprecated(since = "0.2.0", note = "renamed to `set_proxy_restored`")]
    #[doc(hidden)]
    pub fn set_gateway_restored(&self) {
        self.set_proxy_restored();
    }

    #[deprecated(since = "0.2.0", note = "renamed to `attach_proxy`")]
    #[doc(hidden)]
    pub fn attach_gateway(&self, realm: &Realm) -> Option<DurableSubscription> {
        self.attach_proxy(realm)
    }
}
