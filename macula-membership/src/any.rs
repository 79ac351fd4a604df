//! Selects between SWIM and a custom membership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::BoxFuture;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Frame, NodeId};
use macula_transport::{AnyRx, AnyTransport, AnyTx, PeerEvent, Target};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{Event, EventReceiver, Joined, Member, MemberState, Membership, MembershipError, Swim, Tags};

/// Maximum number of dead and departed members that are remembered for a custom membership.
const GONE_MAX: usize = 4_096;

/// A node's membership. SWIM is dispatched statically, and other implementations are boxed.
#[derive(Clone)]
#[doc(hidden)]
pub enum AnyMembership {
    Swim(Swim<AnyTransport>),
    Custom(Arc<CustomMembership>),
}

macula_proto::opaque_debug!(AnyMembership);

/// A custom membership, and the state that the [`Membership`] trait does not expose.
#[doc(hidden)]
pub struct CustomMembership {
    layer: Box<dyn DynMembership>,
    supports_tags: bool,
    history: Mutex<MemberHistory>,
}

macula_proto::opaque_debug!(CustomMembership);

impl AnyMembership {
    pub fn custom(layer: Box<dyn DynMembership>) -> Self {
        // The node sets its own tags right after this.
        let supports_tags = !matches!(layer.set_tags(Tags::new()), Err(MembershipError::Unsupported(_)));
        Self::Custom(Arc::new(CustomMembership { layer, supports_tags, history: Mutex::default() }))
    }

    pub const fn as_swim(&self) -> Option<&Swim<AnyTransport>> {
        match self {
            Self::Swim(swim) => Some(swim),
            Self::Custom(_) => None,
        }
    }

    pub fn supports_tags(&self) -> bool {
        match self {
            Self::Swim(_) => true,
            Self::Custom(custom) => custom.supports_tags,
        }
    }

    /// Returns the number of members, which is at least 1.
    pub fn members_len(&self) -> usize {
        match self {
            Self::Swim(swim) => swim.members_len(),
            Self::Custom(_) => self.members().len().max(1),
        }
    }

    pub fn is_member(&self, id: &NodeId) -> bool {
        match self {
            Self::Swim(swim) => swim.is_member(id),
            Self::Custom(_) => self.members().binary_search_by_key(id, Member::id).is_ok(),
        }
    }

    /// Returns the states of the dead and departed members.
    pub fn gone(&self) -> BTreeMap<NodeId, MemberState> {
        match self {
            Self::Swim(swim) => swim.gone(),
            Self::Custom(custom) => {
                custom.history.lock().gone.iter().map(|(id, member)| (*id, member.state)).collect_tree()
            }
        }
    }

    /// Returns the dead and departed members, sorted by id.
    pub fn gone_members(&self) -> Vec<Member> {
        match self {
            Self::Swim(swim) => swim.gone_members(),
            Self::Custom(custom) => custom.history.lock().gone.values().cloned().collect(),
        }
    }

    /// Updates the history of a custom membership from one of its events.
    pub fn record(&self, event: &Event) {
        if let Self::Custom(custom) = self {
            custom.history.lock().record(event);
        }
    }

    /// Updates the history of a custom membership from a snapshot, after events were missed.
    pub fn record_snapshot(&self, members: &[Member]) {
        if let Self::Custom(custom) = self {
            custom.history.lock().record_snapshot(members);
        }
    }

    pub async fn run(self, stop: CancellationToken) {
        match self {
            Self::Swim(swim) => swim.driver().run(stop).await,
            Self::Custom(custom) => custom.layer.run(stop).await,
        }
    }

    pub fn on_peer(&self, event: &PeerEvent) {
        match self {
            Self::Swim(swim) => swim.on_peer(event),
            Self::Custom(custom) => custom.layer.on_peer(event),
        }
    }

    pub fn on_datagram(&self, from: NodeId, frame: Frame) {
        match self {
            Self::Swim(swim) => swim.on_datagram(from, frame),
            Self::Custom(custom) => custom.layer.on_datagram(from, frame),
        }
    }

    pub async fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) {
        match self {
            Self::Swim(swim) => swim.on_stream(from, first, tx, rx).await,
            Self::Custom(custom) => custom.layer.on_stream(from, first, tx, rx).await,
        }
    }
}

impl Membership for AnyMembership {
    fn local(&self) -> Member {
        match self {
            Self::Swim(swim) => swim.local(),
            Self::Custom(custom) => custom.layer.local(),
        }
    }

    fn members(&self) -> Arc<[Member]> {
        match self {
            Self::Swim(swim) => swim.members(),
            // As with SWIM, a node that has left lists only itself.
            Self::Custom(custom) => match custom.layer.local() {
                local if local.state == MemberState::Left => Arc::new([local]),
                _ => custom.layer.members(),
            },
        }
    }

    fn subscribe(&self) -> EventReceiver {
        match self {
            Self::Swim(swim) => swim.subscribe(),
            Self::Custom(custom) => custom.layer.subscribe(),
        }
    }

    async fn join(&self, seeds: Vec<Target>) -> Result<Joined, MembershipError> {
        match self {
            Self::Swim(swim) => swim.join(seeds).await,
            Self::Custom(custom) => custom.layer.join(seeds).await,
        }
    }

    async fn leave(&self, timeout: Duration) -> Result<(), MembershipError> {
        match self {
            Self::Swim(swim) => swim.leave(timeout).await,
            Self::Custom(custom) => custom.layer.leave(timeout).await,
        }
    }

    fn set_tags(&self, tags: Tags) -> Result<(), MembershipError> {
        match self {
            Self::Swim(swim) => swim.set_tags(tags),
            Self::Custom(custom) => custom.layer.set_tags(tags),
        }
    }
}

/// The present and former members of a custom membership, reconstructed from its events.
#[derive(Default)]
struct MemberHistory {
    present: BTreeMap<NodeId, Member>,
    /// Holds at most [`GONE_MAX`] members. The one that has been gone the longest is evicted first.
    gone: BTreeMap<NodeId, Member>,
}

impl MemberHistory {
    fn record(&mut self, event: &Event) {
        let member = event.member().clone();
        match event {
            Event::Confirmed(_) => self.add_gone(Member { state: MemberState::Dead, ..member }),
            Event::Left(_) => self.add_gone(Member { state: MemberState::Left, ..member }),
            _ => self.add_present(member),
        }
    }

    /// Treats members that are missing from the snapshot as dead.
    fn record_snapshot(&mut self, members: &[Member]) {
        let previous = std::mem::take(&mut self.present);
        members.iter().cloned().for_each(|member| self.add_present(member));
        for (id, member) in previous {
            if !self.present.contains_key(&id) {
                self.add_gone(Member { state: MemberState::Dead, ..member });
            }
        }
    }

    fn add_present(&mut self, member: Member) {
        self.gone.remove(&member.id());
        self.present.insert(member.id(), member);
    }

    fn add_gone(&mut self, member: Member) {
        if self.gone.len() >= GONE_MAX
            && let Some(oldest) = self.gone.values().min_by_key(|gone| gone.since).map(Member::id)
        {
            self.gone.remove(&oldest);
        }
        self.present.remove(&member.id());
        self.gone.insert(member.id(), member);
    }
}

/// Object-safe form of [`Membership`], with the hooks through which a node drives it.
#[doc(hidden)]
pub trait DynMembership: Send + Sync {
    fn local(&self) -> Member;
    fn members(&self) -> Arc<[Member]>;
    fn subscribe(&self) -> EventReceiver;
    fn join(&self, seeds: Vec<Target>) -> BoxFuture<'_, Result<Joined, MembershipError>>;
    fn leave(&self, timeout: Duration) -> BoxFuture<'_, Result<(), MembershipError>>;
    fn set_tags(&self, tags: Tags) -> Result<(), MembershipError>;
    fn run(&self, stop: CancellationToken) -> BoxFuture<'_, ()>;
    fn on_peer(&self, event: &PeerEvent);
    fn on_datagram(&self, from: NodeId, frame: Frame);
    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()>;
}
