//! Keeps the large payloads of retained messages for a moment, so that a replica need not fetch them as blobs.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Name;
use tokio::time::Instant;

/// Maximum size of all payloads. The oldest is dropped for lack of room, and its blob is then fetched.
const BYTES_MAX: usize = 32 << 20;

/// Time in which a payload's value arrives, and a tick stores its blob.
const LIFETIME: Duration = Duration::from_secs(4);

/// The payloads, oldest first. They have not been compared with any hash.
#[derive(Default)]
pub(crate) struct DeliveredBlobs(VecDeque<(Name, Bytes, Instant)>);

impl DeliveredBlobs {
    pub(crate) fn push(&mut self, name: Name, content: Bytes) {
        self.0.push_back((name, content, Instant::now()));
        let mut bytes: usize = self.0.iter().map(|(_, content, _)| content.len()).sum();
        while bytes > BYTES_MAX {
            bytes -= self.0.pop_front().map_or(bytes, |(_, content, _)| content.len());
        }
    }

    /// Returns the latest payload of a topic with the given size.
    pub(crate) fn get(&self, name: &Name, bytes: usize) -> Option<Bytes> {
        let found = self.0.iter().rfind(|(other, content, _)| other == name && content.len() == bytes);
        found.map(|(_, content, _)| content.clone())
    }

    pub(crate) fn names(&self) -> BTreeSet<Name> {
        let mut names = BTreeSet::new();
        names.extend(self.0.iter().map(|(name, ..)| name.clone()));
        names
    }

    pub(crate) fn expire(&mut self) {
        self.0.retain(|(.., arrived_at)| arrived_at.elapsed() < LIFETIME);
    }
}
