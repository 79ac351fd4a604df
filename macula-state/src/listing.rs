//! Lists the objects of a realm. Each shard is read from one replica that has a complete copy. If there is no
//! such replica, the results from all replicas are merged.
//!
//! A node behind a NAT starts with a *survey*: one request that names the shards without any match, which are skipped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use macula_proto::{Capabilities, NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::edit::{View, view};
use super::message::Message;
use super::object::{Object, ObjectId};
use super::search::{Search, SearchEntry, SearchPage, SearchScope};
use super::service::{RealmState, SharedState};
use crate::content::Content;
use crate::error::Result;
use crate::message::CHANGE_BYTES_MAX;
use crate::object_table::ObjectEntry;
use crate::replica::Replica;
use crate::search::PAGE_OBJECTS_MAX;
use crate::shard::Shard;

/// Timeout of one search request.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for an unresponsive node before also querying the next replica.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of shards queried concurrently. More could overflow the outbox of a node that replicates
/// all of them.
const SHARDS_AT_ONCE: usize = 8;

/// Maximum memory size of an object whose content is fetched in order to merge it with the local copy.
const COMPARED_BYTES_MAX: usize = 16 << 10;

/// Maximum number of pages requested from one node per shard. A page holds up to a few thousand objects.
const PAGES_MAX: usize = 1_000;

/// Maximum number of objects in a shard that a survey scans, since it does not yield to other tasks.
const SURVEYED_OBJECTS_MAX: usize = 2_048;

/// An entry in a listing of shared objects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectInfo {
    /// The object's name and kind.
    pub id: ObjectId,
    /// The length of a register's value, or the approximate memory size of any other object, in bytes.
    pub bytes: usize,
    /// The content, if it is within the requested size limit.
    pub view: Option<View>,
}

/// A listing of shared objects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectList {
    /// The objects, sorted by name.
    pub objects: Vec<ObjectInfo>,
    /// Whether the replicas of every shard were consulted. If not, objects may be missing or stale.
    pub is_complete: bool,
}

/// Outstanding search requests, keyed by request number.
#[derive(Default)]
pub(super) struct SearchRequests<A = SearchPage>(Mutex<PendingRequests<A>>);

#[derive(Default)]
struct PendingRequests<A> {
    last: u64,
    pending: BTreeMap<u64, (NodeId, oneshot::Sender<A>)>,
    /// When each node last responded. Cleared when no requests are outstanding.
    heard: BTreeMap<NodeId, Instant>,
}

/// The responsiveness of the nodes that one listing has queried.
#[derive(Default)]
struct QueriedNodes {
    /// Nodes that did not respond within [`HEDGE_DELAY`].
    slow: BTreeSet<NodeId>,
    /// Whether each node has completed any query. Nodes whose queries have all failed are skipped, so that an
    /// outage does not cost a timeout for every shard.
    has_answered: BTreeMap<NodeId, bool>,
}

/// A guard that unregisters a request when dropped.
struct RequestGuard<'a, A> {
    requests: &'a SearchRequests<A>,
    number: u64,
}

impl<A> SearchRequests<A> {
    fn register(&self, node: NodeId) -> (RequestGuard<'_, A>, oneshot::Receiver<A>) {
        let (sender, answer) = oneshot::channel();
        let mut open = self.0.lock();
        open.last += 1;
        let number = open.last;
        open.pending.insert(number, (node, sender));
        (RequestGuard { requests: self, number }, answer)
    }

    pub(super) fn answer(&self, from: NodeId, number: u64, found: A) {
        let PendingRequests { pending, heard, .. } = &mut *self.0.lock();
        if let Entry::Occupied(pending) = pending.entry(number)
            && pending.get().0 == from
        {
            heard.insert(from, Instant::now());
            // The requester may have timed out.
            let _ = pending.remove().1.send(found);
        }
    }

    /// Returns whether `node` has recently responded to any request.
    fn is_responsive(&self, node: &NodeId) -> bool {
        self.0.lock().heard.get(node).is_some_and(|heard| heard.elapsed() < HEDGE_DELAY)
    }
}

impl<A> Drop for RequestGuard<'_, A> {
    fn drop(&mut self) {
        let PendingRequests { pending, heard, .. } = &mut *self.requests.0.lock();
        pending.remove(&self.number);
        if pending.is_empty() {
            heard.clear();
        }
    }
}

/// The merged search results of one shard.
pub(super) struct Listing {
    pub(super) seen: BTreeMap<ObjectId, MergedEntry>,
    /// Whether a replica with a complete copy responded, or every replica responded.
    pub(super) is_complete: bool,
    /// Whether the results come only from this node's own complete copy.
    pub(super) is_own: bool,
}

/// The merged results for one object.
#[derive(Default)]
pub(super) struct MergedEntry {
    bytes: usize,
    pub(super) object: Option<Object>,
    /// Whether some node listed the object without its content.
    is_long: bool,
}

impl Listing {
    /// Merges one node's results. Results from a complete copy replace all earlier results, which may include
    /// objects that have since been deleted.
    pub(super) fn add(&mut self, listed: Vec<SearchEntry>, is_everything: bool) {
        if is_everything {
            self.seen.clear();
        }
        for object in listed {
            self.seen.entry(object.id.clone()).or_default().add(object);
        }
    }

    /// Removes the objects whose merged state is deleted or expired.
    pub(super) fn remove_expired(&mut self, now: UnixMillis) {
        let is_gone = |object: &Object| object.expired_for(now).is_some();
        self.seen.retain(|_, seen| seen.is_long || !seen.object.as_ref().is_some_and(is_gone));
    }
}

impl MergedEntry {
    fn add(&mut self, SearchEntry { id, bytes, content }: SearchEntry) {
        self.bytes = self.bytes.max(bytes);
        let Some(content) = content else {
            self.is_long = true;
            return;
        };
        let object = self.object.get_or_insert_with(|| Object::new(id.kind));
        if let Err(cause) = object.join(id.kind, &content) {
            tracing::debug!(object = %id, %cause, "skipped an invalid search result");
        }
    }
}

/// Removes and returns the next node to query, preferring responsive ones.
fn next(nodes: &mut Vec<NodeId>, queried: &Mutex<QueriedNodes>) -> Option<NodeId> {
    let queried = queried.lock();
    let at = nodes.iter().position(|node| !queried.slow.contains(node)).unwrap_or(0);
    (at < nodes.len()).then(|| nodes.remove(at))
}

impl<T: Transport> SharedState<T> {
    /// Lists the objects in a realm whose names start with `prefix` and that this node may see, sorted by
    /// name.
    ///
    /// Content is included for objects that take at most `content_max` bytes of memory. Pass 0 to omit all
    /// content.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](super::StateError::NotInRealm).
    pub async fn objects(&self, realm: &Realm, prefix: &str, content_max: usize) -> Result<Vec<ObjectInfo>> {
        Ok(self.object_list(realm, prefix, content_max).await?.objects)
    }

    /// Like [`objects`](Self::objects), but also reports whether the listing is complete.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](super::StateError::NotInRealm).
    pub async fn object_list(&self, realm: &Realm, prefix: &str, content_max: usize) -> Result<ObjectList> {
        let found = self.list(realm, Shard::all(), prefix, content_max, SearchScope::Open).await?;
        let is_complete = found.iter().all(|shard| shard.is_complete) && !self.is_cut_off(realm);
        let unix = self.inner.now().unix;
        let shown = |(id, MergedEntry { bytes, object, .. }): (ObjectId, MergedEntry)| {
            let object = object.filter(|object| object.bytes() <= content_max);
            let view = object.map(|object| view(object.content(), id.kind, &[], unix));
            ObjectInfo { id, bytes, view }
        };
        let me = self.inner.me;
        let seen = found.into_iter().flat_map(|shard| shard.seen);
        let mut objects: Vec<_> =
            seen.filter(|(id, _)| self.may_share(me, realm, id).is_ok()).map(shown).collect();
        objects.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        Ok(ObjectList { objects, is_complete })
    }

    /// Searches some shards of a realm.
    pub(super) async fn list(
        &self,
        realm: &Realm,
        shards: impl Iterator<Item = Shard>,
        prefix: &str,
        content_max: usize,
        scope: SearchScope,
    ) -> Result<Vec<Listing>> {
        let realm_state = self.realm_state(realm)?;
        self.update_placement(realm, realm_state);
        let permits = &Semaphore::new(SHARDS_AT_ONCE);
        let queried = &Mutex::default();
        let shards: Vec<Shard> = shards.collect();
        let search = &Search { shard: Shard(0), prefix: prefix.into(), after: None, content_max, scope };
        let empty = self.survey(realm_state, &shards, search, queried).await;
        let shards = shards.into_iter().map(|shard| async move {
            if empty & shard.bit() != 0 {
                return Listing { seen: BTreeMap::new(), is_complete: true, is_own: false };
            }
            let _permit = permits.acquire().await;
            self.list_shard(realm_state, Search { shard, ..search.clone() }, queried).await
        });
        Ok(join_all(shards).await)
    }

    /// Returns the mask of the `shards` for which the first replica to query has a complete copy without any match.
    async fn survey(
        &self,
        realm_state: &RealmState,
        shards: &[Shard],
        search: &Search,
        queried: &Mutex<QueriedNodes>,
    ) -> u64 {
        if !self.inner.peers.is_behind_nat() {
            return 0;
        }
        let mut masks: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut has_alternative = false;
        for &shard in shards {
            let replica = realm_state.replica.lock();
            if !replica.placement.is_mine(shard) {
                *masks.entry(replica.search_targets(shard)[0]).or_default() |= shard.bit();
                has_alternative |= replica.placement.others(shard).len() > 1;
            }
        }
        let peers = self.inner.transport.peers().into_iter();
        let capable = peers.filter(|peer| peer.capabilities.contains(Capabilities::SHARD_SURVEYS));
        let targets = capable.filter_map(|peer| masks.remove_entry(&peer.id));
        let surveys = targets.map(|(node, mask)| async move {
            let (request, answer) = self.inner.surveys.register(node);
            self.send_now(
                realm_state,
                node,
                Message::Survey { request: request.number, search: search.clone() },
            );
            // A silent node must delay the listing only once.
            match timeout(if has_alternative { HEDGE_DELAY } else { SEARCH_TIMEOUT }, answer).await {
                Ok(Ok(empty)) => return empty & mask,
                _ if has_alternative => _ = queried.lock().slow.insert(node),
                _ => _ = queried.lock().has_answered.insert(node, false),
            }
            0
        });
        join_all(surveys).await.into_iter().sum()
    }

    async fn list_shard(
        &self,
        realm_state: &RealmState,
        search: Search,
        queried: &Mutex<QueriedNodes>,
    ) -> Listing {
        let me = self.inner.me;
        let (search_targets, is_replica) = {
            let replica = realm_state.replica.lock();
            (replica.search_targets(search.shard), replica.placement.is_mine(search.shard))
        };
        let is_own = search_targets == [me];
        let mut listing = Listing { seen: BTreeMap::new(), is_complete: true, is_own };
        let mut wanted = search.clone();
        // A replica that is still catching up may have tombstones that its peers lack, and vice versa, so
        // merge both sides.
        let is_catching_up = is_replica && !is_own;
        if is_catching_up {
            wanted.scope = search.scope.with_expired();
            wanted.content_max = search.content_max.max(COMPARED_BYTES_MAX);
            listing.add(self.list_at(realm_state, me, wanted.clone()).await.0, false);
        }
        self.list_at_any(realm_state, search_targets, &wanted, queried, |(listed, is_everything)| {
            let has_all = is_everything == Some(true);
            listing.add(listed, has_all && !is_catching_up);
            listing.is_complete = has_all || listing.is_complete && is_everything.is_some();
            has_all
        })
        .await;
        if search.scope != search.scope.with_expired() {
            listing.remove_expired(self.inner.now().unix);
        }
        listing
    }

    /// Queries `nodes` in turn and passes each result to `add`, stopping when `add` returns `true`.
    async fn list_at_any(
        &self,
        realm_state: &RealmState,
        mut nodes: Vec<NodeId>,
        search: &Search,
        queried: &Mutex<QueriedNodes>,
        mut add: impl FnMut((Vec<SearchEntry>, Option<bool>)) -> bool,
    ) {
        let mut pending = FuturesUnordered::new();
        while let Some(node) = next(&mut nodes, queried) {
            pending.push(async move {
                if queried.lock().has_answered.get(&node) == Some(&false) {
                    return (Vec::new(), None);
                }
                let (listed, is_complete) = self.list_at(realm_state, node, search.clone()).await;
                let has_answered = is_complete.is_some() || !listed.is_empty();
                *queried.lock().has_answered.entry(node).or_default() |= has_answered;
                (listed, is_complete)
            });
            loop {
                match timeout(HEDGE_DELAY, pending.next()).await {
                    Ok(answer) => {
                        if answer.is_some_and(&mut add) {
                            return;
                        }
                        break;
                    }
                    // The node is alive, but busy with other requests.
                    Err(_) if self.inner.requests.is_responsive(&node) => {}
                    Err(_) => {
                        queried.lock().slow.insert(node);
                        break;
                    }
                }
            }
        }
        while let Some(answer) = pending.next().await {
            if add(answer) {
                return;
            }
        }
    }

    /// Fetches all result pages from one node. Also returns whether the node's copy of the shard is complete,
    /// or `None` if some pages could not be fetched.
    async fn list_at(
        &self,
        realm_state: &RealmState,
        node: NodeId,
        mut search: Search,
    ) -> (Vec<SearchEntry>, Option<bool>) {
        let mut listed = Vec::new();
        for _ in 0..PAGES_MAX {
            let Some(found) = self.find(realm_state, node, &search).await else { return (listed, None) };
            let last = found.objects.last().map(|object| object.id.clone());
            listed.extend(found.objects.into_iter().filter(|object| search.is_for(&object.id)));
            if !found.has_more {
                return (listed, Some(found.is_complete));
            }
            if last <= search.after {
                // Older versions return an empty page if the policy hides all its objects from this node.
                break;
            }
            search.after = last;
        }
        (listed, None)
    }

    /// Answers a peer's search.
    pub(super) fn answer(
        &self,
        realm_state: &RealmState,
        realm: &Realm,
        from: NodeId,
        request: u64,
        search: Search,
    ) {
        if let Some(found) = self.visible_page(realm_state, realm, from, search) {
            self.send_now(realm_state, from, Message::SearchPage { request, found });
        }
    }

    pub(super) fn answer_survey(
        &self,
        realm_state: &RealmState,
        realm: &Realm,
        from: NodeId,
        request: u64,
        search: &Search,
    ) {
        let mut empty = 0;
        for shard in Shard::all() {
            if realm_state.replica.lock().table.len_of(shard) > SURVEYED_OBJECTS_MAX {
                continue;
            }
            let search = Search { shard, after: None, content_max: 0, ..search.clone() };
            let Some(found) = self.visible_page(realm_state, realm, from, search) else { return };
            if found.is_complete && found.objects.is_empty() {
                empty |= shard.bit();
            }
        }
        self.send_now(realm_state, from, Message::Surveyed { request, empty });
    }

    /// Returns the next page of the objects that a peer may see. Pages without any such object are skipped, since the
    /// peer would treat an empty page as the last one.
    fn visible_page(
        &self,
        realm_state: &RealmState,
        realm: &Realm,
        peer: NodeId,
        mut search: Search,
    ) -> Option<SearchPage> {
        loop {
            let found = realm_state.replica.lock().search_for(peer, &search)?;
            search.after = found.objects.last().map(|object| object.id.clone());
            let seen = self.as_seen_by(peer, realm, Message::SearchPage { request: 0, found });
            let Some(Message::SearchPage { found, .. }) = seen else { return None };
            if !found.objects.is_empty() || !found.has_more {
                return Some(found);
            }
        }
    }

    fn send_now(&self, realm_state: &RealmState, node: NodeId, message: Message) {
        realm_state.replica.lock().peers.send(node, message);
        self.inner.to_send.notify_one();
    }

    async fn find(&self, realm_state: &RealmState, node: NodeId, search: &Search) -> Option<SearchPage> {
        if node == self.inner.me {
            // Searching a large table is slow, so let other tasks run.
            tokio::task::yield_now().await;
            return Some(realm_state.replica.lock().search(search));
        }
        let (request, answer) = self.inner.requests.register(node);
        realm_state
            .replica
            .lock()
            .peers
            .send(node, Message::Find { request: request.number, search: search.clone() });
        self.inner.to_send.notify_one();
        let answer = timeout(SEARCH_TIMEOUT, answer).await;
        if answer.is_err() {
            tracing::debug!(peer = %node, "shared state search timed out");
        }
        answer.ok()?.ok()
    }
}

impl Replica {
    /// Returns the nodes to query for a shard, in order. Only this node is returned if its copy is complete.
    pub(crate) fn search_targets(&self, shard: Shard) -> Vec<NodeId> {
        if self.is_complete(shard) {
            return vec![self.me];
        }
        let preferred_replica = self.placement.preferred_replica(shard, 0);
        let others =
            self.placement.others(shard).iter().copied().filter(|node| Some(*node) != preferred_replica);
        let mut targets: Vec<_> = preferred_replica.into_iter().chain(others).collect();
        // Outdated replicas lack the objects with long names.
        targets.sort_by_key(|node| self.placement.outdated.contains(node));
        targets.push(self.me);
        targets
    }

    /// Searches the local objects. If this node's copy of the shard is incomplete, tombstones are returned
    /// too, because the other nodes that the requester queries may have missed those deletions.
    pub(crate) fn search(&self, search: &Search) -> SearchPage {
        let is_complete = self.is_complete(search.shard);
        let is_expired = |entry: &ObjectEntry| entry.object.expired_for(self.now.unix).is_some();
        let is_match = |(id, entry): &(&ObjectId, &ObjectEntry)| {
            let is_wanted = match search.scope {
                SearchScope::Open | SearchScope::Sealed => {
                    !is_expired(entry) || !is_complete && entry.digest() != 0
                }
                SearchScope::SealedWithExpired | SearchScope::OpenWithExpired => entry.digest() != 0,
            };
            search.is_for(id) && is_wanted
        };
        let mut found = SearchPage { is_complete, ..SearchPage::default() };
        let content_max = search.content_max.min(CHANGE_BYTES_MAX / 2);
        let mut page_bytes = 0;
        for (id, entry) in self.table.after_id(search.shard, search.after.as_ref()).filter(is_match) {
            let bytes = entry.object.bytes();
            let is_short = bytes <= if is_expired(entry) { CHANGE_BYTES_MAX / 2 } else { content_max };
            page_bytes += id.name.as_str().len() + if is_short { bytes } else { 0 };
            if found.objects.len() >= PAGE_OBJECTS_MAX
                || page_bytes > CHANGE_BYTES_MAX / 2 && !found.objects.is_empty()
            {
                found.has_more = true;
                break;
            }
            let content = is_short.then(|| entry.object.whole());
            found.objects.push(SearchEntry { id: id.clone(), bytes: self.size(&entry.object), content });
        }
        found
    }

    /// Returns the length of a register's value, or the approximate memory size of any other object.
    fn size(&self, object: &Object) -> usize {
        match object.content() {
            Content::Register(register) => register.value(self.now.unix).map_or(0, Bytes::len),
            Content::Counter(_) | Content::Rows(_) => object.bytes(),
        }
    }

    /// Runs a search for a peer. Returns `None` if its outbox has no space for the reply.
    pub(crate) fn search_for(&mut self, node: NodeId, search: &Search) -> Option<SearchPage> {
        let now = self.now.clock;
        let peer = self.peers.peer(node);
        peer.last_heard = now;
        (!peer.outbox.is_overfull()).then(|| self.search(search))
    }
}
