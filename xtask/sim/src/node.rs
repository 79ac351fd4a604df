//! The state of one simulated node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use macula_dht::kademlia::{Node as Directory, ReplyTo, RequestId};
use macula_membership::{Incarnation, Machine, Update};
use macula_proto::{Contact, NodeId, Signer as _, Timestamp};

use crate::signing::CheapSigner;
use crate::simulation::{Event, Lies};

/// The index of a node, assigned from 0 in the order of creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeIndex(pub u32);

impl NodeIndex {
    /// Converts the index for use with slices.
    pub const fn as_usize(self) -> usize {
        self.0 as usize
    }

    /// Iterates over the indices in `range`.
    pub fn each(range: Range<u32>) -> impl Iterator<Item = Self> {
        range.map(Self)
    }
}

impl fmt::Display for NodeIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// The state of a node's process.
///
/// ```text
///                 pause               leave
///   ┌── Paused ◀───────── Running ──────────▶ Departed
///   │            resume    ▲   │
///   │ crash ───────────────┼─┐ │ crash
///   └─────────────▶ Down ◀─┼─┴─┘
///                     └────┘ restart: same id, next generation
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeStatus {
    /// The process is running.
    Running,
    /// The process is suspended, and incoming events are queued.
    Paused,
    /// The process has crashed or has not been started.
    Down,
    /// The node left the mesh and exited.
    Departed,
}

/// A layer that is implemented as a state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layer {
    Membership = 0,
    Directory = 1,
}

/// The state of a malicious member.
#[derive(Debug, Default)]
pub(crate) struct Liar {
    pub(crate) lies: Lies,
    /// Number of attack rounds so far.
    pub(crate) rounds: u32,
    /// Cached accusations for each victim, with the incarnation they target.
    pub(crate) slanders: BTreeMap<NodeIndex, (Incarnation, Vec<Update>)>,
    /// A bounded set of updates received from other members, to be replayed later.
    pub(crate) replayable: Vec<Update>,
    /// Whether the attack has ended.
    pub(crate) stopped: bool,
}

/// A simulated node.
pub struct SimNode {
    pub(crate) signer: CheapSigner,
    pub(crate) contact: Contact,
    pub(crate) status: NodeStatus,
    /// Number of starts. Events from an earlier generation are ignored.
    pub(crate) generation: u32,
    /// Incarnation at the latest start.
    pub(crate) initial_incarnation: Incarnation,
    /// Time of the last injected fault that kept the node from responding.
    pub(crate) disturbed: Option<Timestamp>,
    pub(crate) swim: Option<Machine>,
    pub(crate) directory: Option<Directory>,
    pub(crate) seeds: Vec<NodeIndex>,
    /// Amount by which the wall clock lags.
    pub(crate) clock_back_ms: u64,
    /// Clock drift in parts per million. Negative values make the clock slow.
    pub(crate) drift_ppm: i32,
    /// Minimum incarnation for the next start.
    pub(crate) incarnation_min: Incarnation,
    /// Attack state, if the node is malicious.
    pub(crate) liar: Option<Liar>,
    /// Whether incoming events are queued while timers keep firing, as under CPU starvation.
    pub(crate) starved: bool,
    /// Bounded queue of events that arrived while the node was paused or starved.
    pub(crate) inbox: VecDeque<Event>,
    /// Due time of each layer's scheduled timer.
    pub(crate) timers: [Option<Timestamp>; 2],
    /// Start time of the ongoing exchange with a seed.
    pub(crate) joining: Option<Timestamp>,
    /// Number of inbound member list exchanges in progress.
    pub(crate) inbound_syncs: usize,
    /// Outstanding DHT requests.
    pub(crate) pending_requests: BTreeSet<RequestId>,
    /// Unanswered inbound DHT requests, with the requester, its generation and its request id.
    pub(crate) pending_replies: BTreeMap<ReplyTo, (NodeIndex, u32, RequestId)>,
}

impl SimNode {
    pub(crate) fn new(seed: u64, index: NodeIndex) -> Self {
        let signer = CheapSigner::new(seed, index.0);
        let [_, a, b, c] = index.0.to_be_bytes();
        let contact = Contact::new(signer.public_key().node_id(), SocketAddr::from(([10, a, b, c], 4_000)));
        Self {
            signer,
            contact,
            status: NodeStatus::Down,
            generation: 0,
            initial_incarnation: Incarnation::default(),
            disturbed: None,
            swim: None,
            directory: None,
            seeds: Vec::new(),
            clock_back_ms: 0,
            drift_ppm: 0,
            incarnation_min: Incarnation::default(),
            liar: None,
            starved: false,
            inbox: VecDeque::new(),
            timers: [None; 2],
            joining: None,
            inbound_syncs: 0,
            pending_requests: BTreeSet::new(),
            pending_replies: BTreeMap::new(),
        }
    }

    /// Returns the node id.
    pub const fn id(&self) -> NodeId {
        self.contact.id
    }

    /// Returns the state of the process.
    pub const fn status(&self) -> NodeStatus {
        self.status
    }

    /// Returns whether other nodes should list this one as a member.
    pub const fn is_member(&self) -> bool {
        matches!(self.status, NodeStatus::Running | NodeStatus::Paused)
    }

    /// Returns the membership state machine, if that layer is running.
    pub const fn membership(&self) -> Option<&Machine> {
        self.swim.as_ref()
    }

    /// Returns the DHT state machine, if that layer is running.
    pub const fn directory(&self) -> Option<&Directory> {
        self.directory.as_ref()
    }

    /// Converts simulated time to this node's drifting clock.
    pub(crate) fn clock(&self, at: Timestamp) -> Timestamp {
        self.scaled(at, 1_000_000 + i128::from(self.drift_ppm), 1_000_000)
    }

    /// Converts a reading of this node's clock to simulated time.
    pub(crate) fn moment(&self, shown: Timestamp) -> Timestamp {
        self.scaled(shown, 1_000_000, 1_000_000 + i128::from(self.drift_ppm))
    }

    fn scaled(&self, at: Timestamp, factor: i128, divisor: i128) -> Timestamp {
        // Timestamps in the far future stand for "never" and are left unchanged.
        let nanos = at.since_start().as_nanos();
        match u64::try_from(nanos) {
            Ok(nanos) if self.drift_ppm != 0 => {
                let scaled = i128::from(nanos) * factor / divisor.max(1);
                Timestamp::from_start(Duration::from_nanos(scaled as u64))
            }
            _ => at,
        }
    }

    /// Clears all state that a process would lose on exit.
    pub(crate) fn wipe(&mut self) {
        self.swim = None;
        self.directory = None;
        self.starved = false;
        self.inbox.clear();
        self.timers = [None; 2];
        self.inbound_syncs = 0;
        self.joining = None;
        self.pending_requests.clear();
        self.pending_replies.clear();
    }
}

impl fmt::Debug for SimNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNode")
            .field("id", &self.id())
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}
