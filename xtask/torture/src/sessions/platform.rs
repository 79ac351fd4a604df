//! Uses a lock, a log and a shared set on all gateways, for runs in which they are restored from backups.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use macula::coordination::LogOffset;
use macula::{Error, Node};
use tokio::time::{sleep, timeout};

use super::history::{Event, MESH, now};
use super::records::Write;
use super::{Phase, World};

const NAME: &str = "shared";
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(10);

/// Writes through one gateway until the run drains.
pub(super) async fn work(world: Rc<World>, gateway: usize) {
    while world.phase.get() != Phase::Drain {
        if let Some((node, exited)) = world.cluster.node(gateway) {
            tokio::select! {
                biased;
                () = exited.cancelled() => {}
                _ = timeout(TIMEOUT, write(&world, gateway, &node)) => {}
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Adds an element to the set and to the log, and takes the lock.
pub(super) async fn write(world: &World, gateway: usize, node: &Node) -> Result<(), Error> {
    let begun = now();
    let value = Bytes::from(format!("g{gateway} at {begun:?}"));
    let acknowledged = || Write { gateway, value: value.clone(), period: begun..=now() };
    node.state().set(NAME).await?.add(value.clone()).await?;
    world.records.borrow_mut().elements.push(acknowledged());
    let offset = node.log(NAME)?.append(value.clone()).await?;
    world.records.borrow_mut().entries.push((offset, acknowledged()));
    note_recoveries(world, node).await?;
    let guard = node.lock(NAME)?.acquire(TIMEOUT).await?;
    world.records.borrow_mut().tokens.push((guard.token(), acknowledged()));
    guard.release().await
}

/// Records the final set and log of each gateway.
pub(super) async fn read_all(world: &World) {
    for gateway in world.cluster.running() {
        let Some((node, _)) = world.cluster.node(gateway) else { continue };
        if let Err(error) = read(world, &node).await {
            world.recorder.record(MESH, Event::Note(format!("g{gateway} cannot read: {error}")));
        }
    }
}

async fn read(world: &World, node: &Node) -> Result<(), Error> {
    let elements = node.state().set(NAME).await?.members();
    world.records.borrow_mut().final_sets.push(elements);
    let page = node.log(NAME)?.read(LogOffset(0)).await?;
    let entries: BTreeMap<_, _> = page.entries.into_iter().map(|it| (it.offset, it.entry)).collect();
    note_recoveries(world, node).await?;
    world.records.borrow_mut().final_logs.push(entries);
    Ok(())
}

/// Remembers the log's recoveries as a reader does, since a restore can undo them.
async fn note_recoveries(world: &World, node: &Node) -> Result<(), Error> {
    let recoveries = node.log(NAME)?.info().await?.into_iter().flat_map(|info| info.recovered);
    let mut records = world.records.borrow_mut();
    records.recovered_from = recoveries.map(|recovery| recovery.from).chain(records.recovered_from).min();
    Ok(())
}
