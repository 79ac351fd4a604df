//! Decides which gateway owns a session. Each gateway runs one machine per session that it holds.
//!
//! ```text
//!        ┌─── another gateway takes the session, or has a higher epoch ───┐
//!        │                                                                ▼
//!      Owner ◄────────── the client connects, or the owner fails ───── Replica
//!        ▲                                                                ▲
//!        └─── no other owner ──── Unconfirmed ──── the owner's record ────┘
//! ```
//!
//! Both sides of a partition may have an owner, so that each can serve its clients. The higher epoch wins when
//! they meet.
//!
//! A replica reports "session present" even if it cannot reach the owner. It cannot tell a dead owner from a
//! partition, and a client that is told otherwise discards its QoS 2 state, so every failover would duplicate
//! messages.

use std::time::Duration;

use macula::NodeId;
use serde::{Deserialize, Serialize};

use super::Epoch;

/// Time allowed for a session to reach its new replicas before the old ones retire.
const HANDOVER_GRACE: Duration = Duration::from_secs(30);

/// How long an uncertain owner keeps checking whether the client has moved elsewhere.
const QUERY_PERIOD: Duration = Duration::from_secs(60);

/// Number of consecutive queries that must find another owner before a session follows it without its
/// record. Older releases send it only to their replicas. The others send it after each query, but it may be delayed,
/// or addressed to this gateway's previous process.
const RIVAL_REPORTS_MAX: u32 = 30;

/// A gateway's view of who owns a session. By default, it is the owner.
#[derive(Debug, Clone, Default)]
pub struct Ownership {
    role: Role,
    claim: Claim,
    /// Whether other gateways may have messages that this one lacks.
    is_partial: bool,
    /// Whether the session has been sent to other gateways.
    is_replicated: bool,
    /// When the client last connected to this gateway.
    connected_at: Option<Duration>,
    /// Set while this gateway owns the session without having seen its client: the time of the takeover, or of the
    /// arrival of the latest gateway that the client may have moved to.
    uncertain_since: Option<Duration>,
    /// Number of consecutive queries that have found another owner.
    rival_reports: u32,
    resigned: Option<Box<Resignation>>,
}

/// When and at which epoch this gateway gave up a session that it had replicated.
#[derive(Debug, Clone)]
struct Resignation {
    at: Duration,
    epoch: Epoch,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Role {
    /// The client uses this gateway or used it last, or its own gateway has failed.
    #[default]
    Owner,
    Replica {
        owner: NodeId,
        /// When the owner chose other gateways as its replicas.
        unwanted_since: Option<Duration>,
    },
    /// Restored from disk, so another gateway may have resumed the session since.
    Unconfirmed { was_replica: bool },
}

/// The basis on which a gateway owns a session.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Claim {
    /// The epoch of the client's last connection, or a slightly higher one after a change of owner.
    pub epoch: Epoch,
    /// The stamp of that connection, if the owner took the session over without its client.
    #[serde(skip)]
    pub inherited_from: Option<u64>,
    /// The other gateway to which the client last connected, if it is known.
    #[serde(skip)]
    pub home: Option<NodeId>,
    /// The number of times that the client has changed its subscriptions. Zero from older releases.
    #[serde(skip)]
    pub revision: u64,
    /// The epoch of the client's last clean start, which ends all earlier sessions.
    pub clean_start: Option<Epoch>,
    /// Whether the owner has started the session, and has never given it up.
    pub is_original: bool,
}

impl Claim {
    /// Returns a key that is higher the more recently the gateway has heard of the client. Taking a session over without
    /// its client raises the epoch, but not this key.
    pub fn freshness(&self) -> (Epoch, u64) {
        (Epoch { stamp: self.inherited_from.unwrap_or(self.epoch.stamp), ..self.epoch }, self.revision)
    }

    /// Returns whether the claim comes from the client's own connection, provided that the gateway is no replica.
    pub fn is_first_hand(&self) -> bool {
        self.inherited_from.is_none() && self.home.is_none() && self.epoch != Epoch::default()
    }
}

/// A gateway's duty towards the sessions of another gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Takes them over, because their owner has failed.
    Succeed,
    Replicate,
    None,
}

impl Duty {
    /// Returns the duty of a gateway that has `rank` among the candidates for an owner's `replicas`.
    pub const fn of(is_owner_alive: bool, rank: usize, replicas: usize) -> Self {
        match is_owner_alive {
            false if rank == 0 => Self::Succeed,
            true if rank >= replicas => Self::None,
            _ => Self::Replicate,
        }
    }
}

/// The action that an input requires of the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Decision {
    Nothing,
    /// Discard the will, which must not be published after the messages of a later connection.
    DiscardWill,
    /// Send the session's record to the replicas.
    Replicate,
    /// Send the session's record to this gateway, which wrongly acts as the owner.
    Correct(NodeId),
    /// Disconnect the client without publishing its will, and act as a replica.
    Follow(Leftover),
    /// Act as the owner, and start the will and expiry timer.
    TakeOver,
    /// Delete the session once its owner has confirmed that it needs nothing from this copy.
    Retire,
    /// Delete the session without publishing its will.
    End,
}

/// The treatment of a gateway's queued messages when it follows another owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leftover {
    Keep,
    /// They precede a clean start.
    Discard,
}

impl Ownership {
    /// Creates the state of a session that was restored from disk, or that is about to be received.
    pub fn unconfirmed(claim: Claim, was_replica: bool) -> Self {
        Self { role: Role::Unconfirmed { was_replica }, claim, ..Self::default() }
    }

    pub const fn claim(&self) -> Claim {
        self.claim
    }

    pub fn is_owner(&self) -> bool {
        self.role == Role::Owner
    }

    /// Returns the owner if this gateway is a replica.
    pub const fn follows(&self) -> Option<NodeId> {
        match self.role {
            Role::Replica { owner, .. } => Some(owner),
            _ => None,
        }
    }

    pub const fn is_unconfirmed(&self) -> bool {
        matches!(self.role, Role::Unconfirmed { .. })
    }

    /// Returns whether this gateway is a replica, or was one before it restarted.
    pub const fn is_copy(&self) -> bool {
        matches!(self.role, Role::Replica { .. } | Role::Unconfirmed { was_replica: true })
    }

    /// Returns whether other gateways may have messages that this one lacks.
    pub const fn is_partial(&self) -> bool {
        self.is_partial
    }

    pub const fn set_partial(&mut self, is_partial: bool) {
        self.is_partial = is_partial;
    }

    /// Returns whether this gateway owns the session and lacks none of its messages.
    pub fn is_settled(&self) -> bool {
        self.is_owner() && !self.is_partial
    }

    /// Returns whether this is a replica that lacks no messages.
    pub const fn is_complete_replica(&self) -> bool {
        self.follows().is_some() && !self.is_partial
    }

    /// Returns whether this is a replica that its owner has not chosen.
    pub const fn is_unwanted(&self) -> bool {
        matches!(self.role, Role::Replica { unwanted_since: Some(_), .. })
    }

    /// Sets [`Claim::is_original`].
    pub const fn set_original(&mut self, is_original: bool) {
        self.claim.is_original = is_original;
    }

    /// Records a clean start that another gateway has accepted.
    pub fn inherit_clean_start(&mut self, epoch: Option<Epoch>) {
        self.claim.clean_start = self.claim.clean_start.max(epoch);
    }

    /// Returns whether replicas have to be notified of changes, including the session's end.
    pub const fn has_replicas(&self) -> bool {
        self.is_replicated
    }

    /// Records that the session was sent to the replicas.
    pub const fn replicated(&mut self) {
        self.is_replicated = true;
    }

    /// Returns whether this gateway owns the session, and its client connected here at or after `since`.
    pub fn has_connected_since(&self, since: Duration) -> bool {
        self.is_owner() && self.connected_at >= Some(since)
    }

    /// Returns the claim to [report](Self::on_claim) after an outage. It has the epoch of the client's last connection,
    /// because the higher one of a takeover would displace that connection.
    pub fn connection_claim(&self) -> Claim {
        Claim { epoch: self.connection_epoch(), ..self.claim }
    }

    /// Makes this gateway the owner. `latest` is the highest epoch that any gateway has reported.
    pub fn acquire(&mut self, latest: Epoch) {
        self.role = Role::Owner;
        self.claim.epoch = Epoch { stamp: latest.stamp.saturating_add(1), ..latest };
        self.claim.inherited_from = None;
        self.is_partial = false;
        self.uncertain_since = None;
        self.rival_reports = 0;
        self.resigned = None;
    }

    /// Sets the [revision](Claim::revision) of the subscriptions.
    pub const fn set_revision(&mut self, revision: u64) {
        self.claim.revision = revision;
    }

    /// Records a connection of the client.
    pub fn connected(&mut self, epoch: Epoch, clean_start: Option<Epoch>, now: Duration) {
        self.claim.epoch = epoch.max(clean_start.unwrap_or_default());
        self.claim.inherited_from = None;
        self.claim.home = None;
        self.claim.clean_start = clean_start.or(self.claim.clean_start);
        self.connected_at = Some(now);
    }

    /// Handles a request for the session from the gateway to which the client has connected.
    pub fn on_take(&mut self, from: NodeId, now: Duration) -> Decision {
        if !self.is_owner() {
            return Decision::Nothing;
        }
        self.claim.home = Some(from);
        self.follow(from, Leftover::Keep, now)
    }

    /// Handles the record that an owner sends to its replicas.
    pub fn on_record(&mut self, from: NodeId, record: Claim, now: Duration) -> Decision {
        let own = self.claim;
        match self.role {
            Role::Owner if own.epoch > record.epoch => return Decision::Correct(from),
            // The sender wrongly presumed this gateway dead, and the client has not moved.
            Role::Owner
                if own.inherited_from.is_none()
                    && record.inherited_from.is_some_and(|stamp| stamp <= own.epoch.stamp) =>
            {
                self.claim.epoch.stamp = record.epoch.stamp.saturating_add(1);
                return Decision::Replicate;
            }
            // Yield only to a higher epoch, so that all replicas follow.
            Role::Owner if own.epoch == record.epoch => {
                let is_mistaken = own.inherited_from.is_some() && record.inherited_from.is_none();
                return if is_mistaken { Decision::Correct(from) } else { Decision::Nothing };
            }
            Role::Replica { .. } if own.epoch > record.epoch => return Decision::Nothing,
            Role::Unconfirmed { was_replica: false } if own.epoch > record.epoch => {
                // Queries compare only stamps, so the sender would remain a rival if they were equal.
                self.claim.epoch.stamp = own.epoch.stamp.max(record.epoch.stamp.saturating_add(1));
                return Decision::Nothing;
            }
            // The sender took the session over while this gateway was away, and lacks what the client did here during an
            // outage. The next query finds no rival.
            Role::Unconfirmed { was_replica: false }
                if own.is_first_hand()
                    && record.inherited_from.is_some()
                    && own.freshness() >= record.freshness() =>
            {
                self.claim.epoch.stamp = record.epoch.stamp.saturating_add(1);
                let has_same_will = record.inherited_from == Some(own.epoch.stamp);
                return if has_same_will { Decision::DiscardWill } else { Decision::Nothing };
            }
            _ => {}
        }
        let has_ended = record.clean_start.is_some_and(|epoch| epoch >= own.epoch);
        let leftover = if has_ended { Leftover::Discard } else { Leftover::Keep };
        let decision = self.follow(from, leftover, now);
        let home = if record.inherited_from.is_some() { record.home.or(own.home) } else { Some(from) };
        self.claim = Claim {
            epoch: record.epoch,
            inherited_from: record.inherited_from,
            home,
            revision: record.revision,
            clean_start: own.clean_start.max(record.clean_start),
            is_original: false,
        };
        decision
    }

    /// Handles the report of a connection that `from` accepted while it could not reach this gateway.
    pub fn on_claim(&mut self, from: NodeId, claim: Claim, is_persistent: bool, now: Duration) -> Decision {
        let connection = self.connection_epoch();
        if connection >= claim.epoch {
            return if self.is_owner() && connection > claim.epoch {
                Decision::Correct(from)
            } else {
                Decision::Nothing
            };
        }
        if !is_persistent || claim.clean_start.is_some_and(|epoch| epoch >= connection) {
            return Decision::End;
        }
        if self.follows().is_some() {
            return Decision::DiscardWill;
        }
        let decision = self.follow(from, Leftover::Keep, now);
        self.claim = Claim { epoch: claim.epoch, inherited_from: None, home: Some(from), ..self.claim };
        decision
    }

    /// Handles the end of all sessions up to `epoch`.
    pub fn on_ended(&self, epoch: Epoch) -> Decision {
        if self.claim.epoch <= epoch { Decision::End } else { Decision::Nothing }
    }

    /// Handles a former owner's release of its replicas up to `epoch`.
    pub fn on_released(&self, from: NodeId, epoch: Epoch) -> Decision {
        if self.follows() == Some(from) && self.claim.epoch <= epoch {
            Decision::Retire
        } else {
            Decision::Nothing
        }
    }

    /// Returns `false` if the gateway `me` is the session's undisputed owner and home. Only a newcomer then matters to a review.
    pub fn needs_review(&self, me: &NodeId, now: Duration) -> bool {
        !self.is_owner()
            || self.resigned.is_some()
            || self.query(now).is_some()
            || self.claim.home.is_some_and(|home| home != *me)
    }

    /// Handles the periodic review of the gateways. `duty` returns this gateway's duty towards an owner, and
    /// `has_newcomer` means that a gateway has appeared or returned.
    pub fn review(
        &mut self,
        duty: impl FnOnce(&NodeId) -> Duty,
        has_newcomer: bool,
        now: Duration,
    ) -> Decision {
        if let Some(since) = self.uncertain_since.as_mut().filter(|_| has_newcomer) {
            *since = now;
        }
        let Role::Replica { owner, unwanted_since } = &mut self.role else { return Decision::Nothing };
        match duty(owner) {
            Duty::Replicate => *unwanted_since = None,
            Duty::None if now.saturating_sub(*unwanted_since.get_or_insert(now)) > HANDOVER_GRACE => {
                return Decision::Retire;
            }
            Duty::None => {}
            Duty::Succeed => {
                let connection = self.connection_epoch();
                self.acquire(self.claim.epoch);
                self.claim.inherited_from = Some(connection.stamp);
                self.own_without_client(now);
                return Decision::TakeOver;
            }
        }
        Decision::Nothing
    }

    /// Stops following a gateway that may no longer be the owner, and [queries](Self::query) all of them instead.
    pub fn reconsider(&mut self) {
        self.role = Role::Unconfirmed { was_replica: false };
        // Two owners with the same epoch would never yield.
        self.claim.epoch.stamp = self.claim.epoch.stamp.saturating_sub(1);
        self.rival_reports = 0;
    }

    /// Returns the epoch at which this gateway must now [release](Self::on_released) its former replicas, if any.
    pub fn poll_former_replicas(&mut self, now: Duration) -> Option<Epoch> {
        self.resigned
            .take_if(|resigned| now.saturating_sub(resigned.at) > HANDOVER_GRACE)
            .map(|resigned| resigned.epoch)
    }

    /// Returns a minimum stamp if all gateways should be asked for another owner, because there may be one that does
    /// not replicate to this gateway.
    pub fn query(&self, now: Duration) -> Option<u64> {
        match self.role {
            Role::Unconfirmed { .. } => Some(self.claim.epoch.stamp),
            Role::Owner
                if self.uncertain_since.is_some_and(|since| now.saturating_sub(since) < QUERY_PERIOD) =>
            {
                Some(0)
            }
            _ => None,
        }
    }

    /// Answers another gateway's [query](Self::query).
    pub fn owns_since(&self, stamp: u64) -> bool {
        self.is_owner() && self.claim.epoch.stamp >= stamp
    }

    /// Handles the answers to a [query](Self::query). Another owner also sends its record, which settles the conflict.
    pub fn on_answers(&mut self, rival: Option<NodeId>, now: Duration) -> Decision {
        let Role::Unconfirmed { was_replica } = self.role else { return Decision::Nothing };
        self.rival_reports = if rival.is_some() { self.rival_reports + 1 } else { 0 };
        match rival {
            Some(owner) if self.rival_reports >= RIVAL_REPORTS_MAX => self.follow(owner, Leftover::Keep, now),
            None if !was_replica => {
                self.role = Role::Owner;
                self.own_without_client(now);
                Decision::Replicate
            }
            _ => Decision::Nothing,
        }
    }

    fn own_without_client(&mut self, now: Duration) {
        self.is_partial = true;
        self.uncertain_since = Some(now);
    }

    fn follow(&mut self, owner: NodeId, leftover: Leftover, now: Duration) -> Decision {
        if std::mem::take(&mut self.is_replicated) {
            self.resigned = Some(Box::new(Resignation { at: now, epoch: self.claim.epoch }));
        }
        if self.follows() != Some(owner) {
            self.role = Role::Replica { owner, unwanted_since: None };
        }
        self.claim.is_original = false;
        Decision::Follow(leftover)
    }

    /// Returns the epoch of the client's last connection.
    fn connection_epoch(&self) -> Epoch {
        self.claim.freshness().0
    }
}

#[cfg(test)]
#[path = "ownership_test.rs"]
mod tests;
