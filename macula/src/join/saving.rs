//! What a node writes down so that its next run finds back: its peers, and its routing table.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use macula_membership::Membership as _;
use macula_proto::{Contact, UnixMillis, report};
use macula_transport::Transport;
use tokio::task::JoinError;

use super::Presence;
use crate::bootstrap::{KnownPeer, PEERS_MAX, PeersFile, TableFile};

/// The directory's driver gives its routing table within this time, or it is not saved this time.
const EXPORT_PATIENCE: Duration = Duration::from_secs(1);

impl<T: Transport> Presence<T> {
    /// Writes peers and routing table, on a thread that may wait for the disk: this one carries the node's traffic.
    pub(super) async fn save(&self) {
        let Some(kept) = self.kept.clone() else { return };
        self.save_peers(kept.peers).await;
        self.save_table(kept.table).await;
    }

    async fn save_table(&self, file: TableFile) {
        let Ok(exported) = tokio::time::timeout(EXPORT_PATIENCE, self.core.directory.export_table()).await
        else {
            // The directory's task is being restarted.
            return;
        };
        // Alone, the last known contacts are worth more than an empty table.
        let Some(table) = exported.ok().filter(|table| !table.is_empty()) else { return };
        let path = file.path().to_owned();
        self.note_saved(path, tokio::task::spawn_blocking(move || file.save(&table)).await);
    }

    async fn save_peers(&self, file: PeersFile) {
        let own = self.core.transport.local().id;
        let last_seen: UnixMillis = self.clock.unix();
        let members = self.core.swim.members();
        let others = members.iter().filter(|member| member.state.is_present() && member.contact.id != own);
        let mut peers: Vec<_> =
            others.map(|member| KnownPeer { contact: Contact::clone(&member.contact), last_seen }).collect();
        // Alone, the last known peers are worth more than an empty list.
        if peers.is_empty() && file.path().exists() {
            return;
        }
        // With an expired certificate, the next run can only talk to holders of the authority's key. They are saved even if they are
        // down, and dated so that they sort first in a mesh with more peers than the file holds.
        for id in
            self.core.around.notices.key_holders().into_iter().filter(|id| *id != own).take(PEERS_MAX / 4)
        {
            let contact = Contact { id, addrs: self.core.book.addrs(&id) };
            peers.push(KnownPeer { contact, last_seen: UnixMillis(last_seen.0.saturating_add(1)) });
        }
        if peers.iter().all(|peer| peer.contact.addrs.is_empty()) {
            return;
        }
        let path = file.path().to_owned();
        self.note_saved(path, tokio::task::spawn_blocking(move || file.save(peers)).await);
    }

    /// A file that cannot be written is logged when that begins and when it ends, not each time.
    fn note_saved(&self, path: PathBuf, outcome: Result<io::Result<()>, JoinError>) {
        let error = match outcome {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let mut unsaved = self.unsaved.lock();
        let shown = path.display().to_string();
        match error {
            None if unsaved.remove(&path) => {
                report!(self.core.events, Info, "file_saved_again", "can be saved again", path = shown);
            }
            Some(error) if unsaved.insert(path) => {
                report!(
                    self.core.events,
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
