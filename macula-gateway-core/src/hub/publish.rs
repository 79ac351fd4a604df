//! Checks and publishes the messages of clients.

use futures_util::future::OptionFuture;
use macula::Node;
use macula::authorization::Right;
use tokio::task::unconstrained;

use super::Hub;
use crate::client::Client;
use crate::publish::{Outgoing, PublishFailure, Reached, publish};

impl Hub {
    /// Publishes a client's message.
    pub async fn publish(&self, client: &Client, message: Outgoing) -> Result<Reached, PublishFailure> {
        admit(&self.node, client, &message).await.inspect_err(|_| client.count_refusal())?;
        publish(&self.node, client.rights(), message, None).await.inspect_err(|_| client.count_refusal())
    }

    /// Like [`publish`](Self::publish), but does not wait for unreachable nodes.
    pub async fn publish_local_first(
        &self,
        client: &Client,
        message: Outgoing,
    ) -> Result<Reached, PublishFailure> {
        admit(&self.node, client, &message).await.inspect_err(|_| client.count_refusal())?;
        self.sessions.host().publish(client.rights(), message).await.inspect_err(|_| client.count_refusal())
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
    // Boxed, since few messages get here.
    Box::pin(async move {
        // A yield for fairness would cost the message its place in the queue.
        let _in_order = unconstrained(client.validating.lock()).await;
        Ok(OptionFuture::from(validation).await.unwrap_or(Ok(()))?)
    })
    .await
}
