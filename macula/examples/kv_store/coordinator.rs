//! Quorum reads and writes, which need a response from a majority of the key's owners.

use std::sync::Arc;

use macula::{Error, Node, NodeId};
use tokio::task::JoinSet;

use crate::owners::{holders, owners};
use crate::replica::{Request, call_replica};
use crate::store::{Entry, Store};

/// Size limits for keys and values. A digest of a few thousand keys must fit in one message.
const KEY_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// A failed read or write. A failed write may still have reached some owners.
#[derive(Debug)]
pub(crate) enum StoreError {
    Mesh(Error),
    /// Fewer than a majority of the owners responded.
    NoQuorum {
        answered: usize,
        needed: usize,
        failures: Vec<String>,
    },
    TooLong {
        field: &'static str,
        bytes: usize,
        bytes_max: usize,
    },
}

impl std::fmt::Display for StoreError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Mesh(error) => write!(f, "{error}"),
            Self::NoQuorum { answered, needed, failures } => {
                write!(f, "no quorum: {answered} of {needed} required responses: {}", failures.join("; "))
            }
            Self::TooLong { field, bytes, bytes_max } => {
                write!(f, "{field} of {bytes} bytes exceeds the limit of {bytes_max} bytes")
            }
        }
    }
}

impl std::error::Error for StoreError {}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        Self::Mesh(error)
    }
}

pub(crate) struct Coordinator {
    node: Node,
    store: Arc<Store>,
}

impl Coordinator {
    pub(crate) const fn new(node: Node, store: Arc<Store>) -> Self {
        Self { node, store }
    }

    /// Returns the newest value among a majority of the key's owners, and repairs stale replicas in the
    /// background.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        let owners = self.owners(key).await?;
        let found = self.read(key, &owners).await?;
        let newest = found.iter().filter_map(|(_, entry)| entry.as_ref()).max_by_key(|entry| &entry.version);
        let Some(newest) = newest.cloned() else { return Ok(None) };
        for (owner, held) in found {
            if held.is_none_or(|held| held.version < newest.version) {
                self.repair(owner, key, newest.clone());
            }
        }
        Ok(newest.value)
    }

    /// Writes `value` to all owners, or deletes the key if it is `None`. Returns the number of
    /// acknowledgements as soon as they form a majority.
    pub(crate) async fn put(&self, key: &str, value: Option<String>) -> Result<usize, StoreError> {
        check("key", key, KEY_BYTES_MAX)?;
        value.iter().try_for_each(|value| check("value", value, VALUE_BYTES_MAX))?;
        let owners = self.owners(key).await?;
        // The new version must exceed every version that a reader may have seen.
        let seen = self.read(key, &owners).await?;
        let seen = seen.iter().filter_map(|(_, entry)| entry.as_ref()).map(|entry| &entry.version).max();
        let entry = Entry { version: self.store.next_version(seen), value };
        let mut writes = JoinSet::new();
        for owner in &owners {
            let node = self.node.clone();
            let owner = *owner;
            let request = Request::Put(key.to_owned(), entry.clone());
            writes.spawn(async move { (owner, call_replica::<()>(&node, owner, &request).await) });
        }
        Ok(quorum(writes, owners.len()).await?.len())
    }

    /// Returns the short ids of the nodes that hold the newest version of `key`.
    pub(crate) async fn copies(&self, key: &str) -> Result<Vec<String>, StoreError> {
        let mut reads = self.reads(key, &holders(&self.node).await?);
        let mut found = Vec::new();
        while let Some(Ok((owner, read))) = reads.join_next().await {
            found.extend(read.ok().flatten().map(|entry| (owner, entry)));
        }
        let newest = found.iter().map(|(_, entry)| entry.version.clone()).max();
        found.retain(|(_, entry)| Some(&entry.version) == newest.as_ref());
        let mut holders: Vec<_> = found.iter().map(|(holder, _)| holder.short().to_string()).collect();
        holders.sort();
        Ok(holders)
    }

    pub(crate) async fn status(&self) -> Result<String, StoreError> {
        let holders = holders(&self.node).await?.len();
        let held = self.store.digest().len();
        Ok(format!("status: {holders} nodes in the store, {held} keys on this node"))
    }

    async fn owners(&self, key: &str) -> Result<Vec<NodeId>, StoreError> {
        Ok(owners(key, &holders(&self.node).await?))
    }

    /// Reads `key` from a majority of `owners`.
    async fn read(&self, key: &str, owners: &[NodeId]) -> Result<Vec<(NodeId, Option<Entry>)>, StoreError> {
        quorum(self.reads(key, owners), owners.len()).await
    }

    fn reads(&self, key: &str, owners: &[NodeId]) -> JoinSet<(NodeId, Result<Option<Entry>, Error>)> {
        let mut reads = JoinSet::new();
        for owner in owners {
            let node = self.node.clone();
            let owner = *owner;
            let request = Request::Get(key.to_owned());
            reads.spawn(async move { (owner, call_replica(&node, owner, &request).await) });
        }
        reads
    }

    fn repair(&self, owner: NodeId, key: &str, entry: Entry) {
        let node = self.node.clone();
        let request = Request::Put(key.to_owned(), entry);
        // Errors are ignored, because the next read or the periodic repair tries again.
        tokio::spawn(async move { call_replica::<()>(&node, owner, &request).await });
    }
}

fn check(field: &'static str, text: &str, bytes_max: usize) -> Result<(), StoreError> {
    let bytes = text.len();
    if bytes > bytes_max { Err(StoreError::TooLong { field, bytes, bytes_max }) } else { Ok(()) }
}

/// Waits for successful responses from a majority of the owners.
async fn quorum<A: Send + 'static>(
    mut requests: JoinSet<(NodeId, Result<A, Error>)>,
    owners: usize,
) -> Result<Vec<(NodeId, A)>, StoreError> {
    let needed = owners / 2 + 1;
    let mut answers = Vec::new();
    let mut failures = Vec::new();
    while answers.len() < needed {
        match requests.join_next().await {
            Some(Ok((owner, Ok(answer)))) => answers.push((owner, answer)),
            Some(Ok((owner, Err(error)))) => failures.push(format!("{}: {error}", owner.short())),
            Some(Err(error)) => failures.push(error.to_string()),
            None => return Err(StoreError::NoQuorum { answered: answers.len(), needed, failures }),
        }
    }
    // Let the remaining requests finish, so that slower owners also receive the write.
    requests.detach_all();
    Ok(answers)
}
