//! The production checklist: judges a node's [`Setup`], without I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::judge::{count, listed};
use super::setup::{BUFFER_BYTES, Disk, Medium, Renewal, Setup};
use super::{Check, Subject};
use crate::config::{Anonymous, Config};

/// The smallest group that survives the loss of a voter, and the fewest machines that it needs for that.
const VOTERS_MIN: usize = 3;

const MIB: u64 = 1024 * 1024;

/// With less room on its disk, a node soon saves nothing: a voter alone reserves 16 MiB.
const ROOM_BYTES_MIN: u64 = 32 * MIB;

/// With less room, an operator has little time to react to a growing log.
const ROOM_BYTES_AMPLE: u64 = 1024 * MIB;

/// File descriptors for a node's own files and its operators' commands. Connections to other nodes need none.
const FILES_MIN: u64 = 1024;

/// A check for each item that applies to this node.
pub(super) fn checklist(setup: &Setup, config: &Config) -> Vec<Check> {
    let mut checks = vec![access(setup), rights(setup)];
    checks.extend(setup.renewal.as_ref().map(renewal));
    checks.push(data(setup.disk.as_ref()));
    checks.extend(voters(&setup.groups, config.platform.voters));
    checks.push(machines(setup.machines));
    checks.push(seeds(setup.seeds, config.bootstrap.multicast));
    checks.extend(gateway(setup, config));
    checks.push(admin(config));
    checks.extend(setup.files_max.map(|limit| files(limit, setup, config)));
    checks.extend(setup.buffer_bytes.map(buffers));
    checks.push(settings(&setup.unsaved));
    checks
}

fn access(setup: &Setup) -> Check {
    if setup.is_closed {
        return Check::ok(Subject::Access, "only nodes with a certificate get in");
    }
    let mend = match setup.renewal {
        None => "`macula_ctl mesh create NAME` at one node; docs/MESH.md shows how to bring the others in",
        Some(Renewal::ByOperator { .. }) => "name the certificate of your authority in `quic.ca_file`",
        Some(Renewal::ByMesh { .. }) => "`macula_ctl mesh close` at a node that holds the authority's key",
    };
    Check::failure(Subject::Access, "the mesh is open: any node that reaches it may join", mend)
}

fn rights(setup: &Setup) -> Check {
    match setup.policy_rules {
        None => {
            let mend = "write one as docs/POLICY.md shows, and name it in `security.policy_file`";
            Check::failure(
                Subject::Rights,
                "there is no policy: every member and client may do everything",
                mend,
            )
        }
        Some(_) if setup.anybody_publishes => {
            let mend = "move `publish = [\"#\"]` from [everybody] to a role, as docs/POLICY.md shows";
            Check::warning(Subject::Rights, "the policy lets anonymous clients publish to every topic", mend)
        }
        Some(rules) => {
            Check::ok(Subject::Rights, format!("the policy has {}", count(rules, "rule", "rules")))
        }
    }
}

fn renewal(renewal: &Renewal) -> Check {
    let (until, holders, is_locked) = match renewal {
        Renewal::ByMesh { until, holders, is_locked } => (until, *holders, *is_locked),
        Renewal::ByOperator { until } => {
            return Check::ok(Subject::Renewal, format!("replace `quic.cert_file` before {until}"));
        }
    };
    match holders {
        _ if is_locked => {
            let found = "the authority's key is locked, so this node renews no certificates";
            let mend = "`macula_ctl cert unlock`; `security.passphrase_file` unlocks it at each start";
            Check::warning(Subject::Renewal, found, mend)
        }
        0 => {
            let found =
                format!("no live member holds the authority's key, and the certificate expires {until}");
            let mend = "start a node that holds it, or restore a backup with `macula_ctl mesh import FILE`";
            Check::failure(Subject::Renewal, found, mend)
        }
        1 => {
            let found = "only 1 live member holds the authority's key: without it, no certificate is renewed";
            let mend =
                "`macula_ctl invite --authority` there, then `macula_ctl mesh join TICKET` at another node";
            Check::warning(Subject::Renewal, found, mend)
        }
        _ => Check::ok(Subject::Renewal, format!("{holders} live members hold the authority's key")),
    }
}

fn data(disk: Option<&Disk>) -> Check {
    let elsewhere = "stop the node, move the directory to a disk or volume, and name it in `node.data_dir`";
    let Some(Disk { path, medium, room_bytes }) = disk else {
        let found = "there is no data directory: the node loses its key and data when it stops";
        return Check::failure(Subject::Data, found, "set `node.data_dir`");
    };
    let path = path.display();
    let room = room_bytes.map_or_else(
        || format!("{path} is on a file system that does not tell its size"),
        |bytes| format!("{path} has {} MiB free", bytes / MIB),
    );
    let free = "free some space there; `macula_ctl log retain` limits the size of a log";
    match (medium, room_bytes) {
        (Medium::Memory, _) => {
            Check::failure(Subject::Data, format!("{path} is in memory, and lost at a reboot"), elsewhere)
        }
        (_, Some(..ROOM_BYTES_MIN)) => Check::failure(Subject::Data, room, free),
        (Medium::Container, _) => {
            let found = format!("{path} is on an overlay file system, which goes with its container");
            Check::warning(Subject::Data, found, elsewhere)
        }
        (Medium::Temporary, _) => {
            let found = format!("{path} is among temporary files, which the system deletes");
            Check::warning(Subject::Data, found, elsewhere)
        }
        (Medium::Lasting, Some(..ROOM_BYTES_AMPLE)) => Check::warning(Subject::Data, room, free),
        (Medium::Lasting, _) => Check::ok(Subject::Data, room),
    }
}

/// `groups` has the number of voters of each realm that has a group; `wanted` is `platform.voters`.
fn voters(groups: &[(String, usize)], wanted: usize) -> Vec<Check> {
    if groups.is_empty() {
        return vec![Check::ok(Subject::Voters, "no elections, locks or logs are in use")];
    }
    let start = "start more nodes that have a data directory: they become voters by themselves";
    let check = |(realm, voters): &(String, usize)| {
        let found = format!("realm `{realm}` has {}", count(*voters, "voter", "voters"));
        let fragile = format!("{found}: one lost node stops its elections, locks and logs");
        match (*voters >= VOTERS_MIN, *voters >= wanted) {
            (true, true) => Check::ok(Subject::Voters, found),
            (true, false) => Check::warning(Subject::Voters, format!("{found}, and wants {wanted}"), start),
            // An operator chose so few.
            (false, true) => {
                Check::warning(Subject::Voters, fragile, "set `platform.voters` to 3 at all nodes")
            }
            (false, false) => Check::failure(Subject::Voters, fragile, start),
        }
    };
    groups.iter().map(check).collect()
}

fn machines(machines: usize) -> Check {
    let found = format!("the members run on {}", count(machines, "machine", "machines"));
    if machines >= VOTERS_MIN {
        return Check::ok(Subject::Machines, found);
    }
    let mend = "run nodes on 3 machines, so that the mesh survives the loss of any one";
    Check::warning(Subject::Machines, found, mend)
}

fn seeds(seeds: usize, has_multicast: bool) -> Check {
    let found = format!("the seeds name {}", count(seeds, "other node", "other nodes"));
    if has_multicast {
        return Check::ok(Subject::Seeds, format!("{found}, and multicast finds more"));
    }
    if seeds > 1 {
        return Check::ok(Subject::Seeds, found);
    }
    let mend = "name 2 other nodes, or a domain with SRV records, in `bootstrap.seeds`";
    if seeds == 1 {
        let found = format!("{found}: with an empty disk, this node cannot join while that one is down");
        return Check::warning(Subject::Seeds, found, mend);
    }
    // Only a node without seeds founds a group unasked.
    let mend = format!("{mend}; if all nodes have seeds, also set `platform.founders_expected`");
    Check::warning(
        Subject::Seeds,
        "there is no seed: with an empty disk, this node would found a second mesh",
        mend,
    )
}

/// Other machines reach a loopback port only through a proxy.
fn gateway(setup: &Setup, config: &Config) -> Vec<Check> {
    if setup.doors.is_empty() {
        return vec![Check::ok(Subject::Gateway, "no port for clients is open")];
    }
    let exposed = setup.doors.iter().filter(|door| is_exposed(door.addr)).map(|door| door.key);
    let (encrypted, plain): (Vec<_>, Vec<_>) = exposed.partition(|key| key.ends_with("_tls"));
    let is_open_to_others = !encrypted.is_empty() || !plain.is_empty();
    let has_local_proxy = has_local_proxy(config);
    let mut checks = Vec::new();
    if config.gateway.anonymous == Anonymous::Always && (is_open_to_others || has_local_proxy) {
        let found = "clients on other machines need no password";
        let mend = "set `gateway.anonymous` to `never`; `macula_ctl user add NAME` gives a client a password";
        // A policy may leave them little to do.
        checks.push(match setup.policy_rules.is_none() || setup.anybody_publishes {
            true => Check::failure(Subject::Gateway, found, mend),
            false => Check::warning(Subject::Gateway, found, mend),
        });
    }
    if !plain.is_empty() {
        let found = format!("passwords and messages cross the network unencrypted: {}", listed(&plain));
        let mend = "use `gateway.mqtt_tls` and `gateway.http_tls` instead, unless a proxy in front adds TLS";
        checks.push(Check::warning(Subject::Gateway, found, mend));
    }
    if !encrypted.is_empty() && config.gateway.cert_file.is_none() && config.admin.https_cert_file.is_none() {
        let found = format!("clients cannot verify the self-signed certificate of {}", listed(&encrypted));
        checks.push(Check::warning(
            Subject::Gateway,
            found,
            "name one that they trust in `gateway.cert_file`",
        ));
    }
    // The node cannot tell a proxy that adds no headers, or one that forwards TCP, from a local program.
    let proxy_hides_clients = match config.gateway.anonymous {
        Anonymous::Local => !has_local_proxy,
        Anonymous::Always => !has_local_proxy && !is_open_to_others,
        Anonymous::Never => false,
    };
    if proxy_hides_clients {
        let found = "local clients need no password, and a proxy on this machine can make others look local";
        let mend = "set `gateway.anonymous` to `never`, or name the proxy in `security.trusted_proxies`";
        checks.push(Check::warning(Subject::Gateway, found, mend));
    }
    if checks.is_empty() {
        let found = if is_open_to_others {
            "clients on other machines sign in over TLS"
        } else {
            "all clients sign in, and only this machine or a proxy on it reaches the ports"
        };
        checks.push(Check::ok(Subject::Gateway, found));
    }
    checks
}

/// Returns whether a proxy on this machine is trusted.
fn has_local_proxy(config: &Config) -> bool {
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    config.security.trusted_proxies.iter().any(|proxy| loopback.iter().any(|ip| proxy.contains(*ip)))
}

fn admin(config: &Config) -> Check {
    match (config.admin.http.filter(|addr| is_exposed(*addr)), &config.admin.https_cert_file) {
        (None, _) if config.admin.http.is_some() => Check::ok(
            Subject::Admin,
            "operators sign in, and only this machine or a proxy on it reaches the port",
        ),
        (None, _) => Check::ok(Subject::Admin, "only this machine reaches the admin API"),
        (Some(addr), Some(_)) => Check::ok(Subject::Admin, format!("operators sign in over HTTPS at {addr}")),
        (Some(addr), None) => {
            let found = format!("operators cannot verify the self-signed certificate at {addr}");
            Check::warning(Subject::Admin, found, "name one that they trust in `admin.https_cert_file`")
        }
    }
}

fn is_exposed(addr: SocketAddr) -> bool {
    !addr.ip().to_canonical().is_loopback()
}

fn files(limit: u64, setup: &Setup, config: &Config) -> Check {
    let clients = if setup.doors.is_empty() { 0 } else { config.gateway.clients_max as u64 };
    let found = format!("the process may open {limit} files");
    let needed = FILES_MIN + clients;
    if limit >= needed {
        return Check::ok(Subject::Files, found);
    }
    let fewer = if clients == 0 { "" } else { ", or lower `gateway.clients_max`" };
    let mend = format!("start it with `ulimit -n {needed}` or `LimitNOFILE={needed}`{fewer}");
    Check::warning(Subject::Files, format!("{found}, and may need {needed}"), mend)
}

fn buffers(bytes: usize) -> Check {
    let found = format!("the kernel grants UDP buffers of {} KiB", bytes / 1024);
    if bytes >= BUFFER_BYTES {
        return Check::ok(Subject::Buffers, found);
    }
    let mend = format!(
        "`sysctl -w net.core.rmem_max={BUFFER_BYTES} net.core.wmem_max={BUFFER_BYTES}`, then restart the node"
    );
    Check::warning(Subject::Buffers, format!("{found}: bursts of packets may be lost"), mend)
}

fn settings(unsaved: &[&str]) -> Check {
    if unsaved.is_empty() {
        return Check::ok(Subject::Settings, "none was changed at run time");
    }
    let found = format!("a restart undoes what was set at run time: {}", listed(unsaved));
    Check::warning(
        Subject::Settings,
        found,
        "write these keys into the file of `start --config`, and restart",
    )
}

#[cfg(test)]
#[path = "checklist_test.rs"]
mod tests;
