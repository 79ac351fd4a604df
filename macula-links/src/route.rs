//! Decides when a link or bridge dials, and notices when its connection has lost its route.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use macula::network::source_for;
use macula_proto::Backoff;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

/// Bounds of the exponential backoff between attempts.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Maximum number of failed addresses to remember.
const FAILED_MAX: usize = 16;

const MOVED: &str = "this machine's route has changed";

/// The addresses of a link's recent connections. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Addresses(Arc<Mutex<History>>);

#[derive(Default)]
struct History {
    /// The local and the remote address of the latest connection.
    latest: Option<(IpAddr, SocketAddr)>,
    /// The addresses that accepted a connection but did not complete the handshake, oldest first.
    failed: Vec<SocketAddr>,
}

impl Addresses {
    pub(crate) fn failed(&self) -> Vec<SocketAddr> {
        self.0.lock().failed.clone()
    }

    /// Records a TCP connection. Its address counts as failed until the handshake is complete.
    pub(crate) fn connected(&self, local: IpAddr, remote: SocketAddr) {
        let History { latest, failed } = &mut *self.0.lock();
        *latest = Some((local, remote));
        failed.retain(|other| *other != remote);
        if failed.len() == FAILED_MAX {
            failed.remove(0);
        }
        failed.push(remote);
    }

    fn succeeded(&self) {
        let History { latest, failed } = &mut *self.0.lock();
        failed.retain(|other| latest.is_none_or(|(_, remote)| *other != remote));
    }

    /// Returns whether a new connection would have another source address than the latest one.
    fn has_moved(&self) -> bool {
        let Some((local, remote)) = self.0.lock().latest else { return false };
        // Without any route, the connection may still recover.
        source_for(remote.ip()).is_some_and(|source| match (local, source) {
            // A temporary address stays valid for a while after the next one has replaced it.
            (IpAddr::V6(old), IpAddr::V6(new)) => old.segments()[..4] != new.segments()[..4],
            _ => local != source,
        })
    }
}

/// The route of a link or bridge. It outlives connections.
pub(crate) struct Route {
    addresses: Addresses,
    /// The node's [`watch_routes`](macula::Operator::watch_routes).
    changes: watch::Receiver<Vec<IpAddr>>,
    backoff: Duration,
    /// Whether a change has ended the latest attempt.
    has_moved: bool,
}

impl Route {
    pub(crate) const fn new(addresses: Addresses, changes: watch::Receiver<Vec<IpAddr>>) -> Self {
        Self { addresses, changes, backoff: Duration::ZERO, has_moved: false }
    }

    /// Runs an attempt to connect, and abandons it if a default route changes.
    pub(crate) async fn dial<T>(
        &mut self,
        attempt: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let sources = self.changes.borrow_and_update().clone();
        let moved = async {
            while *self.changes.borrow() == sources {
                self.notified().await;
            }
        };
        tokio::select! {
            biased;
            dialled = attempt => dialled.inspect(|_| self.addresses.succeeded()),
            () = moved => {
                self.has_moved = true;
                Err(MOVED.into())
            }
        }
    }

    /// Waits for a change in the network. Fails if the connection cannot survive it. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Result<(), String> {
        self.notified().await;
        self.has_moved = self.addresses.has_moved();
        if self.has_moved { Err(MOVED.into()) } else { Ok(()) }
    }

    /// Waits until the connection has lost its route, and returns the reason.
    pub(crate) async fn lost(&mut self) -> String {
        loop {
            if let Err(why) = self.changed().await {
                return why;
            }
        }
    }

    pub(crate) const fn reset_backoff(&mut self) {
        self.backoff = Duration::ZERO;
    }

    /// Waits for the next attempt, after one that ended `lasted` after it began. A change in the network ends the wait.
    pub(crate) async fn pause(&mut self, lasted: Duration) {
        if std::mem::take(&mut self.has_moved) {
            return self.reset_backoff();
        }
        let doubled = BACKOFF.after(self.backoff);
        self.backoff = if lasted > BACKOFF.max { BACKOFF.min } else { doubled };
        // Jitter keeps links that failed together from reconnecting together.
        let pause = self.backoff.mul_f64(rand::random_range(0.5..1.0));
        tokio::select! {
            () = sleep(pause) => {}
            () = self.notified() => self.reset_backoff(),
        }
    }

    async fn notified(&mut self) {
        if self.changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::time::Instant;

    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const ELSEWHERE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
    const REMOTE: SocketAddr = SocketAddr::new(LOOPBACK, 1883);

    fn route() -> (Route, watch::Sender<Vec<IpAddr>>) {
        let (network, changes) = watch::channel(Vec::new());
        (Route::new(Addresses::default(), changes), network)
    }

    #[tokio::test(start_paused = true)]
    async fn connection_ends_only_if_its_source_has_changed_and_is_dialled_again_at_once() {
        let (mut route, network) = route();
        for (local, survives) in [(LOOPBACK, true), (ELSEWHERE, false)] {
            route.addresses.connected(local, REMOTE);
            network.send_modify(|_| {});
            assert_eq!(route.changed().await.is_ok(), survives);
        }
        let began = Instant::now();
        route.pause(Duration::ZERO).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn new_route_ends_the_backoff_and_an_attempt() {
        let (mut route, network) = route();
        let change_in_a_second = async |source| {
            sleep(Duration::from_secs(1)).await;
            network.send_replace(vec![source]);
        };
        route.backoff = BACKOFF.max;
        let began = Instant::now();
        tokio::join!(route.pause(Duration::ZERO), change_in_a_second(ELSEWHERE));
        assert_eq!(began.elapsed(), Duration::from_secs(1));

        let changes = async {
            change_in_a_second(ELSEWHERE).await;
            change_in_a_second(LOOPBACK).await;
        };
        let (dialled, ()) = tokio::join!(route.dial::<()>(std::future::pending()), changes);
        assert_eq!((dialled, began.elapsed()), (Err(MOVED.into()), Duration::from_secs(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn address_is_avoided_until_a_handshake_succeeds() {
        let (mut route, _network) = route();
        let addresses = route.addresses.clone();
        for (result, failed) in [(Err("no answer".into()), &[REMOTE][..]), (Ok(()), &[])] {
            let attempt = async {
                addresses.connected(LOOPBACK, REMOTE);
                result
            };
            let _ = route.dial(attempt).await;
            assert_eq!(addresses.failed(), failed);
        }
    }
}
