//! Link management, following HyParView (Leitão et al. 2007).
//!
//! ```text
//!   passive ── Ask ──▶ requested ── Accept ──▶ active ── Leave, timeout, failure ──▶ passive
//!      ▲                   │ Refuse, or timeout
//!      └───────────────────┘
//! ```
//!
//! Each node links to a few random peers from its passive view and accepts a few more. The resulting random
//! graph stays connected even when many nodes fail at once. A request from a node without links is never
//! refused. If necessary, an existing neighbour is evicted to make room, and then looks for a new link
//! itself.

use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::seq::IteratorRandom as _;

use super::effect::{Body, CONTACTS_MAX, ControlMessage, Effect, SPANS_MAX};
use super::machine::{Timer, Tree};
use super::peers::{Link, LinkRequest, PassivePeer};

/// Maximum number of outstanding link requests.
const ASKED_MAX: usize = 2;

/// Backoff before retrying a peer that refused or did not answer.
const REQUEST_BACKOFF: Duration = Duration::from_secs(10);

/// Retry interval when there are no candidates to request a link from.
const SEEK_INTERVAL: Duration = Duration::from_secs(2);

impl<M: Body> Tree<M> {
    /// Adds current or prospective members of the tree to the passive view.
    pub fn learn(&mut self, now: Timestamp, contacts: Vec<Contact>) {
        for contact in contacts {
            if contact.id == self.me.id {
                continue;
            }
            if let Some(known) = self.passive.get_mut(&contact.id) {
                known.contact = contact;
                continue;
            }
            if self.passive.len() >= self.config.known_max
                && let Some(replaced) = self.passive.keys().copied().choose(&mut self.rng)
            {
                self.passive.remove(&replaced);
            }
            self.passive.insert(contact.id, PassivePeer { contact, not_before: now });
        }
        if self.links.len() < self.config.links_wanted {
            self.timers.set_by(Timer::Seek, now);
        }
    }

    /// Marks the current neighbours that are behind a NAT or a firewall. This node prefers the others as
    /// parents, so that private nodes stay leaves where possible.
    pub fn mark_private(&mut self, is_private: impl Fn(&NodeId) -> bool) {
        for (peer, link) in &mut self.links {
            link.is_private = is_private(peer);
        }
    }

    /// Handles the loss of a peer or of the link to it.
    pub fn on_lost(&mut self, now: Timestamp, peer: &NodeId) {
        self.asked.remove(peer);
        if self.unlink(now, peer) {
            self.metrics.links_lost.inc();
            self.passive.remove(peer);
        }
    }

    /// Handles a full send queue. The neighbour is first switched to lazy push, and dropped if the queue
    /// keeps overflowing.
    pub fn on_slow(&mut self, now: Timestamp, peer: &NodeId, out: &mut Vec<Effect<M>>) {
        let Some(link) = self.links.get_mut(peer) else { return };
        if !link.is_eager() && std::mem::replace(&mut link.was_slow, true) {
            let contact = link.contact.clone();
            self.on_lost(now, peer);
            out.push(Effect::Tell { to: contact, word: ControlMessage::Leave });
        } else {
            link.prune();
        }
    }

    /// Drops one link if this node has its target number, so that it links to another peer. This reconnects a
    /// partitioned tree over time.
    pub fn change_link(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        if self.links.len() >= self.config.links_wanted {
            self.make_room(now, out);
        }
    }

    /// Closes all links and notifies the neighbours.
    pub fn leave(&mut self, out: &mut Vec<Effect<M>>) {
        for (_, link) in std::mem::take(&mut self.links) {
            out.push(Effect::Tell { to: link.contact, word: ControlMessage::Leave });
        }
    }

    pub(super) fn on_ask(&mut self, now: Timestamp, from: &Contact, urgent: bool, out: &mut Vec<Effect<M>>) {
        if !self.links.contains_key(&from.id) {
            if self.links.len() >= self.config.links_max {
                if !urgent {
                    self.metrics.links_refused.inc();
                    let others = self.sample_peers(&from.id, CONTACTS_MAX);
                    return self.send_control(now, from.clone(), ControlMessage::Refuse { others }, out);
                }
                self.make_room(now, out);
            }
            self.link(now, from.clone());
        }
        self.send_control(now, from.clone(), ControlMessage::Accept, out);
        self.rely_on(now, from.clone(), out);
    }

    pub(super) fn on_accept(&mut self, now: Timestamp, from: &Contact, out: &mut Vec<Effect<M>>) {
        let asked = self.asked.remove(&from.id);
        if self.links.contains_key(&from.id) {
            return;
        }
        match asked {
            Some(LinkRequest { contact, .. }) if self.links.len() < self.config.links_max => {
                self.link(now, contact.clone());
                // The new neighbour may not know any other peers yet.
                self.exchange(now, contact.clone(), out);
                self.rely_on(now, contact, out);
                self.timers.set_by(Timer::Seek, now);
            }
            _ => self.send_control(now, from.clone(), ControlMessage::Leave, out),
        }
    }

    pub(super) fn on_refuse(
        &mut self,
        now: Timestamp,
        from: &NodeId,
        others: Vec<Contact>,
        out: &mut Vec<Effect<M>>,
    ) {
        if self.asked.remove(from).is_none() {
            return;
        }
        self.pause(now, from);
        self.learn(now, others);
        self.seek(now, out);
    }

    pub(super) fn on_leave(&mut self, now: Timestamp, from: &NodeId, out: &mut Vec<Effect<M>>) {
        self.asked.remove(from);
        if self.unlink(now, from) {
            self.pause(now, from);
            self.seek(now, out);
        }
    }

    pub(super) fn on_others(
        &mut self,
        now: Timestamp,
        from: &Contact,
        others: Vec<Contact>,
        reply: bool,
        out: &mut Vec<Effect<M>>,
    ) {
        if !self.links.contains_key(&from.id) {
            return;
        }
        if reply {
            let answer = self.sample_peers(&from.id, CONTACTS_MAX);
            self.send_control(
                now,
                from.clone(),
                ControlMessage::Others { others: answer, reply: false },
                out,
            );
        }
        self.learn(now, others);
    }

    /// Sends link requests while the active view is below its target size.
    pub(super) fn seek(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        let late: Vec<NodeId> =
            self.asked.iter().filter(|(_, asked)| asked.until <= now).map(|(id, _)| *id).collect();
        for id in late {
            self.asked.remove(&id);
            self.pause(now, &id);
        }
        let urgent = self.links.is_empty();
        while self.links.len() + self.asked.len() < self.config.links_wanted && self.asked.len() < ASKED_MAX {
            let Some(contact) = self.draw(now) else { break };
            let until = now + self.config.ask_timeout;
            self.asked.insert(contact.id, LinkRequest { contact: contact.clone(), until });
            self.send_control(now, contact, ControlMessage::Ask { urgent }, out);
        }
        if urgent && self.asked.is_empty() {
            out.push(Effect::Alone);
        }
        let first = self.asked.values().map(|asked| asked.until).min();
        if let Some(at) =
            first.or_else(|| (self.links.len() < self.config.links_wanted).then(|| now + SEEK_INTERVAL))
        {
            self.timers.set(Timer::Seek, at);
        }
    }

    /// Sends keep-alives on idle links, and drops links that have timed out.
    pub(super) fn keep_alive(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        let silent: Vec<NodeId> = self
            .links
            .iter()
            .filter(|(_, link)| now.since(link.last_received) > self.config.silence_max)
            .map(|(id, _)| *id)
            .collect();
        silent.iter().for_each(|id| self.on_lost(now, id));
        let quiet =
            self.links.values_mut().filter(|link| now.since(link.last_sent) >= self.config.keep_alive);
        for link in quiet {
            link.last_sent = now;
            link.was_slow = false;
            out.push(Effect::Tell { to: link.contact.clone(), word: ControlMessage::Have(Vec::new()) });
        }
        self.timers.set(Timer::KeepAlive, now + self.config.keep_alive);
    }

    /// Exchanges contacts with a random neighbour.
    pub(super) fn shuffle(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        self.timers.set(Timer::Shuffle, now + self.config.shuffle_interval);
        if let Some(to) = self.links.values().map(|link| link.contact.clone()).choose(&mut self.rng) {
            self.exchange(now, to, out);
        }
    }

    /// Sends a sample of contacts to a neighbour and requests one in return.
    fn exchange(&mut self, now: Timestamp, to: Contact, out: &mut Vec<Effect<M>>) {
        let mut others = self.sample_peers(&to.id, CONTACTS_MAX - 1);
        others.push(self.me.clone());
        self.send_control(now, to, ControlMessage::Others { others, reply: true }, out);
    }

    /// Sends the queued announcements.
    pub(super) fn flush(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        for link in self.links.values_mut() {
            for spans in std::mem::take(&mut link.waiting).chunks(SPANS_MAX) {
                link.last_sent = now;
                out.push(Effect::Tell {
                    to: link.contact.clone(),
                    word: ControlMessage::Have(spans.to_vec()),
                });
            }
        }
    }

    fn link(&mut self, now: Timestamp, contact: Contact) {
        self.asked.remove(&contact.id);
        self.metrics.links_made.inc();
        self.links.insert(contact.id, Link::new(now, contact));
        self.linked_since.get_or_insert(now);
    }

    /// Asks a neighbour to push all messages if this node is not listed in the directory, since publishers
    /// then cannot reach it directly.
    pub(super) fn rely_on(&mut self, now: Timestamp, neighbour: Contact, out: &mut Vec<Effect<M>>) {
        if self.is_unlisted() {
            self.send_control(now, neighbour, ControlMessage::Want { spans: Vec::new(), graft: true }, out);
        }
    }

    fn unlink(&mut self, now: Timestamp, peer: &NodeId) -> bool {
        if self.links.remove(peer).is_none() {
            return false;
        }
        for stream in self.streams.values_mut() {
            stream.lose(peer);
            stream.missing.values_mut().for_each(|missing| missing.forget(peer));
        }
        if self.links.is_empty() {
            self.linked_since = None;
        }
        self.timers.set_by(Timer::Seek, now);
        true
    }

    /// Evicts a random neighbour, preferring one with no eager push in either direction.
    fn make_room(&mut self, now: Timestamp, out: &mut Vec<Effect<M>>) {
        let feeds = |peer: &NodeId| self.streams.values().any(|stream| stream.parent.as_ref() == Some(peer));
        let lazy = self.links.iter().filter(|(peer, link)| !link.is_eager() && !feeds(peer));
        let lazy = lazy.map(|(_, link)| link.contact.clone());
        let drawn = lazy.choose(&mut self.rng);
        let any = || self.links.values().map(|link| link.contact.clone()).choose(&mut self.rng);
        if let Some(contact) = drawn.or_else(any) {
            self.unlink(now, &contact.id);
            self.pause(now, &contact.id);
            out.push(Effect::Tell { to: contact, word: ControlMessage::Leave });
        }
    }

    /// Picks a random candidate from the passive view.
    fn draw(&mut self, now: Timestamp) -> Option<Contact> {
        let free = self.passive.iter().filter(|(id, known)| {
            known.not_before <= now && !self.links.contains_key(id) && !self.asked.contains_key(id)
        });
        free.map(|(_, known)| known.contact.clone()).choose(&mut self.rng)
    }

    fn pause(&mut self, now: Timestamp, peer: &NodeId) {
        if let Some(known) = self.passive.get_mut(peer) {
            known.not_before = now + REQUEST_BACKOFF;
        }
    }

    /// Returns up to `count` random neighbours and known peers, excluding `to`.
    fn sample_peers(&mut self, to: &NodeId, count: usize) -> Vec<Contact> {
        let linked = self.links.values().map(|link| &link.contact);
        let all = linked.chain(self.passive.values().map(|known| &known.contact));
        let mut others: Vec<Contact> =
            all.filter(|contact| contact.id != *to).cloned().sample(&mut self.rng, count);
        others.sort_unstable_by_key(|contact| contact.id);
        others.dedup();
        others
    }
}
