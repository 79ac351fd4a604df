//! Lets a site's new board collect messages for the clients of the board that it replaces.
//!
//! The new board does not know those clients, and some may sleep for days. For as long as their messages would have waited
//! for the old board, it therefore announces that board's patterns too, and keeps all messages [unclaimed](crate::unclaimed).

use std::time::Duration;

use macula_proto::wire::DurableAction;
use macula_proto::{Access, Action, NodeId, Realm};
use macula_pubsub::Pattern;
use tokio::time::{Instant, sleep};

use super::announcement::Announcement;
use super::assignment::Assignment;
use super::registry::find_subscription;
use crate::names::GATEWAY_SUBSCRIPTION;
use crate::service::Shared;
use crate::store::{Destination, ReaderId, node_key};
use crate::unclaimed;

/// Maximum time for which publishers wait until a new board is assigned its predecessor's backlog. It may instead be a
/// further gateway of its scope.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for which a publisher holds back the messages for a board that it can reach.
const HOLD_TIMEOUT: Duration = Duration::from_mins(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Shared {
    /// Starts collecting for the clients of the proxies that are assigned to this one. Returns the new announcement.
    pub(super) fn start_collecting(&self, realm: &Realm) -> Option<Announcement> {
        let patterns = self.predecessor_patterns(realm);
        let mut ledger = self.store.ledger();
        let proxy = find_subscription(&ledger, realm, GATEWAY_SUBSCRIPTION)?;
        if unclaimed::collected_patterns(&ledger, realm) == patterns {
            return None;
        }
        unclaimed::collect(&mut ledger, realm, proxy, patterns.clone());
        let mut destination = ledger.reader(proxy)?.destination.clone();
        drop(ledger);
        add_patterns(&mut destination.definition.patterns, patterns);
        // The proxy repeats its definition, and reports a failure then.
        self.define(realm, destination).ok()?.1
    }

    /// Returns the patterns that the proxy announces for its own clients, and for those of its predecessors.
    pub(crate) fn proxy_patterns(&self, realm: &Realm, wanted: &[Pattern]) -> Vec<String> {
        let mut patterns = self.matcher.boundary.patterns(realm, wanted);
        if self.matcher.boundary.0.is_some() {
            add_patterns(&mut patterns, self.predecessor_patterns(realm));
        }
        patterns
    }

    /// Returns whether this node is a site to which another board's proxy is assigned. Publishers may learn that it has adopted
    /// the backlog before it [starts collecting](Self::start_collecting).
    pub(crate) fn is_assigned_a_proxy(&self) -> bool {
        self.matcher.boundary.0.is_some() && self.assignments().iter().any(Assignment::is_proxy)
    }

    /// Returns whether the proxy collects messages for a predecessor's clients, or may be about to.
    pub(crate) fn is_replacement(&self, realm: &Realm) -> bool {
        self.matcher.boundary.0.is_some()
            && (self.may_have_predecessor()
                || !unclaimed::collected_patterns(&self.store.ledger(), realm).is_empty())
    }

    /// Waits briefly until the proxy has adopted its predecessor's backlog, which publishers then send first.
    pub(crate) async fn await_assignment(&self) {
        while self.matcher.boundary.0.is_some()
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
            self.store.ledger().reader(reader).filter(|it| is_proxy(&it.destination)).and_then(|it| {
                it.destination.remote_owner().zip(Realm::from_wire(&it.destination.realm).ok())
            });
        let Some((board, realm)) = owner else { return false };
        let predecessors = self.boards_in_handover(&realm, board);
        let is_awaited = |it: &Destination| {
            is_proxy(it) && it.remote_owner().is_some_and(|old| predecessors.contains(&old))
        };
        let must_wait = !predecessors.is_empty()
            && self.store.ledger().readers().any(|(_, it)| is_awaited(&it.destination));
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
        let marked = self.replacement_of.get().map(|lookup| lookup(&board)).unwrap_or_default();
        let table = self.table.lock();
        let key = |node: &NodeId| node_key(node.as_bytes());
        let orders_of = |node: &NodeId| table.get(node).into_iter().flat_map(|it| &it.list.orders);
        let assigned_to = |new: &NodeId| {
            let new = key(new);
            orders_of(&self.me).filter(move |it| it.action() == DurableAction::Assign && it.successor == new)
        };
        let has_adopted = |new: &NodeId, old: &NodeId| orders_of(new).any(|it| it.owner == key(old));
        let mut boards: Vec<NodeId> =
            assigned_to(&board).filter_map(|it| Some(table.by_key(it.owner)?.owner)).collect();
        // A retired board that still runs remains a member for a moment.
        let is_gone = |old: &NodeId| !self.liveness.is_present(old) || self.is_barred(realm, *old);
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
        let Some(scope) = &self.matcher.boundary.0 else { return false };
        let has_succeeded = |owner: &NodeId| {
            let table = self.table.lock();
            let key = node_key(owner.as_bytes());
            table
                .get(&self.me)
                .is_some_and(|own| own.list.orders.iter().any(|directive| directive.owner == key))
        };
        let mut claimants = self.scope_claimants().into_iter();
        claimants.any(|id| !scope.has_met(&id) && !self.liveness.is_present(&id) && !has_succeeded(&id))
    }

    /// Returns the other nodes whose proxies announce this node's scope.
    pub(crate) fn scope_claimants(&self) -> Vec<NodeId> {
        let ledger = self.store.ledger();
        let destinations = ledger.readers().map(|(_, reader)| &reader.destination);
        let claiming =
            destinations.filter(|it| !it.is_closed && self.matcher.boundary.is_claimed_by(&it.definition));
        claiming.filter_map(Destination::remote_owner).collect()
    }

    /// Returns the patterns of the proxy's predecessors, as far as the scope's lists and the policy allow them now.
    fn predecessor_patterns(&self, realm: &Realm) -> Vec<String> {
        let Some(scope) = &self.matcher.boundary.0 else { return Vec::new() };
        let assigned = self.assignments();
        let ledger = self.store.ledger();
        let mut texts = unclaimed::collected_patterns(&ledger, realm).to_vec();
        for Assignment { owner, name, .. } in assigned.iter().filter(|it| it.is_proxy()) {
            for (_, destination) in self.named(&ledger, realm, *owner, name).unwrap_or_default() {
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
        let mut patterns = self.matcher.boundary.patterns(realm, &wanted);
        patterns.retain(|pattern| {
            let allows = |action| self.gate.check_further(Access { peer: self.me, realm, action }).is_ok();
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
