//! The [`Directory`] trait and its result types.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Key, NodeId};

mod watch;

pub use self::watch::{Watch, WatchSource};

/// Maximum size of a record's value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;

/// A distributed directory of records. Clones are cheap and refer to the same node.
///
/// # Guarantees
/// - There is one record per key and announcer. Announcing again replaces the value.
/// - Records are signed by their announcer, so the nodes that store them (holders) or relay them cannot forge
///   or alter them.
/// - The announcer republishes a record until it withdraws it. If the announcer stops running, a regular
///   record expires at the end of its time to live.
/// - When [`announce`](Self::announce) returns, every reachable [`Watch`] of the key shows the record.
///   [`Announced::watchers_lapsed`] counts the watchers that may not see it until their next refresh.
pub trait Directory: Clone + Send + Sync + 'static {
    /// Announces `value` under `key` as this node and keeps republishing it.
    ///
    /// If no peers are known, the record is stored locally and replicated once a peer is found.
    ///
    /// # Errors
    /// [`DirectoryError::ValueTooLarge`], or [`DirectoryError::Refused`] if every holder rejected the record.
    fn announce(
        &self,
        key: Key,
        value: Bytes,
    ) -> impl Future<Output = Result<Announced, DirectoryError>> + Send;

    /// Announces a persistent record, which outlives its announcer.
    ///
    /// Holders retain and replicate the record until it is replaced or withdrawn. In contrast, regular
    /// records are hidden as soon as their announcer is known to have died or left.
    ///
    /// # Errors
    /// The same as [`announce`](Self::announce).
    fn announce_lasting(
        &self,
        key: Key,
        value: Bytes,
    ) -> impl Future<Output = Result<Announced, DirectoryError>> + Send;

    /// Withdraws this node's record at `key`. Does nothing if there is none.
    ///
    /// # Errors
    /// [`DirectoryError`] if no holder could be reached; the record then expires.
    fn withdraw(&self, key: Key) -> impl Future<Output = Result<(), DirectoryError>> + Send;

    /// Queries the mesh for the records under `key`. The result may be empty.
    ///
    /// # Errors
    /// [`DirectoryError::Unreachable`] if peers are known but none responded.
    fn find(&self, key: Key) -> impl Future<Output = Result<Found, DirectoryError>> + Send;

    /// Looks up the records under `key` and keeps the result up to date until the [`Watch`] is dropped.
    fn watch(&self, key: Key) -> Watch;
}

/// A value that one node announced under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key under which the record was announced.
    pub key: Key,
    /// The announcing node and its addresses.
    pub announcer: Contact,
    /// The payload, of at most [`VALUE_BYTES_MAX`] bytes.
    pub value: Bytes,
    /// Version of the record. For the same key and announcer, a higher number is newer.
    pub sequence: u64,
}

/// The result of a lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The records, at most one per announcer, sorted by announcer id.
    pub records: Vec<Record>,
    /// Estimated total number of records under the key. Exceeds `records.len()` if the result is a sample.
    pub estimate: usize,
}

impl Found {
    /// Returns whether `records` is the full set rather than a sample.
    pub fn is_complete(&self) -> bool {
        self.estimate <= self.records.len()
    }

    /// Returns the record announced by `announcer`, if any.
    pub fn by(&self, announcer: &NodeId) -> Option<&Record> {
        let at = self.records.binary_search_by_key(announcer, |record| record.announcer.id).ok()?;
        self.records.get(at)
    }
}

/// The result of an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Announced {
    /// The number of nodes that hold the record, including this one if it is among the closest to the key.
    pub holders: usize,
    /// The number of watchers that acknowledged the change.
    pub watchers_told: usize,
    /// The number of watchers that did not acknowledge in time. They may miss the change until their next
    /// refresh.
    pub watchers_lapsed: usize,
}

/// An error returned by a [`Directory`] operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The value exceeds the size limit.
    #[error("record value is too long: {bytes} bytes (maximum {bytes_max})")]
    ValueTooLarge {
        /// Size of the value in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Every node that should hold the record refused it.
    #[error("no node stored the record: {0}")]
    Refused(String),
    /// Peers are known, but none responded.
    #[error("none of {asked} nodes answered within {waited:?}")]
    Unreachable {
        /// Number of nodes queried.
        asked: usize,
        /// Time spent waiting for a response.
        waited: Duration,
    },
    /// The record exists only in memory, because it could not be written to disk and no other node holds it.
    #[error("could not save the record on this node's disk: {0}")]
    Unsaved(String),
    /// No other node is known.
    #[error("no peers: this node has not joined a mesh")]
    NoPeers,
    /// This node is shutting down.
    #[error("the directory is shut down")]
    Closed,
}
