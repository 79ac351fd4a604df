//! Former names of public items.

use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp, UnixMillis, wire};
use macula_transport::Transport;
use rand::Rng;

use super::{Effect, InsertOutcome, Kademlia, Node, Now, SignedRecord, Table, TableEntry};
use crate::DirectoryError;

#[deprecated(since = "0.2.0", note = "renamed to `TableEntry`")]
#[doc(hidden)]
pub type Known = TableEntry;

#[deprecated(since = "0.2.0", note = "renamed to `InsertOutcome`")]
#[doc(hidden)]
pub use super::InsertOutcome as Heard;

impl Table {
    #[deprecated(since = "0.2.0", note = "renamed to `observe`")]
    #[doc(hidden)]
    pub fn heard(&mut self, now: Timestamp, contact: Contact, rtt: Option<Duration>) -> InsertOutcome {
        self.observe(now, contact, rtt)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `oldest`")]
    #[doc(hidden)]
    pub fn eldest(&self, count: usize) -> Vec<Contact> {
        self.oldest(count)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `random_contacts`")]
    #[doc(hidden)]
    pub fn drawn(&self, count: usize, rng: &mut impl Rng) -> Vec<Contact> {
        self.random_contacts(count, rng)
    }
}

impl SignedRecord {
    #[deprecated(since = "0.2.0", note = "renamed to `is_expired`")]
    #[doc(hidden)]
    pub fn is_over(&self, now: UnixMillis) -> bool {
        self.is_expired(now)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `has_same_content`")]
    #[doc(hidden)]
    pub fn says_the_same(&self, other: &Self) -> bool {
        self.has_same_content(other)
    }
}

impl Node {
    #[deprecated(since = "0.2.0", note = "renamed to `persistent_records`")]
    #[doc(hidden)]
    pub fn lasting(&self) -> Vec<wire::Signed> {
        self.persistent_records()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `apply_gate_changes`")]
    #[doc(hidden)]
    pub fn heed_gate(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.apply_gate_changes(now, out);
    }

    #[deprecated(since = "0.2.0", note = "renamed to `set_peer_instance`")]
    #[doc(hidden)]
    pub fn peer_is(&mut self, now: Now, id: &NodeId, instance: u64, out: &mut Vec<Effect>) {
        self.set_peer_instance(now, id, instance, out);
    }
}

impl<T: Transport> Kademlia<T> {
    #[deprecated(since = "0.2.0", note = "renamed to `set_peer_instance`")]
    #[doc(hidden)]
    pub fn peer_is(&self, id: NodeId, instance: u64) {
        self.set_peer_instance(id, instance);
    }

    #[deprecated(since = "0.2.0", note = "renamed to `persistent_records`")]
    #[doc(hidden)]
    pub async fn lasting_records(&self) -> Result<Vec<wire::Signed>, DirectoryError> {
        self.persistent_records().await
    }
}
