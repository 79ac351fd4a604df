//! The passwords that a fleet file has removed or replaced, which stay invalid in whichever users file they reappear.
//!
//! A rollback, a crash or a changed setting can bring an older users file into use. Deleting its entries afterwards would
//! admit their users in the meantime, and would change a file that may be the operator's.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::Path;

use macula::data_dir::layout::WITHDRAWN_USERS;
use macula::data_dir::{MirroredFile, checksummed};
use serde::{Deserialize, Serialize};

use crate::hash::hash;

/// Maximum number of withdrawn passwords. The oldest are forgotten first.
const WITHDRAWN_MAX: usize = 16_384;

/// A handle to the record in a data directory. All methods block on disk I/O.
#[derive(Clone, Debug)]
pub(super) struct WithdrawnPasswords(MirroredFile);

/// The [fingerprints](fingerprint) of passwords. This type is stored.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// The last passwords of each user, which the users file in use may lack when they are withdrawn.
    assigned: BTreeMap<String, Vec<u64>>,
    withdrawn: Vec<u64>,
}

impl WithdrawnPasswords {
    pub(super) fn in_directory(data_dir: &Path) -> Self {
        Self(MirroredFile::new(data_dir.join(WITHDRAWN_USERS)))
    }

    /// Returns a test of whether a user's password hash is withdrawn.
    pub(super) fn matcher(&self) -> impl Fn(&str, &str) -> bool + use<> {
        let withdrawn: HashSet<u64> = self.load().withdrawn.into_iter().collect();
        move |name, hash| !withdrawn.is_empty() && withdrawn.contains(&fingerprint(name, hash))
    }

    /// Withdraws the passwords that `users` supersede, both as they were assigned and as they are `present` in the users file.
    pub(super) fn update(&self, users: &[(String, String)], present: &[(String, String)]) -> io::Result<()> {
        let earlier = self.load();
        let mut record = earlier.clone();
        let names: HashSet<&String> = users.iter().map(|(name, _)| name).collect();
        for (name, hashes) in present.iter().filter(|(name, _)| names.contains(name)) {
            record.withdrawn.extend(fingerprints(name, hashes));
        }
        for (name, hashes) in users {
            let superseded = match hashes.is_empty() {
                true => record.assigned.remove(name),
                false => record.assigned.insert(name.clone(), fingerprints(name, hashes).collect()),
            };
            record.withdrawn.extend(superseded.unwrap_or_default());
        }
        // This also removes duplicates.
        let mut excluded: HashSet<u64> = record.assigned.values().flatten().copied().collect();
        record.withdrawn.retain(|entry| excluded.insert(*entry));
        record.withdrawn.drain(..record.withdrawn.len().saturating_sub(WITHDRAWN_MAX));
        if record == earlier {
            return Ok(());
        }
        self.0.write(&checksummed::wrap(&serde_json::to_vec(&record)?))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    fn load(&self) -> Record {
        let parse = |file: &[u8]| {
            let json = checksummed::verify(file)?.ok_or("it has no checksum")?;
            serde_json::from_slice(json).map_err(|error| error.to_string())
        };
        let loaded = self.0.load(parse).inspect_err(|cause| {
            tracing::warn!(
                cause,
                "cannot use {}, so all users in the users file count",
                self.path().display()
            );
        });
        loaded.ok().flatten().unwrap_or_default()
    }
}

fn fingerprint(name: &str, password_hash: &str) -> u64 {
    hash(&[name.as_bytes(), b":", password_hash.as_bytes()])
}

/// Returns a fingerprint for each password of an entry, which has two during a rotation.
fn fingerprints(name: &str, hashes: &str) -> impl Iterator<Item = u64> {
    hashes.split(' ').map(move |password_hash| fingerprint(name, password_hash))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::users::UsersFile;

    const ANNA: &str = "anna";

    fn entry(password: &str) -> (String, String) {
        (ANNA.into(), UsersFile::hash(password, &[]))
    }

    fn removal() -> [(String, String); 1] {
        [(ANNA.into(), String::new())]
    }

    /// Returns a file with `entries` that observes the record in `directory`.
    fn file(directory: &Path, name: &str, entries: &[(String, String)]) -> UsersFile {
        let file = UsersFile::at(directory.join(name));
        file.set_hashes(entries).unwrap();
        file.without(WithdrawnPasswords::in_directory(directory))
    }

    #[test]
    fn each_earlier_entry_is_ignored_in_another_file_until_it_is_assigned_again() {
        let directory = tempfile::tempdir().unwrap();
        let [imported, first, second, own] = ["imported", "first", "second", "own"].map(|it| [entry(it)]);
        let in_use = file(directory.path(), "in-use", &imported);
        in_use.set_hashes(&first).unwrap();
        in_use.set_hashes(&second).unwrap();
        file(directory.path(), "without-anna", &[]).set_hashes(&removal()).unwrap();

        for (entries, is_valid) in [(&imported, false), (&first, false), (&second, false), (&own, true)] {
            let other = file(directory.path(), "other", entries);
            assert_eq!(other.names().unwrap().len(), usize::from(is_valid));
            assert_eq!(other.hashes().unwrap().len(), usize::from(is_valid));
            assert!(other.table().unwrap().unwrap().is_whole());
            assert!(fs::read_to_string(other.path()).unwrap().contains(&entries[0].1));
        }
        in_use.set_hashes(&first).unwrap();
        assert_eq!(in_use.names().unwrap(), [ANNA]);
    }

    #[test]
    fn a_file_that_has_missed_a_step_of_a_rotation_keeps_the_valid_password() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|it| [entry(it)]);
        let both = [(ANNA.to_owned(), format!("{} {}", new[0].1, old[0].1))];
        let in_use = file(directory.path(), "in-use", &[]);
        in_use.set_hashes(&old).unwrap();
        in_use.set_hashes(&both).unwrap();
        assert_eq!(file(directory.path(), "stale", &old).hashes().unwrap(), old);
        in_use.set_hashes(&new).unwrap();
        assert_eq!(file(directory.path(), "stale", &both).hashes().unwrap(), new);
    }

    #[test]
    fn an_entry_is_withdrawn_although_its_file_is_unusable_and_the_record_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let in_use = file(directory.path(), "in-use", &[]);
        in_use.set_hashes(&[entry("secret")]).unwrap();
        let unusable =
            UsersFile::at(directory.path()).without(WithdrawnPasswords::in_directory(directory.path()));
        assert!(unusable.set_hashes(&removal()).is_err());
        fs::write(directory.path().join(WITHDRAWN_USERS), "").unwrap();
        assert_eq!(in_use.names().unwrap(), [""; 0]);
    }
}
