//! Checks and publishes the messages of clients.

use futures_util::future::OptionFuture;
use macula::authorization::Right;
use macula::pubsub::{PublishError, RetainError};
use macula::state::VALUE_BYTES_MAX;
use macula::{Error, Node};
use macula_mqtt::QoS;
use tokio::task::unconstrained;

use super::{Hub, Service};
use crate::client::Client;
use crate::publish::{Outgoing, PublishFailure, Reached, publish};
use crate::state_usage::{OVERHEAD_BYTES, StateReservation, StateUsage};

impl Service for StateUsage {}

impl Hub {
    /// Publishes a client's message.
    pub async fn publish(&self, client: &Client, message: Outgoing) -> Result<Reached, PublishFailure> {
        admit(&self.node, client, &message).await.inspect_err(|_| client.count_refusal())?;
        let _reservation = self.reserve_retained(client, &message).inspect_err(|_| client.count_refusal())?;
        publish(&self.node, client.rights(), message, None).await.inspect_err(|_| client.count_refusal())
    }

    /// Like [`publish`](Self::publish), but does not wait for unreachable nodes.
    pub async fn publish_local_first(
        &self,
        client: &Client,
        message: Outgoing,
    ) -> Result<Reached, PublishFailure> {
        admit(&self.node, client, &message).await.inspect_err(|_| client.count_refusal())?;
        let _reservation = self.reserve_retained(client, &message).inspect_err(|_| client.count_refusal())?;
        let store = self.sessions.host().store().filter(|_| message.qos != QoS::AtMostOnce);
        let _publishing = store.map(|store| store.publishing(&client.pace));
        self.sessions.host().publish(client.rights(), message).await.inspect_err(|_| client.count_refusal())
    }

    /// Charges the user for a retained value that adds to the mesh's state. Boxed, since few messages do.
    fn reserve_retained(
        &self,
        client: &Client,
        message: &Outgoing,
    ) -> Result<Option<Box<StateReservation<'_>>>, PublishFailure> {
        if !message.retain || message.payload.bytes.is_empty() {
            return Ok(None);
        }
        let topic = self.namespace.key(&message.topic);
        if self.node.operator().scope().is_some_and(|scope| !scope.may_leave(&self.node.realm(), &topic)) {
            return Ok(None);
        }
        // A larger payload is stored on disk.
        let payload =
            Some(message.payload.bytes.len()).filter(|bytes| *bytes <= VALUE_BYTES_MAX).unwrap_or(0);
        let headers: usize =
            message.payload.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let usage = self.service::<StateUsage>();
        if usage.size(&topic) > (payload + headers) as u64 {
            return Ok(None);
        }
        let bytes = (OVERHEAD_BYTES + 3 * topic.as_str().len() + payload + headers) as u64;
        usage.refresh(&self.quotas.state_bytes, client.user(), bytes);
        match usage.reserve(&self.quotas.state_bytes, client.user(), topic.into_owned(), bytes) {
            Ok(reservation) => Ok(Some(Box::new(reservation))),
            Err(exceeded) => Err(Error::Retain(RetainError::Refused(exceeded.to_string())).into()),
        }
    }
}

/// Checks a message against its client's access and the plugins. Messages pass in the order of their first poll.
async fn admit(node: &Node, client: &Client, message: &Outgoing) -> Result<(), PublishFailure> {
    client.count_in(message.payload.bytes.len());
    client.check_access(Right::Publish, message.topic.as_str())?;
    let validation = message.validation(node, client.rights());
    if validation.is_none() && client.validating.try_lock().is_ok() {
        return Ok(());
    }
    // Plugins must not spend their time and memory on a message that the mesh would refuse.
    let bytes_max = node.operator().config().pubsub.payload_bytes_max;
    message.payload.check_within(bytes_max).map_err(|error| Error::Publish(PublishError::Payload(error)))?;
    // Boxed, since few messages get here.
    Box::pin(async move {
        // A yield for fairness would cost the message its place in the queue.
        let _in_order = unconstrained(client.validating.lock()).await;
        Ok(OptionFuture::from(validation).await.unwrap_or(Ok(()))?)
    })
    .await
}
