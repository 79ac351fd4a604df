//! Decides what a replica does after each comparison with its owner's copy.
//!
//! Both get their messages from the publishers, so most differences are messages in transit. The replica acts on a difference
//! that has stopped shrinking: it fetches what it lacks, and asks the owner to fetch the rest.

use std::time::Duration;

use macula::pubsub::durable::Span;
use macula_proto::Backoff;

/// Time allowed for a difference to shrink.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Time for which a replica with holes leaves it to the publishers to supply its owner.
const FORWARDING_TIME: Duration = Duration::from_secs(45);

/// Delay while offers or transfers have no effect.
const BACKOFF: Backoff = Backoff::new(SETTLE_TIME, Duration::from_secs(256));

/// Number of such attempts after which a replica gives up, unless it is leaving.
const ATTEMPTS_MAX: u32 = 7;

/// The difference between a replica and its owner's copy.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Difference {
    /// The messages that only the owner has.
    pub(crate) missing: Vec<Span>,
    /// The messages that the replica has to forward.
    pub(crate) surplus: Vec<Span>,
    /// Whether the replica has subscriptions that the owner has never seen.
    pub(crate) has_unseen: bool,
}

/// The replica's situation at a comparison.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReplicaFacts {
    /// Time since the first comparison.
    pub(crate) elapsed: Duration,
    /// Whether it has served the client, unknown to the owner. Publishers that are cut off may have messages for it.
    pub(crate) has_yielded: bool,
    /// Whether it has missed or dropped messages that publishers may still deliver to the owner.
    pub(crate) has_holes: bool,
    /// Whether it has yet to get a first copy of the queue.
    pub(crate) is_new: bool,
}

/// The requests that follow a comparison.
#[derive(Clone, Copy)]
pub(crate) struct RoundPlan {
    pub(crate) must_fetch: bool,
    pub(crate) must_offer: bool,
    has_surplus: bool,
}

/// The replica's situation after those requests.
#[derive(Clone, Copy)]
pub(crate) struct RoundOutcome {
    pub(crate) has_fetched: bool,
    /// Whether the owner has counted the replica's losses.
    pub(crate) is_counted: bool,
    /// Whether the owner has its copy on disk.
    pub(crate) is_stored: bool,
    /// Whether the replica is a former owner or is retiring.
    pub(crate) is_leaving: bool,
    /// Number of messages in the replica.
    pub(crate) backlog: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextRound {
    After(Duration),
    /// Neither copy needs anything from the other.
    Converged,
    /// The replica keeps its messages, and tries again when they hold up its queue.
    Abandoned,
}

/// The state of one series of comparisons.
pub(crate) struct Convergence {
    /// Whether the replica has yet to get all of the owner's messages.
    is_fetching: bool,
    /// The part of the first difference that the last comparison has left.
    remaining: Option<Difference>,
    /// Number of offers and transfers since the replica's backlog last shrank.
    attempts: u32,
    /// The size of the backlog at the last of them.
    backlog: u64,
}

impl Convergence {
    pub(crate) const fn new(is_fetching: bool) -> Self {
        Self { is_fetching, remaining: None, attempts: 0, backlog: 0 }
    }

    pub(crate) const fn remaining(&self) -> Option<&Difference> {
        self.remaining.as_ref()
    }

    /// Starts over, because the owner may have further messages for a new subscription.
    pub(crate) fn on_new_subscription(&mut self) {
        self.is_fetching = true;
        self.remaining = None;
    }

    pub(crate) fn on_comparison(&mut self, difference: Difference, facts: ReplicaFacts) -> RoundPlan {
        let previous = self.remaining.take().unwrap_or_default();
        let is_urgent = facts.has_yielded || difference.has_unseen;
        let has_surplus = is_urgent || !difference.surplus.is_empty();
        let may_overtake = facts.has_holes && facts.elapsed < FORWARDING_TIME;
        self.is_fetching &= !difference.missing.is_empty();
        let must_fetch = self.is_fetching && (facts.is_new || difference.missing == previous.missing);
        let must_offer =
            is_urgent || (has_surplus && !may_overtake && difference.surplus == previous.surplus);
        self.remaining = Some(difference);
        RoundPlan { must_fetch, must_offer, has_surplus }
    }

    pub(crate) fn on_outcome(&mut self, plan: RoundPlan, outcome: RoundOutcome) -> NextRound {
        self.is_fetching &= !outcome.has_fetched;
        if !plan.has_surplus && !self.is_fetching && outcome.is_counted && outcome.is_stored {
            return NextRound::Converged;
        }
        if !plan.must_offer && !plan.must_fetch && outcome.is_counted {
            return NextRound::After(SETTLE_TIME);
        }
        let attempts = if outcome.backlog < self.backlog { 0 } else { self.attempts };
        self.attempts = attempts.saturating_add(1);
        self.backlog = outcome.backlog;
        self.remaining = None;
        match outcome.is_leaving || attempts < ATTEMPTS_MAX {
            true => NextRound::After(BACKOFF.nth(attempts)),
            false => NextRound::Abandoned,
        }
    }
}

#[cfg(test)]
#[path = "convergence_test.rs"]
mod tests;
