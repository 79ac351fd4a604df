//! Returns a data directory to the state of a node that has never run, or of one that is in no mesh.

use std::{fs, io};

use macula_transport::file::create_adopted;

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

    /// Takes the node out of its mesh, so that it can enrol in another one. It keeps its key, messages and shared state.
    /// The directory `mesh`, which may have the key of an authority, becomes `mesh.former`. The files of the mesh's Raft
    /// groups move there too, because a realm cannot have two groups.
    ///
    /// # Errors
    /// Fails if an entry cannot be deleted or moved, or if both `mesh` and `mesh.former` have content.
    pub fn leave_mesh(&self) -> io::Result<()> {
        self.remove(MESH_NAMES)?;
        let mesh = self.path().join("mesh");
        let former = self.path().join("mesh.former");
        if mesh.exists() {
            fs::rename(&mesh, &former)?;
        }
        for entry in self.entries("groups.backed-up groups.redb")? {
            create_adopted(&former)?;
            fs::rename(entry.path(), former.join(entry.file_name()))?;
        }
        Ok(())
    }

    fn remove(&self, names: &str) -> io::Result<()> {
        for entry in self.entries(names)? {
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }

    /// Returns the entries with these space-separated `names`, and their companions.
    fn entries(&self, names: &str) -> io::Result<Vec<fs::DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            let found = entry.file_name().to_string_lossy().into_owned();
            let mut endings = names.split(' ').filter_map(|name| found.strip_prefix(name));
            if endings.any(|ending| ending.is_empty() || COMPANIONS.iter().any(|it| ending.starts_with(it))) {
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}
