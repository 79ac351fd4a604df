//! Remembers, across restarts, that a new node has yet to learn whether its mesh has a deployed policy.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

use macula_files::replace_own;

/// A flag that is stored as an empty file beside the deployment.
pub(super) struct AwaitedFlag {
    file: Option<PathBuf>,
    is_set: AtomicBool,
}

impl AwaitedFlag {
    pub(super) fn load(deployment: Option<&Path>) -> Self {
        let file = deployment.map(|path| path.with_extension("awaited"));
        let is_set = file.as_ref().is_some_and(|file| !matches!(file.try_exists(), Ok(false)));
        Self { file, is_set: is_set.into() }
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set.load(Acquire)
    }

    pub(super) fn set(&self) {
        if !self.is_set.swap(true, Release)
            && let Some(Err(error)) = self.file.as_ref().map(|file| replace_own(file, &[]))
        {
            tracing::warn!(%error, "could not record that the mesh's policy is still unknown");
        }
    }

    /// Clears the flag. Unless `is_final` is set, it returns at the next start.
    pub(super) fn clear(&self, is_final: bool) {
        if self.is_set.swap(false, Release)
            && let Some(file) = self.file.as_ref().filter(|_| is_final)
        {
            // If the file remains, the next run asks a peer again.
            let _ = std::fs::remove_file(file);
        }
    }
}
