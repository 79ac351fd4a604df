//! Builds and compares the pages of an anti-entropy sync.

use macula_proto::NodeId;

use crate::message::{BUCKETS, BucketDigest, DigestEntry, UnconfirmedSuspicion, Update};
use crate::roster::{Entry, bucket_of};
use crate::topology::Topology;
use crate::{MemberState, SyncMessage};

/// Maximum number of digest entries per frame, at 41 bytes each.
const ENTRIES_PER_PAGE: usize = 1_000;

/// Maximum size of the updates in one frame.
const PAGE_BYTES: usize = 28 * 1024;

/// Maximum number of requested ids per frame, at 32 bytes each.
const WANTS_PER_PAGE: usize = 512;

/// How another node's entry about a member differs from this node's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Difference {
    None,
    /// The peer has a newer statement.
    RemoteNewer,
    /// This node has a newer statement, or knows that the member died or left.
    LocalNewer,
    /// The peer considers the member dead, but this node considers it alive.
    RemoteSuspects,
    /// The peer considers the member alive, and this node has only presumed it dead.
    RemoteVouches,
}

/// Step 2: lists the members in the buckets that differ. `restored` has the hashes that include the dormant members.
pub(crate) fn answer_buckets(
    topology: &Topology,
    from: NodeId,
    theirs: &[u64; BUCKETS],
    restored: &[u64; BUCKETS],
    replies: &mut Vec<SyncMessage>,
) {
    let view = topology.view_of(&from);
    let mine = topology.roster().buckets_in(view);
    let mut digests: [Option<BucketDigest>; BUCKETS] = std::array::from_fn(|bucket| {
        // The peer is not asked for the members that this node's own next sync restores.
        let complete = restored[bucket] != theirs[bucket] || bucket == usize::from(bucket_of(&from));
        let empty = BucketDigest { index: bucket as u8, complete, entries: Vec::new() };
        (mine[bucket] != theirs[bucket]).then_some(empty)
    });
    for entry in topology.roster().iter().filter(|entry| !topology.presumed_dead().contains(&entry.id())) {
        let Some(digest) = &mut digests[usize::from(entry.bucket())] else { continue };
        if !topology.is_in_view(view, &entry.id()) {
            continue;
        }
        if digest.entries.len() < ENTRIES_PER_PAGE {
            digest.entries.push(digest_of(entry));
        } else {
            digest.complete = false;
        }
    }
    let mut page: Vec<BucketDigest> = Vec::new();
    let mut entries = 0;
    for digest in digests.into_iter().flatten() {
        if entries + digest.entries.len() > ENTRIES_PER_PAGE && !page.is_empty() {
            replies.push(SyncMessage::Digest { buckets: std::mem::take(&mut page), last: false });
            entries = 0;
        }
        entries += digest.entries.len();
        page.push(digest);
    }
    replies.push(SyncMessage::Digest { buckets: page, last: true });
}

pub(crate) fn compare(topology: &Topology, theirs: &DigestEntry, mine: Option<&Entry>) -> Difference {
    let Some(mine) = mine else {
        let useful = theirs.state != MemberState::Dead;
        return if useful { Difference::RemoteNewer } else { Difference::None };
    };
    let left = MemberState::Left;
    let dead = MemberState::Dead;
    match theirs.incarnation.cmp(&mine.incarnation()) {
        std::cmp::Ordering::Greater => Difference::RemoteNewer,
        std::cmp::Ordering::Less => Difference::LocalNewer,
        std::cmp::Ordering::Equal => match (mine.state(), theirs.state) {
            (mine, theirs) if mine == theirs => Difference::None,
            (_, theirs) if theirs == left => Difference::RemoteNewer,
            _ if topology.presumed_dead().contains(&theirs.id) => Difference::RemoteVouches,
            (mine, _) if mine == left || mine == dead => Difference::LocalNewer,
            (_, theirs) if theirs == dead => Difference::RemoteSuspects,
            // Suspicions spread by gossip. If this node is the suspect, it refutes at once.
            (_, MemberState::Suspect) if theirs.id == topology.me() => Difference::RemoteSuspects,
            _ => Difference::None,
        },
    }
}

/// Appends a member's statement, followed by an [`UnconfirmedSuspicion`] if this node considers it dead.
pub(crate) fn updates_about(topology: &Topology, entry: &Entry, updates: &mut Vec<Update>) {
    updates.push(Update::Statement(entry.statement().clone()));
    if entry.state() == MemberState::Dead && !topology.presumed_dead().contains(&entry.id()) {
        updates
            .push(Update::Doubt(UnconfirmedSuspicion { id: entry.id(), incarnation: entry.incarnation() }));
    }
}

fn digest_of(entry: &Entry) -> DigestEntry {
    DigestEntry { id: entry.id(), incarnation: entry.incarnation(), state: entry.state() }
}

/// Appends the frames of step 3. If `last` is set, the final frame ends the step.
pub(crate) fn exchange(updates: Vec<Update>, wants: &[NodeId], last: bool, replies: &mut Vec<SyncMessage>) {
    let mut pages = pages(updates).into_iter();
    let mut wants = wants.chunks(WANTS_PER_PAGE);
    // The end of a step needs a frame, even an empty one.
    let frames = pages.len().max(wants.len()).max(usize::from(last));
    for further in (0..frames).rev() {
        let updates = pages.next().unwrap_or_default();
        let wants = wants.next().map(<[_]>::to_vec).unwrap_or_default();
        replies.push(SyncMessage::Exchange { updates, wants, last: last && further == 0 });
    }
}

/// Appends the frames of step 4. If `last` is set, the final frame ends the sync.
pub(crate) fn supply(updates: Vec<Update>, last: bool, replies: &mut Vec<SyncMessage>) {
    let mut pages = pages(updates).into_iter();
    for further in (0..pages.len().max(usize::from(last))).rev() {
        let updates = pages.next().unwrap_or_default();
        replies.push(SyncMessage::Supply { updates, last: last && further == 0 });
    }
}

/// Splits updates into pages that fit into a frame's header.
fn pages(updates: Vec<Update>) -> Vec<Vec<Update>> {
    let mut pages: Vec<Vec<Update>> = Vec::new();
    let mut room = 0;
    for update in updates {
        let len = update.wire_len();
        match pages.last_mut() {
            Some(page) if len <= room => page.push(update),
            _ => {
                room = PAGE_BYTES;
                pages.push(vec![update]);
            }
        }
        room = room.saturating_sub(len);
    }
    pages
}
