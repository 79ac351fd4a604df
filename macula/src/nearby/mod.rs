//! Finding other nodes of the mesh on the local network, by beacons that are multicast.
//!
//! ```text
//!   sockets ──▶ beacon: is it for this node? ──▶ Neighbours ──▶ NearbyNodes ──▶ the bootstrap plan
//!      ▲                                             │
//!      └────────────── this node's own ◀─────────────┘
//! ```
//!
//! A beacon is a hint: whoever is found by one proves who he is in the handshake, like a seed. On the loopback only nodes of one user
//! find each other, since whoever tries something out there does not expect company: see [`place`].

pub(crate) mod beacon;
mod neighbours;
mod sockets;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use macula_membership::{Member, Membership};
use macula_proto::{Clock, Realm, Timestamp};
use macula_transport::{QuicTransport, TokioClock, Transport as _};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::beacon::{BEACON_BYTES_MAX, Beacon, Scope, scopes};
use self::neighbours::Neighbours;
use self::sockets::Sockets;
use crate::config::Config;
use crate::core::task;
use crate::join::Presence;
use crate::supervisor::Supervisor;

/// Who is there answers within this time.
const ANSWER_PATIENCE: Duration = Duration::from_secs(1);

/// Sockets are opened anew this often: a machine may have got another interface, or another network.
const REOPEN_INTERVAL: Duration = Duration::from_secs(300);

/// The same if they cannot be opened or used.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Beacons that are read in one [`SPELL`]; the system drops what comes beyond that.
const HEARD_MAX: u32 = 100;
const SPELL: Duration = Duration::from_secs(1);

/// It is looked at least this often whether the node is still in a mesh.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// Whom beacons named, for the bootstrap plan.
#[derive(Debug, Default)]
pub(crate) struct NearbyNodes {
    addrs: Mutex<BTreeSet<SocketAddr>>,
    /// This node may yet hear from others for the first time.
    is_awaited: AtomicBool,
    /// Beacons of others that were for this node.
    heard: AtomicU64,
    /// Why it cannot listen, if it cannot.
    failure: Mutex<Option<String>>,
}

impl NearbyNodes {
    /// Waits for answers if this node asks for any.
    pub(crate) fn new(asks: bool) -> Self {
        Self { is_awaited: AtomicBool::new(asks), ..Self::default() }
    }

    /// Whom to try.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        self.addrs.lock().iter().copied().collect()
    }

    /// How many beacons of others were for this node.
    pub(crate) fn heard(&self) -> u64 {
        self.heard.load(Relaxed)
    }

    /// Why it can neither speak nor listen, if that is so.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Whether somebody may still answer this node's first beacon.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited.load(Relaxed)
    }
}

/// Looks for other nodes on the local network, and lets them find this one.
pub(crate) struct Nearby {
    presence: Arc<Presence<QuicTransport>>,
    clock: Arc<TokioClock>,
    listen: IpAddr,
    alpn: Vec<String>,
    realms: Vec<Realm>,
    place: String,
    seed: u64,
}

impl Nearby {
    /// Does so as a supervised task, if the node is configured to.
    pub(crate) fn spawn(
        config: &Config,
        presence: &Arc<Presence<QuicTransport>>,
        clock: &Arc<TokioClock>,
        seed: u64,
        supervisor: &Supervisor,
    ) {
        if !config.bootstrap.multicast {
            return;
        }
        let listen = config.node.address.ip();
        let nearby = Arc::new(Self {
            presence: presence.clone(),
            clock: clock.clone(),
            listen,
            alpn: config.quic.alpn.clone(),
            realms: config.node.realms.clone(),
            place: place(listen),
            seed,
        });
        let spawned = supervisor.spawn(task::MULTICAST, move |stop| nearby.clone().keep(stop));
        spawned.expect("every task has a name of its own");
    }

    async fn keep(self: Arc<Self>, stop: CancellationToken) {
        let mut neighbours = Neighbours::new(self.clock.now(), self.seed);
        let mut is_told = false;
        loop {
            let failed = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = sleep(REOPEN_INTERVAL) => continue,
                failed = self.watch(&mut neighbours) => failed,
            };
            self.answered();
            if !std::mem::replace(&mut is_told, true) {
                tracing::warn!(error = %failed, "cannot look for nodes on the local network; will keep retrying silently");
            }
            *self.presence.nearby.failure.lock() = Some(failed.to_string());
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Speaks and listens for as long as the sockets work.
    async fn watch(&self, neighbours: &mut Neighbours) -> io::Error {
        let told = self.presence.core.transport.local().addrs;
        let sockets = match Sockets::open(self.listen, &told) {
            Ok(sockets) => sockets,
            Err(error) => return error,
        };
        *self.presence.nearby.failure.lock() = None;
        let opened = self.clock.now();
        let mut buffer = [0; BEACON_BYTES_MAX];
        let mut heard = 0;
        let mut spell = opened;
        loop {
            let now = self.clock.now();
            if neighbours.poll(now, self.presence.is_alone())
                && !self.presence.has_left()
                && let Err(error) = sockets.speak(&self.beacon().encode()).await
            {
                return error;
            }
            self.tell(neighbours, now);
            let mut next = neighbours.deadline(now).min(now + LOOK_INTERVAL);
            match opened + ANSWER_PATIENCE {
                answered if answered <= now => self.answered(),
                later => next = next.min(later),
            }
            if now.since(spell) >= SPELL {
                (heard, spell) = (0, now);
            }
            if heard >= HEARD_MAX {
                next = next.min(spell + SPELL);
            }
            tokio::select! {
                () = sleep(next.since(now).max(Duration::from_millis(10))) => {}
                said = sockets.hear(&mut buffer), if heard < HEARD_MAX => match said {
                    Ok((length, from)) => {
                        heard += 1;
                        self.on_beacon(neighbours, from, &buffer[..length]);
                    }
                    Err(error) => return error,
                },
            }
        }
    }

    /// What this node says now: trust and members may have changed.
    fn beacon(&self) -> Beacon {
        let core = &self.presence.core;
        Beacon {
            instance: core.swim.local().instance,
            port: core.transport.local_addr().port(),
            is_alone: self.presence.is_alone(),
            is_visitor: false,
            scopes: self.scopes(),
        }
    }

    fn scopes(&self) -> Vec<Scope> {
        scopes(&self.alpn, &self.realms, &self.presence.core.transport.authorities(), &self.place)
    }

    fn on_beacon(&self, neighbours: &mut Neighbours, from: SocketAddr, bytes: &[u8]) {
        let Some(beacon) = Beacon::decode(bytes) else { return };
        let swim = &self.presence.core.swim;
        let own = self.scopes();
        if beacon.instance == swim.local().instance || !beacon.scopes.iter().any(|scope| own.contains(scope))
        {
            return;
        }
        self.presence.nearby.heard.fetch_add(1, Relaxed);
        let now = self.clock.now();
        let mut at = from;
        at.set_port(beacon.port);
        if beacon.is_visitor {
            neighbours.on_question(now);
        } else if is_member(&swim.members(), beacon.instance) {
            neighbours.on_member(now);
        } else {
            tracing::debug!(%at, is_alone = beacon.is_alone, "heard a node on the local network that is no member");
            neighbours.on_stranger(now, at, beacon.instance, beacon.is_alone, self.presence.is_alone());
        }
    }

    /// Hands the plan whom to try.
    fn tell(&self, neighbours: &mut Neighbours, now: Timestamp) {
        let members = self.presence.core.swim.members();
        let to_try: BTreeSet<_> =
            neighbours.whom_to_try(now, |instance| is_member(&members, instance)).into_iter().collect();
        let mut addrs = self.presence.nearby.addrs.lock();
        if *addrs != to_try {
            *addrs = to_try;
            drop(addrs);
            self.presence.changed.notify_one();
        }
    }

    /// Nobody is waited for any longer.
    fn answered(&self) {
        if self.presence.nearby.is_awaited.swap(false, Relaxed) {
            self.presence.changed.notify_one();
        }
    }
}

/// Who answers on the local network, for somebody who is no node but has this configuration and believes these authorities.
pub(crate) async fn who_is_there(
    config: &Config,
    authorities: &[[u8; 32]],
) -> io::Result<BTreeSet<SocketAddr>> {
    let listen = config.node.address.ip();
    let sockets = Sockets::open(listen, &[])?;
    let scopes = scopes(&config.quic.alpn, &config.node.realms, authorities, &place(listen));
    // Nobody dials the port of a visitor.
    let question = Beacon { instance: rand::random(), port: 1, is_alone: true, is_visitor: true, scopes };
    sockets.speak(&question.encode()).await?;
    let mut buffer = [0; BEACON_BYTES_MAX];
    let mut there = BTreeSet::new();
    let listening = async {
        loop {
            let (length, mut from) = match sockets.hear(&mut buffer).await {
                Ok(heard) => heard,
                Err(error) => break error,
            };
            let Some(beacon) = Beacon::decode(&buffer[..length]) else { continue };
            if !beacon.is_visitor && beacon.scopes.iter().any(|scope| question.scopes.contains(scope)) {
                from.set_port(beacon.port);
                there.insert(from);
            }
        }
    };
    let failed = timeout(ANSWER_PATIENCE, listening).await;
    failed.map_or(Ok(there), Err)
}

fn is_member(members: &[Member], instance: u64) -> bool {
    members.iter().any(|member| member.instance == instance)
}

/// What else nodes must have in common that listen at this address: on the loopback, the user. Several users may try something out on one
/// machine, or several containers that share its network, and their nodes must not become one mesh by accident. So the user is told by
/// the home directory as the system knows it, and not by its name, which is the same in many containers.
fn place(listen: IpAddr) -> String {
    if !listen.to_canonical().is_loopback() {
        return String::new();
    }
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt as _;
        let home = std::env::home_dir().and_then(|home| home.metadata().ok());
        let home = home.map(|home| (home.dev(), home.ino()));
        format!("{} {home:?}", rustix::process::geteuid().as_raw())
    }
    #[cfg(not(unix))]
    format!("{:?}", std::env::home_dir())
}

#[cfg(test)]
#[path = "nearby_test.rs"]
mod tests;
