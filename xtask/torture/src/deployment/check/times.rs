//! Checks the times of publication and the expiry of one consumer's messages.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::timeline::TRANSFER_TIME;
use super::{Findings, Violation};
use crate::deployment::history::{
    CLOUD, ClientRecord, Condition, Delivery, Disturbance, History, LIFETIME, SERVER,
};

/// The difference up to which two clocks agree, and the time that a gateway takes to accept a message.
const TOLERANCE: Duration = Duration::from_secs(3);

/// Time in which a node notices that its clock was set.
const NOTICE_TIME: Duration = Duration::from_secs(5);

/// Number of seconds by which a clock may go back across a restart and still be trusted.
const SETBACK_MAX_SECS: f64 = 60.0;

pub(super) fn check(findings: &mut Findings<'_>, client: &ClientRecord) {
    // A delivery that has begun is completed even after the expiry.
    let mut begun = BTreeSet::new();
    for delivery in &client.deliveries {
        let message = &findings.history.messages[delivery.message];
        let Some(accepted) = message.acknowledged.filter(|_| !message.is_will) else { continue };
        if !client.role.uses_mqtt() {
            check_time(findings, client, delivery, accepted);
        } else if message.topic.expires() && begun.insert(delivery.message) {
            check_expiry(findings, client, delivery, accepted);
        }
    }
}

fn check_time(findings: &mut Findings<'_>, client: &ClientRecord, delivery: &Delivery, accepted: Duration) {
    let history = findings.history;
    let message = &history.messages[delivery.message];
    let origin = history.origin(message);
    findings.report.count("times of publication", 1);
    let Some(time) = delivery.time else {
        return findings.blame(Violation::Time, client, "got no time for", delivery.message);
    };
    let earliest = message.sent[0].as_secs_f64() - TOLERANCE.as_secs_f64();
    let is_off_by =
        |error: f64| (earliest..(accepted + TOLERANCE).as_secs_f64()).contains(&(time.seconds - error));
    let arrived = history.transferred(origin, SERVER, accepted).min(delivery.at);
    // A node goes by a peer's clock until it hears of the correction.
    let was_wrong = |host| {
        history.during(host, Duration::ZERO..arrived).any(|it| {
            let corrected = history.transferred(SERVER, origin, it.period.end.saturating_add(NOTICE_TIME));
            it.condition == Condition::WrongClock
                && message.sent[0] <= corrected.saturating_add(TRANSFER_TIME)
        })
    };
    let is_server_in_doubt = distrust_periods(history).any(|period| {
        period.start <= delivery.at && message.sent[0] <= history.transferred(SERVER, origin, period.end)
    });
    // The server then dates its own messages by any peer that trusts its clock.
    let misleads = |peer: usize| history.places[peer].has_clock && was_wrong(peer);
    let was_server_wrong = was_wrong(SERVER)
        || history.partner(SERVER).is_some_and(was_wrong)
        || (is_server_in_doubt && origin == SERVER && (0..history.places.len()).any(misleads));
    // Any site can dispute the clock that dates the server's own messages, until it reports its correction.
    let disputes = |it: &Disturbance| {
        let corrected = history.transferred(it.host, SERVER, it.period.end.saturating_add(NOTICE_TIME));
        it.condition == Condition::WrongClock
            && it.period.start <= delivery.at
            && message.sent[0] <= corrected
    };
    let may_be_uncertain = (origin == SERVER && history.disturbances.iter().any(disputes))
        || was_server_wrong
        || is_server_in_doubt
        || was_wrong(origin)
        || history.partner(origin).is_some_and(was_wrong)
        || history.had(origin, message.sent[0]..arrived, Condition::is_down);
    // A certain time is wrong only by the error of a server's clock, or of one that stands in for it.
    let is_servers_time = history.clock_errors.iter().any(|(host, error)| {
        (history.places[*host].site == CLOUD || is_server_in_doubt) && is_off_by(*error)
    });
    // A board without a clock goes by that of its site's other board.
    let source = if history.places[origin].has_clock { Some(origin) } else { history.partner(origin) };
    let is_sites_time = history
        .clock_errors
        .iter()
        .any(|(host, error)| Some(*host) == source && misleads(*host) && is_off_by(*error));
    match (time.is_uncertain, is_off_by(0.0)) {
        (false, true) => {}
        (true, _) if may_be_uncertain => {
            findings.excuse("an uncertain time (docs/reference/history.md#wrong-clocks)");
        }
        (false, false) if was_server_wrong && is_servers_time => {
            findings.excuse("a server's wrong clock (docs/reference/history.md#wrong-clocks)");
        }
        (false, false) if is_sites_time && has_server_fallen_back(history, message.sent[0]..arrived) => {
            findings
                .excuse("a trusted clock that no server disputed (docs/reference/history.md#wrong-clocks)");
        }
        _ => findings.blame(Violation::Time, client, &format!("got {time:.1?} for"), delivery.message),
    }
}

/// Returns whether the server distrusts its clock during `period`, because that has gone back since its data was written.
fn has_server_fallen_back(history: &History, period: Range<Duration>) -> bool {
    let was_behind =
        history.clock_errors.iter().any(|(host, error)| *host == SERVER && *error < -SETBACK_MAX_SECS);
    let mut wrong = history.during(SERVER, period).filter(|it| it.condition == Condition::WrongClock);
    let restarts =
        || history.during(SERVER, Duration::ZERO..Duration::MAX).filter(|it| it.condition.is_down());
    let is_across_restart =
        |at| restarts().any(|restart| (last_written(restart)..=restart.period.end).contains(&at));
    was_behind && wrong.any(|it| is_across_restart(it.period.start))
}

/// Returns the time of the data with which a node restarts.
const fn last_written(restart: &Disturbance) -> Duration {
    match restart.condition {
        Condition::Restored(backup) => backup,
        _ => restart.period.start,
    }
}

/// Returns the periods from each restart of the server across which its clock may have gone back, until a peer with a
/// hardware clock has agreed with it (docs/reference/history.md#wrong-clocks).
fn distrust_periods(history: &History) -> impl Iterator<Item = Range<Duration>> {
    let is_wrong = |it: &&Disturbance| it.condition == Condition::WrongClock;
    let was_misdated = move |restart: &&Disturbance| {
        let last_written = last_written(restart);
        restart.condition.is_down()
            && history.during(SERVER, last_written..last_written).any(|it| is_wrong(&it))
    };
    history.during(SERVER, Duration::ZERO..Duration::MAX).filter(was_misdated).map(move |restart| {
        let agreed_at = |peer| {
            let wrong = history.during(peer, restart.period.end..Duration::MAX).filter(is_wrong);
            let right_since = wrong.map(|it| it.period.end).max().unwrap_or(restart.period.end);
            history.transferred(peer, SERVER, right_since.saturating_add(NOTICE_TIME))
        };
        let peers =
            (0..history.places.len()).filter(|peer| *peer != SERVER && history.places[*peer].has_clock);
        restart.period.start..peers.map(agreed_at).min().unwrap_or(Duration::MAX)
    })
}

fn check_expiry(findings: &mut Findings<'_>, client: &ClientRecord, delivery: &Delivery, accepted: Duration) {
    let history = findings.history;
    let expiry = accepted + LIFETIME + TOLERANCE;
    if delivery.at <= expiry {
        return;
    }
    let message = &history.messages[delivery.message];
    let arrived = history.transferred(history.origin(message), client.host, accepted).min(expiry);
    if client.connections.iter().any(|it| (message.sent[0]..arrived + TOLERANCE).contains(&it.period.end)) {
        findings.excuse("a delivery that began before the expiry (docs/reference/mqtt.md#expiry)");
    } else if history.is_age_unknown(client, message, delivery.at) {
        findings
            .excuse("a clock that changed while a message waited (docs/reference/failures.md#wrong-clocks)");
    } else {
        findings.blame(Violation::Expiry, client, &format!("got at {:.2?}", delivery.at), delivery.message);
    }
}
