//! Deletes the incremental compilation caches that a run over the whole workspace creates.
//!
//! They are larger than the rest of the build. Disabling them instead would rebuild every crate that `cargo run` has built,
//! and the caches that existed before the run are those of the crates that a developer works on.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use crate::command::target;

const INTERVAL: Duration = Duration::from_secs(5);

/// Calls `run`, and meanwhile deletes each new cache once the compiler has finished with it.
pub(super) fn without_new_caches<T>(root: &Path, run: impl FnOnce() -> T) -> T {
    let caches = target(root).join("debug/incremental");
    let existing = entries(&caches);
    thread::scope(|scope| {
        let (_running, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                delete_new(&caches, &existing);
            }
            delete_new(&caches, &existing);
        });
        run()
    })
}

fn delete_new(caches: &Path, existing: &[PathBuf]) {
    for cache in entries(caches).iter().filter(|cache| !existing.contains(cache) && is_finished(cache)) {
        // A cache that remains only takes space.
        let _ = fs::remove_dir_all(cache);
    }
}

/// Returns whether a cache has a complete session and no running one, whose directory's name would end with `-working`.
fn is_finished(cache: &Path) -> bool {
    let sessions: Vec<_> = entries(cache).into_iter().filter(|entry| entry.extension().is_none()).collect();
    !sessions.is_empty() && !sessions.iter().any(|session| session.to_string_lossy().ends_with("-working"))
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_and_finished_caches_are_deleted() {
        let caches = std::env::temp_dir().join(format!("macula-incremental-{}", std::process::id()));
        let create = |session: &str| fs::create_dir_all(caches.join(session)).unwrap();
        create("earlier/s-1-a");
        let existing = entries(&caches);
        ["finished/s-1-a", "running/s-1-a", "running/s-2-working", "starting"].into_iter().for_each(create);
        fs::write(caches.join("starting/s-1.lock"), "").unwrap();

        delete_new(&caches, &existing);
        let mut left = entries(&caches);
        left.sort();
        assert_eq!(left, ["earlier", "running", "starting"].map(|name| caches.join(name)));
        fs::remove_dir_all(caches).unwrap();
    }
}
