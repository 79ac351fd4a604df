//! A topic's remote subscribers, derived from interest records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_dht::Record;
use macula_proto::{Access, Action, Contact, Gate, Name, NodeId, Realm};

use crate::fanout::key::TreeKey;
use crate::interest::abbreviation;
use crate::interest::keys::{self, Decoded};
use crate::metrics::{FilterPlace, PubSubMetrics, RefuseReason};
use crate::send::group::Member;
use crate::send::link::Link;
use crate::{Filter, Group, Pattern, Payload};

/// The peers that subscribe to a topic.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    pub(crate) generation: u64,
    /// Peers that want every message, sorted by id.
    pub(crate) links: Vec<Arc<Link>>,
    /// Peers that only have filtered subscriptions, sorted by id.
    selective: Vec<SelectivePeer>,
    /// For each queue group, the peers that have members in it, sorted by id.
    groups: BTreeMap<Group, Vec<SelectivePeer>>,
    /// The trees that carry the topic's messages.
    pub(crate) trees: Vec<Arc<TreeSubscribers>>,
    /// The peers in `links` that are not reached through a tree. Empty if there are no trees.
    uncovered: Vec<Arc<Link>>,
    /// Number of peers reached through trees.
    pub(crate) covered: usize,
    /// Estimated number of records that the directory did not return.
    pub(crate) unnamed: usize,
}

/// A peer and the messages that it wants.
#[derive(Debug, Clone)]
struct SelectivePeer {
    link: Arc<Link>,
    selection: Selection,
    /// Whether the peer receives all messages through a tree.
    is_covered: bool,
}

/// The subscribers of a pattern that is delivered through a tree.
#[derive(Debug)]
pub(crate) struct TreeSubscribers {
    pub(crate) tree: TreeKey,
    /// Subscribers that are members of the tree.
    pub(crate) members: Vec<Arc<Link>>,
    /// Subscribers that have not joined yet.
    pub(crate) outside: Vec<Arc<Link>>,
    /// Contact details of both members and non-members.
    pub(crate) contacts: Vec<Contact>,
}

/// The messages of a topic that a peer wants.
#[derive(Debug, Clone, Default)]
struct Selection {
    everything: bool,
    /// Unless `everything` is set, a message must pass one of these filters.
    filters: Vec<Filter>,
}

/// A peer's interest in a topic, merged from all its records.
#[derive(Debug)]
pub(crate) struct PeerInterest {
    sequence: u64,
    /// Contact details from the peer's newest record.
    pub(crate) contact: Contact,
    plain: Option<Selection>,
    groups: BTreeMap<Group, Selection>,
    /// The patterns that the peer subscribes to outside queue groups, and whether it has joined each
    /// pattern's tree.
    patterns: BTreeMap<Pattern, bool>,
}

/// The recipients of one message in addition to [`Subscribers::links`].
#[derive(Debug, Default)]
pub(crate) struct Chosen {
    pub(crate) links: Vec<Arc<Link>>,
    /// Candidate peers for each queue group. No list is empty.
    pub(crate) groups: BTreeMap<Group, Vec<Member>>,
}

impl Subscribers {
    /// Creates an empty list.
    pub(crate) fn new(generation: u64, unnamed: usize) -> Self {
        Self { generation, unnamed, ..Self::default() }
    }

    /// Returns the trees and the peers that `is_kept` selects, without `omitted_groups`.
    pub(crate) fn subset(&self, is_kept: &dyn Fn(&NodeId) -> bool, omitted_groups: &[Group]) -> Self {
        let links = |all: &[Arc<Link>]| all.iter().filter(|link| is_kept(&link.peer())).cloned().collect();
        let peers =
            |all: &[SelectivePeer]| all.iter().filter(|it| is_kept(&it.link.peer())).cloned().collect();
        let mut groups = BTreeMap::new();
        for (group, members) in self.groups.iter().filter(|(group, _)| !omitted_groups.contains(group)) {
            groups.insert(group.clone(), peers(members));
        }
        Self {
            links: links(&self.links),
            selective: peers(&self.selective),
            groups,
            trees: self.trees.clone(),
            uncovered: links(&self.uncovered),
            ..*self
        }
    }

    /// Makes all listed peers direct recipients, and leaves out the others.
    pub(crate) fn without_trees(mut self) -> Self {
        self.selective.iter_mut().for_each(|peer| peer.is_covered = false);
        Self { trees: Vec::new(), uncovered: Vec::new(), covered: 0, unnamed: 0, ..self }
    }

    /// Returns the queue groups in which a peer accepts `payload`.
    pub(crate) fn groups(&self, payload: &Payload) -> impl Iterator<Item = &Group> {
        let accepts = |peer: &SelectivePeer| peer.selection.is_for(|filter| filter.accepts(payload));
        self.groups.iter().filter(move |(_, peers)| peers.iter().any(accepts)).map(|(group, _)| group)
    }

    /// Returns whether there are no filters, queue groups or trees, so that [`links`](Self::links) lists all
    /// recipients.
    pub(crate) fn is_plain(&self) -> bool {
        self.selective.is_empty() && self.groups.is_empty() && self.trees.is_empty()
    }

    /// Returns the unfiltered subscribers that are not reached through a tree.
    pub(crate) fn direct(&self) -> &[Arc<Link>] {
        if self.trees.is_empty() { &self.links } else { &self.uncovered }
    }

    /// Evaluates filters to select the recipients of `payload`. Peers that are reached through a tree are
    /// included only if `all` is set.
    pub(crate) fn choose(&self, payload: &Payload, all: bool, metrics: &PubSubMetrics) -> Chosen {
        // Many peers may share a filter, so evaluate each only once.
        let mut verdicts: BTreeMap<&Filter, bool> = BTreeMap::new();
        let mut accepts = |filter| *verdicts.entry(filter).or_insert_with(|| filter.accepts(payload));
        let mut chosen = Chosen::default();
        let selective = || self.selective.iter().filter(|peer| all || !peer.is_covered);
        for peer in selective() {
            if peer.selection.is_for(&mut accepts) {
                chosen.links.push(peer.link.clone());
            }
        }
        metrics.filter(FilterPlace::Publisher, (selective().count() - chosen.links.len()) as u64);
        for (group, peers) in &self.groups {
            let willing = peers.iter().filter(|peer| peer.selection.is_for(&mut accepts));
            let members: Vec<Member> = willing.map(|peer| Member::There(peer.link.clone())).collect();
            if !members.is_empty() {
                chosen.groups.insert(group.clone(), members);
            }
        }
        chosen
    }

    /// Returns every peer that may receive a message, sorted by id.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let selective = self.selective.iter().chain(self.groups.values().flatten()).map(|peer| &peer.link);
        let mut peers: Vec<NodeId> = self.links.iter().chain(selective).map(|link| link.peer()).collect();
        peers.sort_unstable();
        peers.dedup();
        peers
    }

    /// Iterates over sets of interchangeable recipients: a single peer for an ordinary subscription, or all
    /// peers of a queue group.
    pub(crate) fn recipient_sets(&self) -> impl Iterator<Item = Vec<NodeId>> {
        let selective = self.selective.iter().map(|peer| &peer.link);
        let alone = self.links.iter().chain(selective).map(|link| vec![link.peer()]);
        let members =
            |group: &Vec<SelectivePeer>| group.iter().map(|peer| peer.link.peer()).collect::<Vec<_>>();
        alone.chain(self.groups.values().map(members))
    }

    pub(crate) fn add(&mut self, link: &Arc<Link>, wanted: PeerInterest, trees: &BTreeSet<Pattern>) {
        let is_covered = wanted.patterns.iter().any(|(pattern, is_in)| *is_in && trees.contains(pattern));
        self.covered += usize::from(is_covered);
        match wanted.plain {
            Some(selection) if selection.everything => {
                if !trees.is_empty() && !is_covered {
                    self.uncovered.push(link.clone());
                }
                self.links.push(link.clone());
            }
            Some(selection) => {
                self.selective.push(SelectivePeer { link: link.clone(), selection, is_covered });
            }
            None => {}
        }
        for (group, selection) in wanted.groups {
            let selective = SelectivePeer { link: link.clone(), selection, is_covered: false };
            self.groups.entry(group).or_default().push(selective);
        }
    }
}

impl Selection {
    fn add(&mut self, filter: Option<Filter>) {
        match filter {
            None => self.everything = true,
            Some(filter) => self.filters.push(filter),
        }
    }

    fn is_for<'a>(&'a self, accepts: impl FnMut(&'a Filter) -> bool) -> bool {
        self.everything || self.filters.iter().any(accepts)
    }
}

/// Merges a record into its announcer's entry in `peers`.
pub(crate) fn collect(
    record: &Record,
    realm: &Realm,
    topic: &Name,
    gate: &dyn Gate,
    metrics: &PubSubMetrics,
    peers: &mut BTreeMap<NodeId, PeerInterest>,
) {
    let Decoded { wants, trees, .. } = allowed(record, realm, topic, gate, metrics);
    if wants.is_empty() {
        return;
    }
    let contact = &record.announcer;
    let interest = peers.entry(contact.id).or_insert_with(|| PeerInterest {
        sequence: record.sequence,
        contact: contact.clone(),
        plain: None,
        groups: BTreeMap::new(),
        patterns: BTreeMap::new(),
    });
    if interest.sequence < record.sequence {
        interest.sequence = record.sequence;
        interest.contact = contact.clone();
    }
    for want in wants {
        match want.group {
            None => {
                let is_in = trees.contains(&want.pattern);
                interest.patterns.insert(want.pattern, is_in);
                interest.plain.get_or_insert_default().add(want.filter);
            }
            Some(group) => interest.groups.entry(group).or_default().add(want.filter),
        }
    }
}

/// Decodes a record, keeping the interests that match the topic and that the policy permits.
fn allowed(
    record: &Record,
    realm: &Realm,
    topic: &Name,
    gate: &dyn Gate,
    metrics: &PubSubMetrics,
) -> Decoded {
    let value = gate.unseal(realm, &record.key, &record.value);
    let mut decoded = value.map(|value| keys::decode(&value)).unwrap_or_default();
    if decoded.invalid > 0 {
        metrics.refuse(RefuseReason::Interest);
    }
    let wants = &mut decoded.wants;
    wants.retain_mut(|want| abbreviation::resolve(&mut want.pattern, topic));
    let wanted = wants.len();
    wants.retain_mut(|want| {
        let action = Action::Subscribe(want.pattern.as_str());
        let access = Access { peer: record.announcer.id, realm, action };
        let Err(forbidden) = gate.check(access) else { return true };
        if !gate.allows_part(access, Some(topic)) {
            gate.refused(&forbidden);
            return false;
        }
        // Narrow the interest to this topic, since the pattern's tree also carries forbidden ones.
        let Ok(narrowed) = topic.as_str().parse::<Pattern>() else { return false };
        want.pattern = narrowed;
        true
    });
    if wants.is_empty() && wanted > 0 {
        metrics.refuse(RefuseReason::Forbidden);
    }
    decoded
}

/// Returns the patterns that are delivered through trees, because they have more than `direct_max`
/// subscribers that `count`, or their tree already has members.
pub(crate) fn trees(
    peers: &BTreeMap<NodeId, PeerInterest>,
    direct_max: usize,
    count: impl Fn(&NodeId) -> bool,
) -> BTreeSet<Pattern> {
    let patterns = peers.values().flat_map(|wanted| &wanted.patterns);
    let mut trees: BTreeSet<Pattern> =
        patterns.filter(|(_, is_in)| **is_in).map(|(pattern, _)| pattern.clone()).collect();
    if peers.len() > direct_max {
        let mut counts: BTreeMap<&Pattern, usize> = BTreeMap::new();
        let counted = peers.iter().filter(|(id, _)| count(id)).flat_map(|(_, wanted)| &wanted.patterns);
        counted.for_each(|(pattern, _)| *counts.entry(pattern).or_insert(0) += 1);
        let crowded = counts.into_iter().filter(|(_, count)| *count > direct_max);
        trees.extend(crowded.map(|(pattern, _)| pattern.clone()));
    }
    trees
}

impl TreeSubscribers {
    /// Collects the `peers` that subscribe to the tree's pattern.
    pub(crate) fn new(
        tree: TreeKey,
        peers: &BTreeMap<NodeId, PeerInterest>,
        link: impl Fn(&Contact) -> Arc<Link>,
    ) -> Self {
        let mut members = Vec::new();
        let mut outside = Vec::new();
        let mut contacts = Vec::new();
        for wanted in peers.values() {
            match wanted.patterns.get(&tree.pattern) {
                Some(true) => members.push(link(&wanted.contact)),
                Some(false) => outside.push(link(&wanted.contact)),
                None => continue,
            }
            contacts.push(wanted.contact.clone());
        }
        Self { tree, members, outside, contacts }
    }
}
