//! Restores a backup into an empty data directory.
//!
//! The files are extracted into a scratch directory inside the target, verified, marked as restored, and only then
//! moved into place.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use macula_config::data_dir::DataDir;
use macula_config::data_dir::lineage;
use macula_config::data_dir::restore_record::{RestoreRecord, STAMP_FILE};
use macula_config::data_dir::{RESTORE_SCRATCH, is_transient};
use macula_config::saved_values::SavedFile;
use macula_files::sys::{private_options, sync_all, sync_directory};
use macula_files::{adopt, create_adopted};
use macula_proto::{Clock as _, SystemClock};
use macula_trust::{MeshError, MeshFiles};

use super::reader::{Entry, Extractor};
use super::{BackupError, BackupReader, Manifest, service_files};
use crate::sys;

/// Options of [`BackupReader::restore`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Whether the node's open tickets stay valid. By default they are withdrawn, because nothing records whether they
    /// were used or withdrawn after the backup.
    pub keeps_tickets: bool,
    /// Whether the node resumes as soon as it starts, because the original and
    /// all other members are gone, or because it has never had any.
    pub resumes_alone: bool,
}

/// The result of a restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The description of the backup.
    pub manifest: Manifest,
    /// Number of tickets that the restore has withdrawn.
    pub withdrawn_tickets: usize,
}

impl BackupReader<'_> {
    /// Verifies the backup and makes it the content of the data directory `target`, which must be empty or missing.
    /// After an error, the target is as it was.
    ///
    /// # Errors
    /// As for [`verify`](Self::verify), or another [`BackupError`] if the target is in use or cannot be written.
    pub fn restore(self, target: &Path, options: RestoreOptions) -> Result<Restored, BackupError> {
        let lock = target.join("lock");
        let had_lock = lock.exists();
        let missing: Vec<&Path> = target.ancestors().take_while(|directory| !directory.exists()).collect();
        // Check before locking too, which would create a file among those of a stranger.
        check_empty(target)?;
        let data = DataDir::open(target)?;
        let restored = check_empty(target).and_then(|()| self.restore_into(&data, options));
        if restored.is_err() {
            let _ = fs::remove_dir_all(target.join(RESTORE_SCRATCH));
            let _ = (!had_lock).then(|| fs::remove_file(lock));
            drop(data);
            let _ = missing.into_iter().try_for_each(fs::remove_dir);
        }
        restored
    }

    fn restore_into(self, data: &DataDir, options: RestoreOptions) -> Result<Restored, BackupError> {
        let scratch = data.path().join(RESTORE_SCRATCH);
        let mut files = NewFiles { root: &scratch, directories: BTreeSet::new(), current: None };
        files.create_directory(&scratch)?;
        let manifest = self.read(Some(&mut files))?;

        let groups = scratch.join(data.groups_file().file_name().unwrap_or_default());
        if groups.exists() {
            macula_platform::consensus::mark_restored(&groups).map_err(BackupError::file(&groups))?;
        }
        let target = std::path::absolute(data.path()).map_err(BackupError::file(data.path()))?;
        SavedFile::move_paths(&scratch, &manifest.data_dir, &target)
            .map_err(|error| BackupError::File(error.to_string()))?;
        if target != manifest.data_dir {
            service_files::move_link_paths(&scratch, &manifest.data_dir)
                .map_err(BackupError::file(&scratch))?;
        }
        let record = RestoreRecord {
            taken_ms: manifest.created_ms,
            restored_ms: SystemClock::default().unix().0,
            has_resumed: options.resumes_alone,
            is_copy: false,
            was_admitted: false,
            is_confirmed: options.resumes_alone,
            users: service_files::users(&scratch),
            tokens: service_files::tokens(&scratch),
            has_fleet_file: service_files::has_fleet_file(&scratch),
        };
        record.write(&scratch).map_err(BackupError::file(&scratch))?;
        let _ = fs::remove_file(scratch.join(STAMP_FILE));
        let _ = fs::remove_file(scratch.join(lineage::FILE));
        let withdrawn = prepare_issuer(&MeshFiles::of(&scratch), options);
        let withdrawn_tickets = withdrawn.map_err(|error| BackupError::File(error.to_string()))?;

        for directory in &files.directories {
            sync_directory(directory).map_err(BackupError::file(directory))?;
        }
        data.commit_restore()?;
        Ok(Restored { manifest, withdrawn_tickets })
    }
}

fn check_empty(target: &Path) -> Result<(), BackupError> {
    let entries = match fs::read_dir(target) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => {
            entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(BackupError::file(target))?
        }
    };
    match entries.iter().find(|entry| !is_transient(Path::new(&entry.file_name()))) {
        None => Ok(()),
        Some(_) if target.join("node.key").exists() => Err(BackupError::HoldsNode(target.to_owned())),
        Some(entry) => Err(BackupError::NotEmpty(entry.path())),
    }
}

/// Keeps an issuer from undoing decisions that were made after the backup. Returns the number of withdrawn tickets.
fn prepare_issuer(files: &MeshFiles, options: RestoreOptions) -> Result<usize, MeshError> {
    files.mark_restored()?;
    if options.keeps_tickets { Ok(0) } else { files.withdraw_open_tickets(SystemClock::default().unix()) }
}

/// The files that a restore creates.
struct NewFiles<'a> {
    root: &'a Path,
    directories: BTreeSet<PathBuf>,
    current: Option<(PathBuf, File)>,
}

impl NewFiles<'_> {
    fn create_directory(&mut self, directory: &Path) -> Result<(), BackupError> {
        if !self.directories.contains(directory) {
            create_adopted(directory).map_err(BackupError::file(directory))?;
            let created = directory.ancestors().take_while(|it| it.starts_with(self.root));
            self.directories.extend(created.map(Path::to_owned));
        }
        Ok(())
    }

    fn change_current(
        &mut self,
        change: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        let (path, file) = self.current.as_mut().expect("the reader begins a file first");
        change(file).map_err(BackupError::file(path))
    }
}

impl Extractor for NewFiles<'_> {
    fn begin(&mut self, path: &Path) -> Result<(), BackupError> {
        let path = self.root.join(path);
        self.create_directory(path.parent().unwrap_or(self.root))?;
        let file = private_options().write(true).create_new(true).open(&path);
        let file = file.map_err(BackupError::file(&path))?;
        adopt(&path);
        self.current = Some((path, file));
        Ok(())
    }

    /// Skips zeros, since the databases are sparse files.
    fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.change_current(|file| match bytes.iter().all(|byte| *byte == 0) {
            true => file.seek_relative(bytes.len() as i64),
            false => file.write_all(bytes),
        })
    }

    fn finish(&mut self, entry: &Entry) -> Result<(), BackupError> {
        self.change_current(|file| {
            file.set_len(entry.bytes)?;
            // Some times are data, such as the date of a rotation.
            let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.modified_secs));
            file.set_modified(modified.unwrap_or(UNIX_EPOCH))?;
            sys::archive::set_mode(file, entry.mode);
            sync_all(file)
        })?;
        // Windows cannot rename a directory that contains an open file.
        self.current = None;
        Ok(())
    }
}
