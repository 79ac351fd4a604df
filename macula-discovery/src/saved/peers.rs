//! The `peers.json` file, which lets a restarted node rejoin without its seeds.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use macula_files::{load_or_quarantine, replace_own};
use macula_proto::limits::CONTACT_ADDRS_MAX;
use macula_proto::{Contact, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::join::ANCHORS_MAX;
use crate::{Anchor, HOSTS_MAX};

/// Maximum number of peers in a [`PeersFile`].
pub const PEERS_MAX: usize = 64;

/// Size above which the file is treated as corrupt. This leaves ample room for 64 peers with 8 addresses
/// each.
const FILE_BYTES_MAX: u64 = 128 * 1024;

/// Version of the file format.
const VERSION: u32 = 1;

/// A peer recorded in a [`PeersFile`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownPeer {
    /// The peer's id and addresses.
    pub contact: Contact,
    /// Time at which the peer was last known to be alive.
    pub last_seen: UnixMillis,
}

/// A JSON file that lists recently seen peers.
///
/// The entries are only hints: each peer still authenticates in the handshake. [`load`](Self::load) and
/// [`save`](Self::save) block on disk I/O, so async callers should use `spawn_blocking`.
///
/// ```
/// use macula_discovery::{KnownPeer, PeersFile};
/// use macula_proto::{Contact, NodeId, UnixMillis};
///
/// let dir = tempfile::tempdir()?;
/// let file = PeersFile::new(dir.path().join("peers.json"));
/// assert!(file.load().is_empty());
/// let contact = Contact::new(NodeId::from_bytes([1; 32]), "192.0.2.1:4000".parse()?);
/// let peer = KnownPeer { contact, last_seen: UnixMillis(1_700_000_000_000) };
/// file.save(vec![peer.clone()])?;
/// assert_eq!(file.load(), [peer]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct PeersFile {
    path: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    peers: Vec<Entry>,
    /// Ignored by older releases, and absent from their files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    anchors: Option<Vec<AnchorEntry>>,
}

#[derive(Serialize, Deserialize)]
struct AnchorEntry {
    id: String,
    name: Option<String>,
    addrs: Vec<SocketAddr>,
    hosts: Vec<String>,
    is_hub: bool,
    is_tunnelled: bool,
}

/// The decoded contents of a [`PeersFile`].
#[derive(Debug, Default)]
pub(crate) struct SavedPeers {
    pub(crate) peers: Vec<KnownPeer>,
    /// `None` if an older release wrote the file.
    pub(crate) anchors: Option<Vec<Anchor>>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: String,
    addrs: Vec<SocketAddr>,
    last_seen_unix_ms: u64,
}

impl PeersFile {
    /// Creates a handle for the file at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the saved peers, most recently seen first.
    ///
    /// Returns an empty list if the file is missing or corrupt, because a node must be able to start without
    /// it. A corrupt file is moved aside with a warning.
    pub fn load(&self) -> Vec<KnownPeer> {
        self.load_all().peers
    }

    pub(crate) fn load_all(&self) -> SavedPeers {
        load_or_quarantine(&self.path, "the known peers", FILE_BYTES_MAX, read).unwrap_or_default()
    }

    /// Replaces the file, unless it lists the same contacts in the same order. Keeps its peers if `peers` is
    /// `None`.
    pub(crate) fn update(&self, peers: Option<Vec<KnownPeer>>, anchors: &[Anchor]) -> io::Result<()> {
        let saved = self.load_all();
        let peers = peers.map_or_else(|| saved.peers.clone(), newest);
        let is_same = saved.peers.iter().map(|peer| &peer.contact).eq(peers.iter().map(|peer| &peer.contact))
            && saved.anchors.as_deref() == Some(anchors);
        if is_same { Ok(()) } else { self.write(peers, Some(anchors)) }
    }

    /// Atomically replaces the file, keeping the [`PEERS_MAX`] most recently seen peers.
    ///
    /// # Errors
    /// Returns the I/O error, and leaves the old file in place.
    pub fn save(&self, peers: Vec<KnownPeer>) -> io::Result<()> {
        self.write(peers, None)
    }

    fn write(&self, peers: Vec<KnownPeer>, anchors: Option<&[Anchor]>) -> io::Result<()> {
        let peers = newest(peers).into_iter().map(|peer| Entry {
            id: peer.contact.id.to_string(),
            addrs: peer.contact.addrs,
            last_seen_unix_ms: peer.last_seen.0,
        });
        let anchors = anchors.map(|anchors| anchors.iter().map(AnchorEntry::new).collect());
        let content = Content { version: VERSION, peers: peers.collect(), anchors };
        let mut json = serde_json::to_vec_pretty(&content)?;
        json.push(b'\n');
        replace_own(&self.path, &json)
    }
}

impl AnchorEntry {
    fn new(anchor: &Anchor) -> Self {
        Self {
            id: anchor.contact.id.to_string(),
            name: anchor.name.clone(),
            addrs: anchor.contact.addrs.clone(),
            hosts: anchor.hosts.iter().map(ToString::to_string).collect(),
            is_hub: anchor.is_hub,
            is_tunnelled: anchor.is_tunnelled,
        }
    }

    fn into_anchor(mut self) -> Option<Anchor> {
        self.addrs.truncate(CONTACT_ADDRS_MAX);
        Some(Anchor {
            contact: Contact { id: self.id.parse().ok()?, addrs: self.addrs },
            name: self.name,
            hosts: self.hosts.iter().filter_map(|host| host.parse().ok()).take(HOSTS_MAX).collect(),
            is_hub: self.is_hub,
            is_tunnelled: self.is_tunnelled,
        })
    }
}

pub(crate) fn read(json: &[u8]) -> Result<SavedPeers, String> {
    let content: Content = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    if content.version != VERSION {
        return Err(format!("unsupported version {} (expected {VERSION})", content.version));
    }
    let peers = content.peers.into_iter().map(|entry| {
        let id = entry.id.parse().map_err(|error: macula_proto::IdError| error.to_string())?;
        let mut addrs = entry.addrs;
        addrs.truncate(CONTACT_ADDRS_MAX);
        let last_seen = UnixMillis(entry.last_seen_unix_ms);
        Ok(KnownPeer { contact: Contact { id, addrs }, last_seen })
    });
    let peers = newest(peers.collect::<Result<_, String>>()?);
    let decode = |all: Vec<AnchorEntry>| {
        all.into_iter().filter_map(AnchorEntry::into_anchor).take(2 * ANCHORS_MAX).collect()
    };
    Ok(SavedPeers { peers, anchors: content.anchors.map(decode) })
}

/// Removes duplicates and peers without an address, and keeps the most recently seen.
fn newest(mut peers: Vec<KnownPeer>) -> Vec<KnownPeer> {
    peers.retain(|peer| !peer.contact.addrs.is_empty());
    macula_proto::sort::by_key(&mut peers, |peer| (peer.contact.id, std::cmp::Reverse(peer.last_seen)));
    peers.dedup_by_key(|peer| peer.contact.id);
    macula_proto::sort::by_key(&mut peers, |peer| (std::cmp::Reverse(peer.last_seen), peer.contact.id));
    peers.truncate(PEERS_MAX);
    peers
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_proto::NodeId;

    use super::*;

    fn peer(n: u8, last_seen: u64) -> KnownPeer {
        let contact = Contact::new(NodeId::from_bytes([n; 32]), SocketAddr::from(([192, 0, 2, n], 4000)));
        KnownPeer { contact, last_seen: UnixMillis(last_seen) }
    }

    fn file() -> (tempfile::TempDir, PeersFile) {
        let dir = tempfile::tempdir().unwrap();
        let file = PeersFile::new(dir.path().join("peers.json"));
        (dir, file)
    }

    #[test]
    fn peers_are_sorted_deduplicated_and_bounded() {
        let (_dir, file) = file();
        let mut peers: Vec<_> = (0..100).map(|n| peer(n, u64::from(n))).collect();
        peers.push(peer(99, 5));
        peers.push(KnownPeer {
            contact: Contact { id: NodeId::from_bytes([200; 32]), addrs: vec![] },
            ..peer(0, 999)
        });
        file.save(peers).unwrap();
        let expected: Vec<_> = (36..100).rev().map(|n| peer(n, u64::from(n))).collect();
        assert_eq!(file.load(), expected);
    }

    #[test]
    fn corrupt_file_is_moved_aside_and_replaced() {
        let (dir, file) = file();
        file.save(vec![peer(1, 1)]).unwrap();
        let good = fs::read_to_string(dir.path().join("peers.json")).unwrap();
        let truncated = &good.as_bytes()[..good.len() / 2];
        let other_version = good.replace("\"version\": 1", "\"version\": 2");
        let bad_id = good.replace(&NodeId::from_bytes([1; 32]).to_string(), "invalid");
        let huge = vec![b' '; 200_000];
        for damage in [truncated, b"", b"\xff\xfe", b"[]", other_version.as_bytes(), bad_id.as_bytes(), &huge]
        {
            fs::write(dir.path().join("peers.json"), damage).unwrap();
            assert!(file.load().is_empty());
            assert_eq!(fs::read(dir.path().join("peers.json.broken")).unwrap(), damage);
            assert!(file.load().is_empty(), "the corrupt file should have been moved aside");
            file.save(vec![peer(2, 2)]).unwrap();
            assert_eq!(file.load(), [peer(2, 2)]);
        }
    }

    #[test]
    fn failed_save_keeps_old_file() {
        let (dir, file) = file();
        file.save(vec![peer(1, 1)]).unwrap();
        let moved = dir.path().with_extension("moved");
        fs::rename(dir.path(), &moved).unwrap();
        assert!(file.save(vec![peer(2, 2)]).is_err());
        fs::rename(&moved, dir.path()).unwrap();
        assert_eq!(file.load(), [peer(1, 1)]);
    }

    #[cfg(unix)]
    #[test]
    fn file_is_private_to_owner() {
        use std::os::unix::fs::PermissionsExt;
        let (dir, file) = file();
        file.save(vec![]).unwrap();
        let mode = fs::metadata(dir.path().join("peers.json")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
