//! How keepers find out what they are missing.
//!
//! ```text
//!   Sums ──▶ Told                                          the same: nearly always
//!        ──▶ Parts ──▶ List ──▶ what differs, Want, Told   small objects go as a whole, large ones are pulled
//! ```
//!
//! A keeper compares each of its shards with all others that are there. Then it knows that it has everything, and from then on compares
//! with one of them: as each has another one next to it, a difference gets around. The longer a shard stays as it is, the rarer that gets.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use rand::RngExt as _;

use super::holdings::{Holding, tag};
use super::keepers::{SHARDS, Shard};
use super::message::{LIST_MAX, Message, PARTS};
use super::object::ObjectId;
use super::replica::{Now, Replica};

/// How often a keeper compares a shard in which something changes. Of one that stays the same, each interval is twice as long as the last.
const PERIOD: Duration = Duration::from_secs(30);

/// How often the interval may double: up to 16 minutes.
const DOUBLINGS_MAX: u32 = 5;

/// One that could not tell everything is asked again after this.
const AGAIN: Duration = Duration::from_secs(5);

/// A comparison is over if the other one says nothing for so long, or if it takes longer than this in all.
pub(super) const SILENT_MAX: Duration = Duration::from_secs(3);
const COMPARISON_MAX: Duration = Duration::from_secs(600);

/// So many others have to agree before a keeper believes that it has everything: one alone may be wrong about that.
const WITNESSES: usize = 2;

/// What this node knows of a shard that it keeps.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// It has all that there is.
    is_complete: bool,
    /// So had one that it was compared with.
    has_met_complete: bool,
    /// There is no room for what is missing.
    is_short_of_room: bool,
    /// With whom it was compared.
    compared: BTreeMap<NodeId, Compared>,
    comparison: Option<Comparison>,
    /// What the shard was like when it was last compared, and how often that was the same in a row.
    sum: u64,
    quiet: u32,
}

#[derive(Clone, Copy, Debug)]
struct Compared {
    at: Timestamp,
    /// This node has had all that the other one had.
    has_told: bool,
}

/// One that is under way.
#[derive(Debug)]
struct Comparison {
    with: NodeId,
    since: Timestamp,
    /// The other one has told everything else, and large objects are still being pulled.
    told: Option<Told>,
    /// Something was left out here.
    is_cut: bool,
}

/// How a comparison ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Told {
    is_all: bool,
    is_complete: bool,
}

impl Kept {
    /// Other keepers than before are there.
    pub(super) fn keepers_changed(&mut self, others: &[NodeId]) {
        self.compared.retain(|node, _| others.contains(node));
        self.comparison.take_if(|comparison| !others.contains(&comparison.with));
        if !self.compared.values().any(|compared| compared.has_told) {
            // Nobody is left who could vouch for it.
            (self.is_complete, self.has_met_complete) = (false, false);
        }
        // All that are left may have told what they have.
        self.settle(others);
    }

    /// What was said to a node may be lost.
    pub(super) fn lost(&mut self, now: Timestamp, node: &NodeId) {
        if self.comparison.take_if(|comparison| comparison.with == *node).is_some() {
            self.compared.insert(*node, Compared { at: now, has_told: false });
        } else {
            self.compared.remove(node);
        }
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the number of other keepers with which a comparison has succeeded.
    pub(super) fn confirmed_replicas(&self) -> usize {
        self.compared.values().filter(|compared| compared.has_told).count()
    }

    pub(super) const fn has_no_room(&mut self) {
        self.is_short_of_room = true;
    }

    /// Something from a node that belongs to the comparison with it is left out.
    pub(super) fn leave_out(&mut self, from: &NodeId) {
        if let Some(comparison) = self.comparison.as_mut().filter(|comparison| comparison.with == *from) {
            comparison.is_cut = true;
        }
    }

    /// With whom to compare now, if that is due.
    fn next(&mut self, now: Timestamp, others: &[NodeId], sum: u64) -> Option<NodeId> {
        let quiet = if self.is_short_of_room {
            DOUBLINGS_MAX
        } else if sum == self.sum {
            self.quiet
        } else {
            0
        };
        let is_due = |node: &&NodeId| match self.compared.get(*node) {
            None => true,
            Some(compared) => !compared.has_told && now.since(compared.at) >= AGAIN,
        };
        let told_at = |node| self.compared.get(node).filter(|compared| compared.has_told).map(|with| with.at);
        let neighbour = others.iter().find_map(|node| Some((node, told_at(node)?)));
        let neighbour = neighbour.filter(|(_, at)| now.since(*at) >= PERIOD * 2_u32.pow(quiet));
        let with = *others.iter().find(is_due).or(neighbour.map(|(node, _)| node))?;
        self.quiet = if sum == self.sum { (quiet + 1).min(DOUBLINGS_MAX) } else { 0 };
        (self.sum, self.is_short_of_room) = (sum, false);
        self.compared.entry(with).or_insert(Compared { at: now, has_told: false }).at = now;
        self.comparison = Some(Comparison { with, since: now, told: None, is_cut: false });
        Some(with)
    }

    /// A comparison is over, after which the shard is like this.
    fn end(&mut self, now: Timestamp, comparison: &Comparison, told: Told, sum: u64, others: &[NodeId]) {
        let has_told = told.is_all && !comparison.is_cut || self.is_short_of_room;
        self.has_met_complete |= has_told && told.is_complete;
        if has_told || sum == self.sum {
            self.compared.insert(comparison.with, Compared { at: now, has_told });
        } else {
            // There is more, and it goes on at once.
            self.compared.remove(&comparison.with);
        }
        self.settle(others);
    }

    /// Finds out whether this node has everything by now.
    fn settle(&mut self, others: &[NodeId]) {
        let have_told =
            others.iter().filter(|node| self.compared.get(*node).is_some_and(|with| with.has_told));
        let is_agreed = !others.is_empty() && have_told.count() >= others.len().min(WITNESSES);
        let were_all_asked =
            self.comparison.is_none() && others.iter().all(|node| self.compared.contains_key(node));
        self.is_complete |= is_agreed && (self.has_met_complete || were_all_asked);
        self.is_complete &= !self.is_short_of_room;
    }
}

impl Replica {
    /// Compares the shards of which it is time.
    pub(super) fn compare(&mut self, now: Now) {
        // A handover compares by itself, and has to recognise the answers.
        if self.handover.is_some() {
            return;
        }
        let mut sums: BTreeMap<NodeId, Vec<(Shard, u64)>> = BTreeMap::new();
        for shard in Shard::all().filter(|shard| self.keepers.is_mine(*shard)) {
            let others = self.keepers.others(shard);
            let sum = self.holdings.sum(shard);
            let kept = &mut self.kept[shard.index()];
            if let Some(Comparison { with, since, .. }) = kept.comparison {
                let heard = self.peers.get(&with).map_or(since, |peer| peer.heard.max(since));
                if now.clock.since(heard) < SILENT_MAX && now.clock.since(since) < COMPARISON_MAX {
                    continue;
                }
                kept.comparison = None;
                kept.settle(others);
            }
            if let Some(with) = kept.next(now.clock, others, sum) {
                sums.entry(with).or_default().push((shard, sum));
            }
        }
        for (with, sums) in sums {
            self.send(with, Message::Sums(sums));
        }
    }

    pub(super) fn on_sums(&mut self, now: Now, from: NodeId, sums: &[(Shard, u64)]) {
        let mut told: BTreeMap<Told, Vec<Shard>> = BTreeMap::new();
        for (shard, sum) in sums.iter().take(SHARDS) {
            if !self.keepers.is_mine(*shard) {
                self.entrusted.insert(*shard);
            }
            let own = self.holdings.sum(*shard);
            let others = self.keepers.others(*shard);
            self.tally.differences += u64::from(own != *sum);
            if own == *sum {
                if others.contains(&from) {
                    let kept = &mut self.kept[shard.index()];
                    kept.compared.insert(from, Compared { at: now.clock, has_told: true });
                    kept.settle(others);
                }
                let is_complete = self.is_complete(*shard);
                told.entry(Told { is_all: true, is_complete }).or_default().push(*shard);
            } else if self.is_full(&from) {
                told.entry(Told { is_all: false, is_complete: false }).or_default().push(*shard);
            } else if *sum == 0 {
                self.on_list(from, *shard, u64::MAX, (0, u64::MAX), &[]);
            } else {
                let sums = self.holdings.part_sums(*shard);
                self.send(from, Message::Parts { shard: *shard, sums });
            }
        }
        for (Told { is_all, is_complete }, shards) in told {
            self.send(from, Message::Told { shards, is_all, is_complete });
        }
    }

    /// Another node has other things in a shard: it is told what this one has in the parts that differ.
    pub(super) fn on_parts(&mut self, from: NodeId, shard: Shard, theirs: &[u64; PARTS]) {
        let own = self.holdings.part_sums(shard);
        let parts =
            (0..PARTS).filter(|part| own[*part] != theirs[*part]).fold(0, |parts, part| parts | 1 << part);
        let listed = |(id, holding): (&ObjectId, &Holding)| (tag(id), holding.digest());
        let mut objects: Vec<_> = self.holdings.in_shard(shard).map(listed).collect();
        objects.retain(|(tag, digest)| *digest != 0 && has_part(parts, *tag));
        objects.sort_unstable();
        let mut tags = (0, u64::MAX);
        if let Some(spare) = objects.len().checked_sub(LIST_MAX).filter(|spare| *spare > 0) {
            // What is left out has its turn another time, whatever it is.
            objects.drain(..self.random.random_range(0..=spare));
            objects.truncate(LIST_MAX);
            tags = (objects[0].0, objects[LIST_MAX - 1].0);
        }
        self.send(from, Message::List { shard, parts, tags, objects });
    }

    /// Tells another node what it lacks in some parts of a shard, and asks for what this one lacks.
    pub(super) fn on_list(
        &mut self,
        from: NodeId,
        shard: Shard,
        parts: u64,
        (first, last): (u64, u64),
        objects: &[(u64, u64)],
    ) {
        let mut theirs: BTreeMap<u64, u64> = objects.iter().copied().collect();
        let mut differ = Vec::new();
        for (id, holding) in self.holdings.in_shard(shard).filter(|(_, holding)| holding.digest() != 0) {
            let tag = tag(id);
            let digest = theirs.remove(&tag);
            let is_listed = has_part(parts, tag) && (first..=last).contains(&tag);
            if is_listed && digest != Some(holding.digest()) {
                differ.push((id.clone(), digest.is_some()));
            }
        }
        let is_everything = (first, last) == (0, u64::MAX);
        let is_all =
            differ.iter().all(|(id, have_both)| self.send_object(from, id, *have_both)) && is_everything;
        if !theirs.is_empty() {
            self.send(from, Message::Want { shard, tags: theirs.into_keys().collect() });
        }
        let is_complete = self.is_complete(shard);
        self.send(from, Message::Told { shards: vec![shard], is_all, is_complete });
    }

    pub(super) fn on_want(&mut self, from: NodeId, shard: Shard, tags: &[u64]) {
        let is_wanted = |id: &&ObjectId| tags.binary_search(&tag(id)).is_ok();
        let wanted: Vec<_> =
            self.holdings.in_shard(shard).map(|(id, _)| id).filter(is_wanted).cloned().collect();
        // What there is no room for differs the next time, too.
        let _ = wanted.iter().all(|id| self.send_object(from, id, false));
    }

    pub(super) fn on_told(
        &mut self,
        now: Now,
        from: NodeId,
        shards: &[Shard],
        is_all: bool,
        is_complete: bool,
    ) {
        for shard in shards.iter().take(SHARDS) {
            let comparison = self.kept[shard.index()].comparison.as_mut();
            if let Some(comparison) = comparison.filter(|comparison| comparison.with == from) {
                comparison.told = Some(Told { is_all, is_complete });
                self.end_comparison(now, &from, *shard);
            }
        }
        self.compare(now);
    }

    /// Ends a comparison if the other node has told everything, and nothing is left to be pulled from it.
    pub(super) fn end_comparison(&mut self, now: Now, with: &NodeId, shard: Shard) {
        if self.is_pulling(with, shard) {
            return;
        }
        let others = self.keepers.others(shard);
        let sum = self.holdings.sum(shard);
        let kept = &mut self.kept[shard.index()];
        if let Some(comparison) = kept.comparison.take_if(|one| one.with == *with && one.told.is_some())
            && let Some(told) = comparison.told
        {
            kept.end(now.clock, &comparison, told, sum, others);
        }
    }

    /// Sends an object, or what is in it by bucket. `false` if the other node has to take first what waits for it.
    pub(super) fn send_object(&mut self, to: NodeId, id: &ObjectId, is_question: bool) -> bool {
        if self.is_full(&to) {
            return false;
        }
        let Some(holding) = self.holdings.get(id) else { return true };
        let message = Message::of_object(id, &holding.object, is_question);
        self.send(to, message);
        true
    }
}

pub(super) const fn part_of(tag: u64) -> usize {
    (tag >> 58) as usize
}

const fn has_part(parts: u64, tag: u64) -> bool {
    parts >> part_of(tag) & 1 == 1
}
