//! Finds the [distant](super::contacts) gateways that hold a session, without asking all of them.
//!
//! ```text
//!   private gateway ── "I hold these names" ──► registry on each public node
//!                   ◄── the other holders ────
//! ```
//!
//! Registries are kept in memory. A gateway sends its whole list to one that is new, has returned or has failed to
//! answer, and then exchanges [reports](super::reconcile) with the holders that it could not learn of in the meantime.

mod driver;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use macula::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::delivery::SessionName;
use crate::protocol::{Epoch, Holders, NAMES_MAX, NameHash};

/// This gateway's own registry, and its entries in those of others.
#[derive(Default)]
pub(super) struct Registries {
    own: Mutex<Holders>,
    state: Mutex<RegistriesState>,
}

#[derive(Default)]
struct RegistriesState {
    is_public: bool,
    /// The registries that this gateway is listed in. A public gateway is listed in none.
    others: BTreeMap<NodeId, Registration>,
    /// The names that stay listed without a session, and when they were last used.
    recent: HashMap<NameHash, Instant>,
    /// The uptime at which a registry was last known to have this gateway's list.
    listed_until: Duration,
}

/// The task that keeps this gateway's list in one instance of a registry up to date.
struct Registration {
    /// See [`macula::Member::instance`].
    instance: u64,
    shared: Arc<RegistrationShared>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct RegistrationShared {
    state: Mutex<RegistrationState>,
    has_work: Notify,
}

#[derive(Default)]
struct RegistrationState {
    lookups: VecDeque<Lookup>,
    status: Status,
    has_outdated_name: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Unlisted,
    Listed,
    /// The last request has failed, so clients do not wait for the next.
    Failing,
}

struct Lookup {
    names: Vec<NameHash>,
    result: oneshot::Sender<Located>,
}

/// The result of a lookup.
#[derive(Default)]
pub(super) struct Located {
    /// The other gateways that may hold one of the sessions.
    pub(super) holders: BTreeSet<NodeId>,
    /// Whether there are no others among the live distant gateways.
    pub(super) is_complete: bool,
}

/// A registry's answer on the wire.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Answer {
    /// The names that each other gateway may hold. They are left out in the answer to a whole list.
    holders: BTreeMap<String, Vec<NameHash>>,
    is_complete: bool,
    needs_list: bool,
    /// The highest epoch that the registry has seen, which lets a gateway with a slow clock catch up.
    latest: Epoch,
}

impl Answer {
    fn holders(&self) -> impl Iterator<Item = (NodeId, &[NameHash])> {
        self.holders.iter().filter_map(|(id, names)| Some((id.parse().ok()?, &names[..])))
    }
}

impl Registries {
    /// Returns whether the holders of this gateway's sessions can be expected to have learnt of it.
    pub(super) fn is_listed(&self) -> bool {
        self.state.lock().is_listed()
    }

    pub(super) fn is_public(&self) -> bool {
        self.state.lock().is_public
    }

    pub(super) fn contains(&self, gateway: &NodeId) -> bool {
        self.state.lock().others.contains_key(gateway)
    }

    /// Keeps a name in the lists for a while, although its session may have ended.
    pub(super) fn keep(&self, name: &SessionName) {
        self.state.lock().keep(NameHash::of(name.digest()));
    }

    /// Adds the name of a session that was not [located](Replication::locate) before it was created.
    pub(super) fn add(&self, name: &SessionName) {
        let mut state = self.state.lock();
        if !state.others.is_empty() {
            let name = NameHash::of(name.digest());
            if !state.recent.contains_key(&name) {
                drop(state.look_up(&[name]));
            }
        }
    }

    /// Schedules new lists, because another gateway has asked for a session that has ended.
    pub(super) fn prune(&self) {
        for registration in self.state.lock().others.values() {
            registration.shared.state.lock().has_outdated_name = true;
            registration.shared.has_work.notify_one();
        }
    }
}

impl RegistriesState {
    fn is_listed(&self) -> bool {
        self.others.values().any(|it| it.shared.state.lock().status == Status::Listed)
    }

    fn keep(&mut self, name: NameHash) {
        if !self.is_public && self.recent.len() <= NAMES_MAX {
            self.recent.insert(name, Instant::now());
        }
    }

    /// Queues a lookup for each registry that is not failing. The others get the names with the next list.
    fn look_up(&mut self, names: &[NameHash]) -> FuturesUnordered<oneshot::Receiver<Located>> {
        names.iter().for_each(|name| self.keep(*name));
        let results = FuturesUnordered::new();
        for Registration { shared, .. } in self.others.values() {
            let mut state = shared.state.lock();
            if state.lookups.len() < NAMES_MAX {
                let (result, receiver) = oneshot::channel();
                state.lookups.push_back(Lookup { names: names.to_vec(), result });
                if state.status != Status::Failing {
                    results.push(receiver);
                }
            } else {
                state.status = Status::Failing;
            }
            shared.has_work.notify_one();
        }
        results
    }
}
