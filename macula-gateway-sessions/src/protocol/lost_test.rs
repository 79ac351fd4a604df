use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::protocol::runs::tests::series;

#[derive(Clone)]
struct Gateway {
    id: Reporter,
    lost: LostMessages,
    completed: Completed,
    reported: i64,
}

impl Gateway {
    fn new(id: u64) -> Self {
        Self { id: Reporter(id), lost: LostMessages::NONE, completed: Completed::default(), reported: 0 }
    }

    fn presume(&mut self, span: Span) {
        self.reported += self.lost.add(self.id, Runs::single(span)).cast_signed();
    }

    fn discard(&mut self, span: Span) {
        self.presume(span);
        self.completed.insert(span);
    }

    fn deliver(&mut self, span: Span) {
        self.reported += self.lost.recover(self.id, span);
        self.completed.insert(span);
    }

    fn apply(&mut self, lost: &LostMessages, completed: Vec<Span>) {
        self.reported += self.lost.merge(self.id, &self.completed, lost, &completed);
        self.completed.extend(completed);
    }

    fn merge(&mut self, other: &Self) {
        self.apply(&other.lost, other.completed.iter().collect());
    }
}

#[test]
fn a_forgotten_loss_is_not_taken_for_a_delivery() {
    let [mut old, mut new] = [0, 1].map(Gateway::new);
    old.discard(Span::at(0, 1));
    new.merge(&old);
    (1..=RUNS_MAX as u64).for_each(|source| new.discard(Span::at(source, 1)));
    assert!(new.lost.reports.is_empty());
    new.merge(&old);
    old.merge(&new);
    assert_eq!((old.reported, new.reported), (1, RUNS_MAX as i64));
    assert_eq!((old.lost.total(), &old.lost), (RUNS_MAX as u64 + 1, &new.lost));
}

#[test]
fn a_gateway_reports_the_losses_that_only_its_replica_has_stored() {
    let [mut owner, mut replica] = [0, 1].map(Gateway::new);
    owner.discard(Span::at(0, 1));
    let mut restarted = owner.clone();
    owner.discard(Span::at(0, 2));
    replica.merge(&owner);
    restarted.merge(&replica);
    assert_eq!((restarted.reported, replica.reported), (2, 0));
}

#[test]
fn counts_name_only_the_gateways_that_report_something() {
    let [mut low, mut high] = [0, 1].map(Gateway::new);
    assert!(low.lost.is_empty());
    low.presume(Span::at(0, 1));
    high.merge(&low);
    high.discard(Span::at(0, 1));
    assert!(!high.lost.is_empty());
    assert_eq!(high.lost.counts(), [(Some(low.id), 1), (None, 0)]);
}

#[test]
fn too_many_reporters_begin_a_new_generation() {
    let mut lost = LostMessages::NONE;
    for clears in 0..=REPORTERS_MAX as u64 {
        assert_eq!(lost.reports.len() as u64, clears);
        lost.add(Reporter::new(NodeId::from_bytes([7; 32]), 1, clears), Runs::single(Span::at(0, clears)));
    }
    assert_eq!(lost.counts(), [(None, REPORTERS_MAX as u64 + 1)]);
}

proptest! {
    #[test]
    fn gateways_never_report_too_few_and_converge_on_the_exact_number(
        distances in prop::collection::vec(1..4_u64, 12),
        steps in prop::collection::vec((0..6_u8, 0..3_usize, 0..3_usize, 0..12_usize), 0..80),
    ) {
        let spans = series(distances);
        let mut gateways = [0, 1, 2].map(Gateway::new);
        let mut dropped = BTreeSet::new();
        let mut delivered = BTreeSet::new();
        let reported = |gateways: &[Gateway]| gateways.iter().map(|it| it.reported as usize).sum::<usize>();
        for (action, at, other, message) in steps {
            let other = gateways[other].clone();
            let gateway = &mut gateways[at];
            let span = spans[message];
            match action {
                0 => gateway.merge(&other),
                1 if other.completed.contains(span) => gateway.apply(&other.lost.excerpt(&[span]), vec![span]),
                2 => {
                    gateway.deliver(span);
                    delivered.insert(message);
                }
                _ if gateway.completed.contains(span) => {}
                _ => {
                    if action == 3 { gateway.presume(span) } else { gateway.discard(span) }
                    dropped.insert(message);
                }
            }
            prop_assert!(reported(&gateways) >= (&dropped - &delivered).len());
        }
        for (to, from) in [(1, 0), (1, 2), (0, 1), (2, 1)] {
            let from = gateways[from].clone();
            gateways[to].merge(&from);
        }
        let missing = &dropped - &delivered;
        prop_assert_eq!(reported(&gateways), missing.len());
        for gateway in &gateways {
            prop_assert_eq!(gateway.lost.total(), missing.len() as u64);
            prop_assert_eq!(&(0..12).filter(|at| gateway.lost.contains(&[spans[*at]])).collect::<BTreeSet<_>>(), &missing);
        }
    }
}
