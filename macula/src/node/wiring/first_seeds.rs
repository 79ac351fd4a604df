//! Keeps the addresses in a node's ticket, in case it restarts without the ticket before it has saved any peers.

use std::path::PathBuf;

use macula_discovery::PeersFile;
use macula_files::replace_own;
use macula_trust::{MeshFiles, Ticket};

/// Saves the host names and addresses of a ticket that the node has just used. Blocks on disk I/O.
pub(crate) fn save(files: &MeshFiles, ticket: &Ticket) {
    let mut lines = ticket.hosts().to_vec();
    lines.extend(ticket.issuer().addrs.iter().map(ToString::to_string));
    if let Err(error) = replace_own(&path(files), lines.join("\n").as_bytes()) {
        tracing::warn!(%error, "could not save the addresses in the ticket");
    }
}

/// Returns the saved addresses, one per line, or deletes them if the node knows peers. Blocks on disk I/O.
pub(crate) fn load(peers: &PeersFile) -> Option<String> {
    let path = path(&MeshFiles::of(peers.path().parent()?));
    let lines = std::fs::read_to_string(&path).ok()?;
    if peers.load().is_empty() {
        return Some(lines);
    }
    // The next start tries again.
    let _ = std::fs::remove_file(path);
    None
}

fn path(files: &MeshFiles) -> PathBuf {
    files.directory().join("seeds")
}
