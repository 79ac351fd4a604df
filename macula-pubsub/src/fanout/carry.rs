//! Doing what a tree's machine asks for.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Contact, Frame, NodeId};
use macula_transport::Transport;

use super::wire::{self, Carried};
use super::{State, TreeKey};
use crate::deliver::heading::Heading;
use crate::deliver::receipt::Outcome;
use crate::fanout::tree::{Effect, Parcel, Word};
use crate::message::Incoming;
use crate::pubsub::Inner;
use crate::send::link::{Link, Offered, Sent};

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Carries out effects, and those that follow from them. Returns to how many nodes messages were pushed.
    pub(super) fn carry_out(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        effects: Vec<Effect<Carried>>,
    ) -> usize {
        let mut effects = VecDeque::from(effects);
        let mut pushed = 0;
        while let Some(effect) = effects.pop_front() {
            let mut more = Vec::new();
            match effect {
                Effect::Tell { to, word } => self.tell_neighbour(state, tree, &to, &word, &mut more),
                Effect::Push { to, parcel } => pushed += self.push(state, tree, &to, &parcel, &mut more),
                Effect::Deliver(parcel) => {
                    let is_unlisted = state.members.get(tree).is_some_and(|member| member.tree.is_unlisted());
                    self.deliver_carried(&parcel.body, is_unlisted);
                }
                Effect::Alone => self.look_for_others(state, tree),
            }
            effects.extend(more);
        }
        pushed
    }

    fn tell_neighbour(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        to: &Contact,
        word: &Word,
        more: &mut Vec<Effect<Carried>>,
    ) {
        let Ok(frame) = wire::word(tree, &self.transport.local(), word) else { return };
        let link = self.link_of(state, tree, to);
        if !self.hand_to_neighbour(tree, &link, frame)
            && let Some(member) = state.members.get_mut(tree)
        {
            member.tree.on_slow(self.clock.now(), &to.id, more);
        }
    }

    fn push(
        self: &Arc<Self>,
        state: &mut State,
        tree: &TreeKey,
        to: &[NodeId],
        parcel: &Parcel<Carried>,
        more: &mut Vec<Effect<Carried>>,
    ) -> usize {
        let Some(Ok(frame)) = wire::message(parcel) else { return 0 };
        let mut pushed = 0;
        for peer in to {
            let link = self.link_of(state, tree, &Contact { id: *peer, addrs: Vec::new() });
            if self.hand_to_neighbour(tree, &link, frame.clone()) {
                pushed += 1;
            } else if let Some(member) = state.members.get_mut(tree) {
                self.metrics.tree_slow.inc();
                member.tree.on_slow(self.clock.now(), peer, more);
            }
        }
        pushed
    }

    /// The way to somebody; kept while it is a neighbour.
    fn link_of(&self, state: &mut State, tree: &TreeKey, to: &Contact) -> Arc<Link> {
        let Some(member) = state.members.get_mut(tree) else { return self.routes.link(to) };
        member.ways.entry(to.id).or_insert_with(|| self.routes.link(to)).clone()
    }

    fn hand_to_neighbour(self: &Arc<Self>, tree: &TreeKey, link: &Arc<Link>, frame: Frame) -> bool {
        let tree = tree.clone();
        let peer = link.peer();
        self.hand(link, frame, move |inner| inner.link_failed(&tree, &peer))
    }

    /// Hands a frame to a link. `failed` is called if there is no connection in time; `false`: there is no room.
    pub(super) fn hand(
        self: &Arc<Self>,
        link: &Arc<Link>,
        frame: Frame,
        failed: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> bool {
        let sent = match link.offer(frame, false, &self.transport, &self.tasks) {
            Offered::Sent => return true,
            Offered::Full => return false,
            Offered::Waits(_, sent) => sent,
        };
        let inner = self.clone();
        self.tasks.spawn(async move {
            let sent = tokio::time::timeout(inner.config.dial_timeout, sent).await;
            if !matches!(sent, Ok(Ok(Sent::Yes))) {
                failed(&inner);
            }
        });
        true
    }

    fn link_failed(self: &Arc<Self>, tree: &TreeKey, peer: &NodeId) {
        let Some(fanout) = self.fanout.get() else { return };
        let mut state = fanout.state.lock();
        if let Some(member) = state.members.get_mut(tree) {
            member.tree.on_lost(self.clock.now(), peer);
            self.plan(&mut state);
        }
    }

    /// Gives a message that came by a tree to the subscribers here. It never waits for any: others wait behind it. `is_unlisted`: this
    /// node may have no record in the directory.
    pub(super) fn deliver_carried(self: &Arc<Self>, carried: &Carried, is_unlisted: bool) {
        let content = carried.content().clone();
        let mut scope = carried.scope().clone();
        if let Some(number) = carried.number() {
            // Whoever has a record gets this one directly. Both copies come if its publisher has just learnt of that.
            if !is_unlisted || !self.acks.open(content.publisher, content.epoch, number) {
                return;
            }
            // No receipt comes of this copy. If the other one comes later, its publisher must not wait for one.
            self.acks.settle_quietly(content.publisher, number, Outcome::Forgotten);
            scope.handed_over = false;
        }
        let incoming = Incoming { content, wait: Duration::ZERO, scope, number: None, places: Vec::new() };
        let mut heading = Heading { is_relayed: !carried.is_direct(), ..Heading::new(incoming) };
        heading.audience.renew(&self.local, &heading.incoming.content);
        self.deliver(&mut heading, None);
    }
}
