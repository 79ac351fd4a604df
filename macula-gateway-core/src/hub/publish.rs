//! Checks and publishes the messages of clients.

use futures_util::future::OptionFuture;
use macula::authorization::Right;
use macula::pubsub::{PublishError, RetainError};
use macula::{Error, Node};
use macula_gateway_clients::client::Client;
use macula_gateway_clients::publish::{Ingress, Outgoing, PublishFailure, Reached, publish};
use macula_gateway_clients::state_usage::{StateReservation, StateUsage};
use macula_mqtt::QoS;
use tokio::task::unconstrained;

use super::Hub;

impl Hub {
    /// Returns the users' charges for shared objects and retained values.
    pub fn state_usage(&self) -> &StateUsage {
        &self.sessions.host().state_usage
    }

    /// Publishes a client's message.
    pub async fn publish(&self, client: &Client, message: Outgoing) -> Result<Reached, PublishFailure> {
        admit(&self.node, client, &message).await.inspect_err(|_| client.count_refusal())?;
        let _reservation = self.reserve_retained(client, &message).inspect_err(|_| client.count_refusal())?;
        publish(&self.node, client.rights(), message, Ingress::Request)
            .await
            .inspect_err(|_| client.count_refusal())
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

    fn reserve_retained(
        &self,
        client: &Client,
        message: &Outgoing,
    ) -> Result<Option<Box<StateReservation<'_>>>, PublishFailure> {
        let reserved = self.sessions.host().reserve_retained(client.user(), message);
        reserved.map_err(|exceeded| Error::Retain(RetainError::Refused(exceeded.to_string())).into())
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
