//! The records of backups and restores in the `mesh` directory.

use std::time::Duration;
use std::{fs, io};

use macula_files::replace_own;
use macula_proto::{Timestamp, UnixMillis};
use tokio::time::Instant;

use super::files::MeshFiles;
use super::invitation_store::InvitationStore;
use crate::MeshError;

/// Running time for which a restored issuer assumes that members know revocations that it lacks.
const RECOVERY_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Time for the members that have enrolled since the backup to connect to a restored issuer.
const RETURN_PERIOD: Duration = Duration::from_mins(2);

const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// The identity of an authority's key file, which a new passphrase does not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion(String);

impl MeshFiles {
    /// Returns the version of the authority's key, or `None` if this node does not hold it.
    pub fn key_version(&self) -> Option<KeyVersion> {
        let pem = fs::read_to_string(self.key()).ok()?;
        let (certificate, _) = pem.split_once(CERTIFICATE_END)?;
        Some(KeyVersion(format!("{certificate}{CERTIFICATE_END}\n")))
    }

    /// Returns whether the authority's current key has a backup, or `None` if this node does not hold it.
    pub fn is_key_backed_up(&self) -> Option<bool> {
        let KeyVersion(current) = self.key_version()?;
        Some(fs::read_to_string(self.backed_up()).is_ok_and(|recorded| recorded == current))
    }

    /// Records that a key has a backup. A failure is only logged, because the backup is valid regardless.
    pub fn record_backup(&self, KeyVersion(version): &KeyVersion) {
        let path = self.backed_up();
        if !fs::read_to_string(&path).is_ok_and(|recorded| recorded == *version)
            && let Err(error) = replace_own(&path, version.as_bytes())
        {
            tracing::warn!(path = %path.display(), %error, "could not record the backup of the authority's key");
        }
    }

    /// Records that the authority's key, if a stopped node holds it, comes from a backup.
    ///
    /// # Errors
    /// [`MeshError::File`] if the record cannot be written.
    pub fn mark_restored(&self) -> Result<(), MeshError> {
        let Some(version) = self.key_version() else { return Ok(()) };
        self.record_backup(&version);
        replace_own(&self.restored(), b"").map_err(MeshError::file(&self.restored()))
    }

    /// Records that the node has entered an existing mesh by importing the authority's key.
    ///
    /// # Errors
    /// [`MeshError::File`] if the record cannot be written.
    pub fn mark_rebuilt(&self) -> Result<(), MeshError> {
        replace_own(&self.rebuilt(), b"").map_err(MeshError::file(&self.rebuilt()))
    }

    /// Returns whether the node is [marked as rebuilt](Self::mark_rebuilt).
    pub fn is_rebuilt(&self) -> bool {
        self.rebuilt().exists()
    }

    /// Withdraws the tickets of a stopped node that could still admit a node, and returns their number.
    ///
    /// Only the issuer records the use of a ticket, so a backup may list a spent or withdrawn one as valid.
    ///
    /// # Errors
    /// [`MeshError::File`] if the list cannot be written.
    pub fn withdraw_open_tickets(&self, now: UnixMillis) -> Result<usize, MeshError> {
        let withdrawn =
            InvitationStore::open(&self.tickets(), self.data_dir()).change(|all| all.withdraw_open(now));
        withdrawn.map_err(MeshError::file(&self.tickets()))
    }
}

/// The period after a restore, in which an issuer may not know the latest revocations and members.
pub(super) struct RecoveryPeriod {
    files: MeshFiles,
    began: Instant,
    ends: Timestamp,
}

impl RecoveryPeriod {
    /// Starts the period if the node is [marked as restored](MeshFiles::mark_restored).
    pub(super) fn start(files: &MeshFiles, now: Timestamp) -> Option<Self> {
        files.restored().exists().then(|| Self {
            files: files.clone(),
            began: Instant::now(),
            ends: now + RECOVERY_PERIOD,
        })
    }

    /// Returns whether the members that are online have had time to connect.
    pub(super) fn have_members_returned(&self) -> bool {
        self.began.elapsed() >= RETURN_PERIOD
    }

    /// Returns whether the period has ended, in which case it removes the mark.
    pub(super) fn has_ended(&self, now: Timestamp) -> bool {
        if now >= self.ends
            && let Err(error) = fs::remove_file(self.files.restored())
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(%error, "could not remove the mark of a restore");
        }
        now >= self.ends
    }
}
