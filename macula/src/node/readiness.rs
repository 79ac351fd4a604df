//! Decides whether a message waits for a node that does not know its whole mesh yet. Performs no I/O.
//!
//! A node may have yet to learn its policy, the other members of its scope, its mesh and the mesh's durable subscriptions. One that
//! has a disk stores a message for the subscriptions that it does not know, so such a message never waits long for the uplink.

use std::time::Duration;

/// Maximum time for which an operation without a timeout of its own waits for the node to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The end of the wait for operations that can rely on the node's own copies or its outbox.
const OFFLINE_AFTER: Deadline = Deadline::Uptime(Duration::from_secs(2));

/// A piece of knowledge for which an operation may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fact {
    /// Whether the mesh has a policy, and its rules.
    Policy,
    /// The other members of the node's scope, or the mesh if it has none.
    Site,
    /// The outcome of one attempt to join.
    FirstAttempt,
    /// The members of the mesh, which the node learns by joining.
    Mesh,
    /// The durable subscriptions. It counts as known if the node stores messages for the unknown ones on a disk.
    Subscriptions,
}

/// The state of one [`Fact`], as one operation sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Known,
    Awaited,
    /// The operation has waited for it in vain.
    Overdue,
}

/// The end of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deadline {
    /// A time from the start of the wait.
    After(Duration),
    /// A time from the start of the node.
    Uptime(Duration),
}

/// The knowledge of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Readiness {
    pub(crate) policy: Status,
    pub(crate) site: Status,
    pub(crate) first_attempt: Status,
    pub(crate) mesh: Status,
    pub(crate) subscriptions: Status,
}

/// An operation that depends on the node's knowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Checking a message against the policy, and storing it in the outbox.
    Record,
    /// Sending a message to its live subscribers. `timeout` is set if the message is acknowledged.
    Send { kind: MessageKind, timeout: Option<Duration> },
}

/// The properties of a message that determine its wait. The first variant that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// It is [local first](crate::Publish::local_first).
    LocalFirst,
    /// The outbox has it, or may store it for a queue group.
    Stored,
    /// It sets or reads a retained value, which the node may be able to serve from its own copies.
    Retained { works_offline: bool },
    /// Its topic stays within the node's scope.
    Internal,
    /// Its topic leaves the node's scope.
    Exported,
    /// No scope applies to its topic.
    Unscoped,
}

/// The next step of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Now,
    WaitUntil(Fact, Deadline),
    /// The operation fails, after it has waited for the fact for this time.
    Refuse(Fact, Duration),
}

impl Readiness {
    /// Decides about an operation. After each wait, the caller updates the fact and asks again.
    pub(crate) fn decide(mut self, operation: Operation) -> Decision {
        for (fact, deadline) in operation.needs().into_iter().flatten() {
            match (*self.status_mut(fact), deadline) {
                (Status::Awaited, _) => return Decision::WaitUntil(fact, deadline),
                (Status::Overdue, Deadline::After(waited)) => return Decision::Refuse(fact, waited),
                (Status::Overdue, Deadline::Uptime(_)) | (Status::Known, _) => {}
            }
        }
        Decision::Now
    }

    pub(crate) const fn status_mut(&mut self, fact: Fact) -> &mut Status {
        match fact {
            Fact::Policy => &mut self.policy,
            Fact::Site => &mut self.site,
            Fact::FirstAttempt => &mut self.first_attempt,
            Fact::Mesh => &mut self.mesh,
            Fact::Subscriptions => &mut self.subscriptions,
        }
    }
}

impl Operation {
    /// Returns the facts for which the operation waits, in order. It fails without one that has a [timeout](Deadline::After),
    /// and goes ahead without one that it only awaits while the node is starting.
    fn needs(self) -> [Option<(Fact, Deadline)>; 3] {
        let Self::Send { kind, timeout } = self else {
            return [Some((Fact::Policy, Deadline::After(JOIN_TIMEOUT))), None, None];
        };
        let own_timeout = Deadline::After(timeout.unwrap_or(JOIN_TIMEOUT));
        let audience = match kind {
            MessageKind::LocalFirst
            | MessageKind::Retained { works_offline: true }
            | MessageKind::Internal
            | MessageKind::Exported => (Fact::Site, OFFLINE_AFTER),
            MessageKind::Stored => (Fact::Mesh, OFFLINE_AFTER),
            MessageKind::Retained { works_offline: false } => (Fact::Mesh, Deadline::After(JOIN_TIMEOUT)),
            MessageKind::Unscoped => (Fact::Mesh, own_timeout),
        };
        [
            (kind == MessageKind::Exported).then_some((Fact::FirstAttempt, own_timeout)),
            Some(audience),
            timeout.map(|_| (Fact::Subscriptions, own_timeout)),
        ]
    }
}

#[cfg(test)]
#[path = "readiness_test.rs"]
mod tests;
