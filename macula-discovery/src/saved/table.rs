//! The `routing.table` file, which lets a restarted node look up records immediately, without contacting a
//! seed.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use macula_files::{load_or_quarantine, replace_own};
use macula_proto::{Contact, decode, wire};

/// Size above which the file is treated as corrupt. This leaves room for 10,000 contacts with 8 addresses
/// each.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Maximum number of contacts in a [`wire::DhtTable`].
const CONTACTS_MAX: usize = 10_000;

/// Magic string and format version at the start of the file.
const HEADER: &[u8] = b"macula routing table 1\n";

/// A binary file that holds the contacts of the routing table.
///
/// The entries are only hints: a contact enters the routing table once it responds. [`load`](Self::load) and
/// [`save`](Self::save) block on disk I/O, so async callers should use `spawn_blocking`.
///
/// ```
/// use macula_discovery::TableFile;
///
/// let dir = tempfile::tempdir()?;
/// let file = TableFile::new(dir.path().join("routing.table"));
/// assert!(file.load().is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct TableFile {
    path: PathBuf,
}

/// The contents of a [`TableFile`].
#[derive(Clone, Debug, PartialEq)]
pub struct SavedTable {
    /// The encoded table, to be passed to the DHT's `import_table`.
    pub bytes: Bytes,
    /// The decoded contacts, most recently seen first.
    pub contacts: Vec<Contact>,
}

impl TableFile {
    /// Creates a handle for the file at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the saved table.
    ///
    /// Returns `None` if the file is missing or corrupt, because a node must be able to start without it. A
    /// corrupt file is moved aside with a warning.
    pub fn load(&self) -> Option<SavedTable> {
        load_or_quarantine(&self.path, "the routing table", FILE_BYTES_MAX, read)
    }

    /// Atomically replaces the file with the output of the DHT's `export_table`.
    ///
    /// # Errors
    /// Returns the I/O error, and leaves the old file in place.
    pub fn save(&self, table: &[u8]) -> io::Result<()> {
        replace_own(&self.path, &[HEADER, table].concat())
    }

    /// Like [`save`](Self::save), unless the file has the same contacts. Their order changes with every lookup.
    pub(crate) fn update(&self, table: &[u8]) -> io::Result<()> {
        let sorted = |mut table: SavedTable| {
            macula_proto::sort::by_key(&mut table.contacts, |contact| contact.id);
            table.contacts
        };
        let new = read(&[HEADER, table].concat()).ok().map(sorted);
        if new.is_some() && self.load().map(sorted) == new { Ok(()) } else { self.save(table) }
    }
}

pub(crate) fn read(content: &[u8]) -> Result<SavedTable, String> {
    let table = content.strip_prefix(HEADER).ok_or("the header is invalid")?;
    let bytes = Bytes::copy_from_slice(table);
    let table: wire::DhtTable = decode(bytes.clone()).map_err(|error| error.to_string())?;
    let contacts = table.contacts.iter().take(CONTACTS_MAX);
    let contacts = contacts.filter_map(|contact| Contact::from_wire(Some(contact)).ok()).collect();
    Ok(SavedTable { bytes, contacts })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::SocketAddr;

    use macula_proto::NodeId;
    use prost::Message as _;

    use super::*;

    fn contact(n: u8) -> Contact {
        Contact::new(NodeId::from_bytes([n; 32]), SocketAddr::from(([192, 0, 2, n], 4000)))
    }

    /// Encodes a saved table from `contacts`, which are given least recently seen first.
    fn table(contacts: &[Contact]) -> Bytes {
        let contacts = contacts.iter().rev().map(Contact::to_wire).collect();
        wire::DhtTable { contacts }.encode_to_vec().into()
    }

    fn file() -> (tempfile::TempDir, TableFile) {
        let dir = tempfile::tempdir().unwrap();
        let file = TableFile::new(dir.path().join("routing.table"));
        (dir, file)
    }

    #[test]
    fn contacts_load_most_recent_first() {
        let (_dir, file) = file();
        let bytes = table(&[contact(1), contact(2)]);
        file.save(&bytes).unwrap();
        assert_eq!(file.load(), Some(SavedTable { bytes, contacts: vec![contact(2), contact(1)] }));
        file.save(&table(&[contact(3)])).unwrap();
        assert_eq!(file.load().unwrap().contacts, [contact(3)], "replaced");
    }

    #[test]
    fn corrupt_file_is_moved_aside() {
        let (dir, file) = file();
        file.save(&table(&[contact(1)])).unwrap();
        let good = fs::read(dir.path().join("routing.table")).unwrap();
        let truncated = &good[..good.len() - 3];
        let garbage = [HEADER, b"\xff\xff"].concat();
        for damage in [truncated, b"", b"another file", &garbage, &vec![b' '; 5 << 20]] {
            fs::write(dir.path().join("routing.table"), damage).unwrap();
            assert_eq!(file.load(), None);
            assert_eq!(fs::read(dir.path().join("routing.table.broken")).unwrap(), damage);
            assert!(!dir.path().join("routing.table").exists());
        }
    }

    #[test]
    fn failed_save_keeps_old_file() {
        let (dir, file) = file();
        file.save(&table(&[contact(1)])).unwrap();
        let moved = dir.path().with_extension("moved");
        fs::rename(dir.path(), &moved).unwrap();
        assert!(file.save(&table(&[contact(2)])).is_err());
        fs::rename(&moved, dir.path()).unwrap();
        assert_eq!(file.load().unwrap().contacts, [contact(1)]);
    }
}
