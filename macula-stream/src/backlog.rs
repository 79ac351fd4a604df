//! Per-subscription queue status, as reported to operators.

use std::time::Duration;

use macula_proto::{NodeId, Realm, UnixMillis};
use macula_pubsub::{Group, WhenFull};

use crate::names::remedy;
use crate::{DropReason, GATEWAY_SUBSCRIPTION};

/// Status of the messages queued on this node for one durable subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The subscription's name, which is unique per node and realm.
    pub name: String,
    /// The subscription's realm.
    pub realm: Realm,
    /// The subscribing node.
    pub owner: NodeId,
    /// The name that the subscribing node has announced, which is known even if it is absent.
    pub owner_name: Option<String>,
    /// Whether the subscription is on this node. Otherwise the backlog is part of the outbox.
    pub is_local: bool,
    /// The queue group that has yet to take these messages, if the backlog is for a group and not for a
    /// subscription. Such a backlog is local.
    pub group: Option<Group>,
    /// The subscribed patterns.
    pub patterns: Vec<String>,
    /// The filter that messages must pass, if any.
    pub filter: Option<String>,
    /// Number of queued messages.
    pub messages: u64,
    /// Number of messages that have matched so far. For a local subscription, this is the highest sequence number.
    pub matched: u64,
    /// The sequence number that precedes a local subscription's first message, and from which `matched` counts. Lower
    /// numbers belong to deleted subscriptions.
    pub sequence_base: u64,
    /// The highest sequence number that a consumer of a local subscription can have seen.
    pub delivered: u64,
    /// Size of the queued messages, including their topics and headers.
    pub bytes: u64,
    /// The size at which the backlog is full.
    pub bytes_max: u64,
    /// The policy for a full backlog.
    pub when_full: WhenFull,
    /// The reason why the backlog is not being delivered, if it is parked.
    pub parked: Option<Parked>,
    /// The node to which the subscription has moved, and to which this backlog is forwarded.
    pub moved_to: Option<NodeId>,
    /// Age of the oldest queued message, if there is one.
    pub age: Option<Duration>,
    /// Number of messages that this node has dropped for the subscription.
    pub dropped: u64,
    /// Whether new messages are being refused, because of a limit or a disk error.
    pub is_full: bool,
    /// Whether a consumer is attached (for a local subscription) or the owner is online (for a remote one).
    pub is_active: bool,
    /// How long the subscription has been inactive, excluding this node's downtime.
    pub idle: Duration,
    /// Idle time after which the subscription expires.
    pub expiry: Duration,
}

/// The reason why a backlog gets no new messages and is not delivered. It is kept until it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Parked {
    /// The policy forbids the subscription.
    Forbidden,
    /// The subscribing node has not deleted the subscription, but no longer has it. Its disk was probably replaced.
    Unknown,
    /// An operator has stopped the capture. The log's next capture gets the backlog.
    Stopped,
    /// The messages were stored for patterns that this node has lost, as after a restore. They are delivered when their
    /// consumer subscribes again.
    Unclaimed,
}

impl Parked {
    /// Returns a clause that completes "the backlog is parked because".
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Forbidden => "the policy forbids the subscription",
            Self::Unknown => "its node no longer has the subscription, but has not deleted it",
            Self::Stopped => "the capture was stopped",
            Self::Unclaimed => "it is for subscriptions that this node has lost, as after a restore",
        }
    }
}

/// Messages that were lost for one destination and one reason, since an operator last cleared the losses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The name of the subscription or the client. Empty for the sum of those that no longer fit into the list.
    pub name: String,
    /// The node of the subscription or the client.
    pub owner: NodeId,
    /// The cause.
    pub reason: DropReason,
    /// Number of lost messages.
    pub messages: u64,
    /// Time of the latest loss.
    pub last_at: UnixMillis,
}

/// The space that all backlogs of a node use together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogUsage {
    /// Size of the files that hold undelivered messages.
    pub bytes: u64,
    /// The size at which the log is full.
    pub bytes_max: u64,
    /// Whether the free space on the disk determines `bytes_max`, and not the configured limit.
    pub is_limited_by_disk: bool,
}

impl Backlog {
    /// Returns whether a consumer of this local subscription can have reached `sequence`, where 0 is the start. Other
    /// positions come from a deleted subscription, or from before the node's disk was restored.
    pub fn has_position(&self, sequence: u64) -> bool {
        sequence == 0 || (self.sequence_base..=self.delivered).contains(&sequence)
    }

    /// Returns whether the subscription has expired, in which case this node no longer stores messages for it.
    pub fn is_expired(&self) -> bool {
        self.idle >= self.expiry
    }

    /// Returns the advice for an operator if this backlog does not drain, including the command that removes it.
    pub fn remedy(&self) -> String {
        let Self { name, owner, .. } = self;
        let id = owner.short();
        let realm = self.realm_flag();
        let discard = format!("drop the backlog with `macula_ctl durable delete {name} --owner {id}{realm}`");
        match self.parked {
            Some(Parked::Forbidden) => {
                let local =
                    format!("If it is already deleted, run `macula_ctl outbox discard {id} {name}` here");
                format!("grant `subscribe` and `durable` for its topics, or {discard}. {local}")
            }
            Some(Parked::Unknown) if name == GATEWAY_SUBSCRIPTION => self.redirection("that node"),
            Some(Parked::Unknown) => format!("create the subscription on that node again, or {discard}"),
            Some(Parked::Stopped) => format!("capture into the log again, or {discard}"),
            Some(Parked::Unclaimed) => format!("let the clients subscribe again, or {discard}"),
            None if self.is_local || self.is_active || name == GATEWAY_SUBSCRIPTION => {
                remedy(name, owner, &realm)
            }
            None => {
                let advice = remedy(name, owner, &realm);
                format!("{advice}. If its node was replaced, {}", self.redirection("the new node"))
            }
        }
    }

    /// Returns the advice for an operator who has replaced the subscribing node. `successor` describes the new one.
    pub fn redirection(&self, successor: &str) -> String {
        let name = &self.name;
        let id = self.owner.short();
        let realm = self.realm_flag();
        let redirect = format!("run `macula_ctl durable move {name} --from {id}{realm}` on {successor}");
        if name != GATEWAY_SUBSCRIPTION {
            return redirect;
        }
        format!(
            "once the MQTT clients have subscribed again, {redirect}. When they have their messages, run \
             `macula_ctl outbox discard {id} {name}{realm} --everywhere` as an operator"
        )
    }

    fn realm_flag(&self) -> String {
        if self.realm == Realm::default() { String::new() } else { format!(" --realm {}", self.realm) }
    }
}
