//! Creates the shared state layer, and advertises which nodes store replicas.

mod members;
mod role;
mod view;

use std::sync::{Arc, LazyLock};

use macula_membership::{Member, MemberState, Membership as _, Tags};
use macula_platform::node::SharedState;
use macula_platform::{ReplicaNode, StateConfig, StateEnvironment, StatePeers, StateStore};
use macula_proto::{Frame, Key, NodeId, Realm};
use macula_transport::{PeerEvent, TokioClock, Transport as _};

use crate::config::Config;
use crate::data_dir::DataDir;
use crate::node::clock::DatedClock;
use crate::node::core::{Core, PeerView};
use crate::node::options::StartOptions;
use crate::node::router::StateFrames;
use crate::node::wiring::scope;

pub(crate) use self::role::ReplicaRole;

/// The tag that lists the realms whose shared state a node stores. Nodes of version 0.1.0 forward and display
/// it as an ordinary tag.
pub(crate) const REPLICA_TAG: &str = "@state";

/// The first character of the tag's value says whether replicas are durable. `NO_REPLICAS` is the whole value
/// of a node that stores none.
const ON_DISK: char = 'd';
const IN_MEMORY: char = 'm';
const NO_REPLICAS: &str = "n";

/// Length of a realm's hash in the tag.
const REALM_CHARS: usize = 4;

pub(crate) fn layer(
    core: &Core,
    config: &Config,
    start_options: &StartOptions,
    data: Option<&DataDir>,
    role: Arc<ReplicaRole>,
    seed: u64,
) -> SharedState {
    let store = data.map_or_else(StateStore::in_memory, |data| StateStore::at(&data.state_file()));
    let environment = StateEnvironment {
        transport: core.transport.clone(),
        store,
        peers: role,
        clock: Arc::new(DatedClock(Arc::new(TokioClock::default()))),
        gate: scope::guarded(core.scope.as_deref(), &start_options.gate),
        seed: seed.wrapping_add(1 << 32),
    };
    let mut limits = StateConfig::default();
    limits.memory_max = config.state.memory_max;
    limits.disk_max = config.state.disk_max;
    limits.defers_sealed_sync = config.state.defer_retained_sync;
    let of_scope = core.scope.as_ref().map(|member| member.scope.store_realm());
    SharedState::new(environment, config.node.realms.iter().chain(of_scope).cloned().collect(), &limits)
}

/// Returns the value of the tag of a node that offers to store these realms.
fn offer<'a>(realms: impl IntoIterator<Item = &'a Realm>, is_durable: bool) -> String {
    let realms: String = realms.into_iter().map(realm_hash).collect();
    let kind = if is_durable { ON_DISK } else { IN_MEMORY };
    if realms.is_empty() { NO_REPLICAS.into() } else { format!("{kind}{realms}") }
}

/// Returns a short hash of a realm's name. A collision only makes a node appear to store an additional realm.
fn realm_hash(realm: &Realm) -> String {
    fn derive(realm: &Realm) -> String {
        let mut text = Key::derive("state-realm", realm, "").to_string();
        text.truncate(REALM_CHARS);
        text
    }
    // Every retained value needs it twice.
    static OF_DEFAULT: LazyLock<String> = LazyLock::new(|| derive(&Realm::default()));
    if *realm == Realm::default() { OF_DEFAULT.clone() } else { derive(realm) }
}

/// Returns whether a node's replicas of a realm are durable, or `None` if it stores none.
fn replica_durability(tags: &Tags, realm: &str) -> Option<bool> {
    offered_durability(tags.get(REPLICA_TAG)?, realm)
}

/// Like [`replica_durability`], for a value that [`offer`] returned.
fn offered_durability(value: &str, realm: &str) -> Option<bool> {
    let (kind, realms) = value.split_at_checked(1)?;
    let is_named = realms.as_bytes().chunks(REALM_CHARS).any(|one| one == realm.as_bytes());
    is_named.then_some(kind.starts_with(ON_DISK))
}

/// Returns whether a node with these tags stores shared state of any realm.
pub(crate) fn is_replica(tags: &Tags) -> bool {
    tags.get(REPLICA_TAG).is_some_and(|value| value != NO_REPLICAS)
}

impl StatePeers for PeerView {
    fn keepers(&self, realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        let realm = realm_hash(realm);
        let replica = |member: &Member| {
            // Without tags, all nodes assume that every member stores replicas, in memory only.
            let is_durable = self.membership.supports_tags() && replica_durability(&member.tags, &realm)?;
            // A node that has left remains the replica of its own objects.
            let is_there = member.state.is_present() || member.id() == self.transport.local().id;
            is_there.then(|| (ReplicaNode { node: member.id(), is_durable }, member.instance))
        };
        self.membership.members().iter().filter_map(replica).collect()
    }

    fn failed_keepers(&self, realm: &Realm) -> Vec<NodeId> {
        let realm = realm_hash(realm);
        // Members that left gracefully have no tags.
        let gone = self.membership.gone_members();
        let was_replica = |member: &&Member| match self.membership.supports_tags() {
            true => replica_durability(&member.tags, &realm).is_some(),
            false => member.state == MemberState::Dead,
        };
        gone.iter().filter(was_replica).map(Member::id).collect()
    }
}

impl StateFrames for SharedState {
    fn on_frame(&self, from: NodeId, frame: &Frame) -> bool {
        self.on_frame_of_many(from, frame)
    }

    fn on_pause(&self) {
        Self::on_pause(self);
    }

    fn on_peer(&self, event: &PeerEvent) {
        Self::on_peer(self, event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawConfig;

    #[test]
    fn tag_lists_the_replicated_realms() {
        let config = RawConfig::new().set_list("node.realms", ["default", "acme"]).build().unwrap();
        let tags: Tags = [(REPLICA_TAG.to_owned(), offer(&config.node.realms, true))].into();
        let kept = |realm: &str| replica_durability(&tags, &realm_hash(&realm.parse().unwrap()));
        assert_eq!((kept("default"), kept("acme"), kept("other")), (Some(true), Some(true), None));
        let garbage =
            |value: &str| replica_durability(&[(REPLICA_TAG.to_owned(), value.to_owned())].into(), "abcd");
        assert_eq!(
            (garbage(""), garbage("dabc"), garbage("é"), garbage("mabcd")),
            (None, None, None, Some(false))
        );
        let tags: Tags = [(REPLICA_TAG.to_owned(), offer([], true))].into();
        assert_eq!(replica_durability(&tags, &realm_hash(&Realm::default())), None);
    }
}
