//! Returns a data directory to the state of a node that has never run, or of one that is in no mesh.

use std::{fs, io};

use macula_files::create_adopted;
use macula_files::layout::{ENTRIES, Entry, OnLeaving, OnReset};

use super::DataDir;

impl DataDir {
    /// Deletes the node's key, certificate, messages and saved settings, so that each copy of the disk becomes a new node.
    ///
    /// # Errors
    /// Fails if an entry cannot be deleted. The key goes last, so no new node inherits the others.
    pub fn reset(&self) -> io::Result<()> {
        self.remove(|entry| entry.on_reset == OnReset::Deleted)?;
        self.remove(|entry| entry.on_reset == OnReset::DeletedLast)
    }

    /// Takes the node out of its mesh, so that it can enrol in another one. It keeps its key, messages and shared state.
    /// The directory `mesh`, which may have the key of an authority, becomes `mesh.former`. The files of the mesh's Raft
    /// groups move there too, because a realm cannot have two groups.
    ///
    /// # Errors
    /// Fails if an entry cannot be deleted or moved, or if both `mesh` and `mesh.former` have content.
    pub fn leave_mesh(&self) -> io::Result<()> {
        self.remove(|entry| entry.on_leaving == OnLeaving::Deleted)?;
        let former = self.path().join("mesh.former");
        for entry in ENTRIES.iter().filter(|entry| entry.on_leaving == OnLeaving::Renamed) {
            let path = self.path().join(entry.name);
            if path.exists() {
                fs::rename(&path, &former)?;
            }
        }
        for entry in self.entries(|entry| entry.on_leaving == OnLeaving::SetAside)? {
            create_adopted(&former)?;
            fs::rename(entry.path(), former.join(entry.file_name()))?;
        }
        Ok(())
    }

    fn remove(&self, is_selected: fn(&Entry) -> bool) -> io::Result<()> {
        for entry in self.entries(is_selected)? {
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }

    /// Returns the files of the selected entries, and their companions.
    fn entries(&self, is_selected: fn(&Entry) -> bool) -> io::Result<Vec<fs::DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            if Entry::of(&entry.file_name().to_string_lossy()).is_some_and(is_selected) {
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}
