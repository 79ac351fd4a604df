//! Tree-based fan-out, for patterns with too many subscribing nodes to send to directly.
//!
//! ```text
//!   publisher                                     nodes with the same pattern
//!     │  few: a copy to each ─────────────────────▶ ○ ○ ○
//!     │  many: ┌ to each non-member ──────────────▶ ○          with an invitation
//!     │        └ to a few members ────────────────▶ ○ ──▶ ○ ──▶ ○ …
//! ```
//!
//! Members announce their membership in their interest records, so a publisher knows which nodes the tree
//! covers and sends directly to the rest. A node announces membership only once it is linked, and withdraws
//! it before leaving, so no messages are missed while a tree forms, grows or dissolves. Direct and forwarded
//! copies of a message share one number and pass through the same [reorder buffer](crate::fanout::tree),
//! which delivers whichever arrives first, in the publisher's order.
//!
//! A directory key lists at most 1,000 nodes. Further nodes are *unlisted*: they join the tree through listed
//! nodes and are reachable only through the tree, which can therefore grow to any size. Until a publisher
//! starts using the tree, the neighbours of unlisted nodes ask it for signed copies that they can forward.
//!
//! [`publisher`] implements the publisher side, [`member`] and [`roster`] the subscriber side, and [`driver`]
//! executes the effects of the state machines.

mod driver;
pub(crate) mod key;
mod member;
mod membership;
mod publication;
mod publisher;
mod roster;
pub mod tree;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use macula_dht::Directory;
use macula_proto::{Signer, Timestamp, Verifier};
use macula_transport::Transport;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::Notify;

use crate::core::Core;
use crate::deliver::inbox::Inbox;
use key::TreeKey;
use membership::Member;
use publication::Publication;

pub use member::TreeInfo;
pub(crate) use publisher::Spread;

/// A node's state for all trees.
pub(crate) struct Fanout {
    pub(crate) signer: Arc<dyn Signer>,
    verifier: Arc<dyn Verifier>,
    state: Mutex<State>,
    /// Wakes the maintenance task when a deadline moves earlier.
    woken: Notify,
}

struct State {
    /// Trees that this node is a member of.
    members: BTreeMap<TreeKey, Member>,
    /// Trees that this node publishes to.
    publications: BTreeMap<TreeKey, Publication>,
    /// Trees that this node left because they became too small, and when. It rejoins them on a publisher's
    /// invitation, but not on a link request from a remaining member.
    left: BTreeMap<TreeKey, Timestamp>,
    rng: StdRng,
    /// Version of the access policy against which neighbours were last checked.
    gate_generation: u64,
    /// Time at which the maintenance task is next scheduled to run.
    planned: Timestamp,
}

impl Fanout {
    pub(crate) fn new(signer: Arc<dyn Signer>, verifier: Arc<dyn Verifier>, seed: u64) -> Self {
        let state = State {
            members: BTreeMap::new(),
            publications: BTreeMap::new(),
            left: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            gate_generation: 0,
            planned: Timestamp::ZERO,
        };
        Self { signer, verifier, state: Mutex::new(state), woken: Notify::new() }
    }
}

/// Runs the trees that this node publishes to or is a member of.
pub(crate) struct Trees<T: Transport, D: Directory> {
    core: Arc<Core<T, D>>,
    inbox: Arc<Inbox<T, D>>,
    /// Tree state, set by [`enable`](Self::enable).
    fanout: OnceLock<Fanout>,
}

impl<T: Transport, D: Directory> Trees<T, D> {
    pub(crate) const fn new(core: Arc<Core<T, D>>, inbox: Arc<Inbox<T, D>>) -> Self {
        Self { core, inbox, fanout: OnceLock::new() }
    }

    /// Enables trees. Only the first call takes effect.
    pub(crate) fn enable(&self, signer: Arc<dyn Signer>, verifier: Arc<dyn Verifier>, seed: u64) {
        let _ = self.fanout.set(Fanout::new(signer, verifier, seed));
        let _ = self.core.routes.direct_max.set(self.core.config.direct_max);
    }

    pub(crate) fn signer(&self) -> Option<Arc<dyn Signer>> {
        self.fanout.get().map(|fanout| fanout.signer.clone())
    }
}
