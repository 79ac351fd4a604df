use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::consensus::VoterId;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn voter(number: u8) -> VoterId {
    VoterId { node: node(number), storage: 1 }
}

/// Group 1 was recovered as group 2, and that as group 3. All others were founded. Nodes 1 to 3 vote.
fn info(group: u128, leader: Option<u8>, term: u64) -> GroupInfo {
    GroupInfo {
        group: GroupId(group),
        leader: leader.map(voter),
        term,
        voters: [1, 2, 3].map(voter).into(),
        voters_since: 0,
        is_wanted: true,
        replaces: if group <= 3 { (1..group).rev().map(GroupId).collect() } else { Vec::new() },
        silent: Vec::new(),
    }
}

fn replica(group: u128) -> Replica {
    Replica::new(GroupId(group), 1, info(group, None, 0).replaces)
}

fn is_fellow(id: &NodeId) -> bool {
    [1, 2, 3].map(node).contains(id)
}

fn tell(place: &mut Place, from: u8, told: &GroupInfo) -> Vec<Effect> {
    let mut out = Vec::new();
    place.on_info(node(from), told, is_fellow, &mut out);
    out
}

#[test]
fn a_client_goes_where_the_group_went_if_a_voter_says_so() {
    let mut place = Place::default();
    assert_eq!(tell(&mut place, 2, &info(1, Some(1), 5)), [Effect::Changed]);
    assert_eq!(tell(&mut place, 2, &info(1, Some(1), 5)), [], "that is known");
    let foreign = Foreign { group: GroupId(2), node: node(9), kinship: Kinship::Newer };
    assert_eq!(tell(&mut place, 9, &info(2, Some(9), 1)), [Effect::Warn(foreign)]);
    assert_eq!((place.role(), place.group()), (Role::Client, Some(GroupId(1))));
    assert_eq!(tell(&mut place, 3, &info(2, Some(3), 1)), [Effect::Changed]);
    assert_eq!(place.group(), Some(GroupId(2)));
}

#[test]
fn who_was_cut_off_is_not_believed_about_the_leader() {
    let mut place = Place::default();
    tell(&mut place, 2, &info(1, Some(2), 5));
    for old in [info(1, Some(1), 4), info(1, None, 5)] {
        assert_eq!(tell(&mut place, 1, &old), []);
    }
    assert_eq!(place.info().unwrap().leader, Some(voter(2)));
    assert_eq!(tell(&mut place, 2, &info(1, None, 5)), [Effect::Changed], "it leads no more");
    assert_eq!(tell(&mut place, 1, &info(1, Some(1), 6)), [Effect::Changed]);
}

#[derive(Clone, Debug)]
enum Op {
    Told {
        from: u8,
        group: u128,
        leader: Option<u8>,
        term: u64,
    },
    /// The node looks for its place, and reads its disk first.
    Read,
    Trust,
    Rest,
    /// With an engine on what is on the disk, on a replica of the group that is known, or of one that is founded.
    Run,
    GiveUp {
        is_for_other: bool,
    },
    /// An operator makes another group of the replica.
    Recover,
}

fn op() -> impl Strategy<Value = Op> {
    let group = (1..7u8).prop_map(u128::from);
    let told = (1..6u8, group, prop::option::of(1..4u8), 0..4u64);
    prop_oneof![
        8 => told.prop_map(|(from, group, leader, term)| Op::Told { from, group, leader, term }),
        3 => Just(Op::Read),
        3 => Just(Op::Trust),
        1 => Just(Op::Rest),
        3 => Just(Op::Run),
        1 => any::<bool>().prop_map(|is_for_other| Op::GiveUp { is_for_other }),
        1 => Just(Op::Recover),
    ]
}

/// A place beside what must be so of it.
#[derive(Default)]
struct Pair {
    place: Place,
    disk: Option<u128>,
    /// The machine was told what the disk has.
    is_read: bool,
    is_trusted: bool,
    is_superseded: bool,
    given_up: Option<u128>,
    /// How many groups this node founded.
    founded: u128,
}

impl Pair {
    fn has_replica(&self) -> bool {
        self.is_read && self.disk.is_some()
    }

    fn hear(&mut self, from: u8, told: &GroupInfo) {
        let before = self.place.info().cloned();
        let effects = tell(&mut self.place, from, told);
        let is_recovered = self.disk.is_some_and(|ours| told.replaces.contains(&GroupId(ours)));
        let is_avoided = self.given_up.map(GroupId) == Some(told.group);
        let is_news = self.has_replica() && is_recovered && is_fellow(&node(from)) && !is_avoided;
        assert_eq!(effects.contains(&Effect::Stop), is_news && !self.is_superseded);
        self.is_superseded |= is_news;
        let after = self.place.info();
        assert_eq!(effects.contains(&Effect::Changed), before.as_ref() != after);
        if let (Some(before), Some(after)) = (&before, after)
            && before.group == after.group
        {
            assert!(before.term <= after.term, "an old leader is believed: {before:?}, {after:?}");
        }
    }

    fn step(&mut self, op: &Op) {
        match *op {
            Op::Told { from, group, leader, term } => self.hear(from, &info(group, leader, term)),
            // Who was superseded does nothing by itself.
            Op::Read if !self.is_superseded => {
                self.place.on_stored(self.disk.map(replica));
                (self.is_read, self.is_trusted) = (true, false);
            }
            Op::Trust => {
                let trusted = self.place.trust();
                self.is_trusted |= self.has_replica();
                assert_eq!(trusted.is_some(), self.is_trusted && !self.is_superseded);
            }
            Op::Rest => {
                self.place.rest();
                self.is_trusted = false;
            }
            Op::Run if self.is_read => {
                let group = self.disk.or(self.place.group().map(|group| group.0));
                let group = group.unwrap_or_else(|| {
                    self.founded += 1;
                    100 + self.founded
                });
                let may_run = self.place.run(Arc::new(replica(group)));
                assert_eq!(may_run, self.disk.is_none() || (self.is_trusted && !self.is_superseded));
                self.is_trusted |= self.disk.is_none();
                self.disk = Some(group);
            }
            Op::GiveUp { is_for_other } if self.has_replica() => {
                if is_for_other {
                    self.place.avoid();
                    self.given_up = self.disk;
                }
                self.place.give_up(None);
                (self.disk, self.is_trusted, self.is_superseded) = (None, false, false);
            }
            Op::Recover if self.disk.is_some_and(|ours| ours < 3) => {
                self.place.give_up(None);
                self.disk = self.disk.map(|ours| ours + 1).filter(|new| Some(*new) != self.given_up);
                (self.is_read, self.is_trusted, self.is_superseded) = (false, false, false);
            }
            Op::Read | Op::Run | Op::GiveUp { .. } | Op::Recover => {}
        }
    }

    fn check(&self) {
        let role = match self.has_replica() {
            true if self.is_superseded => Role::Superseded,
            true if self.is_trusted => Role::Member,
            true => Role::Idle,
            false if self.place.info().is_some() => Role::Client,
            false => Role::Unknown,
        };
        assert_eq!(self.place.role(), role);
        if self.has_replica() {
            assert_eq!(
                self.place.group(),
                self.disk.map(GroupId),
                "a member of one group belongs to another"
            );
        }
        let given_up = self.given_up.map(GroupId);
        assert!(given_up.is_none() || self.place.group() != given_up, "it came back to {given_up:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// Never in two groups at once; nothing runs on a replica that is not trusted, or of a group that went on without this node; and what was
    /// given up for another group stays given up.
    #[test]
    fn the_place_of_a_node_keeps_its_laws(ops in vec(op(), 0..60)) {
        let mut pair = Pair::default();
        for op in &ops {
            pair.step(op);
            pair.check();
        }
    }
}
