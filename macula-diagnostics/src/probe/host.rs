//! Facts about the machine: its addresses, file systems and socket limits.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

use macula_files::is_pipe;
use macula_files::sys::DiskSpace;
use macula_transport::{dates_warning, tls_files};
use socket2::{Domain, Socket, Type};

use crate::checkup::production::{DataDisk, StorageKind, UDP_BUFFER_BYTES};
use crate::health::ListenerCertificateStatus;
use crate::sys;

/// Returns whether this machine has the IP address of `addr`, or `true` if that cannot be determined.
pub fn has_address(mut addr: SocketAddr) -> bool {
    addr.set_port(0);
    !UdpSocket::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns the storage kind and free space of the file system that holds `path`.
pub fn data_disk(path: &Path) -> DataDisk {
    let path = sys::resolve(path).unwrap_or_else(|_| path.to_owned());
    let free_bytes = DiskSpace::of(&path).ok().and_then(DiskSpace::known_free_bytes);
    DataDisk { storage: storage_kind(&path, sys::file_system(&path)), path, free_bytes }
}

/// Classifies a directory by its path and by the magic number that statfs(2) reports for it.
fn storage_kind(path: &Path, file_system: Option<u32>) -> StorageKind {
    const TMPFS: u32 = 0x0102_1994;
    const RAMFS: u32 = 0x8584_58f6;
    const OVERLAYFS: u32 = 0x794c_7630;
    match file_system {
        Some(TMPFS | RAMFS) => StorageKind::Memory,
        Some(OVERLAYFS) => StorageKind::Container,
        _ if sys::is_temporary(path) => StorageKind::Temporary,
        _ => StorageKind::Persistent,
    }
}

/// Returns the buffer size, in bytes, that the kernel grants a UDP socket requesting [`UDP_BUFFER_BYTES`].
///
/// `listen` only selects the address family. The socket is never bound.
///
/// # Errors
/// Fails if the socket cannot be created or configured.
pub fn udp_buffer_bytes(listen: SocketAddr) -> io::Result<usize> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, None)?;
    socket.set_recv_buffer_size(UDP_BUFFER_BYTES)?;
    socket.set_send_buffer_size(UDP_BUFFER_BYTES)?;
    Ok(socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / sys::SOCKET_BUFFER_FACTOR)
}

/// Loads a listener's certificate chain and checks its validity period.
///
/// If `private_key` is `None`, the key is expected in the chain's file.
pub fn listener_certificate(chain: &Path, private_key: Option<&Path>) -> ListenerCertificateStatus {
    let private_key = private_key.unwrap_or(chain);
    // A pipe can be read only once.
    if !is_pipe(chain)
        && !is_pipe(private_key)
        && let Err(error) = tls_files::certified_key(chain, private_key)
    {
        return ListenerCertificateStatus::Unusable(error.to_string());
    }
    dates_warning(chain).map_or(ListenerCertificateStatus::Valid, ListenerCertificateStatus::BadDates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_address_is_detected() {
        // 192.0.2.0/24 is reserved for documentation (RFC 5737).
        for (addr, expected) in [("127.0.0.1:4000", true), ("0.0.0.0:4000", true), ("192.0.2.1:4000", false)]
        {
            assert_eq!(has_address(addr.parse().unwrap()), expected, "{addr}");
        }
    }

    #[test]
    fn file_system_type_takes_precedence_over_path() {
        for (path, file_system, expected) in [
            ("/var/lib/macula", Some(0xef53), StorageKind::Persistent),
            ("/tmpl", None, StorageKind::Persistent),
            ("/var/tmp/macula", Some(0xef53), StorageKind::Temporary),
            ("/var/tmp/macula", Some(0x0102_1994), StorageKind::Memory),
            ("/data", Some(0x794c_7630), StorageKind::Container),
        ] {
            assert_eq!(storage_kind(Path::new(path), file_system), expected, "{path}");
        }
    }
}
