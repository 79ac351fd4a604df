//! Makes an operation wait as the node's [`Readiness`] decides.

use std::time::Duration;

use macula_proto::erase::boxed;
use tokio::time::timeout;

use crate::node::Inner;
use crate::node::readiness::{Deadline, Decision, Fact, MessageKind, Operation, Readiness, Status};
use crate::node::wiring::discovery::Milestone;
use crate::{Error, Publish};

/// Waits until an operation may go ahead. Returns the knowledge with which it does.
pub(super) async fn until_ready(inner: &Inner, operation: Operation) -> Result<Readiness, Error> {
    let mut readiness = readiness(inner);
    loop {
        match readiness.decide(operation) {
            Decision::Now => return Ok(readiness),
            Decision::WaitUntil(fact, deadline) => {
                let is_known = boxed(learn(inner, fact, deadline)).await;
                // The node may have met its first peer meanwhile.
                readiness.subscriptions = subscriptions(inner);
                *readiness.status_mut(fact) = if is_known { Status::Known } else { Status::Overdue };
            }
            Decision::Refuse(fact, waited) => {
                let cause = inner.discovery.failure().filter(|_| matches!(fact, Fact::Policy | Fact::Mesh));
                return Err(Error::NotJoined { waited, cause: cause.map(Box::new) });
            }
        }
    }
}

/// Waits until the node can serve retained values. Reads ignore the error, and report a failed lookup.
pub(super) async fn wait_for_join(inner: &Inner) -> Result<(), Error> {
    until_ready(inner, Operation::Send { kind: retained(inner), timeout: None }).await.map(drop)
}

/// Returns the operation that sends `message`. `timeout` is set if that is acknowledged.
pub(super) fn sending(
    inner: &Inner,
    message: &Publish,
    timeout: Option<Duration>,
    is_recorded: bool,
) -> Operation {
    let realm = message.realm.as_ref().unwrap_or(&inner.realm);
    let has_groups =
        || timeout.is_some() && !inner.core.durable.persistent_groups(realm, &message.topic).is_empty();
    let kind = if message.context.on_miss.is_some() {
        MessageKind::LocalFirst
    } else if is_recorded || has_groups() {
        MessageKind::Stored
    } else if message.is_retained || timeout.is_none() {
        retained(inner)
    } else {
        match inner.core.scope.as_ref().filter(|it| it.scope.serves(realm, &message.topic)) {
            Some(member) if member.scope.may_leave(realm, &message.topic) => MessageKind::Exported,
            Some(_) => MessageKind::Internal,
            None => MessageKind::Unscoped,
        }
    };
    Operation::Send { kind, timeout }
}

/// Returns whether a message would only be kept in memory for the durable subscriptions, without waiting for their nodes.
pub(super) fn is_learning_without_disk(inner: &Inner) -> bool {
    !inner.core.durable.is_persistent() && inner.core.durable.is_learning()
}

fn retained(inner: &Inner) -> MessageKind {
    // A gateway's clients must be served without an uplink. Only a node that is still joining has to find out.
    let serves_clients = || inner.gateway.get().is_some_and(|gateway| !gateway.open().is_empty());
    let works_offline = inner.discovery.has_arrived()
        || inner.core.scope.is_some()
        || inner.groups.works_offline(serves_clients());
    MessageKind::Retained { works_offline }
}

fn readiness(inner: &Inner) -> Readiness {
    let mesh = awaited_if(!inner.discovery.has_arrived());
    Readiness {
        policy: awaited_if(inner.authorization.deployed.is_awaited()),
        site: mesh,
        first_attempt: mesh,
        mesh,
        subscriptions: subscriptions(inner),
    }
}

fn subscriptions(inner: &Inner) -> Status {
    awaited_if(is_learning_without_disk(inner) && !inner.discovery.is_alone())
}

const fn awaited_if(is_awaited: bool) -> Status {
    if is_awaited { Status::Awaited } else { Status::Known }
}

/// Waits for a fact, and returns whether the node has learnt it in time.
async fn learn(inner: &Inner, fact: Fact, deadline: Deadline) -> bool {
    let discovery = &inner.discovery;
    match fact {
        Fact::Policy => inner.authorization.deployed.known_within(discovery.time_until(deadline)).await,
        Fact::Site => discovery.reaches(Milestone::SiteFound, deadline).await,
        Fact::FirstAttempt => discovery.reaches(Milestone::Attempted, deadline).await,
        Fact::Mesh => discovery.reaches(Milestone::Joined, deadline).await,
        Fact::Subscriptions => {
            timeout(discovery.time_until(deadline), inner.core.durable.learnt()).await.is_ok()
        }
    }
}
