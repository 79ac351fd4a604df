//! Keeps one site from taking the space and the consumers that the leader has for all of them.

use std::time::Duration;

use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::LogStore;
use crate::objects::{Refusal, Request};
use crate::raft::Group;

/// Time for which a measurement of the disk is used.
const SAMPLE_TTL: Duration = Duration::from_secs(1);

/// Upper bound of the growth of the logs within [`SAMPLE_TTL`].
const GROWTH_BYTES_MAX: u64 = 1 << 30;

/// Time for which a refusal is reported.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// The latest measurement of the disk, and the latest refusal.
#[derive(Default)]
pub(crate) struct SiteShares {
    sample: Mutex<Option<DiskSample>>,
    refused: Mutex<Option<(NodeId, Instant)>>,
}

#[derive(Clone, Copy)]
struct DiskSample {
    at: Instant,
    /// Whether a site could reach its share before the next sample, so that each request must be checked.
    is_scarce: bool,
}

impl SiteShares {
    /// Returns the refusal of a request that exceeds the share of `site`.
    pub(crate) fn exceeded<S: LogStore>(
        &self,
        group: &Group<S>,
        store: &S,
        site: NodeId,
        request: &Request,
    ) -> Option<Refusal> {
        let Some(log) = request.growing_log() else {
            return group.with_objects(|objects| objects.exceeded_consumers(site, request));
        };
        if !self.sample(group, store).is_scarce {
            return None;
        }
        let free_bytes = store.free_bytes()?;
        if !group.with_objects(|objects| objects.fills_share(site, log, free_bytes)) {
            return None;
        }
        self.note_refusal(site);
        Some(Refusal::ShareFull)
    }

    pub(crate) fn note_refusal(&self, site: NodeId) {
        *self.refused.lock() = Some((site, Instant::now()));
    }

    /// Returns the last site that was refused for lack of space, if that was recent.
    pub(crate) fn recently_refused(&self) -> Option<NodeId> {
        self.refused.lock().filter(|(_, at)| at.elapsed() < REPORTED_FOR).map(|(site, _)| site)
    }

    fn sample<S: LogStore>(&self, group: &Group<S>, store: &S) -> DiskSample {
        let mut sample = self.sample.lock();
        sample.take_if(|sample| sample.at.elapsed() >= SAMPLE_TTL);
        *sample.get_or_insert_with(|| {
            let is_scarce = |free_bytes: u64| {
                let left = free_bytes.checked_sub(GROWTH_BYTES_MAX);
                left.is_none_or(|left| group.with_objects(|objects| objects.could_fill_share(left)))
            };
            DiskSample { at: Instant::now(), is_scarce: store.free_bytes().is_some_and(is_scarce) }
        })
    }
}
