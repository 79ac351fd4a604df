//! Lets a site's new board collect messages for the clients of the board that it replaces.
//!
//! The new board does not know those clients, and some may sleep for days. For as long as their messages would have waited
//! for the old board, it therefore announces that board's patterns too, and keeps all messages [unclaimed](crate::unclaimed).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::wire::DurableAction;
use macula_proto::{Access, Action, NodeId, Realm};
use macula_pubsub::Pattern;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::announcement::Announcement;
use super::assignment::{Assignment, Assignments};
use super::registry::{Registry, find_subscription};
use crate::context::DeliveryContext;
use crate::names::GATEWAY_SUBSCRIPTION;
use crate::store::{Destination, ReaderId, node_key};
use crate::unclaimed::{self, UnclaimedQueues};

/// Maximum time for which publishers wait until a new board is assigned its predecessor's backlog. It may instead be a
/// further gateway of its scope.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for which a publisher holds back the messages for a board that it can reach.
const HOLD_TIMEOUT: Duration = Duration::from_mins(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the old and the new board of each replacement in which a node takes part.
type ReplacementLookup = Box<dyn Fn(&NodeId) -> Vec<(NodeId, NodeId)> + Send + Sync>;

/// This node's part in the replacement of boards, as a new board, an old one or a publisher.
pub(crate) struct Replacement {
    context: Arc<DeliveryContext>,
    registry: Arc<Registry>,
    assignments: Arc<Assignments>,
    unclaimed: Arc<UnclaimedQueues>,
    /// The time at which a publisher first had to [wait](Self::await_assignment) for this board to replace another.
    assignment_awaited_since: OnceLock<Instant>,
    proxy_paused_until: Mutex<Option<Instant>>,
    lookup: OnceLock<ReplacementLookup>,
    /// The time for which each board's messages have been [held back](Self::holds_back).
    held_back: Mutex<Vec<(NodeId, Duration)>>,
}

impl Replacement {
    pub(crate) fn new(assignments: Arc<Assignments>, unclaimed: Arc<UnclaimedQueues>) -> Self {
        Self {
            context: assignments.registry.context.clone(),
            registry: assignments.registry.clone(),
            assignments,
            unclaimed,
            assignment_awaited_since: OnceLock::new(),
            proxy_paused_until: Mutex::default(),
            lookup: OnceLock::new(),
            held_back: Mutex::default(),
        }
    }

    pub(crate) fn set_lookup(&self, lookup: ReplacementLookup) {
        let _ = self.lookup.set(lookup);
    }

    /// Makes the proxy take no messages from other nodes for `duration`.
    pub(crate) fn pause_proxy(&self, duration: Duration) {
        // A batch that is being stored is complete before this returns.
        let _ledger = self.context.store.ledger();
        *self.proxy_paused_until.lock() = Instant::now().checked_add(duration);
    }

    /// Takes over each subscription that is assigned to this node, if this node has one of the same name. Returns the
    /// new announcement.
    pub(crate) fn follow_assignments(&self) -> Option<Announcement> {
        let mut assigned = self.assignments.pending();
        // A site's new board has yet to meet most clients of the old one.
        let mut announcement = None;
        if let Some(scope) = &self.context.matcher.boundary.0
            && assigned.iter().any(Assignment::is_proxy)
        {
            self.unclaimed.keep_all_for_a_while();
            announcement = self.start_collecting(scope.realm());
            let is_collecting =
                !unclaimed::collected_patterns(&self.context.store.ledger(), scope.realm()).is_empty();
            self.assignments.has_collected.fetch_or(is_collecting, Relaxed);
        }
        assigned.retain(|it| !it.is_adopted && self.registry.find_local(&it.realm, &it.name).is_some());
        // A move that is not possible yet, such as that of a running gateway's backlog, is tried again later.
        let moved = assigned
            .iter()
            .filter_map(|it| self.assignments.take_over(&it.realm, it.owner, &it.name).ok()?);
        moved.last().or(announcement)
    }

    /// Starts collecting for the clients of the proxies that are assigned to this one. Returns the new announcement.
    fn start_collecting(&self, realm: &Realm) -> Option<Announcement> {
        let patterns = self.predecessor_patterns(realm);
        let mut ledger = self.context.store.ledger();
        let proxy = find_subscription(&ledger, realm, GATEWAY_SUBSCRIPTION)?;
        if unclaimed::collected_patterns(&ledger, realm) == patterns {
            return None;
        }
        unclaimed::collect(&mut ledger, realm, proxy, patterns.clone());
        let mut destination = ledger.reader(proxy)?.destination.clone();
        drop(ledger);
        add_patterns(&mut destination.definition.patterns, patterns);
        // The proxy repeats its definition, and reports a failure then.
        self.registry.define(realm, destination).ok()?.1
    }

    /// Returns the patterns that the proxy announces for its own clients, and for those of its predecessors.
    pub(crate) fn proxy_patterns(&self, realm: &Realm, wanted: &[Pattern]) -> Vec<String> {
        let mut patterns = self.context.matcher.boundary.patterns(realm, wanted);
        if self.context.matcher.boundary.0.is_some() {
            add_patterns(&mut patterns, self.predecessor_patterns(realm));
        }
        patterns
    }

    /// Returns whether this node is a site to which another board's proxy is assigned. Publishers may learn that it has adopted
    /// the backlog before it [starts collecting](Self::start_collecting).
    pub(crate) fn is_assigned_a_proxy(&self) -> bool {
        self.context.matcher.boundary.0.is_some()
            && self.assignments.pending().iter().any(Assignment::is_proxy)
    }

    /// Returns whether the proxy collects messages for a predecessor's clients, or may be about to.
    pub(crate) fn is_replacement(&self, realm: &Realm) -> bool {
        self.context.matcher.boundary.0.is_some()
            && (self.may_have_predecessor()
                || !unclaimed::collected_patterns(&self.context.store.ledger(), realm).is_empty())
    }

    /// Waits briefly until the proxy has adopted its predecessor's backlog, which publishers then send first.
    pub(crate) async fn await_assignment(&self) {
        while self.context.matcher.boundary.0.is_some()
            && self.may_have_predecessor()
            && self.assignment_awaited_since.get_or_init(Instant::now).elapsed() < ASSIGNMENT_TIMEOUT
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the time until which the proxy takes no messages from other nodes, if it is paused.
    pub(crate) fn proxy_pause(&self) -> Option<Instant> {
        self.proxy_paused_until.lock().filter(|until| Instant::now() < *until)
    }

    /// Returns whether the forwarder of a board's proxy must wait for `delay`, because the board takes part in a replacement.
    pub(crate) fn holds_back(&self, reader: ReaderId, delay: Duration) -> bool {
        let is_proxy = |it: &Destination| it.definition.is_proxy() && !it.is_closed && !it.is_inherited();
        let owner =
            self.context.store.ledger().reader(reader).filter(|it| is_proxy(&it.destination)).and_then(
                |it| it.destination.remote_owner().zip(Realm::from_wire(&it.destination.realm).ok()),
            );
        let Some((board, realm)) = owner else { return false };
        let predecessors = self.boards_in_handover(&realm, board);
        let is_awaited = |it: &Destination| {
            is_proxy(it) && it.remote_owner().is_some_and(|old| predecessors.contains(&old))
        };
        let must_wait = !predecessors.is_empty()
            && self.context.store.ledger().readers().any(|(_, it)| is_awaited(&it.destination));
        let mut held_back = self.held_back.lock();
        let waited =
            held_back.extract_if(.., |(id, _)| *id == board).map(|(_, waited)| waited).sum::<Duration>();
        if must_wait {
            held_back.push((board, waited + delay));
        }
        must_wait && waited < HOLD_TIMEOUT
    }

    /// Returns the old boards whose handover to or from `board` is unfinished.
    ///
    /// A server assigns the backlog after it has delivered the old board's sessions, which have the older messages. The new
    /// board therefore waits for both the assignment and its adoption. An old board that returns between the two waits as
    /// well, or it would take messages that the new one has yet to inherit.
    fn boards_in_handover(&self, realm: &Realm, board: NodeId) -> Vec<NodeId> {
        let marked = self.lookup.get().map(|lookup| lookup(&board)).unwrap_or_default();
        let table = self.registry.table.lock();
        let key = |node: &NodeId| node_key(node.as_bytes());
        let orders_of = |node: &NodeId| table.get(node).into_iter().flat_map(|it| &it.list.orders);
        let assigned_to = |new: &NodeId| {
            let new = key(new);
            orders_of(&self.context.me)
                .filter(move |it| it.action() == DurableAction::Assign && it.successor == new)
        };
        let has_adopted = |new: &NodeId, old: &NodeId| orders_of(new).any(|it| it.owner == key(old));
        let mut boards: Vec<NodeId> =
            assigned_to(&board).filter_map(|it| Some(table.by_key(it.owner)?.owner)).collect();
        // A retired board that still runs remains a member for a moment.
        let is_gone =
            |old: &NodeId| !self.context.liveness.is_present(old) || self.context.is_barred(realm, *old);
        boards.retain(|old| is_gone(old) && !has_adopted(&board, old));
        for (old, new) in marked {
            let must_wait = match assigned_to(&new).any(|it| it.owner == key(&old)) {
                true => !has_adopted(&new, &old),
                false => board == new,
            };
            boards.extend(must_wait.then_some(old));
        }
        boards
    }

    /// Returns whether the scope has an absent proxy that this node has neither met nor succeeded.
    fn may_have_predecessor(&self) -> bool {
        let Some(scope) = &self.context.matcher.boundary.0 else { return false };
        let has_succeeded = |owner: &NodeId| {
            let table = self.registry.table.lock();
            let key = node_key(owner.as_bytes());
            table
                .get(&self.context.me)
                .is_some_and(|own| own.list.orders.iter().any(|directive| directive.owner == key))
        };
        let mut claimants = self.scope_claimants().into_iter();
        claimants
            .any(|id| !scope.has_met(&id) && !self.context.liveness.is_present(&id) && !has_succeeded(&id))
    }

    /// Returns the other nodes whose proxies announce this node's scope.
    pub(crate) fn scope_claimants(&self) -> Vec<NodeId> {
        let ledger = self.context.store.ledger();
        let destinations = ledger.readers().map(|(_, reader)| &reader.destination);
        let claiming = destinations
            .filter(|it| !it.is_closed && self.context.matcher.boundary.is_claimed_by(&it.definition));
        claiming.filter_map(Destination::remote_owner).collect()
    }

    /// Returns the patterns of the proxy's predecessors, as far as the scope's lists and the policy allow them now.
    fn predecessor_patterns(&self, realm: &Realm) -> Vec<String> {
        let Some(scope) = &self.context.matcher.boundary.0 else { return Vec::new() };
        let assigned = self.assignments.pending();
        let ledger = self.context.store.ledger();
        let mut texts = unclaimed::collected_patterns(&ledger, realm).to_vec();
        for Assignment { owner, name, .. } in assigned.iter().filter(|it| it.is_proxy()) {
            for (_, destination) in self.registry.named(&ledger, realm, *owner, name).unwrap_or_default() {
                texts.extend_from_slice(&destination.definition.patterns);
            }
        }
        // Either board may have yet to take the site's new name.
        let aliases = texts.iter().flat_map(|text| ledger.renames.aliases(text)).collect();
        add_patterns(&mut texts, aliases);
        drop(ledger);
        let mut wanted = Vec::new();
        for text in texts {
            if let Ok(pattern) = text.parse::<Pattern>()
                && (scope.contains(realm, &text)
                    || scope.mesh_patterns(&pattern).is_ok_and(|it| it.contains(&pattern)))
            {
                wanted.push(pattern);
            }
        }
        let mut patterns = self.context.matcher.boundary.patterns(realm, &wanted);
        patterns.retain(|pattern| {
            let allows = |action| {
                self.context.gate.check_further(Access { peer: self.context.me, realm, action }).is_ok()
            };
            allows(Action::Subscribe(pattern)) && allows(Action::SubscribeDurably(pattern))
        });
        patterns
    }
}

fn add_patterns(patterns: &mut Vec<String>, further: Vec<String>) {
    for pattern in further {
        if !patterns.contains(&pattern) {
            patterns.push(pattern);
        }
    }
}
