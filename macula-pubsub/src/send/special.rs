//! Messages of which not everybody gets the same: filters, queue groups, trees, headers and acknowledgements.
//!
//! ```text
//!   plan ─▶ Copies ─┬─▶ one frame for all nodes that want the message, but for those that trees cover
//!                   ├─▶ one for each node that was picked for queue groups
//!                   ├─▶ one into each tree
//!                   └─▶ queues of this node's subscribers
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_dht::Directory;
use macula_proto::{Frame, NodeId};
use macula_transport::Transport;

use crate::deliver::once::IdKey;
use crate::deliver::receipt::Tracker;
use crate::fanout::Spread;
use crate::interest::subscribers::Chosen;
use crate::message::{Content, Place};
use crate::pubsub::Inner;
use crate::send::dispatch::Terms;
use crate::send::group::{Member, Pick, Scope};
use crate::send::link::Link;
use crate::send::plan::Plan;
use crate::send::progress::Progress;
use crate::{PayloadError, PublishOptions};

/// Who gets which copy of one message.
#[derive(Default)]
struct Copies {
    /// Whom the ordinary copy is for, at the nodes that get it.
    scope: Scope,
    /// Nodes that get it though they do not want all of the topic's messages.
    links: Vec<Arc<Link>>,
    /// Nodes that were picked for queue groups, and for which.
    picked: BTreeMap<NodeId, (Arc<Link>, Vec<Pick>)>,
    /// Whom this node's own copy is for.
    here: Scope,
    /// Queue groups whose members are asked later, one after the other.
    later: Vec<Pick>,
    /// Where it goes by trees.
    spread: Spread,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Gives everybody the copy of the plan's message that is theirs.
    pub(super) fn send_specially(
        self: &Arc<Self>,
        plan: &Plan,
        terms: Terms,
    ) -> Result<Progress, PayloadError> {
        let Terms { options, is_acknowledged, .. } = terms;
        let copies = self.copies(plan, is_acknowledged);
        let Plan { content, there, here, .. } = plan;
        let number = is_acknowledged.then(|| self.next_number());
        let has_trees = !copies.spread.is_empty();
        let everybody: &[Arc<Link>] = if is_acknowledged { &there.links } else { there.direct() };
        let links = everybody.iter().chain(&copies.links);
        // Trees serve no groups, so that copies for groups go apart then.
        let links = links.filter(|link| has_trees || !copies.picked.contains_key(&link.peer()));
        // What is to be acknowledged goes directly to all that the directory names, and by trees for all others.
        let places: &[Place] = if is_acknowledged { &[] } else { copies.spread.places.as_slice() };
        let frame = content.to_frame_at(options.wait, &copies.scope, number, places)?;
        let picked = frames_for_groups(content, &copies, options)?;

        let mut progress = Progress::of(1);
        links.for_each(|link| match number {
            None => progress.add(self.offer(link, frame.clone(), options), Vec::new()),
            Some(number) => progress.entrust(self.entrust(link, frame.clone(), number, terms)),
        });
        for (frame, (link, picks)) in picked.into_iter().zip(copies.picked.values()) {
            progress.add(self.offer(link, frame, options), picks.clone());
        }
        progress.published.peers += self.spread(content, &copies.spread, number);
        self.count_sent(there, &mut progress);
        if has_trees && !is_acknowledged {
            (progress.published.by_trees, progress.published.unnamed) = (there.covered + there.unnamed, 0);
        }
        if !here.is_empty() {
            let (tracker, outcome) = is_acknowledged.then(Tracker::with_outcome).unzip();
            let delivery = self.offer_here(here, content, options.wait, &copies.here, tracker);
            progress.add_local(delivery, outcome);
        }
        if copies.scope.grouped {
            progress.serve_later(copies.later, content);
        }
        Ok(progress)
    }

    fn copies(&self, plan: &Plan, is_acknowledged: bool) -> Copies {
        let Plan { content, there, here, .. } = plan;
        let Chosen { links, mut groups } = there.choose(&content.payload, is_acknowledged, &self.metrics);
        let mut copies =
            Copies { links, spread: self.places(there, content.sequence - 1), ..Copies::default() };
        copies.scope.apart = is_acknowledged && !copies.spread.is_empty();
        if is_acknowledged || !groups.is_empty() {
            copies.here.grouped = true;
            for group in here.groups(&content.payload) {
                groups.entry(group.clone()).or_default().push(Member::Here);
            }
        }
        copies.scope.grouped = !groups.is_empty() || !copies.spread.is_empty();
        for (group, members) in groups {
            let mut pick = match content.payload.headers.id() {
                None => Pick::new(group, members, &content.publisher, content.sequence),
                Some(id) => {
                    Pick::of_id(IdKey::new(content, id, Some(&group)), group, members, &content.publisher)
                }
            };
            if is_acknowledged {
                copies.later.push(pick);
                continue;
            }
            match pick.next(|peer| self.is_silent(peer)) {
                Some(Member::Here) => copies.here.groups.push(pick.group),
                Some(Member::There(link)) => {
                    let (_, picks) = copies.picked.entry(link.peer()).or_insert_with(|| (link, Vec::new()));
                    picks.push(pick);
                }
                None => {}
            }
        }
        copies
    }

    /// Whether a peer is connected and does not answer.
    pub(super) fn is_silent(&self, peer: &NodeId) -> bool {
        self.transport.silent_for(peer).is_some()
    }
}

/// The copies for nodes that were picked for groups, in their order.
fn frames_for_groups(
    content: &Content,
    copies: &Copies,
    options: PublishOptions,
) -> Result<Vec<Frame>, PayloadError> {
    let frame = |(_, picks): &(Arc<Link>, Vec<Pick>)| {
        let groups = picks.iter().map(|pick| pick.group.clone()).collect();
        let handed_over = !copies.spread.is_empty();
        content.to_frame(options.wait, &Scope { grouped: true, groups, handed_over, apart: false })
    };
    copies.picked.values().map(frame).collect()
}
