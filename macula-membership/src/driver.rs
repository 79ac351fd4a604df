//! The task that feeds inputs and timeouts to the state machine and performs its I/O.

use std::sync::Arc;

use macula_proto::erase::boxed;
use macula_proto::{Contact, NodeId};
use macula_transport::{Target, Transport, TransportError};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::effect::Effects;
use crate::exchange::{self, join_through};
use crate::inbox::{Input, IoTask};
use crate::machine::Machine;
use crate::metrics::Refused;
use crate::shared::Shared;
use crate::{Packet, SyncError};

/// Maximum number of inputs handled before yielding. Each may need several signature checks.
const INPUT_BATCH_MAX: usize = 32;

/// The background task of a [`Swim`](crate::Swim). If it ends, [`Swim::driver`](crate::Swim::driver) creates
/// a replacement with the same state.
#[must_use = "the driver does nothing unless it is run"]
pub struct SwimDriver<T: Transport> {
    shared: Arc<Shared<T>>,
}

impl<T: Transport> std::fmt::Debug for SwimDriver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SwimDriver({})", self.shared.id.short())
    }
}

impl<T: Transport> SwimDriver<T> {
    pub(crate) const fn new(shared: Arc<Shared<T>>) -> Self {
        Self { shared }
    }

    /// Runs until `stop` is cancelled. To leave the mesh, call [`leave`](crate::Membership::leave) first.
    pub async fn run(self, stop: CancellationToken) {
        let shared = self.shared;
        let mut io_tasks = JoinSet::new();
        relink(&shared, true);
        loop {
            spawn_io_tasks(&shared, work(&shared), &mut io_tasks);
            let deadline = shared.deadline();
            let pause = deadline.since(shared.clock.now());
            if pause.is_zero() || !shared.inbox.is_empty() {
                // Yield between batches so that other tasks on this thread can run.
                tokio::task::yield_now().await;
                if stop.is_cancelled() {
                    return;
                }
                continue;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = shared.wake.notified() => {}
                Some(_) = io_tasks.join_next() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Handles a batch of inputs and any expired timers. Returns the I/O tasks to spawn.
fn work<T: Transport>(shared: &Shared<T>) -> Vec<IoTask> {
    let mut inputs = Vec::new();
    let mut io_tasks = Vec::new();
    if shared.inbox.take(INPUT_BATCH_MAX, &mut inputs, &mut io_tasks) {
        relink(shared, false);
    }
    let due = shared.deadline() <= shared.clock.now();
    if inputs.is_empty() && !due {
        return io_tasks;
    }
    // The host's address may have changed.
    let here = due.then(|| shared.transport.local());
    shared.with_machine(|machine, now, out| {
        if let Some(here) = here {
            machine.set_contact(now, here, out);
        }
        for input in inputs {
            match input {
                Input::LinkUp(id) => machine.on_link_up(now, id, out),
                Input::LinkDown(id) => machine.on_link_down(now, id),
                Input::Datagram(from, frame) => match Packet::from_frame(&frame) {
                    Ok(decoded) => {
                        (0..decoded.refused).for_each(|_| shared.metrics.refuse(Refused::Garbage));
                        machine.on_packet(now, from, &decoded.message, out);
                    }
                    Err(_) => shared.metrics.refuse(Refused::Garbage),
                },
            }
        }
        if due {
            machine.on_timeout(now, out);
        }
    });
    io_tasks
}

/// Reloads the set of connections from the transport, at startup or after the inbox dropped a connection
/// event.
fn relink<T: Transport>(shared: &Shared<T>, restart: bool) {
    let links: Vec<NodeId> = shared.transport.peers().into_iter().map(|peer| peer.id).collect();
    shared.with_machine(|machine, now, out| {
        if restart {
            machine.on_restart(links);
        } else {
            relink_running(machine, now, &links, out);
        }
    });
}

fn relink_running(machine: &mut Machine, now: macula_proto::Timestamp, links: &[NodeId], out: &mut Effects) {
    for gone in machine.links_not_in(links) {
        machine.on_link_down(now, gone);
    }
    for id in links {
        machine.on_link_up(now, *id, out);
    }
}

fn spawn_io_tasks<T: Transport>(shared: &Arc<Shared<T>>, list: Vec<IoTask>, tasks: &mut JoinSet<()>) {
    while tasks.try_join_next().is_some() {}
    for task in list {
        let shared = shared.clone();
        match task {
            IoTask::Dial(contact) => tasks.spawn(boxed(async move { dial(&shared, &contact).await })),
            IoTask::Sync(contact) => tasks.spawn(boxed(async move { sync(&shared, &contact).await })),
            IoTask::RetrySeeds => tasks.spawn(boxed(async move { retry_seeds(&shared).await })),
        };
    }
}

async fn dial<T: Transport>(shared: &Shared<T>, contact: &Contact) {
    let id = contact.id;
    let timeout = shared.config.stream_timeout;
    let connect = shared.transport.connect(Target::Contact(contact.clone()));
    let outcome = tokio::time::timeout(timeout, connect).await;
    shared.with_machine(|machine, now, out| match outcome {
        Ok(Ok(_)) => machine.on_link_up(now, id, out),
        Ok(Err(error)) => machine.on_dial_failed(now, id, is_local(&error), out),
        Err(_) => machine.on_dial_failed(now, id, false, out),
    });
}

async fn sync<T: Transport>(shared: &Shared<T>, contact: &Contact) {
    let outcome = sync_with(shared, contact).await;
    if let Err(error) = &outcome {
        tracing::debug!(peer = %contact.id.short(), %error, "anti-entropy failed");
    }
    shared.with_machine(|machine, _, _| machine.on_sync_end(contact.id, outcome.is_ok()));
}

async fn sync_with<T: Transport>(shared: &Shared<T>, contact: &Contact) -> Result<(), SyncError> {
    let timeout = shared.config.stream_timeout;
    let connect = shared.transport.reconnect(contact.clone());
    tokio::time::timeout(timeout, connect).await.map_err(|_| SyncError::TimedOut(timeout))??;
    exchange::initiate(shared, contact.id).await
}

/// Tries the seeds in order until one responds. Used while this node is isolated.
async fn retry_seeds<T: Transport>(shared: &Shared<T>) {
    let seeds = shared.seeds.lock().clone();
    for seed in seeds {
        if join_through(shared, seed).await.is_ok() {
            return;
        }
    }
}

/// Returns whether a dial failed for a local reason.
const fn is_local(error: &TransportError) -> bool {
    matches!(error, TransportError::PoolFull(_) | TransportError::Closed)
}
