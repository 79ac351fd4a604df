use macula_proto::{Contact, SecretKey, UnixMillis};
use proptest::prelude::*;

use super::*;
use crate::statement::Presence;

fn statement(n: u8, incarnation: u64) -> Arc<Statement> {
    statement_of_run(n, incarnation, 0)
}

fn statement_of_run(n: u8, incarnation: u64, instance: u64) -> Arc<Statement> {
    let key = SecretKey::from_seed([n; 32]);
    let contact = Arc::new(Contact { id: key.node_id(), addrs: Vec::new() });
    let presence = Presence { contact, tags: Arc::default(), instance };
    Arc::new(Statement::alive(&key, Incarnation(incarnation), presence, UnixMillis(0)))
}

const STATES: [MemberState; 4] =
    [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];

#[test]
fn entry_is_24_bytes() {
    assert_eq!(size_of::<Entry>(), 24);
}

#[test]
fn newer_statement_in_same_state_keeps_timestamp() {
    let at = |seconds| Timestamp::from_start(Duration::from_secs(seconds));
    let mut roster = Roster::new(1);
    let id = statement(1, 1).id();
    let mut since = |stmt: Arc<Statement>, state, now| {
        roster.put(stmt, state, at(now));
        roster.get(&id).expect("the entry was just inserted").since()
    };
    assert_eq!(since(statement(1, 1), MemberState::Alive, 10), at(10));
    assert_eq!(since(statement(1, 2), MemberState::Alive, 20), at(10), "as after a change of tags");
    assert_eq!(since(statement(1, 2), MemberState::Suspect, 30), at(30));
    assert_eq!(since(statement(1, 3), MemberState::Alive, 40), at(40), "refuted");
    assert_eq!(since(statement_of_run(1, 4, 7), MemberState::Alive, 50), at(50), "restarted");
    assert_eq!(since(statement_of_run(1, 4, 7), MemberState::Dead, 60), at(60));
    assert_eq!(
        since(statement_of_run(1, 4, 8), MemberState::Dead, 70),
        at(60),
        "a dead member's timestamp should not change"
    );
    assert!(
        roster.get(&id).is_some_and(|entry| entry.is_gone_since(at(60))),
        "the tombstone should date from the death"
    );
}

#[test]
fn protection_survives_updates_but_not_removal() {
    let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
    let mut roster = Roster::new(1);
    let stmt = statement(1, 1);
    let is_protected =
        |roster: &Roster, now| roster.get(&stmt.id()).is_some_and(|entry| entry.protected_until() > now);
    roster.put(stmt.clone(), MemberState::Alive, at(0));
    assert!(!is_protected(&roster, at(0)));
    roster.protect(&stmt.id(), at(4_050));
    roster.put(stmt.clone(), MemberState::Suspect, at(1_000));
    assert!(is_protected(&roster, at(4_049)) && !is_protected(&roster, at(4_051)));
    roster.remove(&stmt.id());
    roster.put(stmt.clone(), MemberState::Alive, at(2_000));
    assert!(!is_protected(&roster, at(2_000)), "removal should clear the protection");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The bucket hashes, counts and index match those of a roster rebuilt from the final contents.
    #[test]
    fn incremental_state_matches_rebuilt_roster(
        steps in prop::collection::vec((0u8..6, 0u64..3, 0usize..5), 1..60),
    ) {
        let mut roster = Roster::new(1);
        let mut model = BTreeMap::new();
        for (n, incarnation, what) in steps {
            let statement = statement(n, incarnation);
            if let Some(state) = STATES.get(what) {
                roster.put(statement.clone(), *state, Timestamp::ZERO);
                model.insert(statement.id(), (statement, *state));
            } else {
                roster.remove(&statement.id());
                model.remove(&statement.id());
            }
        }
        let mut fresh = Roster::new(2);
        for (statement, state) in model.values() {
            fresh.put(statement.clone(), *state, Timestamp::ZERO);
        }
        prop_assert_eq!(roster.buckets(), fresh.buckets());
        prop_assert_eq!((roster.len(), roster.present()), (fresh.len(), fresh.present()));
        for (id, (statement, state)) in &model {
            let entry = roster.get(id).expect("in the model");
            prop_assert_eq!((entry.statement(), entry.state()), (statement, *state));
        }
    }
}
