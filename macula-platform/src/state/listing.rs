//! Which objects there are in a realm. Each shard is asked for at a node that has all of it; if none is found, at all that keep it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::edit::{View, view};
use super::find::{Found, Listed, Search, Which};
use super::keepers::Shard;
use super::message::Message;
use super::object::{Object, ObjectId};
use super::service::{Part, Result, SharedState};

/// How long one node may take to say which objects it has.
const FOUND_MAX: Duration = Duration::from_secs(2);

/// If a node has answered nothing for so long, another one is asked as well: it may have just died.
const SILENT_MAX: Duration = Duration::from_millis(500);

/// So many shards are asked for at the same time: a node that has all of them would have no room for more answers.
const SHARDS_AT_ONCE: usize = 8;

/// What others know of an object is compared if it takes no more bytes of memory than this.
const COMPARED_BYTES_MAX: usize = 16 << 10;

/// One node is not asked for more pages of a shard: there are some thousand objects in each.
const PAGES_MAX: usize = 1_000;

/// An object, as a list shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectInfo {
    /// The object's name and kind.
    pub id: ObjectId,
    /// In bytes: the length of a register's value, or about what another object takes in memory.
    pub bytes: usize,
    /// What is in it, if that is short enough.
    pub view: Option<View>,
}

/// Questions to other nodes, by number.
#[derive(Default)]
pub(super) struct Questions(Mutex<Open>);

#[derive(Default)]
struct Open {
    last: u64,
    asked: BTreeMap<u64, (NodeId, oneshot::Sender<Found>)>,
    /// When nodes answered last, while there are questions.
    heard: BTreeMap<NodeId, Instant>,
}

/// Nodes that did not answer.
type Silent = Mutex<BTreeSet<NodeId>>;

/// One that somebody waits for.
struct Question<'a> {
    questions: &'a Questions,
    number: u64,
}

impl Questions {
    fn ask(&self, node: NodeId) -> (Question<'_>, oneshot::Receiver<Found>) {
        let (asker, answer) = oneshot::channel();
        let mut open = self.0.lock();
        open.last += 1;
        let number = open.last;
        open.asked.insert(number, (node, asker));
        (Question { questions: self, number }, answer)
    }

    pub(super) fn answer(&self, from: NodeId, number: u64, found: Found) {
        let Open { asked, heard, .. } = &mut *self.0.lock();
        if let Entry::Occupied(asked) = asked.entry(number)
            && asked.get().0 == from
        {
            heard.insert(from, Instant::now());
            // Whoever asked may have given up.
            let _ = asked.remove().1.send(found);
        }
    }

    /// Whether a node has just answered some question.
    fn hears(&self, node: &NodeId) -> bool {
        self.0.lock().heard.get(node).is_some_and(|heard| heard.elapsed() < SILENT_MAX)
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        let Open { asked, heard, .. } = &mut *self.questions.0.lock();
        asked.remove(&self.number);
        if asked.is_empty() {
            heard.clear();
        }
    }
}

/// What was found in one shard.
pub(super) struct Listing {
    pub(super) seen: BTreeMap<ObjectId, Seen>,
    /// A node has answered that has all there is, or all that may have something.
    pub(super) is_complete: bool,
    /// This node has all there is, and no other one was asked.
    pub(super) is_own: bool,
}

/// What was found of an object, at one or several nodes.
#[derive(Default)]
pub(super) struct Seen {
    bytes: usize,
    pub(super) object: Option<Object>,
    /// Somebody has it, and did not say what is in it.
    is_long: bool,
}

impl Listing {
    /// Adds what a node has. If that is everything there is, nothing else counts: others may have what is gone.
    pub(super) fn add(&mut self, listed: Vec<Listed>, is_everything: bool) {
        if is_everything {
            self.seen.clear();
        }
        for object in listed {
            self.seen.entry(object.id.clone()).or_default().add(object);
        }
    }

    /// Leaves out what somebody knows to be gone.
    pub(super) fn leave_out_gone(&mut self, now: UnixMillis) {
        let is_gone = |object: &Object| object.over_for(now).is_some();
        self.seen.retain(|_, seen| seen.is_long || !seen.object.as_ref().is_some_and(is_gone));
    }
}

impl Seen {
    fn add(&mut self, Listed { id, bytes, content }: Listed) {
        self.bytes = self.bytes.max(bytes);
        let Some(content) = content else {
            self.is_long = true;
            return;
        };
        let object = self.object.get_or_insert_with(|| Object::new(id.kind));
        if let Err(cause) = object.join(id.kind, &content) {
            tracing::debug!(object = %id, %cause, "skipped a part of a list");
        }
    }
}

/// Takes a node out; one that did not answer only if there is no other.
fn next(nodes: &mut Vec<NodeId>, silent: &Silent) -> Option<NodeId> {
    let silent = silent.lock();
    let at = nodes.iter().position(|node| !silent.contains(node)).unwrap_or(0);
    (at < nodes.len()).then(|| nodes.remove(at))
}

impl<T: Transport> SharedState<T> {
    /// The objects of a realm of which the names begin so and that this node may see, by name. What is in them comes along where it takes at most so many bytes of
    /// memory; 0: nowhere.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`](super::StateError::NotInRealm).
    pub async fn objects(&self, realm: &Realm, prefix: &str, content_max: usize) -> Result<Vec<ObjectInfo>> {
        let found = self.list(realm, prefix, content_max, Which::Open).await?;
        let unix = self.inner.now().unix;
        let shown = |(id, Seen { bytes, object, .. }): (ObjectId, Seen)| {
            let object = object.filter(|object| object.bytes() <= content_max);
            let view = object.map(|object| view(object.content(), id.kind, &[], unix));
            ObjectInfo { id, bytes, view }
        };
        let me = self.inner.transport.local().id;
        let seen = found.into_iter().flat_map(|shard| shard.seen);
        let mut objects: Vec<_> =
            seen.filter(|(id, _)| self.may_share(me, realm, id).is_ok()).map(shown).collect();
        objects.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        Ok(objects)
    }

    /// What there is in each shard.
    pub(super) async fn list(
        &self,
        realm: &Realm,
        prefix: &str,
        content_max: usize,
        which: Which,
    ) -> Result<Vec<Listing>> {
        let part = self.part(realm)?;
        self.meet(realm, part);
        let turns = &Semaphore::new(SHARDS_AT_ONCE);
        let silent = &Silent::default();
        let shards = Shard::all().map(|shard| async move {
            let _turn = turns.acquire().await;
            let search = Search { shard, prefix: prefix.into(), after: None, content_max, which };
            self.list_shard(part, search, silent).await
        });
        Ok(futures_util::future::join_all(shards).await)
    }

    async fn list_shard(&self, part: &Part, search: Search, silent: &Silent) -> Listing {
        let me = self.inner.transport.local().id;
        let (finders, is_keeper) = {
            let replica = part.replica.lock();
            (replica.finders(search.shard), replica.keepers.is_mine(search.shard))
        };
        let is_own = finders == [me];
        let mut listing = Listing { seen: BTreeMap::new(), is_complete: true, is_own };
        let mut wanted = search.clone();
        // A keeper that is back may know what others do not, as that something was deleted, and the other way round.
        let is_back = is_keeper && !is_own;
        if is_back {
            wanted.which = search.which.with_over();
            wanted.content_max = search.content_max.max(COMPARED_BYTES_MAX);
            listing.add(self.list_at(part, me, wanted.clone()).await.0, false);
        }
        self.list_at_any(part, finders, &wanted, silent, |(listed, is_everything)| {
            let has_all = is_everything == Some(true);
            listing.add(listed, has_all && !is_back);
            listing.is_complete = has_all || listing.is_complete && is_everything.is_some();
            has_all
        })
        .await;
        if search.which != search.which.with_over() {
            listing.leave_out_gone(self.inner.now().unix);
        }
        listing
    }

    /// Asks nodes one after the other what they have, until `add` says that this is all.
    async fn list_at_any(
        &self,
        part: &Part,
        mut nodes: Vec<NodeId>,
        search: &Search,
        silent: &Silent,
        mut add: impl FnMut((Vec<Listed>, Option<bool>)) -> bool,
    ) {
        let mut asked = FuturesUnordered::new();
        while let Some(node) = next(&mut nodes, silent) {
            asked.push(self.list_at(part, node, search.clone()));
            loop {
                match timeout(SILENT_MAX, asked.next()).await {
                    Ok(answer) => {
                        if answer.is_some_and(&mut add) {
                            return;
                        }
                        break;
                    }
                    // It is busy with other questions.
                    Err(_) if self.inner.questions.hears(&node) => {}
                    Err(_) => {
                        silent.lock().insert(node);
                        break;
                    }
                }
            }
        }
        while let Some(answer) = asked.next().await {
            if add(answer) {
                return;
            }
        }
    }

    /// What a node has, and whether that is everything there is; `None` if it did not tell all that it has.
    async fn list_at(&self, part: &Part, node: NodeId, mut search: Search) -> (Vec<Listed>, Option<bool>) {
        let mut listed = Vec::new();
        for _ in 0..PAGES_MAX {
            let Some(found) = self.find(part, node, &search).await else { return (listed, None) };
            let last = found.objects.last().map(|object| object.id.clone());
            listed.extend(found.objects.into_iter().filter(|object| search.is_for(&object.id)));
            if !found.has_more {
                return (listed, Some(found.is_complete));
            }
            if last <= search.after {
                // Nodes of earlier versions answer so where a whole page is hidden from this one.
                break;
            }
            search.after = last;
        }
        (listed, None)
    }

    /// Tells another node which objects are here, as far as it may see them. If it may see none of a page, it gets the next one: it would take
    /// an empty one for the last.
    pub(super) fn answer(&self, part: &Part, realm: &Realm, from: NodeId, question: u64, mut search: Search) {
        loop {
            let Some(found) = part.replica.lock().search_for(from, &search) else { return };
            let last = found.objects.last().map(|object| object.id.clone());
            let seen = self.as_seen_by(from, realm, Message::Found { question, found });
            match seen {
                Some(Message::Found { found, .. }) if found.objects.is_empty() && found.has_more => {
                    search.after = last;
                }
                Some(answer) => return self.tell(part, from, answer),
                None => return,
            }
        }
    }

    fn tell(&self, part: &Part, node: NodeId, answer: Message) {
        part.replica.lock().send(node, answer);
        self.inner.to_send.notify_one();
    }

    async fn find(&self, part: &Part, node: NodeId, search: &Search) -> Option<Found> {
        if node == self.inner.transport.local().id {
            // A hundred thousand take a while.
            tokio::task::yield_now().await;
            return Some(part.replica.lock().search(search));
        }
        let (question, answer) = self.inner.questions.ask(node);
        part.replica.lock().ask(node, question.number, search.clone());
        self.inner.to_send.notify_one();
        let answer = timeout(FOUND_MAX, answer).await;
        if answer.is_err() {
            tracing::debug!(peer = %node, "a keeper did not say which objects it has");
        }
        answer.ok()?.ok()
    }
}
