//! Probes: small packets outside QUIC that test whether an address leads to a given node.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Backoff, IdPrefix};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::packet::Header;
use super::socket::PathSocket;
use super::table::Hop;

/// Interval between retransmissions of a probe.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(400));

/// Maximum number of unread answers per nonce. Further ones are dropped.
const ANSWERS_MAX: usize = 16;

/// The tasks waiting for replies, keyed by nonce.
#[derive(Debug, Default)]
pub(super) struct Listeners(Mutex<HashMap<u64, mpsc::Sender<SocketAddr>>>);

impl Listeners {
    pub(super) fn notify(&self, nonce: u64, addr: SocketAddr) {
        if let Some(listener) = self.0.lock().get(&nonce) {
            let _ = listener.try_send(addr);
        }
    }
}

/// Sends probes with one nonce, and receives the source addresses of matching replies.
#[derive(Debug)]
pub(super) struct Prober<'a> {
    socket: &'a PathSocket,
    pub(super) nonce: u64,
    peer: IdPrefix,
    pub(super) answers: mpsc::Receiver<SocketAddr>,
}

impl<'a> Prober<'a> {
    pub(super) fn new(socket: &'a PathSocket, peer: IdPrefix, nonce: u64) -> Self {
        let (sender, answers) = mpsc::channel(ANSWERS_MAX);
        socket.listeners.0.lock().insert(nonce, sender);
        Self { socket, nonce, peer, answers }
    }

    pub(super) const fn header(&self) -> Header {
        Header::Probe { nonce: self.nonce, to: self.peer }
    }

    pub(super) fn send(&self, to: impl Into<Hop>) {
        self.socket.send_header(to.into(), self.header());
    }

    /// Probes repeatedly until the peer answers, and returns the address that answered. `targets` is called
    /// for each round.
    pub(super) async fn first_answer<H: Into<Hop>>(
        &mut self,
        mut targets: impl FnMut() -> Vec<H>,
    ) -> SocketAddr {
        let mut interval = BACKOFF.min;
        loop {
            targets().into_iter().for_each(|target| self.send(target));
            match timeout(interval, self.answers.recv()).await {
                Ok(Some(addr)) => return addr,
                // Another prober has taken over the nonce, so no answer can arrive.
                Ok(None) => std::future::pending().await,
                Err(_elapsed) => interval = BACKOFF.after(interval),
            }
        }
    }
}

impl Drop for Prober<'_> {
    fn drop(&mut self) {
        self.socket.listeners.0.lock().remove(&self.nonce);
    }
}
