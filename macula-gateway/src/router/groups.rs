//! Shared subscriptions: of all members, at whatever node, one gets each message.
//!
//! The mesh's queue groups pick a node, and this picks one of the sessions there: one that is connected and has room, before others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use data_encoding::BASE32_NOPAD;
use macula::{Message, Node, Pattern, SubscribeOptions, Subscription};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use super::audience::is_hidden;
use super::routed::hash;
use super::{Routed, Taker};
use crate::session::{Delivery, Incoming, Session, SessionId, Wanted};

/// Bytes of a hash that tell apart the groups of a realm.
const HASH_BYTES: usize = 20;

/// A group's name and its pattern: two groups of one name and different patterns have nothing to do with each other.
type Key = (Arc<str>, Pattern);

/// The shared subscriptions of this node's sessions.
pub(super) struct Groups {
    node: Node,
    groups: Mutex<BTreeMap<Key, Weak<Group>>>,
}

#[derive(Default)]
pub(super) struct Group {
    /// Tells it from all others.
    key: u64,
    members: Mutex<Members>,
    /// Gives the members what the mesh sends.
    task: OnceCell<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct Members {
    /// With the number of the subscription: a session may replace its own.
    takers: BTreeMap<SessionId, (u64, Taker)>,
    last_number: u64,
    /// Who got the last message.
    last: Option<SessionId>,
}

/// Dropping it leaves the group.
pub(crate) struct Membership {
    group: Arc<Group>,
    session: SessionId,
    number: u64,
}

impl Groups {
    pub(super) fn new(node: Node) -> Self {
        Self { node, groups: Mutex::default() }
    }

    pub(super) async fn join(
        &self,
        name: &Arc<str>,
        session: &Arc<Session>,
        wanted: &Wanted,
    ) -> Result<Membership, macula::Error> {
        let group = self.group((name.clone(), wanted.pattern.clone()));
        let number = group.members.lock().add(Taker::new(session.clone(), wanted));
        let membership = Membership { group: group.clone(), session: session.id, number };
        let begin = || async {
            let options = SubscribeOptions::default().group(&mesh_group(name, &wanted.pattern))?;
            let subscription = self.node.subscribe_in(self.node.realm(), wanted.pattern.as_str(), options);
            let serving = serve(Arc::downgrade(&group), subscription.await?);
            Ok::<_, macula::Error>(AbortOnDropHandle::new(tokio::spawn(serving)))
        };
        group.task.get_or_try_init(begin).await?;
        Ok(membership)
    }

    fn group(&self, key: Key) -> Arc<Group> {
        let mut groups = self.groups.lock();
        groups.retain(|_, group| group.strong_count() > 0);
        if let Some(known) = groups.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        let (name, pattern) = &key;
        let key_of_group = hash(&[name.as_bytes(), &[0], pattern.as_str().as_bytes()]);
        let new = Arc::new(Group { key: key_of_group, ..Group::default() });
        groups.insert(key, Arc::downgrade(&new));
        new
    }
}

/// The name of the mesh's queue group.
fn mesh_group(name: &str, pattern: &Pattern) -> String {
    let digest =
        Sha256::new().chain_update(name).chain_update([0_u8]).chain_update(pattern.as_str()).finalize();
    format!("shared.{}", BASE32_NOPAD.encode(&digest[..HASH_BYTES]).to_lowercase())
}

async fn serve(group: Weak<Group>, mut subscription: Subscription) {
    while let Some(message) = subscription.recv().await {
        if is_hidden(&message.topic, &message.pattern) {
            continue;
        }
        let Some(group) = group.upgrade() else { return };
        group.members.lock().give(&message, &group);
    }
}

/// Gives another member what one has not confirmed whose session is over. Without another one at this node, it is lost.
pub(crate) fn pass_on(delivery: &Delivery) {
    let Some(group) = delivery.message.group.as_ref().and_then(Weak::upgrade) else { return };
    if let Some(taker) = group.members.lock().choose() {
        let Delivery { message, retain, .. } = delivery;
        let message = message.clone();
        let quality = taker.quality_of(delivery.quality);
        taker.session.inherit(Incoming {
            message,
            quality,
            retain: *retain,
            identifiers: taker.identifiers(),
        });
    }
}

impl Members {
    fn add(&mut self, taker: Taker) -> u64 {
        self.last_number += 1;
        self.takers.insert(taker.session.id, (self.last_number, taker));
        self.last_number
    }

    /// The member that suits best; those that are as good take turns.
    fn choose(&mut self) -> Option<&Taker> {
        let after = |id: &SessionId| self.last.is_some_and(|last| *id <= last);
        let best = self.takers.iter().min_by_key(|(id, (_, taker))| (taker.session.load(), after(id)));
        let (id, (_, taker)) = best?;
        self.last = Some(*id);
        Some(taker)
    }

    fn give(&mut self, message: &Message, group: &Arc<Group>) {
        let Some(taker) = self.choose() else {
            // It has just left: another node's member may take it.
            return message.clone().decline();
        };
        let (routed, quality) = Routed::of(message);
        let mut routed = routed.shared(group.key);
        routed.group = Some(Arc::downgrade(group));
        taker.session.push(taker, taker.incoming(&Arc::new(routed), quality, message), message);
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut members = self.group.members.lock();
        if members.takers.get(&self.session).is_some_and(|(number, _)| *number == self.number) {
            members.takers.remove(&self.session);
        }
    }
}
