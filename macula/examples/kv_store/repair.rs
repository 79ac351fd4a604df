//! Anti-entropy repair. Nodes compare key versions and send each owner the entries that it lacks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula::{Error, Node, NodeId};

use crate::owners::{holders, owners};
use crate::replica::{Request, call_replica};
use crate::store::{Digest, Store};

/// Interval between checks for membership changes. A check is cheap, because the node watches the provider
/// list.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of intervals between repairs. A write can fail at an owner even if membership is stable.
const ROUNDS_MAX: u32 = 15;

/// Maximum number of keys per comparison, so that the request fits in one message.
const KEYS_MAX: usize = 2_000;

pub(crate) async fn run(node: Node, store: Arc<Store>) {
    let mut known = Vec::new();
    let mut rounds = 0;
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        rounds += 1;
        let Ok(now) = holders(&node).await else { continue };
        if now == known && rounds < ROUNDS_MAX {
            continue;
        }
        // If a node does not respond, the next tick repeats the whole repair.
        if repair_all(&node, &store, &now).await.is_ok() {
            known = now;
            rounds = 0;
        }
    }
}

/// Sends every owner the local entries that it lacks. If that succeeds, removes the keys that this node no
/// longer owns.
async fn repair_all(node: &Node, store: &Store, holders: &[NodeId]) -> Result<(), Error> {
    let me = node.node_id();
    let mut shares: BTreeMap<NodeId, Digest> = BTreeMap::new();
    let mut unowned = Digest::new();
    for (key, version) in store.digest() {
        let owners = owners(&key, holders);
        for owner in owners.iter().filter(|owner| **owner != me) {
            shares.entry(*owner).or_default().insert(key.clone(), version.clone());
        }
        if !owners.is_empty() && !owners.contains(&me) {
            unowned.insert(key, version);
        }
    }
    let mut failed = None;
    for (owner, share) in shares {
        if let Err(error) = repair_owner(node, store, owner, share).await {
            failed = Some(error);
        }
    }
    match failed {
        Some(error) => Err(error),
        None => {
            unowned.iter().for_each(|(key, version)| store.remove(key, version));
            Ok(())
        }
    }
}

async fn repair_owner(node: &Node, store: &Store, owner: NodeId, share: Digest) -> Result<(), Error> {
    let share: Vec<_> = share.into_iter().collect();
    for chunk in share.chunks(KEYS_MAX) {
        let request = Request::Compare(chunk.iter().cloned().collect());
        for key in call_replica::<Vec<String>>(node, owner, &request).await? {
            if let Some(entry) = store.get(&key) {
                call_replica::<()>(node, owner, &Request::Put(key, entry)).await?;
            }
        }
    }
    Ok(())
}
