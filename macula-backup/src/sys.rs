//! The names and modes of files in an archive, which differ between operating systems.

#[cfg(unix)]
pub(crate) mod archive {
    use std::ffi::OsString;
    use std::fs::{File, Metadata, Permissions};
    use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::{Path, PathBuf};

    /// Returns the name of a relative path in an archive.
    pub(crate) fn name(path: &Path) -> Vec<u8> {
        path.as_os_str().as_bytes().to_vec()
    }

    /// Returns the path for a name in an archive, or `None` if this system has no such path.
    pub(crate) fn path(name: &[u8]) -> Option<PathBuf> {
        Some(OsString::from_vec(name.to_vec()).into())
    }

    pub(crate) fn mode(file: &Metadata) -> u32 {
        file.permissions().mode()
    }

    /// Sets a file's mode. On a file system without modes, the file stays private.
    pub(crate) fn set_mode(file: &File, mode: u32) {
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
}

#[cfg(windows)]
pub(crate) mod archive {
    use std::fs::{File, Metadata};
    use std::path::{Path, PathBuf};

    pub(crate) fn name(path: &Path) -> Vec<u8> {
        path.to_string_lossy().replace('\\', "/").into_bytes()
    }

    /// Rejects the names that Windows would take for another file, a stream or a drive. The reader rejects `..`.
    pub(crate) fn path(name: &[u8]) -> Option<PathBuf> {
        let name = str::from_utf8(name).ok()?;
        let is_plain =
            |part: &str| part == ".." || !part.contains(['\\', ':']) && !part.ends_with(['.', ' ']);
        name.split('/').all(is_plain).then(|| name.replace('/', "\\").into())
    }

    pub(crate) const fn mode(_: &Metadata) -> u32 {
        0o600
    }

    pub(crate) const fn set_mode(_: &File, _mode: u32) {}
}
