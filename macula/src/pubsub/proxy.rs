//! Durable delivery for a node that serves clients, as a gateway does. Applications do not need this module.
//!
//! A *proxy* has one durable subscription on behalf of all its clients, which may move to other proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use macula_membership::{Member, Membership as _};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Access, Action, Gate as _, Key, Name, NodeId};
use macula_pubsub::{Group, MissHandler, Pattern, Scope, SendContext};
use macula_rpc::{Call, Handler, HandlerError, RegisterOptions, Registration, Reply};
pub use macula_stream::expiry;
use macula_stream::{DropReason, DurableSubscription, LossJournal};
use macula_transport::runtime::anywhere;

use crate::gateway::{HANDOVER_PROCEDURE, SESSIONS_PROCEDURE, WILLS_PROCEDURE};
use crate::node::wiring::scope::ScopeTag;
use crate::node::wiring::tags::{GATEWAY_TAG, SETTINGS_TAG, WILLS_TAG, set_reserved};
use crate::{Answer, BoxFuture, Error, Node, Operator, Publish};

/// Timeout for looking up a topic's subscribers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The handler of [`WILLS_PROCEDURE`] or [`HANDOVER_PROCEDURE`].
pub type WillsHandler = Box<dyn Fn(Call) -> BoxFuture<'static, Result<Reply, HandlerError>> + Send + Sync>;

/// A node in its role as a proxy. Its methods use the node's first realm.
#[derive(Clone, Copy, Debug)]
pub struct Proxy<'a> {
    node: &'a Node,
}

impl<'a> Operator<'a> {
    /// Returns the interface for a node that subscribes on behalf of clients.
    pub const fn proxy(self) -> Proxy<'a> {
        Proxy { node: self.node }
    }

    /// Returns the node's scope, if `scope.enabled` is set. It converts between the topics of the gateway's clients and
    /// those of the mesh, which all methods of a [`Node`] use.
    pub fn scope(self) -> Option<&'a Arc<Scope>> {
        self.node.inner.core.scope.as_ref().map(|member| &member.scope)
    }
}

fn sessions_procedure() -> Name {
    SESSIONS_PROCEDURE.parse().expect("the procedure name is valid")
}

impl Proxy<'_> {
    /// Waits up to `within` for a new node to learn its mesh's policy. Returns `false` if it must not serve clients yet.
    pub async fn knows_policy(self, within: Duration) -> bool {
        let deployed = &self.node.inner.authorization.deployed;
        !deployed.is_awaited() || anywhere(deployed.known_within(within)).await
    }

    /// Waits until this node can find the proxies that may have its clients. A node with a scope needs no uplink for that,
    /// and any other has to [arrive](Node::arrived).
    pub async fn site_found(self) {
        anywhere(self.node.inner.discovery.site_found()).await;
    }

    /// Returns the Unix time with which this node dates its messages. It follows a peer if the system clock is not trusted.
    pub fn unix_time(self) -> Duration {
        Duration::from_millis(self.node.inner.core.durable.now().at.0)
    }

    /// Like [`Node::clear_retained`], with the options [`Publish::local_first`] and [`Publish::defer_sync`].
    pub fn clear_retained(
        self,
        topic: &Name,
        on_miss: Option<MissHandler>,
        defers_sync: bool,
    ) -> Answer<bool> {
        let mut context = SendContext::default();
        context.on_miss = on_miss;
        context.defers_sync = defers_sync;
        self.node.clear_retained_with(self.node.realm(), topic.as_str(), context)
    }

    /// Tells all members that this node is a proxy, until it stops.
    pub fn advertise(self) {
        let core = &self.node.inner.core;
        if core.membership.supports_tags() {
            set_reserved(core, GATEWAY_TAG, Some(self.tag()));
        }
    }

    /// Returns for each live member whether it has [advertised](Self::advertise) itself as a proxy in this realm, and
    /// may be one. Members that do not say, such as those of older releases, are left out.
    pub fn advertised(self) -> BTreeMap<NodeId, bool> {
        self.claims(&self.tag())
    }

    /// Serves the proxies' procedure without being listed as a proxy, and tells all members that this node keeps a
    /// registry of sessions.
    ///
    /// # Errors
    /// Fails if the procedure cannot be registered.
    pub fn serve_registry(self, handler: impl Handler) -> Result<Registration, Error> {
        let registration = self.serve_unlisted(handler)?;
        set_reserved(&self.node.inner.core, GATEWAY_TAG, Some(self.registry_tag()));
        Ok(registration)
    }

    /// Serves the proxies' procedure without a directory record, by which older releases would find a proxy.
    ///
    /// # Errors
    /// Fails if the procedure cannot be registered.
    pub fn serve_unlisted(self, handler: impl Handler) -> Result<Registration, Error> {
        let rpc = &self.node.inner.core.rpc;
        Ok(rpc.register_unlisted(
            self.node.realm(),
            sessions_procedure(),
            RegisterOptions::default(),
            handler,
        )?)
    }

    /// Serves [`WILLS_PROCEDURE`]. A node without a scope also tells all members that it keeps the wills of sites.
    ///
    /// # Errors
    /// Fails if the procedure cannot be registered.
    pub fn serve_wills(self, handler: WillsHandler) -> Result<Registration, Error> {
        let core = &self.node.inner.core;
        let name = WILLS_PROCEDURE.parse::<Name>()?;
        let registration =
            core.rpc.register_unlisted(self.node.realm(), name, RegisterOptions::default(), handler)?;
        if core.scope.is_none() {
            set_reserved(core, WILLS_TAG, Some(self.realm_tag()));
        }
        Ok(registration)
    }

    /// Publishes the number of changes to this site's settings and users.
    pub fn set_settings_changes(self, count: u64) {
        set_reserved(&self.node.inner.core, SETTINGS_TAG, Some(count.to_string()));
    }

    /// Returns the number that each member has [published](Self::set_settings_changes) in its current run.
    pub fn settings_changes(self) -> BTreeMap<NodeId, u64> {
        let members = self.node.inner.core.membership.members();
        members.iter().filter_map(|it| Some((it.id(), it.tags.get(SETTINGS_TAG)?.parse().ok()?))).collect()
    }

    /// Serves [`HANDOVER_PROCEDURE`].
    ///
    /// # Errors
    /// Fails if the procedure cannot be registered.
    pub fn serve_handovers(self, handler: WillsHandler) -> Result<Registration, Error> {
        let name = HANDOVER_PROCEDURE.parse::<Name>()?;
        Ok(self.node.inner.core.rpc.register_unlisted(
            self.node.realm(),
            name,
            RegisterOptions::default(),
            handler,
        )?)
    }

    /// Returns whether a node holds the authority's key, as the servers of a fleet do.
    pub fn is_key_holder(self, node: &NodeId) -> bool {
        self.node.inner.trust_store.is_key_holder(node)
    }

    /// Returns whether the node is stopping only to [restart](Operator::restart).
    pub fn is_restarting(self) -> bool {
        self.node.inner.is_restarting.load(Ordering::Relaxed)
    }

    /// Makes other nodes keep their further messages for this proxy for `duration`.
    pub fn pause_intake(self, duration: Duration) {
        self.node.inner.core.durable.pause_proxy(duration);
    }

    /// Removes a session from the [undelivered](Operator::undelivered) ones, because a server has its messages.
    pub fn session_handed_over(self, name: &str) {
        self.node.inner.departure.forget_session(name);
    }

    /// Returns the live members that [keep the wills of sites](Self::serve_wills), with the identifiers of their processes.
    ///
    /// Any member can claim that, so this leaves out sites, and members that the policy does not make operators.
    pub fn will_keepers(self) -> BTreeMap<NodeId, u64> {
        let inner = &self.node.inner;
        let realm = &self.node.realm();
        let tag = self.realm_tag();
        let mut keepers = BTreeMap::new();
        for member in inner.core.membership.members().iter() {
            let peer = member.id();
            if member.tags.get(WILLS_TAG) == Some(&tag)
                && self.node.operator().mesh().scope_of(&peer).is_none()
                && inner
                    .authorization
                    .gate
                    .check_further(Access { peer, realm, action: Action::Operate })
                    .is_ok()
            {
                keepers.insert(peer, member.instance);
            }
        }
        keepers
    }

    /// Returns the live members that only [keep a registry](Self::serve_registry).
    pub fn registries(self) -> BTreeSet<NodeId> {
        self.claims(&self.registry_tag())
            .into_iter()
            .filter(|(_, claims)| *claims)
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns the live members on the other side of a scope's boundary, and whether each has advertised itself as a
    /// proxy in this realm. Clients cannot move between them and this node.
    pub fn foreign(self) -> BTreeMap<NodeId, bool> {
        let core = &self.node.inner.core;
        let own = core.scope.as_ref().and_then(|scope| ScopeTag::parse(&scope.tag)).map(|tag| tag.identity);
        let realm = self.realm_tag();
        let is_proxy = |it: &Member| it.tags.get(GATEWAY_TAG).is_some_and(|tag| tag.starts_with(&realm));
        let members = core.membership.members();
        let others = members.iter().filter(|it| it.state.is_present() && it.id() != self.node.node_id());
        let foreign = others.filter(|it| ScopeTag::of(it).map(|tag| tag.identity) != own);
        foreign.map(|member| (member.id(), is_proxy(member))).collect_tree()
    }

    /// Any member can set the tag, so this applies the same check as a lookup of the procedure's providers.
    fn claims(self, tag: &str) -> BTreeMap<NodeId, bool> {
        let inner = &self.node.inner;
        let realm = &self.node.realm();
        let procedure = sessions_procedure();
        let may_serve = |peer| {
            inner
                .authorization
                .gate
                .check_further(Access { peer, realm, action: Action::Register(&procedure) })
                .is_ok()
        };
        let members = inner.core.membership.members();
        members
            .iter()
            .filter_map(|it| Some((it.id(), it.tags.get(GATEWAY_TAG)? == tag && may_serve(it.id()))))
            .collect_tree()
    }

    fn registry_tag(self) -> String {
        format!("r{}", self.tag())
    }

    /// The suffix hides a proxy in a scope from those without one, whatever their release.
    fn tag(self) -> String {
        self.realm_tag() + if self.node.operator().scope().is_some() { "s" } else { "" }
    }

    fn realm_tag(self) -> String {
        let key = Key::derive("gateway", &self.node.realm(), "");
        key.as_bytes()[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns whether `member` subscribes to `topic`, or `None` if the directory did not answer.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn is_subscriber(self, member: NodeId, topic: Name) -> Answer<Option<bool>> {
        let pubsub = self.node.inner.core.pubsub.clone();
        let realm = self.node.realm();
        self.node.on_node(async move {
            let (known, failed_lookups) = pubsub.known_subscribers(&realm, &topic, LOOKUP_TIMEOUT).await;
            let is_known = known.iter().any(|it| it.node == member && !it.wants.is_empty());
            Ok((is_known || failed_lookups == 0).then_some(is_known))
        })
    }

    /// Sets the patterns of the proxy's subscription, and creates it if necessary. It matches only acknowledged
    /// messages.
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`].
    pub fn set_patterns(self, patterns: Vec<Pattern>) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        let realm = self.node.realm();
        self.node.on_node(async move { Ok(durable.set_proxy_patterns(&realm, &patterns).await?) })
    }

    /// Requests the [unclaimed](super::durable::Parked::Unclaimed) messages that match `patterns`, for a client whose session
    /// this node may have lost. Patterns that `are_new` to the client also get those that others have claimed.
    pub fn claim(self, patterns: &[Pattern], are_new: bool) {
        self.node.inner.core.durable.claim_for_proxy(&self.node.realm(), patterns, are_new);
    }

    /// Waits until the proxy's subscription has the messages of all [claims](Self::claim).
    pub async fn claims_granted(self) {
        self.node.inner.core.durable.claims_granted().await;
    }

    /// Makes later [claims](Self::claim) include the messages that this node has stored for the board whose sessions it is getting.
    pub fn begin_handover(self) {
        self.node.inner.core.durable.begin_proxy_handover(&self.node.realm());
    }

    /// Counts the commands that this node has collected for a replaced board's clients, and to which none has subscribed.
    ///
    /// # Errors
    /// [`Error::Durable`] if the disk fails.
    pub async fn count_collected(self) -> Result<u64, Error> {
        Ok(self.node.inner.core.durable.count_collected(&self.node.realm()).await?)
    }

    /// Returns the sequence number of the last message that the proxy's subscription would deliver again after a power cut,
    /// or 0 if there is none.
    pub fn repeatable_sequence(self) -> u64 {
        self.node.inner.core.durable.repeatable_proxy_sequence()
    }

    /// Returns the runs of `publisher` whose messages the proxy has received, oldest first, each with its last sequence number.
    pub fn received_runs(self, publisher: &NodeId) -> Vec<(u64, u64)> {
        self.node.inner.core.durable.runs_received_by_proxy(publisher)
    }

    /// Returns the current run of this node's outbox.
    pub fn outbox_run(self) -> u64 {
        self.node.inner.core.durable.outbox_run()
    }

    /// Returns whether this node collects messages for the clients of a board that it replaces, or may be about to.
    pub fn is_replacement(self) -> bool {
        self.node.inner.core.durable.is_replacement(&self.node.realm())
    }

    /// Announces the queue groups in which the proxy has a persistent member. Publishers store each acknowledged
    /// message that no member of such a group takes, and retry it until one does.
    ///
    /// Must not overlap with a call to [`set_patterns`](Self::set_patterns).
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`].
    pub fn set_groups(self, groups: Vec<(Group, Pattern)>) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        let realm = self.node.realm();
        self.node.on_node(async move { Ok(durable.set_proxy_groups(&realm, &groups).await?) })
    }

    /// Records that the proxy's stored clients receive live messages. Until then, this node's own messages are stored
    /// in its subscription too.
    pub fn set_restored(self) {
        self.node.inner.core.durable.set_proxy_restored();
    }

    /// Attaches to the proxy's subscription, if it exists.
    pub fn subscription(self) -> Option<DurableSubscription> {
        self.node.inner.core.durable.attach_proxy(&self.node.realm())
    }

    /// Delivers a message to one queue group and to no other subscription, and returns whether a member acknowledged
    /// it `within` the timeout. Nothing is stored or retained: [`Publish::retained`] only sets
    /// [`Message::is_last_value`](crate::Message::is_last_value).
    ///
    /// # Errors
    /// [`Error::Publish`] if the message exceeds a limit or this node may not publish it.
    pub fn publish_to_group(self, message: Publish, group: Group, within: Duration) -> Answer<bool> {
        let pubsub = self.node.inner.core.pubsub.clone();
        let Publish { realm, topic, payload, is_retained, .. } = message;
        let realm = realm.unwrap_or_else(|| self.node.realm());
        self.node.on_node(async move {
            Ok(pubsub.publish_to_group(&realm, &topic, payload, &group, is_retained, within).await?)
        })
    }

    /// Describes the ends of this node's backlogs for [`follow_outbox_marks`](Self::follow_outbox_marks) on
    /// `successor`, which takes over one of this node's clients. The result is empty if there is no backlog.
    ///
    /// Waits up to a second for the backlog for `successor` itself to be forwarded.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn outbox_marks(self, successor: NodeId) -> Answer<Vec<u8>> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move { Ok(durable.outbox_marks(successor).await) })
    }

    /// Like [`record_loss`](crate::Operator::record_loss), for a queue that stores `journal`. A negative `change` is for messages that
    /// have been recovered.
    pub fn adjust_loss(self, name: &str, reason: DropReason, change: i64, journal: &mut LossJournal) {
        self.node.inner.core.durable.adjust_loss(name, reason, change, journal);
    }

    /// Repeats the changes in `journal` that a crash has kept from being saved. Call this once, after loading it.
    pub fn replay_losses(self, name: &str, journal: &mut LossJournal) {
        self.node.inner.core.durable.replay_losses(name, journal);
    }

    /// Returns how often the list of losses has been cleared. Earlier losses must not be retracted from it.
    pub fn loss_list_generation(self) -> u64 {
        self.node.inner.core.durable.loss_list_generation()
    }

    /// Makes durable subscriptions get this node's later messages after the backlogs that another node has
    /// [marked](Self::outbox_marks), unless that node fails to forward them.
    pub fn follow_outbox_marks(self, marks: &[u8]) {
        self.node.inner.core.durable.follow_marks(marks);
    }

    /// Records that this proxy replicates or has taken over clients of `other`, which is announced with the next
    /// [patterns](Self::set_patterns). Publishers then send it the matching part of their backlogs for `other`.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn adopt_clients(self, other: NodeId) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move {
            durable.adopt_clients(other);
            Ok(())
        })
    }

    /// Like [`adopt_clients`](Self::adopt_clients), for clients that may also lack messages which this proxy has already
    /// received. Publishers send their backlogs again, even if the proxy has gained no pattern.
    ///
    /// Returns the lowest [number](super::durable::OutboxPosition::adoption_of) that the copies from those backlogs have.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn renew_adoption(self, other: NodeId) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move { Ok(durable.renew_adoption(other)) })
    }
}
