use super::*;

const SEEN: [u8; 4] = [198, 51, 100, 20];

fn record(verdicts: &mut Verdicts, tester: u8, distance: Distance, passed: bool) -> Reachability {
    let verdict = Verdict {
        tester: [203, 0, 113, tester].into(),
        distance,
        seen: SEEN.into(),
        is_translated: false,
        confirmed: passed.then_some((SEEN, 4000).into()).into_iter().collect(),
        at: Some(Timestamp::ZERO),
    };
    verdicts.record(verdict, Timestamp::ZERO);
    verdicts.conclusion().reachability
}

#[test]
fn neighbours_cannot_outvote_a_distant_tester() {
    let mut verdicts = Verdicts::default();
    assert_eq!(record(&mut verdicts, 1, Distance::OnLink, true), Reachability::Public);
    assert_eq!(record(&mut verdicts, 2, Distance::Internet, false), Reachability::Private);
    verdicts.invalidate();
    assert_eq!(record(&mut verdicts, 3, Distance::OnLink, true), Reachability::Private);
    assert_eq!(verdicts.conclusion().site, Some(SEEN.into()));
}

#[test]
fn one_failure_does_not_demote_a_public_node() {
    let mut verdicts = Verdicts::default();
    record(&mut verdicts, 1, Distance::Internet, true);
    assert_eq!(record(&mut verdicts, 2, Distance::Internet, false), Reachability::Public);
    assert_eq!(verdicts.conclusion().relays_at, Some(Distance::Internet));
    assert_eq!(record(&mut verdicts, 3, Distance::Internet, false), Reachability::Private);
}

#[test]
fn retests_after_renewals_back_off() {
    let mut verdicts = Verdicts::default();
    let mut retested = Vec::new();
    for renewal in 1..=8 {
        record(&mut verdicts, 1, Distance::Internet, false);
        verdicts.on_mapping_renewed();
        if verdicts.wants([203, 0, 113, 1].into(), Distance::Internet, Timestamp::ZERO) {
            retested.push(renewal);
        }
    }
    assert_eq!(retested, [1, 2, 4, 8]);
}

#[test]
fn tests_are_repeated_only_when_old_or_invalid() {
    let mut verdicts = Verdicts::default();
    let wants = |verdicts: &Verdicts, now| verdicts.wants([203, 0, 113, 9].into(), Distance::Internet, now);
    (1..=3).for_each(|tester| _ = record(&mut verdicts, tester, Distance::Internet, true));
    assert!(!wants(&verdicts, Timestamp::ZERO));
    assert!(wants(&verdicts, Timestamp::from_start(REFRESH_AFTER)));
    verdicts.invalidate();
    assert!(wants(&verdicts, Timestamp::ZERO));
    assert_eq!(record(&mut verdicts, 9, Distance::Internet, false), Reachability::Private);
}

#[test]
fn a_failure_is_surprising_unless_the_node_is_private_or_newly_behind_a_nat() {
    let mut verdicts = Verdicts::default();
    record(&mut verdicts, 1, Distance::Internet, false);
    let failure = verdicts.results[0].clone();
    let behind_nat = Verdict { is_translated: true, ..failure.clone() };
    let surprises = |verdicts: &Verdicts| [&failure, &behind_nat].map(|it| verdicts.is_surprising(it));
    assert_eq!(surprises(&Verdicts::default()), [true, false]);
    assert_eq!(surprises(&verdicts), [false, false]);
    record(&mut verdicts, 1, Distance::Internet, true);
    assert_eq!(surprises(&verdicts), [true, true]);
}
