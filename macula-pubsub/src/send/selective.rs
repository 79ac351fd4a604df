//! Sending messages that involve filters, queue groups, trees, headers or acknowledgements.
//!
//! ```text
//!   plan ─▶ Copies ─┬─▶ one frame for all interested nodes that no tree covers
//!                   ├─▶ one frame for each node chosen for queue groups
//!                   ├─▶ one *carrier* frame for each node beyond the uplink that only stores the message
//!                   ├─▶ one frame into each tree
//!                   └─▶ queues of local subscribers
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Contact, Frame, FrameKind, NodeId, wire};
use macula_transport::Transport;
use tokio::time::Instant;

use crate::deliver::receipt::Tracker;
use crate::fanout::Spread;
use crate::group::{GROUPS_MAX, Scope};
use crate::interest::subscribers::Chosen;
use crate::message::{Content, TreePosition};
use crate::options::SendOptions;
use crate::pubsub::Inner;
use crate::send::attachments::Attachments;
use crate::send::group::{Member, Pick};
use crate::send::link::{Link, Offered, TimedFrame};
use crate::send::plan::Plan;
use crate::send::progress::Progress;
use crate::{PayloadError, PublishOptions, STORED_PAYLOAD_BYTES_MAX};

/// The recipients of each variant of one message.
#[derive(Default)]
struct Copies {
    /// Scope of the common frame, which is addressed to ungrouped remote subscriptions.
    scope: Scope,
    /// Nodes with filtered subscriptions that accept the message.
    links: Vec<Arc<Link>>,
    /// Remote nodes chosen to receive the message for queue groups, each with its groups.
    picked: BTreeMap<NodeId, (Arc<Link>, Vec<Pick>)>,
    /// Scope of the local copy.
    local: Scope,
    /// Queue groups whose members are tried one by one after dispatch, until one acknowledges the message.
    later: Vec<Pick>,
    /// The trees that carry the message.
    spread: Spread,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Sends each recipient its variant of the plan's message.
    pub(super) fn send_selective(
        self: &Arc<Self>,
        plan: &Plan,
        terms: SendOptions,
    ) -> Result<Progress, PayloadError> {
        let SendOptions { options, is_acknowledged, .. } = terms;
        let mut copies = self.copies(plan, is_acknowledged);
        copies.scope.grouped |= terms.omits_groups;
        let Plan { content, remote, local, .. } = plan;
        let number = is_acknowledged.then(|| self.next_number());
        let has_trees = !copies.spread.is_empty();
        let recipients: &[Arc<Link>] =
            if is_acknowledged || plan.is_large() { &remote.links } else { remote.direct() };
        let links = recipients.iter().chain(&copies.links);
        // A node chosen for a queue group gets a separate frame, which normally also serves its ungrouped
        // subscriptions. With trees, that frame is only for the groups, so the node needs the common frame as
        // well.
        let mut links =
            links.filter(|link| has_trees || !copies.picked.contains_key(&link.peer())).peekable();
        // Acknowledged messages go directly to every node that the directory lists. Only the remaining nodes
        // get them through a tree.
        let positions: &[TreePosition] =
            if is_acknowledged { &[] } else { copies.spread.positions.as_slice() };
        let places = || positions.iter().map(TreePosition::to_wire).collect();
        let header = links.peek().map(|_| content.to_wire(options.wait, &copies.scope, number, places()));
        let encode = |header| Frame::new(FrameKind::PUBLISH, header, content.payload.bytes.clone());
        let frame = header.as_ref().map(encode).transpose()?;
        let picked = frames_for_groups(content, &copies, options)?;

        let store = self.core.shared.get().filter(|_| !terms.defers_attachments);
        let mut attachments = Attachments::new(content, store.map(|shared| &*shared.values));
        let outbox = self.core.outbox.get().filter(|_| terms.outbox_index > 0 && !terms.defers_attachments);
        let live = links.clone().map(|link| link.peer());
        let mut wanting = outbox.map(|it| it.uplink_recipients(terms.outbox_index)).unwrap_or_default();
        // A large payload that waits in the outbox brings the value's blob with it.
        let is_large = content.payload.bytes.len() > STORED_PAYLOAD_BYTES_MAX;
        wanting.extend(attachments.value_recipient().filter(|_| !is_large || outbox.is_none()));
        let carriers = self.carrier_links(wanting, &live);
        let carrier_header = carriers.first().map(|_| wire::Publish {
            is_carrier: true,
            ..content.to_wire(options.wait, &Scope::default(), None, Vec::new())
        });
        if let Some(outbox) = outbox {
            let peers = live.chain(carriers.iter().map(|link| link.peer())).collect();
            // A carrier states no time, so all attachments must then have it.
            let time = header.as_ref().filter(|_| carriers.is_empty()).map_or(0, |it| it.time);
            attachments.add_entries(&**outbox, terms.outbox_index, peers, time);
        }
        let delay = self.export_delay(content, terms);
        let send_by = (!delay.is_zero()).then(|| Instant::now() + delay);
        let mut progress = Progress::of(1);
        if let Some((header, frame)) = header.as_ref().zip(frame) {
            for link in links {
                let send_by = if self.use_as_uplink(link) { send_by } else { None };
                let frame = attachments.frame_for(link, header).unwrap_or_else(|| frame.clone());
                let frame = TimedFrame { frame, send_by };
                if let Some(number) = number {
                    let copy = self.send_reliably(link, frame, number, terms);
                    attachments.on_offered(link, copy.is_ok());
                    progress.send_reliably(copy.inspect(|_| self.report_live_copy(content, link.peer())));
                } else {
                    let offered = self.offer(link, frame, options);
                    attachments.on_offered(link, matches!(offered, Offered::Sent));
                    progress.add(offered, Vec::new());
                }
            }
        }
        for (link, header) in carriers.iter().zip(carrier_header.iter().cycle()) {
            // The stores repeat whatever a full lane refuses.
            if let Some(frame) = attachments.frame_for(link, header) {
                let offered =
                    link.offer(TimedFrame { frame, send_by }, false, &self.core.transport, &self.core.tasks);
                attachments.on_offered(link, matches!(offered, Offered::Sent));
            }
        }
        for GroupFrame { link, picks, frame } in picked {
            progress.add(self.offer(link, frame, options), picks.to_vec());
        }
        progress.published.peers += self.trees.spread(content, &copies.spread, number);
        self.count_sent(remote, &mut progress);
        if has_trees && !is_acknowledged {
            progress.published.by_trees = remote.covered + remote.unnamed;
            progress.published.unnamed = 0;
        }
        if !local.is_empty() {
            let (tracker, outcome) = is_acknowledged.then(Tracker::with_outcome).unzip();
            let delivery = self.offer_locally(local, content, options.wait, &copies.local, tracker);
            progress.add_local(delivery, outcome);
        }
        if copies.scope.grouped {
            progress.serve_later(copies.later, content);
        }
        Ok(progress)
    }

    /// Returns the time for which a message is collected before it leaves the node's scope.
    pub(super) fn export_delay(&self, content: &Content, terms: SendOptions) -> Duration {
        let scope = self.core.scope().filter(|_| !terms.is_awaited());
        scope.map_or(Duration::ZERO, |scope| scope.export_delay(&content.realm, &content.topic))
    }

    /// Prepares a link for a message if it leads out of the node's scope, and returns whether it does.
    pub(super) fn use_as_uplink(&self, link: &Arc<Link>) -> bool {
        let is_uplink = self.core.scope().is_some_and(|scope| !scope.has_member(&link.peer()));
        if is_uplink {
            link.use_as_uplink(&self.core.transport, &self.core.tasks);
            self.uplink.keep(link);
        }
        is_uplink
    }

    /// Returns the links to those `wanting` nodes that get no live copy, and can take a carrier.
    fn carrier_links(
        &self,
        mut wanting: Vec<NodeId>,
        live: &(impl Iterator<Item = NodeId> + Clone),
    ) -> Vec<Arc<Link>> {
        wanting.retain(|id| self.core.scope().is_some() && !live.clone().any(|peer| peer == *id));
        wanting.sort_unstable();
        wanting.dedup();
        let links = wanting.into_iter().map(|id| self.core.routes.link(&Contact { id, addrs: Vec::new() }));
        links.filter(|link| self.use_as_uplink(link) && link.takes_uplink_messages()).collect()
    }

    fn copies(&self, plan: &Plan, is_acknowledged: bool) -> Copies {
        let Plan { content, remote, local, .. } = plan;
        if remote.is_plain() && local.groups(&content.payload).is_empty() {
            return Copies {
                local: Scope { grouped: is_acknowledged, ..Scope::default() },
                ..Copies::default()
            };
        }
        // A large message bypasses the trees, because a member of an older release could not forward it.
        let is_large = plan.is_large();
        let Chosen { links, mut groups } =
            remote.choose(&content.payload, is_acknowledged || is_large, &self.core.metrics);
        let spread =
            if is_large { Spread::default() } else { self.trees.positions(remote, content.sequence - 1) };
        let mut copies = Copies { links, spread, ..Copies::default() };
        copies.scope.apart =
            if is_large { !remote.trees.is_empty() } else { is_acknowledged && !copies.spread.is_empty() };
        if is_acknowledged || !groups.is_empty() {
            copies.local.grouped = true;
            for group in local.groups(&content.payload) {
                groups.entry(group.clone()).or_default().push(Member::Here);
            }
        }
        copies.scope.grouped = !groups.is_empty() || !copies.spread.is_empty();
        for (group, members) in groups {
            let mut pick = Pick::for_message(content, group, members);
            if is_acknowledged {
                copies.later.push(pick);
                continue;
            }
            match pick.next(|peer| self.is_silent(peer)) {
                Some(Member::Here) => copies.local.groups.push(pick.group),
                Some(Member::There(link)) => {
                    let (_, picks) = copies.picked.entry(link.peer()).or_insert_with(|| (link, Vec::new()));
                    picks.push(pick);
                }
                None => {}
            }
        }
        copies
    }

    /// Returns whether a peer is connected but unresponsive.
    pub(super) fn is_silent(&self, peer: &NodeId) -> bool {
        self.core.transport.silent_for(peer).is_some()
    }
}

/// A frame for some of the queue groups for which a node was chosen.
struct GroupFrame<'a> {
    link: &'a Arc<Link>,
    picks: &'a [Pick],
    frame: Frame,
}

/// Encodes the frames for the nodes in `copies.picked`.
fn frames_for_groups<'a>(
    content: &Content,
    copies: &'a Copies,
    options: PublishOptions,
) -> Result<Vec<GroupFrame<'a>>, PayloadError> {
    let mut frames = Vec::new();
    for (link, picks) in copies.picked.values() {
        for (index, picks) in picks.chunks(GROUPS_MAX).enumerate() {
            let groups = picks.iter().map(|pick| pick.group.clone()).collect();
            // Only a node's first frame may also serve its ungrouped subscriptions.
            let handed_over = index > 0 || !copies.spread.is_empty();
            let scope = Scope { grouped: true, groups, handed_over, apart: copies.scope.apart };
            frames.push(GroupFrame { link, picks, frame: content.to_frame(options.wait, &scope)? });
        }
    }
    Ok(frames)
}
