//! The production checklist: security, durability and fault tolerance of a deployment.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::{CheckupFinding, Subject};
use crate::text::{count, list};
use crate::{Finding, Severity};

/// Size of the UDP buffers that the transport requests from the kernel, in bytes.
pub const UDP_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Minimum number of voters, and of machines, needed to survive the loss of one.
const VOTERS_MIN: usize = 3;

/// Age beyond which a backup no longer protects the only copy of a group.
const BACKUP_AGE_MAX: Duration = Duration::from_hours(7 * 24);

const MIB: u64 = 1024 * 1024;

/// Free space below which the check fails, because writes will soon fail. A Raft voter reserves 16 MiB.
const FREE_BYTES_MIN: u64 = 32 * MIB;

/// Free space below which the check warns, because a growing log could soon fill the disk.
const FREE_BYTES_RECOMMENDED: u64 = 1024 * MIB;

/// File descriptors needed for the node's own files and admin clients. Connections to peers need none.
const FILES_MIN: u64 = 1024;

/// The configuration and environment of a running node.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// Whether the node refuses peers without a certificate from a trusted authority.
    pub is_closed: bool,
    /// Number of rules in the active policy, or `None` if there is no policy.
    pub policy_rules: Option<usize>,
    /// Whether anonymous clients may publish to every topic of some realm.
    pub anonymous_may_publish: bool,
    /// How the node's certificate is renewed, or `None` if it is self-signed.
    pub renewal: Option<Renewal>,
    /// The data directory, if there is one.
    pub disk: Option<DataDisk>,
    /// Realm name and number of voters of each Raft group.
    pub groups: Vec<(String, usize)>,
    /// Value of `platform.voters`.
    pub voters_wanted: usize,
    /// Number of machines that the members run on, see [`count_machines`].
    pub machines: usize,
    /// Number of other nodes that the seeds resolve to, see [`count_seed_nodes`].
    pub seeds: usize,
    /// Value of `bootstrap.multicast`.
    pub has_multicast: bool,
    /// Listeners and settings of the gateway.
    pub gateway: GatewayFacts,
    /// Value of `admin.http`.
    pub admin_addr: Option<SocketAddr>,
    /// Whether `admin.https_cert_file` is set. The gateway falls back to this certificate.
    pub has_admin_certificate: bool,
    /// The process's limit on open files, if there is one.
    pub files_max: Option<u64>,
    /// UDP buffer size that the kernel grants when [`UDP_BUFFER_BYTES`] is requested, in bytes, if known.
    pub buffer_bytes: Option<usize>,
    /// Configuration keys that were changed at run time.
    pub unsaved_keys: Vec<&'static str>,
}

/// The way a node's certificate is renewed.
#[derive(Clone, Debug)]
pub enum Renewal {
    /// Automatically, by any live member that holds the authority's key.
    ByMesh {
        /// Expiry date, formatted for display.
        until: String,
        /// Number of live members that hold the key.
        holders: usize,
        /// Whether this node holds the key but lacks its passphrase.
        is_locked: bool,
    },
    /// Manually, by replacing `quic.cert_file`.
    ByOperator {
        /// Expiry date, formatted for display.
        until: String,
    },
}

/// Whether the authority's current key has a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyBackup {
    /// This node does not hold the key.
    Unknown,
    /// No backup or export was made on this node since the key was created or rotated.
    Missing,
    /// A backup or export has the key.
    Taken,
}

/// A data directory and the file system that holds it.
#[derive(Clone, Debug)]
pub struct DataDisk {
    /// Path of the directory.
    pub path: PathBuf,
    /// Durability of the storage.
    pub storage: StorageKind,
    /// Free space, or `None` if the file system does not report its size.
    pub free_bytes: Option<u64>,
}

/// Durability of a directory's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageKind {
    /// An ordinary disk or volume.
    Persistent,
    /// A directory for temporary files, which the system cleans up.
    Temporary,
    /// The writable layer of a container.
    Container,
    /// A RAM-backed file system.
    Memory,
}

/// Listeners and settings of the gateway.
#[derive(Clone, Debug)]
pub struct GatewayFacts {
    /// The open listeners.
    pub listeners: Vec<GatewayListener>,
    /// Whether `gateway.cert_file` is set.
    pub has_certificate: bool,
    /// Whether `security.trusted_proxies` includes a loopback address.
    pub has_local_proxy: bool,
    /// Value of `gateway.clients_max`.
    pub clients_max: u64,
}

/// An open listener of the gateway.
#[derive(Clone, Debug)]
pub struct GatewayListener {
    /// Configuration key of the listener.
    pub key: &'static str,
    /// Address of the listener.
    pub addr: SocketAddr,
    /// Whether clients must use TLS.
    pub is_encrypted: bool,
    /// The clients that the listener admits without credentials.
    pub anonymous: AnonymousAccess,
}

/// The gateway clients that may connect without a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnonymousAccess {
    /// No clients.
    Never,
    /// Clients on the same machine.
    Local,
    /// All clients.
    Always,
}

/// Returns the findings for all checklist items that apply to `deployment`.
pub fn evaluate(deployment: &Deployment) -> Vec<CheckupFinding> {
    evaluate_with_backup(deployment, KeyBackup::Unknown)
}

/// Like [`evaluate`], for a node that may hold the authority's key.
pub fn evaluate_with_backup(deployment: &Deployment, backup: KeyBackup) -> Vec<CheckupFinding> {
    let mut findings = vec![access(deployment), rights(deployment)];
    findings.extend(deployment.renewal.as_ref().map(|it| renewal(it, backup)));
    findings.extend(key_backup(deployment.renewal.as_ref(), backup));
    findings.push(data(deployment.disk.as_ref()));
    findings.extend(voters(&deployment.groups, deployment.voters_wanted));
    findings.push(machines(deployment.machines));
    findings.push(seeds(deployment.seeds, deployment.has_multicast));
    findings.extend(gateway(deployment));
    findings.push(admin(deployment));
    findings.extend(deployment.files_max.map(|limit| files(limit, &deployment.gateway)));
    findings.extend(deployment.buffer_bytes.map(buffers));
    findings.push(settings(&deployment.unsaved_keys));
    findings
}

/// Returns a warning for a node that has the only copy of the group of `realm`, unless it has a recent backup.
pub fn single_copy(realm: &str, backup_age: Option<Duration>) -> Option<CheckupFinding> {
    backup_age.is_none_or(|age| age > BACKUP_AGE_MAX).then(|| {
        let message = format!(
            "this node has the only copy of the logs of realm `{realm}`, and no backup of them from the last 7 days"
        );
        let advice = "run `macula_ctl backup FILE` regularly and keep the file on another machine, or add a server";
        Finding::warning(Subject::Backup, message, advice)
    })
}

/// Lowers a shortage of voters to a warning, for a mesh whose remaining nodes are scoped or metered sites.
pub fn allow_for_sites(findings: &mut [CheckupFinding]) {
    for finding in findings.iter_mut().filter(|it| it.subject == Subject::Voters && it.is_failure()) {
        finding.severity = Severity::Warning;
        finding.advice =
            Some("add servers: scoped and metered sites vote only after `macula_ctl raft add`".into());
    }
}

/// Estimates the number of machines from the addresses of each member.
///
/// Members that share an IP address count as one machine. Members with only loopback addresses are assumed to
/// run on the local machine.
pub fn count_machines<'a>(members: impl Iterator<Item = &'a [SocketAddr]>) -> usize {
    let mut seen = BTreeSet::new();
    let mut machines = 0;
    for addrs in members {
        let ips: Vec<IpAddr> = addrs.iter().map(SocketAddr::ip).filter(|ip| !ip.is_loopback()).collect();
        machines += usize::from(!ips.is_empty() && !ips.iter().any(|ip| seen.contains(ip)));
        seen.extend(ips);
    }
    machines.max(1)
}

/// Estimates the number of nodes behind the seed addresses, excluding the node with the addresses `own`.
///
/// A node may have both an IPv4 and an IPv6 address, so only the address family with more seeds is counted.
pub fn count_seed_nodes(seeds: &BTreeSet<SocketAddr>, own: &[SocketAddr]) -> usize {
    let is_own = |seed: &SocketAddr| {
        own.iter().any(|own| own == seed || seed.ip().is_loopback() && own.port() == seed.port())
    };
    let others = seeds.iter().copied().filter(|seed| !is_own(seed));
    let (v4, v6): (Vec<_>, Vec<_>) = others.partition(SocketAddr::is_ipv4);
    v4.len().max(v6.len())
}

fn access(deployment: &Deployment) -> CheckupFinding {
    if deployment.is_closed {
        return Finding::ok(Subject::Access, "only nodes with a certificate can join");
    }
    let advice = match deployment.renewal {
        None => {
            "run `macula_ctl mesh create NAME` on one node; docs/reference/mesh.md shows how to add the others"
        }
        Some(Renewal::ByOperator { .. }) => "set `quic.ca_file` to the certificate of your authority",
        Some(Renewal::ByMesh { .. }) => {
            "run `macula_ctl mesh close` on a node that holds the authority's key"
        }
    };
    Finding::failure(Subject::Access, "the mesh is open: any node that reaches it may join", advice)
}

fn rights(deployment: &Deployment) -> CheckupFinding {
    let Some(rules) = deployment.policy_rules else {
        let message = "there is no policy: every member and client may do everything";
        let advice =
            "write a policy as described in docs/reference/policy.md, and set `security.policy_file`";
        return Finding::failure(Subject::Rights, message, advice);
    };
    if deployment.anonymous_may_publish {
        let message = "the policy lets anonymous clients publish to every topic";
        let advice =
            "move `publish = [\"#\"]` from [everybody] to a role, as described in docs/reference/policy.md";
        return Finding::warning(Subject::Rights, message, advice);
    }
    Finding::ok(Subject::Rights, format!("the policy has {}", count(rules, "rule", "rules")))
}

/// Warns if losing this node's disk would lose the authority's key.
fn key_backup(renewal: Option<&Renewal>, backup: KeyBackup) -> Option<CheckupFinding> {
    let Renewal::ByMesh { holders, is_locked, .. } = renewal? else { return None };
    let is_only_holder = *holders + usize::from(*is_locked) <= 1;
    (is_only_holder && backup == KeyBackup::Missing).then(|| {
        let message = "the authority's key exists only on this node, and no backup was taken since it was \
                       created or rotated: if this disk is lost, every node needs a new ticket";
        let advice = "run `macula_ctl backup FILE` or `macula_ctl cert export --key FILE`, and keep the file \
                      on another machine";
        Finding::warning(Subject::Backup, message, advice)
    })
}

fn renewal(renewal: &Renewal, backup: KeyBackup) -> CheckupFinding {
    match renewal {
        Renewal::ByOperator { until } => {
            Finding::ok(Subject::Renewal, format!("replace `quic.cert_file` before {until}"))
        }
        Renewal::ByMesh { is_locked: true, .. } => {
            let message = "the authority's key is locked, so this node cannot renew certificates";
            let advice =
                "run `macula_ctl cert unlock`, or set `security.passphrase_file` to unlock it at each start";
            Finding::warning(Subject::Renewal, message, advice)
        }
        Renewal::ByMesh { holders: 0, until, .. } => {
            let message =
                format!("no live member holds the authority's key, and the certificate expires {until}");
            let advice = "start a node that holds it, or restore a backup with `macula_ctl mesh import FILE`";
            Finding::failure(Subject::Renewal, message, advice)
        }
        Renewal::ByMesh { holders: 1, .. } if backup == KeyBackup::Taken => Finding::ok(
            Subject::Renewal,
            "this node renews all certificates, and its authority can be restored",
        ),
        Renewal::ByMesh { holders: 1, .. } => {
            let message =
                "only 1 live member holds the authority's key: without it, no certificate is renewed";
            let advice = "run `macula_ctl invite --authority` on that node, then \
                          `macula_ctl mesh join TICKET` on another";
            Finding::warning(Subject::Renewal, message, advice)
        }
        Renewal::ByMesh { holders, .. } => {
            Finding::ok(Subject::Renewal, format!("{holders} live members hold the authority's key"))
        }
    }
}

fn data(disk: Option<&DataDisk>) -> CheckupFinding {
    let Some(DataDisk { path, storage, free_bytes }) = disk else {
        let message = "there is no data directory: the node loses its key and data when it stops";
        return Finding::failure(Subject::Data, message, "set `node.data_dir`");
    };
    let path = path.display();
    let space = free_bytes.map_or_else(
        || format!("{path} is on a file system that does not report its size"),
        |bytes| format!("{path} has {} MiB free", bytes / MIB),
    );
    let relocate = "stop the node, move the directory to a disk or volume, and update `node.data_dir`";
    let free_up = "free some space there; `macula_ctl log retain` limits the size of a log";
    match (storage, free_bytes) {
        (StorageKind::Memory, _) => Finding::failure(
            Subject::Data,
            format!("{path} is in memory, and will be lost on reboot"),
            relocate,
        ),
        (_, Some(..FREE_BYTES_MIN)) => Finding::failure(Subject::Data, space, free_up),
        (StorageKind::Container, _) => {
            let message = format!("{path} is on an overlay file system, which is deleted with its container");
            Finding::warning(Subject::Data, message, relocate)
        }
        (StorageKind::Temporary, _) => {
            let message = format!("{path} is in a temporary directory, which the system may clean up");
            Finding::warning(Subject::Data, message, relocate)
        }
        (StorageKind::Persistent, Some(..FREE_BYTES_RECOMMENDED)) => {
            Finding::warning(Subject::Data, space, free_up)
        }
        (StorageKind::Persistent, _) => Finding::ok(Subject::Data, space),
    }
}

fn voters(groups: &[(String, usize)], wanted: usize) -> Vec<CheckupFinding> {
    if groups.is_empty() {
        return vec![Finding::ok(Subject::Voters, "no elections, locks or logs are in use")];
    }
    let add_nodes = "start more nodes that have a data directory: they become voters automatically";
    let check = |(realm, voters): &(String, usize)| {
        let message = format!("realm `{realm}` has {}", count(*voters, "voter", "voters"));
        let fragile = format!("{message}: losing one node stops its elections, locks and logs");
        match (*voters >= VOTERS_MIN, *voters >= wanted) {
            (true, true) => Finding::ok(Subject::Voters, message),
            (true, false) => Finding::warning(
                Subject::Voters,
                format!("{message}, but is configured for {wanted}"),
                add_nodes,
            ),
            // The operator configured this number deliberately, so it is only a warning.
            (false, true) => {
                Finding::warning(Subject::Voters, fragile, "set `platform.voters` to 3 on all nodes")
            }
            (false, false) => Finding::failure(Subject::Voters, fragile, add_nodes),
        }
    };
    groups.iter().map(check).collect()
}

fn machines(machines: usize) -> CheckupFinding {
    let message = format!("the members run on {}", count(machines, "machine", "machines"));
    if machines >= VOTERS_MIN {
        return Finding::ok(Subject::Machines, message);
    }
    let advice = "run nodes on 3 machines, so that the mesh survives the loss of any one";
    Finding::warning(Subject::Machines, message, advice)
}

fn seeds(seeds: usize, has_multicast: bool) -> CheckupFinding {
    let message = format!("the seeds name {}", count(seeds, "other node", "other nodes"));
    if has_multicast {
        return Finding::ok(Subject::Seeds, format!("{message}, and multicast finds more"));
    }
    if seeds > 1 {
        return Finding::ok(Subject::Seeds, message);
    }
    let advice = "list 2 other nodes, or a domain with SRV records, in `bootstrap.seeds`";
    if seeds == 1 {
        let message =
            format!("{message}: if this node loses its data, it cannot join while that one is down");
        return Finding::warning(Subject::Seeds, message, advice);
    }
    // By default, a node that has seeds never creates a Raft group, hence the additional advice.
    let advice = format!("{advice}; if all nodes have seeds, also set `platform.founders_expected`");
    let message = "there is no seed: if this node loses its data, it will start a second mesh";
    Finding::warning(Subject::Seeds, message, advice)
}

/// Checks the gateway's authentication and encryption. Assumes that other machines can reach a loopback
/// listener only through a proxy.
fn gateway(deployment: &Deployment) -> Vec<CheckupFinding> {
    let gateway = &deployment.gateway;
    if gateway.listeners.is_empty() {
        return vec![Finding::ok(Subject::Gateway, "no port for clients is open")];
    }
    let exposed = gateway.listeners.iter().filter(|listener| is_exposed(listener.addr));
    let exposed_keys = |is_encrypted: bool| {
        let listeners = exposed.clone().filter(|listener| listener.is_encrypted == is_encrypted);
        let mut keys: Vec<&str> = listeners.map(|listener| listener.key).collect();
        keys.dedup();
        keys
    };
    let encrypted = exposed_keys(true);
    let plain = exposed_keys(false);
    let is_any_exposed = !encrypted.is_empty() || !plain.is_empty();
    let mut findings = Vec::new();
    let is_open = |listener: &GatewayListener| {
        listener.anonymous == AnonymousAccess::Always
            && (is_exposed(listener.addr) || gateway.has_local_proxy)
    };
    let is_any_open = gateway.listeners.iter().any(is_open);
    if is_any_open {
        let message = "clients on other machines need no password";
        let advice = "set `gateway.anonymous` to `never`, and remove `anonymous` from any `gateway.listeners`; \
                      `macula_ctl user add NAME` gives a client a password";
        // A restrictive policy limits the damage that anonymous clients can do.
        let is_unrestricted = deployment.policy_rules.is_none() || deployment.anonymous_may_publish;
        findings.push(if is_unrestricted {
            Finding::failure(Subject::Gateway, message, advice)
        } else {
            Finding::warning(Subject::Gateway, message, advice)
        });
    }
    if !plain.is_empty() {
        let message = format!("passwords and messages cross the network unencrypted: {}", list(&plain));
        let advice =
            "use `gateway.mqtt_tls` and `gateway.http_tls` instead, unless a proxy in front adds TLS";
        findings.push(Finding::warning(Subject::Gateway, message, advice));
    }
    if !encrypted.is_empty() && !gateway.has_certificate && !deployment.has_admin_certificate {
        let message = format!("clients cannot verify the self-signed certificate of {}", list(&encrypted));
        let advice = "set `gateway.cert_file` to a certificate that they trust";
        findings.push(Finding::warning(Subject::Gateway, message, advice));
    }
    // Connections through a local proxy that adds no headers, or forwards plain TCP, look like local clients.
    let admits_local = gateway.listeners.iter().any(|listener| listener.anonymous != AnonymousAccess::Never);
    if admits_local && !is_any_open && !gateway.has_local_proxy {
        let message =
            "local clients need no password, and a proxy on this machine can make others look local";
        let advice = "set `gateway.anonymous` to `never` and remove `anonymous` from any `gateway.listeners`, or \
                      list the proxy in `security.trusted_proxies`";
        findings.push(Finding::warning(Subject::Gateway, message, advice));
    }
    if findings.is_empty() {
        let message = if is_any_exposed {
            "clients on other machines sign in over TLS"
        } else {
            "all clients sign in, and only this machine or a proxy on it reaches the ports"
        };
        findings.push(Finding::ok(Subject::Gateway, message));
    }
    findings
}

fn admin(deployment: &Deployment) -> CheckupFinding {
    let Some(addr) = deployment.admin_addr else {
        return Finding::ok(Subject::Admin, "only this machine reaches the admin API");
    };
    if !is_exposed(addr) {
        let message = "operators sign in, and only this machine or a proxy on it reaches the port";
        return Finding::ok(Subject::Admin, message);
    }
    if deployment.has_admin_certificate {
        return Finding::ok(Subject::Admin, format!("operators sign in over HTTPS at {addr}"));
    }
    let message = format!("operators cannot verify the self-signed certificate at {addr}");
    Finding::warning(Subject::Admin, message, "set `admin.https_cert_file` to a certificate that they trust")
}

fn is_exposed(addr: SocketAddr) -> bool {
    !addr.ip().to_canonical().is_loopback()
}

fn files(limit: u64, gateway: &GatewayFacts) -> CheckupFinding {
    let clients = if gateway.listeners.is_empty() { 0 } else { gateway.clients_max };
    let message = format!("the process may open {limit} files");
    let needed = FILES_MIN + clients;
    if limit >= needed {
        return Finding::ok(Subject::Files, message);
    }
    let alternative = if clients == 0 { "" } else { ", or lower `gateway.clients_max`" };
    let advice = format!("start it with `ulimit -n {needed}` or `LimitNOFILE={needed}`{alternative}");
    Finding::warning(Subject::Files, format!("{message}, but may need {needed}"), advice)
}

fn buffers(bytes: usize) -> CheckupFinding {
    let message = format!("the kernel grants UDP buffers of {} KiB", bytes / 1024);
    if bytes >= UDP_BUFFER_BYTES {
        return Finding::ok(Subject::Buffers, message);
    }
    let advice = crate::sys::socket_buffer_advice(UDP_BUFFER_BYTES);
    Finding::warning(Subject::Buffers, format!("{message}: bursts of packets may be lost"), advice)
}

fn settings(unsaved_keys: &[&str]) -> CheckupFinding {
    if unsaved_keys.is_empty() {
        return Finding::ok(Subject::Settings, "no setting was changed at run time");
    }
    let message = format!("a restart will undo the run-time changes to {}", list(unsaved_keys));
    Finding::warning(
        Subject::Settings,
        message,
        "add these keys to the file passed to `start --config`, and restart",
    )
}

#[cfg(test)]
#[path = "production_test.rs"]
mod tests;
