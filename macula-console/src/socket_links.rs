//! Symlinks to the admin socket, so that clients in other login sessions can find it by node name.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use macula::Node;
use macula::data_dir::{BaseDirs, create_private};

use crate::sys::{probe, read_link, symlink};

/// Maximum number of nodes with the same name on one machine.
const SAME_NAME_NODES_MAX: usize = 100;

/// Creates the symlinks and returns their paths. A link to another running node is left alone.
pub(crate) fn make(socket: &Path, node: &Node) -> Vec<PathBuf> {
    let Ok(socket) = std::path::absolute(socket) else { return Vec::new() };
    let config = node.operator().config();
    // If several nodes share a name, the socket's file name has a numeric suffix, which the links need too.
    let found_by = socket.file_name().filter(|_| config.admin.socket.is_none());
    let wanted = BaseDirs::from_environment().admin_links(&config).into_iter();
    let free = wanted.filter(|link| *link != socket).filter_map(|link| match found_by {
        Some(name) => Some(link.with_file_name(name)).filter(|link| is_free(link)),
        None => numbered_paths(link).find(|link| is_free(link)),
    });
    let is_made = |link: &PathBuf| {
        let made = replace(link, &socket);
        if let Err(error) = &made {
            tracing::debug!(link = %link.display(), %error, "could not create a link to the admin socket; clients in other sessions will not find the node by name");
        }
        made.is_ok()
    };
    free.filter(is_made).collect()
}

/// Returns the candidate paths for a socket or link: `path` itself, then variants with a numeric suffix.
pub(crate) fn numbered_paths(path: PathBuf) -> impl Iterator<Item = PathBuf> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let numbered = |number| path.with_file_name(format!("{name}-{number}.sock"));
    let others: Vec<_> = (2..=SAME_NAME_NODES_MAX).map(numbered).collect();
    std::iter::once(path).chain(others)
}

/// Returns whether no process listens at `link`. Unexpected errors count as in use.
fn is_free(link: &Path) -> bool {
    let error = probe(link).err().map(|error| error.kind());
    // `InvalidInput` means that the path is too long for a socket, but it can still be a symlink.
    use io::ErrorKind::{ConnectionRefused, InvalidInput, NotFound};
    matches!(error, Some(ConnectionRefused | InvalidInput | NotFound))
}

fn replace(link: &Path, socket: &Path) -> io::Result<()> {
    link.parent().map_or(Ok(()), create_private)?;
    match fs::remove_file(link) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(cause),
        _ => symlink(socket, link),
    }
}

/// Removes the links that still point to `socket`. Another node with the same name may have replaced some.
pub(crate) fn remove(links: &[PathBuf], socket: &Path) {
    let Ok(socket) = std::path::absolute(socket) else { return };
    for link in links.iter().filter(|link| read_link(link).is_ok_and(|leads_to| leads_to == socket)) {
        // The link may already be gone.
        let _ = fs::remove_file(link);
    }
}
