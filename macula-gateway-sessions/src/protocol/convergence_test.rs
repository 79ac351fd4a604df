use super::*;

const OUTCOME: RoundOutcome =
    RoundOutcome { has_fetched: false, is_counted: true, is_stored: true, is_leaving: false, backlog: 5 };

fn both_lack(first: u64) -> Difference {
    let spans = |source| vec![Span { source, first, last: 9 }];
    Difference { missing: spans(1), surplus: spans(2), has_unseen: false }
}

#[test]
fn a_replica_acts_only_once_the_difference_stops_shrinking() {
    let mut series = Convergence::new(true);
    for (first, acts) in [(1, false), (4, false), (4, true)] {
        let plan = series.on_comparison(both_lack(first), ReplicaFacts::default());
        assert_eq!((plan.must_fetch, plan.must_offer), (acts, acts));
        assert!(matches!(series.on_outcome(plan, OUTCOME), NextRound::After(_)));
    }
}

#[test]
fn a_new_replica_fetches_at_once_and_one_with_holes_offers_late() {
    let mut series = Convergence::new(true);
    for (elapsed, offers) in [(Duration::ZERO, false), (SETTLE_TIME, false), (FORWARDING_TIME, true)] {
        let facts = ReplicaFacts { elapsed, has_holes: true, is_new: true, has_yielded: false };
        let plan = series.on_comparison(both_lack(1), facts);
        assert_eq!((plan.must_fetch, plan.must_offer), (true, offers));
    }
}

#[test]
fn equal_copies_converge_once_the_owner_has_stored_and_counted_everything() {
    for (is_stored, is_counted) in [(false, true), (true, false), (true, true)] {
        let mut series = Convergence::new(true);
        let plan = series.on_comparison(Difference::default(), ReplicaFacts::default());
        let next = series.on_outcome(plan, RoundOutcome { is_stored, is_counted, ..OUTCOME });
        assert_eq!(next == NextRound::Converged, is_stored && is_counted);
    }
}

#[test]
fn futile_offers_end_unless_the_replica_is_leaving() {
    for is_leaving in [false, true] {
        let mut series = Convergence::new(false);
        let abandoned_at = (0..20).find(|_| {
            let facts = ReplicaFacts { has_yielded: true, ..ReplicaFacts::default() };
            let plan = series.on_comparison(Difference::default(), facts);
            series.on_outcome(plan, RoundOutcome { is_leaving, ..OUTCOME }) == NextRound::Abandoned
        });
        assert_eq!(abandoned_at, (!is_leaving).then_some(ATTEMPTS_MAX));
    }
}
