use super::*;
use crate::objects::{Epoch, LogIndex};

const TTL: Duration = Duration::from_millis(1000);

fn at(millis: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_millis(millis))
}

fn session(n: u64) -> SessionId {
    SessionId::new(Epoch(0), LogIndex(n))
}

fn keep_alive(n: u64) -> KeepAlive {
    KeepAlive { session: session(n), number: 7 }
}

fn answer(ticket: u64, n: u64, outcome: KeepAliveOutcome) -> LeaseTableEffect {
    LeaseTableEffect::Answer { ticket: Ticket(ticket), answer: KeptAlive { to: keep_alive(n), outcome } }
}

/// Returns a table that has served sessions 1 to `count` since time 0.
fn serving(count: u64) -> LeaseTable {
    let mut lease_table = LeaseTable::default();
    lease_table.serve(at(0), (1..=count).map(|n| (session(n), TTL)));
    lease_table
}

/// Fires every timer before `until` on time, and returns the effects.
fn pass(lease_table: &mut LeaseTable, until: u64) -> Vec<LeaseTableEffect> {
    let mut out = Vec::new();
    while let Some(deadline) = lease_table.deadline().filter(|deadline| *deadline < at(until)) {
        lease_table.on_timeout(deadline, &mut out);
    }
    out
}

fn arrive(lease_table: &mut LeaseTable, now: u64, ticket: u64, n: u64) -> Vec<LeaseTableEffect> {
    let mut out = pass(lease_table, now);
    lease_table.on_keep_alive(at(now), Ticket(ticket), keep_alive(n), &mut out);
    out
}

fn round(lease_table: &mut LeaseTable, id: u64, confirmed: bool) -> Vec<LeaseTableEffect> {
    let mut out = Vec::new();
    lease_table.on_round(RoundId(id), confirmed, &mut out);
    out
}

fn timeout(lease_table: &mut LeaseTable, now: u64) -> Vec<LeaseTableEffect> {
    let mut out = pass(lease_table, now);
    lease_table.on_timeout(at(now), &mut out);
    out
}

#[test]
fn keep_alive_waits_for_a_later_round() {
    let mut lease_table = serving(2);
    assert_eq!(arrive(&mut lease_table, 10, 1, 1), [LeaseTableEffect::Round(RoundId(1))]);
    assert_eq!(arrive(&mut lease_table, 11, 2, 2), [], "it must wait for the next round");
    let first = [answer(1, 1, KeepAliveOutcome::Alive), LeaseTableEffect::Round(RoundId(2))];
    assert_eq!(round(&mut lease_table, 1, true), first);
    assert_eq!(round(&mut lease_table, 1, true), [], "a duplicate result is ignored");
    assert_eq!(round(&mut lease_table, 2, true), [answer(2, 2, KeepAliveOutcome::Alive)]);
}

#[test]
fn unconfirmed_round_renews_nothing() {
    let mut lease_table = serving(1);
    arrive(&mut lease_table, 10, 1, 1);
    assert_eq!(round(&mut lease_table, 1, false), [answer(1, 1, KeepAliveOutcome::NotLeader)]);
    assert_eq!(timeout(&mut lease_table, 1009), []);
    assert_eq!(timeout(&mut lease_table, 1010), [LeaseTableEffect::Expire(vec![session(1)])]);
}

#[test]
fn silent_session_expires_after_its_ttl() {
    let mut lease_table = serving(2);
    arrive(&mut lease_table, 400, 1, 2);
    round(&mut lease_table, 1, true);
    assert_eq!(lease_table.deadline(), Some(at(750)), "no wake-up before the last quarter");
    assert_eq!(timeout(&mut lease_table, 800), []);
    assert_eq!(lease_table.deadline(), Some(at(840)), "frequent checks in the last quarter");
    assert_eq!(timeout(&mut lease_table, 999), []);
    assert_eq!(timeout(&mut lease_table, 1000), [LeaseTableEffect::Expire(vec![session(1)])]);
    lease_table.on_ended(session(1));
    assert_eq!(timeout(&mut lease_table, 1399), []);
    assert_eq!(timeout(&mut lease_table, 1400), [LeaseTableEffect::Expire(vec![session(2)])]);
}

#[test]
fn proposed_expiry_is_final() {
    let mut lease_table = serving(1);
    arrive(&mut lease_table, 100, 1, 1);
    assert_eq!(timeout(&mut lease_table, 1100), [LeaseTableEffect::Expire(vec![session(1)])]);
    assert_eq!(
        round(&mut lease_table, 1, true),
        [answer(1, 1, KeepAliveOutcome::Ended)],
        "its round took too long"
    );
    arrive(&mut lease_table, 1101, 2, 1);
    assert_eq!(round(&mut lease_table, 2, true), [answer(2, 1, KeepAliveOutcome::Ended)]);
    assert_eq!(pass(&mut lease_table, 1102), []);
    lease_table.on_opened(at(1102), session(1), TTL);
    assert_eq!(timeout(&mut lease_table, 2099), []);
    assert_eq!(
        timeout(&mut lease_table, 2100),
        [LeaseTableEffect::Expire(vec![session(1)])],
        "proposed again"
    );
}

#[test]
fn unknown_session_is_reported_ended_after_a_round() {
    let mut lease_table = serving(0);
    arrive(&mut lease_table, 10, 1, 9);
    assert_eq!(round(&mut lease_table, 1, false), [answer(1, 9, KeepAliveOutcome::NotLeader)]);
    arrive(&mut lease_table, 10, 2, 9);
    assert_eq!(round(&mut lease_table, 2, true), [answer(2, 9, KeepAliveOutcome::Ended)]);
}

#[test]
fn stop_forgets_all_sessions() {
    let mut lease_table = LeaseTable::default();
    assert_eq!(arrive(&mut lease_table, 10, 1, 1), [answer(1, 1, KeepAliveOutcome::NotLeader)]);
    lease_table.serve(at(20), [(session(1), TTL)]);
    arrive(&mut lease_table, 30, 2, 1);
    arrive(&mut lease_table, 31, 3, 1);
    let mut out = Vec::new();
    lease_table.stop(&mut out);
    assert_eq!(out, [answer(2, 1, KeepAliveOutcome::NotLeader), answer(3, 1, KeepAliveOutcome::NotLeader)]);
    assert_eq!((lease_table.deadline(), timeout(&mut lease_table, 9999)), (None, Vec::new()));
    // After re-election the old round is ignored, and the session has a full TTL.
    lease_table.serve(at(500), [(session(1), TTL)]);
    assert_eq!(round(&mut lease_table, 1, true), []);
    assert_eq!(arrive(&mut lease_table, 501, 4, 1), [LeaseTableEffect::Round(RoundId(2))]);
    assert_eq!(timeout(&mut lease_table, 1500), []);
    assert_eq!(timeout(&mut lease_table, 1501), [LeaseTableEffect::Expire(vec![session(1)])]);
}

#[test]
fn leader_pause_does_not_count_as_silence() {
    let mut lease_table = serving(1);
    assert_eq!(timeout(&mut lease_table, 500), []);
    // Pause the process for a minute. Only the scheduled 250 ms and 50 ms of the delay count against the
    // session.
    let mut out = Vec::new();
    lease_table.on_timeout(at(60_500), &mut out);
    assert_eq!(out, []);
    assert_eq!(timeout(&mut lease_table, 60_699), []);
    assert_eq!(timeout(&mut lease_table, 60_700), [LeaseTableEffect::Expire(vec![session(1)])]);
}

#[test]
fn renewed_sessions_cause_few_wakeups() {
    let mut lease_table = serving(1_000);
    let mut looks = 0;
    for now in 1..=10_000 {
        while lease_table.deadline().is_some_and(|deadline| deadline <= at(now)) {
            looks += 1;
            let mut out = Vec::new();
            lease_table.on_timeout(at(now), &mut out);
            assert_eq!(out, []);
        }
        // Each session renews three times per TTL, at staggered times.
        let heard = (1..=1_000).filter(|session| (session + now) % 333 == 0);
        for session in heard {
            lease_table.on_keep_alive(at(now), Ticket(session), keep_alive(session), &mut Vec::new());
        }
    }
    assert!(looks <= 30, "{looks} wake-ups in ten TTLs");
}

#[test]
fn backward_clock_jump_does_not_extend_sessions() {
    let mut lease_table = LeaseTable::default();
    lease_table.serve(at(60_000), [(session(1), TTL)]);
    assert_eq!(timeout(&mut lease_table, 60_400), []);
    let mut out = Vec::new();
    lease_table.on_timeout(at(10), &mut out);
    assert_eq!(out, []);
    assert_eq!(timeout(&mut lease_table, 609), []);
    assert_eq!(timeout(&mut lease_table, 610), [LeaseTableEffect::Expire(vec![session(1)])]);
}

#[test]
fn excess_keep_alives_are_refused() {
    let mut lease_table = serving(1);
    arrive(&mut lease_table, 0, 0, 1);
    for ticket in 1..=KEEP_ALIVES_MAX as u64 {
        assert_eq!(arrive(&mut lease_table, 0, ticket, 1), []);
    }
    assert_eq!(arrive(&mut lease_table, 0, 99_999, 1), [answer(99_999, 1, KeepAliveOutcome::Busy)]);
}

#[test]
fn mass_expiry_is_split_into_batches() {
    let mut lease_table = serving(10_000);
    let expired: Vec<usize> = timeout(&mut lease_table, 1000)
        .into_iter()
        .map(|effect| match effect {
            LeaseTableEffect::Expire(sessions) => sessions.len(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(expired, [EXPIRE_MAX, EXPIRE_MAX, 10_000 - 2 * EXPIRE_MAX]);
}
