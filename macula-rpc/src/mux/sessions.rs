//! A node's multiplexed streams, by peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use dashmap::DashMap;
use foldhash::fast::FixedState;
use macula_proto::{Capabilities, Frame, NodeId};
use macula_transport::{PeerEvent, ResetCode, StreamRx, Transport};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Handle;

use super::frames::AnswerReader;
use super::session::{Session, ShutdownGuard, drive};
use super::wakeups::CallerWaker;
use super::{STREAMS_MAX, frames};
use crate::RpcMetrics;

/// The connected peers that support multiplexed calls, and the sessions with them.
pub(crate) struct Sessions {
    /// At most one session per connected peer.
    peers: DashMap<NodeId, Option<Arc<Session>>, FixedState>,
    /// Number of incoming multiplexed streams per caller.
    served: Mutex<BTreeMap<NodeId, usize>>,
    rng: Mutex<StdRng>,
    /// The runtime that drives sessions, regardless of where calls are made.
    runtime: Option<Handle>,
}

impl Sessions {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            peers: DashMap::default(),
            served: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            runtime: Handle::try_current().ok(),
        }
    }

    /// Reserves an incoming stream for `caller`. Returns `None` if the caller has reached [`STREAMS_MAX`].
    pub(crate) fn serve(&self, caller: NodeId) -> Option<ServedStreamGuard<'_>> {
        let mut served = self.served.lock();
        let streams = served.entry(caller).or_insert(0);
        if *streams >= STREAMS_MAX {
            return None;
        }
        *streams += 1;
        Some(ServedStreamGuard { sessions: self, caller })
    }

    /// Updates the peer table when a connection opens or closes.
    pub(crate) fn on_peer(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Up(peer) if peer.capabilities.contains(Capabilities::NUMBERED_CALLS) => {
                self.peers.insert(peer.id, None);
            }
            PeerEvent::Up(peer) => drop(self.peers.remove(&peer.id)),
            PeerEvent::Down { id, .. } => drop(self.peers.remove(id)),
            _ => {}
        }
    }

    /// Returns the existing session with `provider`, which may be closed.
    pub(crate) fn open(&self, provider: &NodeId) -> Option<Arc<Session>> {
        self.peers.get(provider)?.clone()
    }

    /// Returns an open session with `provider`, starting one if necessary. Returns `None` if the provider is
    /// not connected or does not support multiplexing.
    pub(crate) fn with<T: Transport>(
        &self,
        provider: &NodeId,
        transport: &T,
        metrics: &Arc<RpcMetrics>,
    ) -> Option<Arc<Session>> {
        if let Some(session) = &*self.peers.get(provider)?
            && session.is_open()
        {
            return Some(session.clone());
        }
        let mut peer = self.peers.get_mut(provider)?;
        if let Some(session) = peer.as_ref().filter(|session| session.is_open()) {
            return Some(session.clone());
        }
        let session = Session::new(*provider, self.rng.lock().next_u32());
        *peer = Some(session.clone());
        drop(peer);
        let driver = drive(ShutdownGuard(session.clone()), transport.clone(), metrics.clone());
        match &self.runtime {
            Some(runtime) => runtime.spawn(driver),
            None => tokio::spawn(driver),
        };
        Some(session)
    }

    #[cfg(test)]
    pub(crate) fn has_no_served_streams(&self) -> bool {
        self.served.lock().is_empty()
    }

    #[cfg(test)]
    pub(crate) fn is_open(&self, provider: &NodeId) -> bool {
        let session = self.peers.get(provider).and_then(|peer| peer.clone());
        session.is_some_and(|session| session.is_open())
    }

    /// Reads a large answer from its dedicated stream. Returns `false` if the peer sent an invalid frame.
    pub(crate) async fn on_stream<Rx: StreamRx>(&self, from: &NodeId, first: Frame, rx: &mut Rx) -> bool {
        let Some(number) = frames::read_announced(&first) else { return false };
        let session = self.open(from).filter(|session| session.awaits(number));
        let Some(session) = session else {
            // The call is no longer waiting.
            rx.stop(ResetCode::CANCELLED);
            return true;
        };
        match rx.recv().await {
            Ok(Some(frame)) => {
                let woken = session.on_answer(&mut AnswerReader::default(), frame);
                woken.is_some_and(|caller| {
                    caller.into_iter().for_each(CallerWaker::wake);
                    true
                })
            }
            // Either the provider gave up and reports that on the multiplexed stream, or the connection was
            // lost.
            Ok(None) | Err(_) => true,
        }
    }
}

/// A guard that counts one incoming multiplexed stream.
pub(crate) struct ServedStreamGuard<'a> {
    sessions: &'a Sessions,
    caller: NodeId,
}

impl Drop for ServedStreamGuard<'_> {
    fn drop(&mut self) {
        let mut served = self.sessions.served.lock();
        if let Some(streams) = served.get_mut(&self.caller) {
            *streams -= 1;
            if *streams == 0 {
                served.remove(&self.caller);
            }
        }
    }
}
