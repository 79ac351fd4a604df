//! Returns a data directory to the state of a node that has never run, or of one that is in no mesh.

use std::{fs, io};

use super::DataDir;

/// The entries that a node creates, apart from its key, its users and the record of their origin.
/// An operator may keep other files beside them.
const NAMES: &str = "audited-config.json board.json durable fleet-sites.json fleet.json gateway-lapses.json gateway-usage.json gateway.redb \
    groups.backed-up groups.redb handovers https-rsa.pem https.pem last-good links members mesh mesh.former node.name notices peers.json plugins \
    policy.awaited policy.deployed port release restored.json routing.table saved-config.json scope.json sessions.json sites.json \
    site-wills state.blobs state.redb state.role tokens.json upgrade.hold upgrade.trial users.made";

/// The entries that describe the other members and the policy of the node's mesh.
const MESH_NAMES: &str = "members notices peers.json policy.awaited policy.deployed routing.table sites.json";

/// The extensions of the files that accompany such an entry.
const COMPANIONS: [&str; 7] = [".copy", ".damaged", ".journal", ".made", ".new", ".reserve", ".stamp"];

impl DataDir {
    /// Deletes the node's key, certificate, messages and saved settings, so that each copy of the disk becomes a new node.
    ///
    /// # Errors
    /// Fails if an entry cannot be deleted. The key goes last, so no new node inherits the others.
    pub fn reset(&self) -> io::Result<()> {
        self.remove(NAMES)?;
        self.remove("node.key")
    }

    /// Takes the node out of its mesh, so that it can enrol in another one. It keeps its key and its data. The directory
    /// `mesh`, which may have the key of an authority, becomes `mesh.former`.
    ///
    /// # Errors
    /// Fails if an entry cannot be deleted, or if the node has a certificate and `mesh.former` is not empty.
    pub fn leave_mesh(&self) -> io::Result<()> {
        self.remove(MESH_NAMES)?;
        let mesh = self.path().join("mesh");
        if mesh.exists() { fs::rename(&mesh, mesh.with_extension("former")) } else { Ok(()) }
    }

    /// Deletes the entries with these space-separated `names`, and their companions.
    fn remove(&self, names: &str) -> io::Result<()> {
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            let found = entry.file_name().to_string_lossy().into_owned();
            let mut endings = names.split(' ').filter_map(|name| found.strip_prefix(name));
            if endings.any(|ending| ending.is_empty() || COMPANIONS.iter().any(|it| ending.starts_with(it))) {
                match entry.file_type()?.is_dir() {
                    true => fs::remove_dir_all(entry.path())?,
                    false => fs::remove_file(entry.path())?,
                }
            }
        }
        Ok(())
    }
}
