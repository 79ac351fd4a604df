//! Tests of the admission of sites.

use std::cell::Cell;

use super::admission::NodeKind::{Barred, Ineligible, Server, Site};
use super::admission::{NodeKind, RealmNodes, candidates};
use super::*;

/// Three sites, of which the first leads, and a fourth node.
struct Fleet {
    fourth: NodeKind,
    scans: Cell<usize>,
}

impl Fleet {
    fn with(fourth: NodeKind) -> Self {
        Self { fourth, scans: Cell::new(0) }
    }
}

impl RealmNodes for Fleet {
    fn kind(&self, id: NodeId) -> NodeKind {
        if id == node(4) { self.fourth } else { Site }
    }

    fn others(&self) -> Vec<NodeId> {
        self.scans.set(self.scans.get() + 1);
        (2..=4).map(node).collect()
    }
}

#[test]
fn only_a_server_that_can_join_keeps_sites_out() {
    let alone = status(&[1], &[]);
    for fourth in [Server, Ineligible, Site, Barred] {
        let fleet = Fleet::with(fourth);
        assert_eq!(planner(&[]).admit(at(0), voter(2), &alone, &fleet), fourth != Server);
        assert_eq!(candidates(&alone, &fleet).contains(&node(2)), fourth != Server);
    }
}

#[test]
fn site_keeps_its_copy_until_a_server_has_joined() {
    let fleet = Fleet::with(Server);
    let mut planner = planner(&[]);
    assert_eq!(planner.next_step(at(0), &status(&[1], &[2]), &fleet, &all_here), None);
    let step = planner.next_step(at(0), &status(&[1], &[2, 4]), &fleet, &all_here);
    assert_eq!(step, Some(Step::RemoveLearners(set(&[2]))));
    assert_eq!(fleet.scans.get(), 0);
}

#[test]
fn offer_of_a_site_lapses_when_a_server_joins() {
    let step = planner(&[2]).next_step(at(0), &status(&[1], &[4]), &Fleet::with(Server), &all_here);
    assert_eq!(step, None);
}
