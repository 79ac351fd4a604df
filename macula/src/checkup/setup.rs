//! How a running node is set up: the facts that the production checklist judges.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Socket, Type};

use super::door;
use crate::authorization::{Principal, Right};
use crate::bootstrap::SeedOrigin;
use crate::config::Origin;
use crate::{Member, Node, OpenDoor};

/// The size of the UDP buffers that the transport asks the kernel for.
pub(super) const BUFFER_BYTES: usize = 4 * 1024 * 1024;

const SEEDS_KEY: &str = "bootstrap.seeds";

/// What a node has, beside its configuration.
pub(super) struct Setup {
    /// Whether it refuses nodes without a certificate.
    pub(super) is_closed: bool,
    /// The number of rules of the policy in force; `None` without a policy.
    pub(super) policy_rules: Option<usize>,
    /// Whether anonymous clients may publish to every topic of a realm.
    pub(super) anybody_publishes: bool,
    /// `None` if its certificate is self-signed.
    pub(super) renewal: Option<Renewal>,
    /// `None` without a data directory.
    pub(super) disk: Option<Disk>,
    /// Each realm that has a group, and the number of its voters.
    pub(super) groups: Vec<(String, usize)>,
    /// The number of machines that members run on, told apart by their addresses.
    pub(super) machines: usize,
    /// The number of other nodes that its seeds stand for.
    pub(super) seeds: usize,
    pub(super) doors: Vec<OpenDoor>,
    /// The limit of open files, if there is one.
    pub(super) files_max: Option<u64>,
    /// What the kernel grants of [`BUFFER_BYTES`], if it says.
    pub(super) buffer_bytes: Option<usize>,
    /// Keys that were changed at run time.
    pub(super) unsaved: Vec<&'static str>,
}

/// Who replaces the node's certificate, which expires at `until`.
pub(super) enum Renewal {
    /// Any of the live members that hold the authority's key. `is_locked`: this node holds it, but lacks the passphrase.
    ByMesh { until: String, holders: usize, is_locked: bool },
    /// It comes from `quic.cert_file`.
    ByOperator { until: String },
}

/// A data directory.
pub(super) struct Disk {
    pub(super) path: PathBuf,
    pub(super) medium: Medium,
    /// `None` if the file system does not tell.
    pub(super) room_bytes: Option<u64>,
}

/// What a directory is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Medium {
    Lasting,
    /// A disk, in a place that the system cleans up.
    Temporary,
    /// The writable layer of a container.
    Container,
    Memory,
}

impl Node {
    pub(super) async fn setup(&self) -> Setup {
        let anonymous: Principal = "user:anonymous".parse().expect("that is a valid name of a user");
        let members = self.members();
        let presence = &self.inner.presence;
        let seeds = self.seeds().into_iter().map(|entry| entry.seed).collect();
        let mut own = self.contact().addrs;
        own.extend(self.listen_addrs());
        let seeds = door::addresses(&presence.resolver, seeds).await;
        Setup {
            is_closed: !self.inner.core.transport.authorities().is_empty(),
            policy_rules: self.policy().policy.map(|policy| policy.len()),
            anybody_publishes: self
                .realms()
                .iter()
                .any(|realm| self.allows(&anonymous, realm, Right::Publish, "#")),
            renewal: self.renewal(&members),
            disk: self.data_dir().map(Disk::of),
            groups: self.voters(),
            machines: machines(members.iter().map(|member| member.contact.addrs.as_slice())),
            seeds: other_nodes(&seeds, &own),
            doors: self.doors().map(|doors| doors.open()).unwrap_or_default(),
            files_max: getrlimit(Resource::Nofile).current,
            buffer_bytes: granted_buffers(self.inner.core.transport.local_addr()).ok(),
            unsaved: self.unsaved_keys(),
        }
    }

    fn renewal(&self, members: &[Member]) -> Option<Renewal> {
        let until = self.mesh().certificate()?.until;
        if self.config().quic.cert_file.is_some() {
            return Some(Renewal::ByOperator { until });
        }
        let mesh = self.mesh().info()?;
        let others = members.iter().filter(|member| mesh.holders.contains(&member.id())).count();
        Some(Renewal::ByMesh {
            until,
            holders: others + usize::from(mesh.holds_key),
            is_locked: mesh.is_locked,
        })
    }

    #[cfg(feature = "coordination")]
    fn voters(&self) -> Vec<(String, usize)> {
        let known = self.groups().into_iter().filter(|status| status.group.is_some());
        known.map(|status| (status.realm.to_string(), status.voters.len())).collect()
    }

    #[cfg(not(feature = "coordination"))]
    const fn voters(&self) -> Vec<(String, usize)> {
        Vec::new()
    }

    fn unsaved_keys(&self) -> Vec<&'static str> {
        let changed = self.config_entries().into_iter().filter(|entry| entry.origin == Origin::Runtime);
        let has_added_seeds = self.seeds().iter().any(|entry| entry.origin == SeedOrigin::Runtime);
        let keys = changed.map(|entry| entry.key.name).chain(has_added_seeds.then_some(SEEDS_KEY));
        keys.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl Disk {
    fn of(path: &Path) -> Self {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let sized = statvfs(&path).ok().filter(|disk| disk.f_blocks > 0);
        let room_bytes = sized.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        Self { medium: Medium::of(&path, file_system(&path)), path, room_bytes }
    }
}

impl Medium {
    /// `file_system` is one of the magic numbers of statfs(2).
    pub(super) fn of(path: &Path, file_system: Option<u32>) -> Self {
        const TMPFS: u32 = 0x0102_1994;
        const RAMFS: u32 = 0x8584_58f6;
        const OVERLAYFS: u32 = 0x794c_7630;
        match file_system {
            Some(TMPFS | RAMFS) => Self::Memory,
            Some(OVERLAYFS) => Self::Container,
            _ if path.starts_with("/tmp") || path.starts_with("/var/tmp") => Self::Temporary,
            _ => Self::Lasting,
        }
    }
}

#[cfg(target_os = "linux")]
fn file_system(path: &Path) -> Option<u32> {
    // The field's type depends on the machine, and the numbers have 32 bits.
    rustix::fs::statfs(path).ok().map(|disk| disk.f_type as u32)
}

#[cfg(not(target_os = "linux"))]
const fn file_system(_path: &Path) -> Option<u32> {
    None
}

/// Members that share an IP address share a machine. Those on the loopback are on this one.
pub(super) fn machines<'a>(members: impl Iterator<Item = &'a [SocketAddr]>) -> usize {
    let mut seen = BTreeSet::new();
    let mut machines = 0;
    for addrs in members {
        let ips: Vec<IpAddr> = addrs.iter().map(SocketAddr::ip).filter(|ip| !ip.is_loopback()).collect();
        machines += usize::from(!ips.is_empty() && !ips.iter().any(|ip| seen.contains(ip)));
        seen.extend(ips);
    }
    machines.max(1)
}

/// A node may have an address of each family, so the families are counted apart.
pub(super) fn other_nodes(seeds: &BTreeSet<SocketAddr>, own: &[SocketAddr]) -> usize {
    let is_own = |seed: &SocketAddr| {
        own.iter().any(|own| own == seed || seed.ip().is_loopback() && own.port() == seed.port())
    };
    let others = seeds.iter().copied().filter(|seed| !is_own(seed));
    let (v4, v6): (Vec<_>, Vec<_>) = others.partition(SocketAddr::is_ipv4);
    v4.len().max(v6.len())
}

/// Asks as the transport does, for a socket that is never bound.
fn granted_buffers(listen: SocketAddr) -> std::io::Result<usize> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, None)?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    // Linux says twice what it has granted, as it counts its own bookkeeping.
    let factor = if cfg!(target_os = "linux") { 2 } else { 1 };
    Ok(socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / factor)
}
