//! Makes a publisher's backlog follow the sessions that move from one proxy to another.
//!
//! The new proxy announces the sessions' patterns together with an ADOPT directive about the old one. A publisher that was
//! cut off has stored their messages for the old proxy only, which may have other sessions too. It therefore gives the
//! new proxy a copy of that backlog, and each of the two drains on its own.
//!
//! The backlog must not drain before the publisher knows the directive. Each proxy therefore reports the
//! [version](adoption_versions) of the directives that concern it, and the publisher waits until its own table has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::NodeId;
use macula_proto::wire::{DurableAction, DurableOrder};
use tokio::sync::watch;
use tokio::time::timeout;

use super::directives::directive;
use super::table::{OwnAdoptions, Table};
use crate::DropReason;
use crate::context::DeliveryContext;
use crate::store::{Destination, Ledger, Reader, ReaderId, node_key};

/// How long a forwarder waits for the directives that a proxy has reported.
const DIRECTIVES_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of inherited backlogs per proxy. Further ones count as dropped.
const INHERITED_MAX: usize = 256;

impl Table {
    /// Returns the directives that must accompany a definition of this node's proxy.
    pub(super) fn due_adoptions(&self, me: &NodeId, gains_patterns: bool) -> Vec<DurableOrder> {
        let OwnAdoptions { pending, current } = &self.adoptions;
        let owner_version = self.get(me).map_or(0, |own| own.list.version);
        let due = pending.iter().filter(|proxy| gains_patterns || !current.contains(proxy));
        due.map(|proxy| DurableOrder { owner_version, ..directive(DurableAction::Adopt, proxy, 0) }).collect()
    }

    /// Records that the [due directives](Self::due_adoptions) were issued.
    pub(super) fn confirm_adoptions(&mut self, gains_patterns: bool) {
        let OwnAdoptions { pending, current } = &mut self.adoptions;
        if gains_patterns {
            current.clear();
        }
        current.append(pending);
    }

    /// Returns the [key](node_key) of each proxy that `issuer` has adopted, and the directive's number. A renewed
    /// directive has a higher number, and none has zero.
    fn adoptions_of(&self, issuer: u64) -> impl Iterator<Item = (u64, u64)> {
        let directives = self.by_key(issuer).into_iter().flat_map(|announcement| &announcement.list.orders);
        let adoptions = directives.filter(|directive| directive.action() == DurableAction::Adopt);
        adoptions.map(|directive| (directive.owner, directive.owner_version.saturating_add(1)))
    }
}

/// Returns a version for each node, by [key](node_key), that grows with each ADOPT directive by or about it. It is the sum
/// of their numbers.
fn adoption_versions(table: &Table) -> BTreeMap<u64, u64> {
    let mut versions = BTreeMap::<u64, u64>::new();
    for issuer in table.iter().map(|announcement| node_key(announcement.owner.as_bytes())) {
        for (adopted, number) in table.adoptions_of(issuer) {
            for node in [issuer, adopted] {
                let sum = versions.entry(node).or_default();
                *sum = sum.saturating_add(number);
            }
        }
    }
    versions
}

/// Applies the ADOPT directives of all nodes to this node's backlogs.
pub(crate) struct Adoptions {
    context: Arc<DeliveryContext>,
    /// The [`adoption_versions`] of the directives that have been applied.
    versions: watch::Sender<BTreeMap<u64, u64>>,
}

impl Adoptions {
    pub(super) fn new(context: Arc<DeliveryContext>, table: &Table) -> Self {
        Self { context, versions: watch::Sender::new(adoption_versions(table)) }
    }

    /// Returns the [version](adoption_versions) of the directives that concern this node.
    pub(crate) fn own_version(&self) -> u64 {
        self.versions.borrow().get(&node_key(self.context.me.as_bytes())).copied().unwrap_or(0)
    }

    /// Waits until this node has applied the directives whose [version](adoption_versions) `proxy` has reported.
    pub(crate) async fn applied(&self, proxy: &NodeId, version: u64) {
        let key = node_key(proxy.as_bytes());
        let mut versions = self.versions.subscribe();
        let applied = versions.wait_for(|versions| versions.get(&key).copied().unwrap_or(0) >= version);
        if timeout(DIRECTIVES_TIMEOUT, applied).await.is_err() {
            tracing::debug!(peer = %proxy.short(), "stopped waiting for the moves of a gateway's sessions");
        }
    }

    /// Applies the new ADOPT directives of the proxies whose readers are `proxies`.
    pub(super) fn inherit_backlogs(&self, table: &Table, ledger: &mut Ledger, proxies: &[ReaderId]) {
        // A session may have moved several times, so all searches precede the first change.
        let found: Vec<_> =
            proxies.iter().map(|heir| (*heir, new_sources(table, ledger, self.context.me, *heir))).collect();
        for (heir, sources) in found {
            for source in sources {
                inherit(ledger, self.context.me, heir, source);
            }
            ledger.change_destination(heir, |destination| {
                let numbers =
                    table.adoptions_of(owner_key(destination, self.context.me)).map(|(_, number)| number);
                destination.adopted_through = numbers.fold(destination.adopted_through, u64::max);
            });
            self.context.store.wake_reader(heir);
        }
        let versions = adoption_versions(table);
        if *self.versions.borrow() != versions {
            self.versions.send_replace(versions);
        }
    }

    /// Turns the backlog of a proxy that has moved into an inherited one, if any of its successor's begins earlier. A moved
    /// backlog is sent first, and would overtake the messages that were held back for a new board or copied from an older one.
    pub(super) fn merge_moved_backlog(&self, ledger: &mut Ledger, moved: ReaderId) {
        let is_due = |it: &&Reader| it.destination.definition.is_proxy() && !it.is_drained();
        let Some(source) = ledger.reader(moved).filter(is_due) else { return };
        let begins_earlier =
            |it: &Reader| !it.is_drained() && it.progress.cursor.index < source.progress.cursor.index;
        let is_heir = |heir @ Reader { destination, .. }: &Reader| {
            let patterns = &destination.definition.patterns;
            let inherited = destination.inherited.iter().filter_map(|id| ledger.reader(*id));
            !destination.is_closed
                && !destination.is_inherited()
                && destination.target().is_some_and(|it| Some(it) == source.destination.target())
                && inherited.chain([heir]).any(begins_earlier)
                && source.destination.definition.patterns.iter().all(|pattern| patterns.contains(pattern))
        };
        let Some((heir, _)) = ledger.readers().find(|(_, it)| is_heir(it)) else { return };
        let tail = source.tail;
        inherit(ledger, self.context.me, heir, moved);
        ledger.advance(moved, tail, 0);
        self.context.store.wake_reader(heir);
    }
}

/// Returns the backlogs of the proxies that `heir` has adopted, directly or through others, by directives that are new to
/// this node. Their own inherited backlogs account for the older directives.
fn new_sources(table: &Table, ledger: &Ledger, me: NodeId, heir: ReaderId) -> Vec<ReaderId> {
    let Some(heir) = ledger.reader(heir).map(|reader| &reader.destination) else { return Vec::new() };
    let key = owner_key(heir, me);
    if table.adoptions_of(key).all(|(_, number)| number <= heir.adopted_through) {
        return Vec::new();
    }
    let readers_of = |node: u64| {
        ledger.readers().filter(move |(_, Reader { destination, .. })| {
            owner_key(destination, me) == node
                && destination.definition.is_proxy()
                && destination.realm == heir.realm
        })
    };
    let mut adopted = BTreeSet::from([key]);
    let mut pending = vec![key];
    while let Some(node) = pending.pop() {
        let applied = readers_of(node).map(|(_, it)| it.destination.adopted_through).max().unwrap_or(0);
        let new = table.adoptions_of(node).filter(|(_, number)| *number > applied);
        pending.extend(new.map(|(source, _)| source).filter(|source| adopted.insert(*source)));
    }
    adopted.remove(&key);
    // A proxy that has lost its disk adopts its own earlier subscriptions.
    let adopts_itself =
        table.adoptions_of(key).any(|(source, number)| source == key && number > heir.adopted_through);
    let earlier = readers_of(key).filter(|(_, reader)| {
        adopts_itself
            && reader.destination.subscription != heir.subscription
            && !reader.destination.is_inherited()
    });
    // A board may be replaced before it has received the backlog that has moved to it from its own predecessor.
    let has_moved_to_adopted = |it: &Destination| {
        it.definition.is_proxy()
            && it.realm == heir.realm
            && !adopted.contains(&owner_key(it, me))
            && it.target().is_some_and(|(node, _)| adopted.contains(&node_key(node.as_bytes())))
    };
    let moved = ledger.readers().filter(|(_, reader)| has_moved_to_adopted(&reader.destination));
    let sources = adopted.iter().copied().flat_map(readers_of).chain(earlier).chain(moved);
    let backlogs = sources.filter(|(_, it)| !it.destination.is_local() && it.queued_messages() > 0);
    backlogs.map(|(id, _)| id).collect()
}

fn owner_key(destination: &Destination, me: NodeId) -> u64 {
    node_key(destination.remote_owner().unwrap_or(me).as_bytes())
}

/// Gives `heir` a copy of the backlog of `source`, unless it has one.
fn inherit(ledger: &mut Ledger, me: NodeId, heir: ReaderId, source: ReaderId) {
    ledger.prune_inherited(heir);
    let Some((reader, backlog)) = ledger.reader(heir).zip(ledger.reader(source)) else { return };
    let inherited = &reader.destination.inherited;
    let covers = |copy: &Reader| {
        copy.destination.tag == backlog.destination.tag.or(Some(source))
            && copy.progress.cursor.index <= backlog.progress.cursor.index
            && copy.tail.index >= backlog.tail.index
    };
    if inherited.iter().filter_map(|id| ledger.reader(*id)).any(covers) {
        return;
    }
    if inherited.len() < INHERITED_MAX {
        let owner = Bytes::copy_from_slice(reader.destination.remote_owner().unwrap_or(me).as_bytes());
        ledger.inherit(heir, owner, source);
    } else {
        ledger.count_dropped(heir, backlog.queued_messages(), DropReason::Full);
    }
}
