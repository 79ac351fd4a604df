//! Recovery of a node whose certificate has become unusable.
//!
//! If the authority was replaced while a node was offline, or the node's certificate is outside its validity
//! period, all ordinary handshakes fail. Issuers (nodes that hold the authority's key) still answer
//! certificate requests, so the node sends one to each issuer that it does not see as a live member. It does
//! so soon after a handshake fails because of a certificate (a *hint*), and at long intervals otherwise.

use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Backoff, Contact, Timestamp};
use macula_transport::TransportError;
use macula_transport::tasks::TaskSet;

use super::CertificateManager;
use super::enrolment::{request_from_successor, request_renewal};
use super::files::Enrolled;
use crate::MeshError;

/// Delay between startup and the first certificate request.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// Delay between the loss of the last issuer and the first request. It outlasts the detection of an outage, so that the sites
/// of a fleet do not all send one when their server restarts.
const ABSENCE_DELAY: Duration = Duration::from_secs(10);

/// Interval between certificate requests while the node has no live peers. Also the maximum backoff after
/// failed handshakes.
const ALONE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between certificate requests while the node has live peers, but none is an issuer. It is long
/// because the issuers are usually just offline.
const ORPHANED_INTERVAL: Duration = Duration::from_secs(600);

/// Limit for the two intervals above, which double with each request that no issuer answers. Such a request costs
/// about 20 kB, and a node that is reachable again provides a hint.
const UNANSWERED_INTERVAL_MAX: Duration = Duration::from_secs(2 * 3_600);

/// Initial interval between certificate requests triggered by failed handshakes. It doubles whenever an
/// issuer responds without replacing the certificate.
const HINT_INTERVAL: Duration = Duration::from_secs(2);

/// Schedule of the certificate requests that check whether this node's certificate is outdated.
#[derive(Debug)]
pub(super) struct CatchUpPlan {
    started: Timestamp,
    /// Whether an issuer has been a live member.
    has_seen_issuer: bool,
    /// The earliest time of a routine request, or `None` while an issuer is a live member.
    routine_from: Option<Timestamp>,
    last_request: Option<Timestamp>,
    hint_interval: Duration,
    /// Whether a handshake has failed since the last request, which hints at an outdated certificate.
    has_hint: bool,
    /// Number of consecutive requests that no issuer has answered, not counting the first.
    unanswered: Option<u32>,
}

impl CatchUpPlan {
    pub(super) const fn new(now: Timestamp) -> Self {
        Self {
            started: now,
            has_seen_issuer: false,
            routine_from: None,
            last_request: None,
            hint_interval: HINT_INTERVAL,
            has_hint: false,
            unanswered: None,
        }
    }

    pub(super) const fn has_hint(&self) -> bool {
        self.has_hint
    }

    pub(super) const fn on_hint(&mut self) {
        self.has_hint = true;
    }

    /// Returns the time until the request triggered by a failed handshake is due, or `None` if no handshake
    /// has failed.
    pub(super) fn pause(&self, now: Timestamp) -> Option<Duration> {
        let due = self.last_request.map_or(self.started + HINT_INTERVAL, |at| at + self.hint_interval);
        self.has_hint.then(|| due.since(now))
    }

    /// Records whether any issuer is a live member.
    fn observe(&mut self, now: Timestamp, has_issuer: bool) {
        self.has_seen_issuer |= has_issuer;
        let delay = if self.has_seen_issuer { ABSENCE_DELAY } else { FIRST_DELAY };
        self.routine_from = self.routine_from.or(Some(now + delay)).filter(|_| !has_issuer);
    }

    /// Returns whether a certificate request is due. `interval` is the period of routine requests, or `None`
    /// to disable them.
    fn is_due(&self, now: Timestamp, interval: Option<Duration>) -> bool {
        let factor = 2u32.saturating_pow(self.unanswered.unwrap_or(0));
        let interval = interval.map(|it| it.saturating_mul(factor).min(UNANSWERED_INTERVAL_MAX));
        let is_routine_due = self.routine_from.is_some_and(|from| from <= now)
            && interval.is_some_and(|interval| self.last_request.is_none_or(|at| at + interval <= now));
        self.pause(now) == Some(Duration::ZERO) || is_routine_due
    }

    /// Records a request. `was_futile` means that an issuer responded, but the certificate was not replaced.
    fn on_request(&mut self, now: Timestamp, was_futile: bool) {
        self.last_request = Some(now);
        self.has_hint = false;
        let backoff = Backoff::new(HINT_INTERVAL, ALONE_INTERVAL);
        self.hint_interval = if was_futile { backoff.after(self.hint_interval) } else { backoff.min };
    }
}

impl CertificateManager {
    /// Requests a certificate from the issuers that are not live members, if a request is due. Returns
    /// whether a new certificate was installed.
    pub(super) async fn catch_up(&self, plan: &mut CatchUpPlan) -> bool {
        let now = self.clock.now();
        let is_alone = self.hooks.is_alone();
        let interval = if is_alone { ALONE_INTERVAL } else { ORPHANED_INTERVAL };
        let mut absent = self.issuers();
        let known = absent.len();
        absent.retain(|issuer| !self.hooks.is_member(&issuer.id));
        plan.observe(now, absent.len() < known);
        // Without an uplink, a routine request only costs traffic. Its return brings a hint if one is needed.
        if !plan.is_due(now, (!self.hooks.is_cut_off()).then_some(interval)) {
            return false;
        }
        let is_unanswered = |outcome: &Result<bool, MeshError>| {
            matches!(outcome, Err(MeshError::Unreachable { .. } | MeshError::NoIssuer))
        };
        let mut outcome = self.catch_up_with(absent).await;
        // An issuer's address may have changed while this node was offline, so try the discovered addresses.
        // They may also belong to members that can relay the request.
        if is_alone && plan.has_hint && is_unanswered(&outcome) && !self.holders().is_empty() {
            let addrs = self.hooks.discovered_addrs().await;
            let moved = self.holders().into_iter().map(|id| Contact { id, addrs: addrs.clone() });
            outcome = self.catch_up_with(moved.collect()).await;
        }
        if let Err(error) = &outcome {
            tracing::debug!(%error, "could not check whether this node's certificate is out of date");
        }
        let has_changed = matches!(outcome, Ok(true));
        plan.unanswered = is_unanswered(&outcome).then(|| plan.unanswered.map_or(0, |count| count + 1));
        plan.on_request(self.clock.now(), !has_changed && !is_unanswered(&outcome));
        has_changed
    }

    /// Sends a certificate request to all `issuers` concurrently, and installs the first response that
    /// improves on the current certificate. Returns whether a certificate was installed.
    pub(super) async fn catch_up_with(&self, issuers: Vec<Contact>) -> Result<bool, MeshError> {
        let mut requests = TaskSet::default();
        for issuer in issuers {
            let own = self.transport.identity();
            let name = self.name.clone();
            let known = self.hooks.addrs(&issuer.id);
            let store = self.store.clone();
            requests.spawn(boxed(async move {
                let answer = request_renewal(&own, &issuer, &known, &name).await;
                if let Some(successor) = answer.as_ref().err().and_then(other_node)
                    && let Some(answer) = request_from_successor(&own, &successor, &name, &store).await
                {
                    return (successor.id, answer);
                }
                (issuer.id, answer)
            }));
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

    /// Returns whether an issuer's response should be installed, because it has a newer authority or replaces
    /// an unusable certificate.
    fn needs(&self, enrolled: &Enrolled) -> bool {
        let Some(theirs) = enrolled.authorities.last() else { return false };
        if Some(theirs) != self.current_authority().as_ref() {
            // If this node already knows the issuer's newest authority, the issuer is out of date rather than
            // this node.
            return !self.store.authorities().contains(theirs);
        }
        self.is_outdated()
            || !self.has_valid_certificate() && self.store.certified(enrolled.own.chain()).is_some()
    }
}

/// Returns the node that answered at an issuer's address in its place.
fn other_node(error: &MeshError) -> Option<Contact> {
    let MeshError::Unreachable { cause, .. } = error else { return None };
    let TransportError::WrongPeer { found, addr, .. } = **cause else { return None };
    Some(Contact::new(found, addr))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn a_routine_request_waits_for_the_first_join_and_for_a_restarting_issuer() {
        let mut plan = CatchUpPlan::new(at(0));
        let mut is_due = |second, has_issuer| {
            plan.observe(at(second), has_issuer);
            plan.is_due(at(second), Some(ALONE_INTERVAL))
        };
        assert_eq!([is_due(50, false), is_due(52, false), is_due(53, false)], [false, false, true]);
        assert!(!is_due(100, true));
        assert_eq!([is_due(200, false), is_due(209, false), is_due(210, false)], [false, false, true]);
    }

    #[test]
    fn hints_trigger_requests_with_backoff() {
        let mut plan = CatchUpPlan::new(at(0));
        assert!(!plan.is_due(at(9_000), None), "a healthy mesh needs no requests");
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
