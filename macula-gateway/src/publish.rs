//! Publishing for clients.

use std::sync::Weak;
use std::time::{Duration, SystemTime};

use macula::authorization::Right;
use macula::{
    Acknowledged, DirectoryError, Error, Name, Node, Payload, Publish, PublishError, Published, RetainError,
};

use crate::client::Client;
use crate::error::Forbidden;
use crate::hub::Hub;
use crate::router::QUALITY;
use crate::session::{Quality, Session};
use crate::users::Rights;

/// How long a message that is to arrive waits for those who subscribe.
const TAKEN_WITHIN: Duration = Duration::from_secs(10);

/// The header that says when a message has lost its use, in seconds since 1970.
pub(crate) const EXPIRES: &str = "mqtt-expires";

/// A message of a client.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) topic: Name,
    pub(crate) payload: Payload,
    /// Have it kept as the topic's last value. Without content, the topic has no value any more.
    pub(crate) retain: bool,
    /// How long it is the topic's last value; `None`: until it is replaced.
    pub(crate) lifetime: Option<Duration>,
    /// If it is to arrive, publishing waits until all who subscribe have taken it, or 10 s are over.
    pub(crate) quality: Quality,
    /// The session that publishes it: its subscriptions with `no_local` do not get it.
    pub(crate) session: Option<Weak<Session>>,
}

impl Outgoing {
    /// A will, which was written long before it is published: its time begins now.
    pub(crate) fn starting_now(mut self) -> Self {
        if let Some(lifetime) = self.lifetime {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            self.payload = self.payload.header(EXPIRES, (now + lifetime).as_secs().to_string());
        }
        self
    }
}

/// How many got a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Reached {
    /// Nodes and queue groups that subscribe, and subscriptions of this node. Zero: nobody wants it.
    pub(crate) takers: usize,
    /// Those of them that did not take it in time, or had no room.
    pub(crate) missed: usize,
}

/// Why a message was not published.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishFailure {
    /// The client has no right to publish there.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The mesh does not take it: it breaks a limit, this node has no right to it, or the node stops.
    #[error(transparent)]
    Mesh(#[from] Error),
    /// The directory did not say in time who subscribes.
    #[error("the subscribers could not be looked up, so the message was not sent")]
    Unresolved,
}

impl PublishFailure {
    /// Whether nothing is wrong with the message: it may be taken later, or at another gateway.
    pub(crate) const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unresolved
                | Self::Mesh(
                    Error::NotJoined { .. }
                        | Error::Closed
                        | Error::Publish(PublishError::Closed)
                        | Error::Retain(RetainError::Earlier(_) | RetainError::Publish(PublishError::Closed))
                        | Error::Retain(RetainError::Directory {
                            error: DirectoryError::Unreachable { .. },
                            ..
                        })
                        | Error::Directory(DirectoryError::Unreachable { .. } | DirectoryError::Closed)
                )
        )
    }
}

impl Hub {
    /// Publishes a message of a client. Messages are in order if each is polled once before the next one.
    pub(crate) async fn publish(
        &self,
        client: &Client,
        message: Outgoing,
    ) -> Result<Reached, PublishFailure> {
        client.count_in(message.payload.bytes.len());
        client
            .check_access(Right::Publish, message.topic.as_str())
            .inspect_err(|_| client.count_refusal())?;
        publish(&self.node, client.rights(), message).await.inspect_err(|_| client.count_refusal())
    }
}

/// Publishes a message for a user.
pub(crate) async fn publish(
    node: &Node,
    rights: &Rights,
    message: Outgoing,
) -> Result<Reached, PublishFailure> {
    let Outgoing { topic, mut payload, retain, lifetime, quality, session } = message;
    rights.check(Right::Publish, topic.as_str())?;
    if let Some(session) = session.and_then(|session| session.upgrade()) {
        session.publishes(&topic, &payload.bytes);
    }
    let is_cleared = retain && payload.bytes.is_empty();
    if is_cleared {
        node.clear_retained(node.realm(), topic.as_str()).await?;
    }
    let is_kept = retain && !is_cleared;
    // Whoever subscribes later does not see how a value was published, and a mesh knows no third quality.
    match quality {
        Quality::AtLeastOnce if is_kept => payload = payload.header(QUALITY, "1"),
        Quality::ExactlyOnce => payload = payload.header(QUALITY, "2"),
        Quality::AtMostOnce | Quality::AtLeastOnce => {}
    }
    let mut publish = Publish::to(topic, payload);
    if let Some(lifetime) = lifetime.filter(|_| is_kept) {
        publish = publish.retain_for(lifetime);
    }
    send(node, publish, quality != Quality::AtMostOnce, is_kept).await
}

/// Hands a message of a client or a link to the mesh. One that `is_awaited` goes to all who subscribe, or to none.
pub(crate) async fn send(
    node: &Node,
    publish: Publish,
    is_awaited: bool,
    is_retained: bool,
) -> Result<Reached, PublishFailure> {
    let publish = publish.all_or_none();
    Ok(match (is_awaited, is_retained) {
        (false, false) => node.publish_with(publish).await?.into(),
        (false, true) => node.publish_retained(publish).await?.published.into(),
        (true, false) => node.publish_acknowledged(publish, TAKEN_WITHIN).await?.try_into()?,
        (true, true) => node.publish_retained_acknowledged(publish, TAKEN_WITHIN).await?.try_into()?,
    })
}

impl From<Published> for Reached {
    fn from(published: Published) -> Self {
        let Published { peers, local, dropped, failed, groups, unserved, .. } = published;
        let missed = dropped + failed + unserved;
        Self { takers: peers + local + groups + missed, missed }
    }
}

impl TryFrom<Acknowledged> for Reached {
    type Error = PublishFailure;

    fn try_from(acknowledged: Acknowledged) -> Result<Self, PublishFailure> {
        let Acknowledged { taken, missed, groups, unserved, unresolved, .. } = acknowledged;
        if unresolved > 0 {
            return Err(PublishFailure::Unresolved);
        }
        let missed = missed.len() + unserved.len();
        Ok(Self { takers: taken.len() + groups.len() + missed, missed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_look_up_does_not_mean_that_nobody_subscribes() {
        assert_eq!(Reached::try_from(Acknowledged::default()).unwrap(), Reached::default());
        let unsure = Reached::try_from(Acknowledged { unresolved: 1, ..Acknowledged::default() });
        assert!(unsure.unwrap_err().is_temporary());
    }
}
