use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::VoterId;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn voter(number: u8) -> VoterId {
    VoterId { node: node(number), storage: 1 }
}

/// Group 1 was recovered as group 2, and group 2 as group 3. Other groups are unrelated. Nodes 1 to 3 are the
/// voters.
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

fn is_co_member(id: &NodeId) -> bool {
    [1, 2, 3].map(node).contains(id)
}

fn tell(participation: &mut Participation, from: u8, reported: &GroupInfo) -> Vec<Effect> {
    let mut out = Vec::new();
    participation.on_info(node(from), reported, is_co_member, &mut out);
    out
}

#[test]
fn client_follows_a_recovery_reported_by_a_voter() {
    let mut participation = Participation::default();
    assert_eq!(tell(&mut participation, 2, &info(1, Some(1), 5)), [Effect::Changed]);
    assert_eq!(tell(&mut participation, 2, &info(1, Some(1), 5)), [], "a repeated report changes nothing");
    let rival = RivalGroup { group: GroupId(2), node: node(9), kinship: GroupLineage::Newer };
    assert_eq!(tell(&mut participation, 9, &info(2, Some(9), 1)), [Effect::Warn(rival)]);
    assert_eq!((participation.role(), participation.group()), (Role::Client, Some(GroupId(1))));
    assert_eq!(tell(&mut participation, 3, &info(2, Some(3), 1)), [Effect::Changed]);
    assert_eq!(participation.group(), Some(GroupId(2)));
}

#[test]
fn stale_leader_reports_are_ignored() {
    let mut participation = Participation::default();
    tell(&mut participation, 2, &info(1, Some(2), 5));
    for old in [info(1, Some(1), 4), info(1, None, 5)] {
        assert_eq!(tell(&mut participation, 1, &old), []);
    }
    assert_eq!(participation.info().unwrap().leader, Some(voter(2)));
    assert_eq!(
        tell(&mut participation, 2, &info(1, None, 5)),
        [Effect::Changed],
        "the leader itself reports stepping down"
    );
    assert_eq!(tell(&mut participation, 1, &info(1, Some(1), 6)), [Effect::Changed]);
}

#[derive(Clone, Debug)]
enum Op {
    Told {
        from: u8,
        group: u128,
        leader: Option<u8>,
        term: u64,
    },
    /// Reads the replica from disk.
    Read,
    Trust,
    Rest,
    /// Starts an engine on the stored replica, or after joining or founding a group.
    Run,
    GiveUp {
        is_for_other: bool,
    },
    /// An operator recovers a new group from the replica.
    Recover,
}

fn op() -> impl Strategy<Value = Op> {
    let group = (1..7u8).prop_map(u128::from);
    let reported = (1..6u8, group, prop::option::of(1..4u8), 0..4u64);
    prop_oneof![
        8 => reported.prop_map(|(from, group, leader, term)| Op::Told { from, group, leader, term }),
        3 => Just(Op::Read),
        3 => Just(Op::Trust),
        1 => Just(Op::Rest),
        3 => Just(Op::Run),
        1 => any::<bool>().prop_map(|is_for_other| Op::GiveUp { is_for_other }),
        1 => Just(Op::Recover),
    ]
}

/// The state machine and a reference model.
#[derive(Default)]
struct Pair {
    participation: Participation,
    disk: Option<u128>,
    /// Whether the state machine has seen the disk's contents.
    is_read: bool,
    is_trusted: bool,
    is_superseded: bool,
    tombstone: Option<u128>,
    /// Number of groups that this node has founded.
    founded: u128,
}

impl Pair {
    fn has_replica(&self) -> bool {
        self.is_read && self.disk.is_some()
    }

    fn hear(&mut self, from: u8, reported: &GroupInfo) {
        let before = self.participation.info().cloned();
        let effects = tell(&mut self.participation, from, reported);
        let is_recovered = self.disk.is_some_and(|ours| reported.replaces.contains(&GroupId(ours)));
        let is_avoided = self.tombstone.map(GroupId) == Some(reported.group);
        let is_news = self.has_replica() && is_recovered && is_co_member(&node(from)) && !is_avoided;
        assert_eq!(effects.contains(&Effect::Stop), is_news && !self.is_superseded);
        self.is_superseded |= is_news;
        let after = self.participation.info();
        assert_eq!(effects.contains(&Effect::Changed), before.as_ref() != after);
        if let (Some(before), Some(after)) = (&before, after)
            && before.group == after.group
        {
            assert!(before.term <= after.term, "accepted a stale leader: {before:?}, {after:?}");
        }
    }

    fn step(&mut self, op: &Op) {
        match *op {
            Op::Told { from, group, leader, term } => self.hear(from, &info(group, leader, term)),
            // A superseded node does nothing without an operator.
            Op::Read if !self.is_superseded => {
                self.participation.on_stored(self.disk.map(replica));
                (self.is_read, self.is_trusted) = (true, false);
            }
            Op::Trust => {
                let trusted = self.participation.trust();
                self.is_trusted |= self.has_replica();
                assert_eq!(trusted.is_some(), self.is_trusted && !self.is_superseded);
            }
            Op::Rest => {
                self.participation.rest();
                self.is_trusted = false;
            }
            Op::Run if self.is_read => {
                let group = self.disk.or(self.participation.group().map(|group| group.0));
                let group = group.unwrap_or_else(|| {
                    self.founded += 1;
                    100 + self.founded
                });
                let may_run = self.participation.run(Arc::new(replica(group)));
                assert_eq!(may_run, self.disk.is_none() || (self.is_trusted && !self.is_superseded));
                self.is_trusted |= self.disk.is_none();
                self.disk = Some(group);
            }
            Op::GiveUp { is_for_other } if self.has_replica() => {
                if is_for_other {
                    self.participation.avoid();
                    self.tombstone = self.disk;
                }
                self.participation.give_up(None);
                (self.disk, self.is_trusted, self.is_superseded) = (None, false, false);
            }
            Op::Recover if self.disk.is_some_and(|ours| ours < 3) => {
                self.participation.give_up(None);
                self.disk = self.disk.map(|ours| ours + 1).filter(|new| Some(*new) != self.tombstone);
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
            false if self.participation.info().is_some() => Role::Client,
            false => Role::Unknown,
        };
        assert_eq!(self.participation.role(), role);
        if self.has_replica() {
            assert_eq!(
                self.participation.group(),
                self.disk.map(GroupId),
                "a member of one group belongs to another"
            );
        }
        let tombstone = self.tombstone.map(GroupId);
        assert!(
            tombstone.is_none() || self.participation.group() != tombstone,
            "it came back to {tombstone:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// A node is never in two groups, never runs an untrusted or superseded replica, and never returns to a
    /// group that it abandoned.
    #[test]
    fn participation_invariants_hold(ops in vec(op(), 0..60)) {
        let mut pair = Pair::default();
        for op in &ops {
            pair.step(op);
            pair.check();
        }
    }
}
