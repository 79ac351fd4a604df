//! Recovers a node that the rest of its mesh no longer accepts, or no longer recognises.
//!
//! If the authority was replaced while a node was switched off or cut off, or its certificate is outside its
//! dates, no ordinary handshake succeeds. Holders of the authority's key still answer requests for a
//! certificate, so the node asks those that are not among its live members: soon after a handshake fails in
//! this way, and at long intervals otherwise.

use std::time::Duration;

use macula_proto::{Contact, Timestamp};
use tokio::task::JoinSet;

use super::CertificateManager;
use super::enrolment::request_certificate;
use super::files::Enrolled;
use crate::MeshError;

/// Delay before the first request after a start.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// Interval between requests of a node that is alone. Also the maximum delay after a hint.
const ALONE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between requests of a node that sees other members, but no holder. Usually the holders are
/// switched off.
const ORPHANED_INTERVAL: Duration = Duration::from_secs(600);

/// Minimum interval between requests that follow hints. It doubles while the answers change nothing.
const HINT_INTERVAL: Duration = Duration::from_secs(2);

/// Decides when to ask.
#[derive(Debug)]
pub(super) struct CatchUpPlan {
    started: Timestamp,
    last_request: Option<Timestamp>,
    hint_interval: Duration,
    /// Whether a handshake has failed since the last request, which hints at an outdated certificate.
    has_hint: bool,
}

impl CatchUpPlan {
    pub(super) const fn new(now: Timestamp) -> Self {
        Self { started: now, last_request: None, hint_interval: HINT_INTERVAL, has_hint: false }
    }

    pub(super) const fn has_hint(&self) -> bool {
        self.has_hint
    }

    pub(super) const fn on_hint(&mut self) {
        self.has_hint = true;
    }

    /// Returns the time until a pending hint is acted on.
    pub(super) fn pause(&self, now: Timestamp) -> Option<Duration> {
        let due = self.last_request.map_or(self.started + HINT_INTERVAL, |at| at + self.hint_interval);
        self.has_hint.then(|| due.since(now))
    }

    /// Returns whether to ask now. `interval` applies without a hint, and is `None` while a holder is a live
    /// member.
    fn is_due(&self, now: Timestamp, interval: Option<Duration>) -> bool {
        let due = |interval| self.last_request.map_or(self.started + FIRST_DELAY, |at| at + interval);
        self.pause(now) == Some(Duration::ZERO) || interval.is_some_and(|interval| due(interval) <= now)
    }

    /// Records a request. `was_futile` means that a holder answered, and nothing changed.
    fn on_request(&mut self, now: Timestamp, was_futile: bool) {
        self.last_request = Some(now);
        self.has_hint = false;
        self.hint_interval =
            if was_futile { (self.hint_interval * 2).min(ALONE_INTERVAL) } else { HINT_INTERVAL };
    }
}

impl CertificateManager {
    /// Asks the absent holders if that is due. Returns whether this node got a new certificate.
    pub(super) async fn catch_up(&self, plan: &mut CatchUpPlan) -> bool {
        let now = self.clock.now();
        let is_alone = self.hooks.is_alone();
        let interval = if is_alone { ALONE_INTERVAL } else { ORPHANED_INTERVAL };
        if !plan.is_due(now, Some(interval)) {
            return false;
        }
        let mut absent = self.issuers();
        let known = absent.len();
        absent.retain(|issuer| !self.hooks.is_member(&issuer.id));
        if !plan.is_due(now, Some(interval).filter(|_| absent.len() == known)) {
            return false;
        }
        let is_unanswered = |outcome: &Result<bool, MeshError>| {
            matches!(outcome, Err(MeshError::Unreachable { .. } | MeshError::NoIssuer))
        };
        let mut outcome = self.catch_up_with(absent).await;
        // A holder may have moved while this node was away.
        if is_alone && plan.has_hint && is_unanswered(&outcome) && !self.holders().is_empty() {
            let addrs = self.hooks.discovered_addrs().await;
            let moved = self.holders().into_iter().map(|id| Contact { id, addrs: addrs.clone() });
            outcome = self.catch_up_with(moved.collect()).await;
        }
        if let Err(error) = &outcome {
            tracing::debug!(%error, "could not check whether this node's certificate is out of date");
        }
        let has_changed = matches!(outcome, Ok(true));
        plan.on_request(self.clock.now(), !has_changed && !is_unanswered(&outcome));
        has_changed
    }

    /// Asks all `issuers` concurrently, and installs the first certificate that this node needs. Returns
    /// whether there was one.
    pub(super) async fn catch_up_with(&self, issuers: Vec<Contact>) -> Result<bool, MeshError> {
        let mut requests = JoinSet::new();
        for issuer in issuers {
            let own = self.transport.identity();
            let name = self.name.clone();
            requests.spawn(async move { (issuer.id, request_certificate(&own, &own, &issuer, &name).await) });
        }
        let mut outcome = Err(MeshError::NoIssuer);
        while let Some(joined) = requests.join_next().await {
            let Ok((issuer, answer)) = joined else { continue };
            let guard = self.change_lock.lock().await;
            match self.validate_response(issuer, answer) {
                Ok(enrolled) if self.needs(&enrolled) => {
                    self.install(enrolled).await.inspect_err(|error| {
                        tracing::warn!(%error, "this node's certificate is out of date, and the new one cannot be used");
                    })?;
                    drop(guard);
                    tracing::info!(issuer = %issuer.short(), "replaced this node's outdated certificate");
                    self.hooks.join_peer(issuer).await;
                    return Ok(true);
                }
                Ok(_) => outcome = Ok(false),
                Err(error) => outcome = outcome.map_err(|earlier| earlier.or_clearer(error)),
            }
        }
        outcome
    }

    /// Returns whether an answer brings a newer authority, or a usable certificate in place of an unusable
    /// one.
    fn needs(&self, enrolled: &Enrolled) -> bool {
        let Some(theirs) = enrolled.authorities.last() else { return false };
        if Some(theirs) != self.current_authority().as_ref() {
            // If this node already knows that authority, the holder is the one that is out of date.
            return !self.store.authorities().contains(theirs);
        }
        self.is_outdated()
            || !self.has_valid_certificate() && self.store.certified(enrolled.own.chain()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn hints_trigger_requests_with_backoff() {
        let mut plan = CatchUpPlan::new(at(0));
        assert!(!plan.is_due(at(9_000), None), "a healthy mesh needs no requests");
        assert!(plan.is_due(at(3), Some(ALONE_INTERVAL)));
        let mut requests = Vec::new();
        for second in 100..300 {
            plan.on_hint();
            if plan.is_due(at(second), None) {
                plan.on_request(at(second), true);
                requests.push(second);
            }
        }
        assert_eq!(requests, [100, 104, 112, 128, 160, 220, 280]);
    }
}
