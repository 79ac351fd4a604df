//! Loads the payloads of large retained values.

use std::sync::Arc;
use std::time::Duration;

use macula_dht::{Directory, DirectoryError};
use macula_proto::{Action, Name, Realm};
use macula_transport::Transport;
use tokio::time::timeout;

use super::Retainer;
use super::digest::LargeValue;
use super::large::DeferredValue;
use super::values::Values;
use crate::deliver::local::Subscriber;
use crate::message::Content;
use crate::pubsub::PubSub;
use crate::{Message, Pattern, RetainError, STORED_PAYLOAD_BYTES_MAX};

/// Maximum number of times that a lookup follows a value which is replaced while it is being loaded.
const REPLACEMENTS_MAX: usize = 4;

/// Time after which a node with a scope defers a value, whose payload may still be crossing the uplink.
const LOCAL_LOAD_TIMEOUT: Duration = Duration::from_millis(100);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Checks that a payload of `bytes` is not too large for the store, or for the space left in it.
    ///
    /// # Errors
    /// [`RetainError::TooLarge`] or [`RetainError::Refused`].
    pub fn check_retained_size(&self, realm: &Realm, topic: &Name, bytes: usize) -> Result<(), RetainError> {
        if bytes <= STORED_PAYLOAD_BYTES_MAX {
            return Ok(());
        }
        let shared = self.inner.core.shared.get().filter(|shared| shared.values.stores_large_payloads());
        let shared = shared.ok_or(RetainError::TooLarge(bytes))?;
        shared.values.check_room(shared.store_of(realm, topic), topic, bytes).map_err(RetainError::Refused)
    }

    /// Loads a deferred value. Returns `None` if it has since been replaced or cleared, or has expired. A
    /// replacement reaches the feed as a live message.
    ///
    /// # Errors
    /// [`DirectoryError::Unreachable`] if no reachable node has the payload.
    pub async fn load_retained(&self, deferred: &DeferredValue) -> Result<Option<Message>, DirectoryError> {
        Ok(self.inner.retainer.load_large(&deferred.value).await?.map(|content| deferred.message(content)))
    }
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Loads the large values of a lookup, until their total size has reached `bytes_max`.
    pub(super) async fn load_up_to(&self, values: &mut Values, bytes_max: usize) {
        if values.large.is_empty() {
            return;
        }
        let mut bytes = 0;
        for value in std::mem::take(&mut values.large) {
            if bytes >= bytes_max {
                values.large.push(value);
                continue;
            }
            bytes += value.bytes;
            let may_defer = bytes_max < usize::MAX && self.core.scope().is_some();
            match timeout(
                if may_defer { LOCAL_LOAD_TIMEOUT } else { Duration::MAX },
                self.load_latest(value.clone()),
            )
            .await
            {
                Ok(Ok(content)) => values.contents.extend(content),
                Ok(Err(_)) => values.failed += 1,
                Err(_) => {
                    values.large.push(value);
                    bytes = bytes_max;
                }
            }
        }
        values.contents.sort_unstable_by(|one, other| one.topic.cmp(&other.topic));
    }

    /// Passes deferred values to a subscriber, each when it has received the previous one.
    pub(super) async fn deliver_deferred(
        self: Arc<Self>,
        subscriber: Arc<Subscriber>,
        values: Vec<Arc<LargeValue>>,
    ) {
        for value in values {
            let is_open = subscriber.mailbox.wait_for_retained_room().await;
            let action = Action::Subscribe(subscriber.want.pattern.as_str());
            if !is_open || self.core.check(&subscriber.realm, action).is_err() {
                break;
            }
            match self.load_large(&value).await {
                Ok(content) => _ = subscriber.put_retained(content.as_slice()),
                Err(_) => subscriber.mailbox.count_lost(),
            }
        }
        subscriber.mailbox.end_deferral();
    }

    /// Loads a value, or its successor if it has just been replaced.
    async fn load_latest(&self, mut value: Arc<LargeValue>) -> Result<Option<Content>, DirectoryError> {
        let Some(shared) = self.core.shared.get() else { return Ok(None) };
        let realm = value.content.realm.clone();
        let topic = value.content.topic.clone();
        for _ in 0..=REPLACEMENTS_MAX {
            if let Some(content) = self.load_large(&value).await? {
                return Ok(Some(content));
            }
            let found = shared.read(&realm, &Pattern::from(&topic), true).await.values;
            let Some((_, claim)) = self.open_values(shared, &realm, found).await.pop() else {
                return Ok(None);
            };
            match claim.large {
                Some(successor) => value = successor,
                None => return Ok(claim.value),
            }
        }
        Err(self.unavailable(&topic))
    }

    /// Loads a value. Returns `None` if it is no longer current.
    async fn load_large(&self, value: &LargeValue) -> Result<Option<Content>, DirectoryError> {
        let Some(shared) = self.core.shared.get() else { return Ok(None) };
        if value.until.is_some_and(|until| until <= self.time()) {
            return Ok(None);
        }
        let Content { realm, topic, .. } = &value.content;
        if let Some(bytes) =
            shared.values.large_payload(shared.store_of(realm, topic), topic, value.stored.clone()).await
        {
            let mut content = value.content.clone();
            content.payload.bytes = bytes;
            return Ok(Some(content));
        }
        let current = shared.read(realm, &Pattern::from(topic), true).await.values;
        let is_replaced = current.iter().any(|found| found.bytes != value.stored);
        if is_replaced { Ok(None) } else { Err(self.unavailable(topic)) }
    }

    fn unavailable(&self, topic: &Name) -> DirectoryError {
        self.core.metrics.retained_failures.inc();
        tracing::warn!(%topic, "no reachable node has the payload of a large retained value");
        DirectoryError::Unreachable { asked: 1, waited: self.core.config.lookup_timeout }
    }
}
