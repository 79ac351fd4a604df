//! Saving and loading of the peers and the routing table, so that a restarted node can rejoin.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use macula_proto::{Contact, UnixMillis, report};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{Transport as _, is_global};

use super::{Anchor, BootstrapPlan, BootstrapTarget, Joiner, Mesh};
use crate::{KnownPeer, PEERS_MAX, PeersFile, TableFile};

/// Timeout for exporting the routing table. An export blocks while the directory's task is restarting.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of public members that are saved in preference to other peers.
const PUBLIC_PEERS_MAX: usize = PEERS_MAX / 4;

impl<M: Mesh> Joiner<M> {
    /// Returns the internet addresses of the public members that this node has saved, in this run or the
    /// previous one. Those members may be down.
    pub fn saved_public_addrs(&self) -> Vec<SocketAddr> {
        let peers = self.shared.public_peers.lock();
        peers.iter().flat_map(|peer| &peer.addrs).filter(|addr| is_global(addr.ip())).copied().collect()
    }

    /// Loads the peers and the routing table saved by the previous run.
    ///
    /// The saved peers, followed by the routing table's contacts, are added to the plan as targets, up to a
    /// total of [`PEERS_MAX`]. The saved routing table is also imported in full.
    pub(super) fn load_saved(&self, plan: &mut BootstrapPlan) {
        let Some(files) = &self.shared.files else { return };
        let saved = files.peers.load_all();
        let peers: Vec<Contact> = saved.peers.into_iter().map(|peer| peer.contact).collect();
        let public = probably_public(&peers);
        let hub = |contact: &Contact| Anchor { is_hub: true, ..Anchor::new(contact.clone()) };
        self.learn_anchors(saved.anchors.unwrap_or_else(|| public.iter().map(hub).collect()));
        *self.shared.public_peers.lock() = public;
        let table = files.table.load();
        let contacts = table.iter().flat_map(|table| table.contacts.iter().cloned());
        for (index, contact) in peers.into_iter().chain(contacts).enumerate() {
            self.mesh().address_book().learn(&contact);
            if index < PEERS_MAX {
                plan.add(self.shared.clock.now(), BootstrapTarget::Peer(contact.id));
            }
        }
        if let Some(table) = table {
            let contacts = self.mesh().import_table(table.bytes);
            tracing::info!(contacts, "trying contacts saved by the previous run");
        }
    }

    pub(super) async fn save(&self) {
        let Some(files) = self.shared.files.clone() else { return };
        self.save_peers(files.peers).await;
        self.save_table(files.table).await;
    }

    async fn save_peers(&self, file: PeersFile) {
        let mesh = self.mesh();
        let last_seen = self.shared.clock.unix();
        let mut peers: Vec<_> =
            mesh.peers().into_iter().map(|contact| KnownPeer { contact, last_seen }).collect();
        let anchors = self.shared.anchors.lock().all().to_vec();
        // While the node is alone, the previous list is more useful than an empty one.
        if peers.is_empty() && file.path().exists() {
            return self.write(file.path().to_owned(), move || file.update(None, &anchors)).await;
        }
        // Later timestamps sort essential and then public peers first, so that they survive the truncation to
        // `PEERS_MAX`.
        let later = |millis| UnixMillis(last_seen.0.saturating_add(millis));
        let public = self.update_public_peers().into_iter();
        peers.extend(public.map(|contact| KnownPeer { contact, last_seen: later(1) }));
        let local = mesh.transport().local().id;
        for id in mesh.essential_peers().into_iter().filter(|id| *id != local).take(PEERS_MAX / 4) {
            let contact = Contact { id, addrs: mesh.address_book().addrs(&id) };
            peers.push(KnownPeer { contact, last_seen: later(2) });
        }
        if peers.iter().all(|peer| peer.contact.addrs.is_empty()) {
            return;
        }
        self.write(file.path().to_owned(), move || file.update(Some(peers), &anchors)).await;
    }

    /// Returns the public members to save. Keeps the previous list if none is alive, because a partitioned
    /// site needs it to rejoin after a restart.
    fn update_public_peers(&self) -> Vec<Contact> {
        let mut live = self.mesh().public_peers();
        live.truncate(PUBLIC_PEERS_MAX);
        let mut saved = self.shared.public_peers.lock();
        if !live.is_empty() {
            *saved = live;
        }
        saved.clone()
    }

    async fn save_table(&self, file: TableFile) {
        let Ok(Some(table)) = tokio::time::timeout(EXPORT_TIMEOUT, self.mesh().export_table()).await else {
            return;
        };
        // While the node is alone, the previous table is more useful than an empty one.
        if !table.is_empty() {
            self.write(file.path().to_owned(), move || file.update(&table)).await;
        }
    }

    /// Runs `save` on a blocking thread. Logs only the first of consecutive failures, and the recovery.
    async fn write(&self, path: PathBuf, save: impl FnOnce() -> io::Result<()> + Send + 'static) {
        let error = match spawn_blocking(save).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let mut unsaved = self.shared.unsaved.lock();
        let shown = path.display().to_string();
        match error {
            None if unsaved.remove(&path) => {
                report!(
                    self.shared.events,
                    Info,
                    "file_saved_again",
                    "saved after earlier failures",
                    path = shown
                );
            }
            Some(error) if unsaved.insert(path) => {
                report!(
                    self.shared.events,
                    Warn,
                    "file_not_saved",
                    "could not be saved; will keep retrying silently",
                    path = shown,
                    error = error
                );
            }
            None | Some(_) => {}
        }
    }
}

/// Selects the saved peers that were public, judging by their addresses. A global IPv6 address alone is weak
/// evidence, since machines behind a firewall have one too. It counts only if the peer has no private
/// address.
fn probably_public(peers: &[Contact]) -> Vec<Contact> {
    let is_public = |peer: &&Contact| {
        peer.addrs.iter().any(|addr| addr.is_ipv4() && is_global(addr.ip()))
            || peer.addrs.iter().all(|addr| is_global(addr.ip()))
    };
    peers.iter().filter(is_public).take(PUBLIC_PEERS_MAX).cloned().collect()
}
