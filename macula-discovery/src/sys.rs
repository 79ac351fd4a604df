//! The user's identity, multicast options and routes, which differ between operating systems.

#[cfg(feature = "port-mapping")]
mod routes;

use std::io;
use std::net::Ipv4Addr;

use socket2::{Domain, Socket};

#[cfg(feature = "port-mapping")]
pub(crate) use self::routes::default_gateway;

/// Returns a string that identifies the current user.
///
/// Many containers have the same user id, so the string also includes the device and inode of the home directory.
#[cfg(unix)]
pub(crate) fn user_identity() -> String {
    use std::os::unix::fs::MetadataExt as _;
    let home = std::env::home_dir().and_then(|home| home.metadata().ok());
    let home = home.map(|home| (home.dev(), home.ino()));
    format!("{} {home:?}", rustix::process::geteuid().as_raw())
}

#[cfg(windows)]
pub(crate) fn user_identity() -> String {
    format!("{:?}", std::env::home_dir())
}

/// Returns the address that a receiver of `group` binds. The group itself filters out unicast traffic, but Windows
/// rejects it.
pub(crate) const fn bind_address(group: Ipv4Addr) -> Ipv4Addr {
    if cfg!(windows) { Ipv4Addr::UNSPECIFIED } else { group }
}

/// Lets other sockets bind the same port, while this one receives only the groups that it joins itself.
pub(crate) fn share_multicast_port(socket: &Socket, domain: Domain) -> io::Result<()> {
    socket.set_reuse_address(true)?;
    // On Linux, `SO_REUSEPORT` would restrict the port to a single user.
    #[cfg(all(unix, not(target_os = "linux")))]
    socket.set_reuse_port(true)?;
    #[cfg(target_os = "linux")]
    if domain == Domain::IPV4 {
        socket.set_multicast_all_v4(false)
    } else {
        socket.set_multicast_all_v6(false)
    }?;
    #[cfg(not(target_os = "linux"))]
    let _ = domain;
    Ok(())
}

/// Returns whether a datagram exceeded the buffer. Windows reports an error where Unix truncates it.
pub(crate) fn is_oversized(error: &io::Error) -> bool {
    const WSAEMSGSIZE: i32 = 10_040;
    cfg!(windows) && error.raw_os_error() == Some(WSAEMSGSIZE)
}

/// Returns the indexes of the IPv6 multicast interfaces other than loopback, or 0 (the default interface) if
/// the system does not list them.
#[cfg(target_os = "linux")]
pub(crate) fn multicast_interfaces() -> Vec<u32> {
    let Ok(groups) = std::fs::read_to_string("/proc/net/igmp6") else { return vec![0] };
    let mut interfaces: Vec<u32> = groups.lines().filter_map(interface).collect();
    interfaces.dedup();
    interfaces
}

/// Parses the index from a line such as `4    eth0     ff02000…01     1 0000000C 0`.
#[cfg(target_os = "linux")]
fn interface(line: &str) -> Option<u32> {
    let mut words = line.split_whitespace();
    let index = words.next()?.parse().ok()?;
    let name = words.next()?;
    (name != "lo").then_some(index)
}

/// Returns the indexes of the interfaces other than loopback, or 0 (the default interface) if the system does not
/// list them.
#[cfg(not(target_os = "linux"))]
pub(crate) fn multicast_interfaces() -> Vec<u32> {
    let Ok(all) = if_addrs::get_if_addrs() else { return vec![0] };
    let indexes =
        all.iter().filter(|interface| !interface.is_loopback()).filter_map(|interface| interface.index);
    indexes.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_excluded_from_ipv6_interfaces() {
        let line = "4    eth0            ff020000000000000000000000000001     1 0000000C 0";
        assert_eq!(
            (interface(line), interface(&line.replace("eth0", "lo")), interface("")),
            (Some(4), None, None)
        );
    }
}
