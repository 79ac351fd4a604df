//! The entries of a node's data directory, and their fate in a backup, a reset and a rollback.
//!
//! [`ENTRIES`] declares each one. A file whose name continues with a suffix such as `.journal` or `.copy` is a *companion* of its
//! entry, and shares its fate. An operator may keep other files in the directory, which backups include and resets keep.

use std::path::Path;

use crate::upgrade::{HOLD_FILE, TRIAL_FILE};

/// The scratch directory of a backup in progress.
pub const BACKUP_SCRATCH: &str = "backup.tmp";

/// An empty file, which is rewritten after each backup that includes Raft groups.
pub const GROUPS_BACKUP_MARKER: &str = "groups.backed-up";

/// The directory into which a restore extracts files that it has not verified yet.
pub const RESTORE_SCRATCH: &str = "restore.tmp";

/// The name of that directory once it is complete, while its entries are moved up.
pub const RESTORE_VERIFIED: &str = "restore.verified";

/// The file with the passwords that a fleet file has removed or replaced.
pub const WITHDRAWN_USERS: &str = "withdrawn-users.json";

/// The suffixes of companions: a second copy, an unreadable database, recent changes, the mark that the entry was created, its
/// next version, space for a full disk, and a record that detects a copied or restored entry.
const COMPANIONS: [&str; 7] = [".copy", ".damaged", ".journal", ".made", ".new", ".reserve", ".stamp"];

/// The companions of a database that hold none of its data.
const TRANSIENT_COMPANIONS: [&str; 3] = [".redb.new", ".redb.stamp.new", ".redb.reserve"];

/// The paths that hold no data of the node, apart from those of the entries.
const TRANSIENT_PATHS: [&str; 3] = ["lost+found", "durable/reserve", "durable/compacted.tmp"];

/// A file or directory at the top level of the data directory.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Entry {
    /// The file name.
    pub name: &'static str,
    /// A phrase that describes the content.
    pub content: &'static str,
    /// The way in which it survives a power cut or damage.
    pub protection: Protection,
    /// Whether only its owner has access. The other entries rely on the directory's mode, which is 0700.
    pub is_private: bool,
    /// Whether a backup includes it.
    pub is_backed_up: bool,
    /// Its fate in `fleet reset`.
    pub on_reset: OnReset,
    /// Its fate when `fleet join` takes the node out of its mesh.
    pub on_leaving: OnLeaving,
    /// Whether the previous release reads it after a rollback. Otherwise that release leaves it untouched.
    pub is_read_after_rollback: bool,
}

/// The way in which an [`Entry`] survives a power cut or damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protection {
    /// Its loss is harmless.
    Disposable,
    /// It is [replaced](crate::replace_own) atomically.
    Replaced,
    /// It is replaced atomically, and its recent changes may be in a [journal](crate::JournaledFile).
    Journaled,
    /// It has a [copy](crate::last_good::MirroredFile), from which it is repaired.
    Mirrored,
    /// It is a transactional database with a journal.
    Database,
    /// It is a directory, whose files the component that owns it protects.
    Directory,
}

/// The fate of an [`Entry`] in a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnReset {
    /// It is deleted.
    Deleted,
    /// It is deleted after all others, so that no new node inherits those.
    DeletedLast,
    /// It remains.
    Kept,
}

/// The fate of an [`Entry`] when its node leaves a mesh for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnLeaving {
    /// It describes the mesh's members or policy, and is deleted.
    Deleted,
    /// It becomes `mesh.former`.
    Renamed,
    /// It is moved into `mesh.former`.
    SetAside,
    /// It remains.
    Kept,
}

/// All entries. [`Entry::new`] has the defaults.
pub const ENTRIES: &[Entry] = {
    use Protection::{Database, Directory, Disposable, Journaled, Mirrored, Replaced};
    &[
        // The process and its release.
        Entry::new("lock", "the id of the running process", Disposable).shared().transient().kept_in_reset(),
        Entry::new("node.name", "the name of the last run, for a backup of the stopped node", Replaced),
        Entry::new("port", "the last port, if none is configured", Replaced),
        Entry::new("release", "the version of the last run, and the format of the directory", Replaced),
        Entry::new(TRIAL_FILE, "the mark that this version has yet to confirm its upgrade", Replaced)
            .transient(),
        Entry::new(HOLD_FILE, "an operator's mark that postpones that confirmation", Replaced)
            .shared()
            .transient(),
        // Identity.
        Entry { on_reset: OnReset::DeletedLast, ..Entry::new("node.key", "the private key", Replaced) },
        Entry::new("board.json", "the machines on which a site's card has run", Replaced)
            .new_in_this_release(),
        Entry::new("mesh", "the certificate, and an authority's keys", Directory).leaving(OnLeaving::Renamed),
        Entry::new("mesh.former", "the mesh's files from before `fleet join`", Directory)
            .new_in_this_release(),
        Entry::new("scope.json", "the nodes of the scope, and the rules of its retained values", Replaced),
        // Knowledge of the mesh.
        Entry::new("peers.json", "peers for the next run", Replaced).leaving(OnLeaving::Deleted),
        Entry::new("members", "the member list of a mesh with private sites", Replaced)
            .leaving(OnLeaving::Deleted),
        Entry::new("routing.table", "the routing table", Replaced).leaving(OnLeaving::Deleted),
        Entry::new("notices", "certificates, and statements of authorities", Mirrored)
            .leaving(OnLeaving::Deleted),
        Entry::new("sites.json", "the enrolled nodes and their boards", Journaled)
            .leaving(OnLeaving::Deleted),
        Entry::new("policy.deployed", "the mesh's signed policy", Mirrored).leaving(OnLeaving::Deleted),
        Entry::new("policy.awaited", "the mark that the policy has yet to arrive", Replaced)
            .leaving(OnLeaving::Deleted),
        // Configuration.
        Entry::new("saved-config.json", "the values of `config set --save`, and their trials", Mirrored),
        Entry::new("last-good", "copies of the configuration file and of files that it names", Directory),
        Entry::new("audited-config.json", "the values of the last start, for the audit trail", Replaced),
        Entry::new("fleet.json", "the applied fleet file, at a server", Mirrored),
        Entry::new("fleet-sites.json", "the version of that file that each site last had", Journaled),
        Entry::new("assignment.json", "a site's part of that file, and the origin of its users", Mirrored)
            .kept_in_reset(),
        // Access.
        Entry::new("users", "the gateway's users, unless another file is configured", Replaced)
            .shared()
            .kept_in_reset(),
        Entry::new(WITHDRAWN_USERS, "the users and passwords that have left the fleet file", Mirrored)
            .kept_in_reset()
            .new_in_this_release(),
        Entry::new("users.made", "the mark that there have been users", Replaced),
        Entry::new("tokens.json", "hashes of access tokens", Replaced),
        Entry::new("sessions.json", "browser sessions", Replaced),
        Entry::new("https.pem", "the generated HTTPS certificate", Replaced),
        Entry::new("https-rsa.pem", "its RSA counterpart", Replaced),
        // Data.
        Entry::new("groups.redb", "elections, locks and logs", Database)
            .shared()
            .leaving(OnLeaving::SetAside),
        Entry::new(GROUPS_BACKUP_MARKER, "the time of their last backup", Disposable)
            .transient()
            .leaving(OnLeaving::SetAside),
        Entry::new("export.json", "the position of a log's export to a database", Replaced)
            .new_in_this_release(),
        Entry::new("state.redb", "shared state and retained values", Database).shared(),
        Entry::new("state.blobs", "the payloads of large retained values", Directory).shared(),
        Entry::new("state.role", "whether a node behind a NAT is a replica of shared state", Disposable),
        Entry::new("durable", "the outbox, and the queues of durable subscriptions", Directory).shared(),
        Entry::new("plugins", "the plugins' deployments, modules and state", Directory).shared(),
        Entry::new("links", "the progress of links and bridges", Directory).shared(),
        Entry::new("gateway.redb", "the sessions of clients", Database).shared(),
        Entry::new(
            "gateway-lapses.json",
            "wills and messages that other gateways may have missed",
            Journaled,
        ),
        Entry::new("gateway-usage.json", "each user's part of the shared state", Replaced),
        Entry::new("site-wills", "the wills that a server publishes for missing sites", Directory).shared(),
        Entry::new("handovers", "the sessions of boards that are being replaced", Directory)
            .shared()
            .new_in_this_release(),
        // Backups.
        Entry::new("restored.json", "the backup from which the node was restored", Replaced),
        Entry::new(BACKUP_SCRATCH, "a backup in progress", Disposable).shared().transient().kept_in_reset(),
        Entry::new(RESTORE_SCRATCH, "a restore in progress", Disposable).shared().transient().kept_in_reset(),
        Entry::new(RESTORE_VERIFIED, "a verified restore", Directory).shared().transient().kept_in_reset(),
    ]
};

impl Entry {
    /// Declares a private entry that is backed up, deleted by a reset, kept on leaving a mesh, and known to the previous release.
    pub const fn new(name: &'static str, content: &'static str, protection: Protection) -> Self {
        Self {
            name,
            content,
            protection,
            is_private: true,
            is_backed_up: true,
            on_reset: OnReset::Deleted,
            on_leaving: OnLeaving::Kept,
            is_read_after_rollback: true,
        }
    }

    /// Returns the entry that has the file name `found`, or of which it names a companion.
    pub fn of(found: &str) -> Option<&'static Self> {
        let is_companion = |entry: &&Self| {
            found
                .strip_prefix(entry.name)
                .is_some_and(|rest| COMPANIONS.iter().any(|it| rest.starts_with(it)))
        };
        ENTRIES.iter().filter(|it| it.name == found || is_companion(it)).max_by_key(|it| it.name.len())
    }

    const fn shared(self) -> Self {
        Self { is_private: false, ..self }
    }

    const fn transient(self) -> Self {
        Self { is_backed_up: false, ..self }
    }

    const fn kept_in_reset(self) -> Self {
        Self { on_reset: OnReset::Kept, ..self }
    }

    const fn leaving(self, on_leaving: OnLeaving) -> Self {
        Self { on_leaving, ..self }
    }

    const fn new_in_this_release(self) -> Self {
        Self { is_read_after_rollback: false, ..self }
    }
}

/// Returns whether a path, relative to the data directory, is a lock, a temporary file or reserved space. A backup
/// includes everything else.
pub fn is_transient(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_top_level = path.parent() == Some(Path::new(""));
    let entries = ENTRIES.iter().filter(|entry| !entry.is_backed_up).map(|entry| entry.name);
    entries.chain(TRANSIENT_PATHS).any(|transient| path == Path::new(transient))
        || is_top_level && TRANSIENT_COMPANIONS.iter().any(|suffix| name.ends_with(suffix))
        || name.starts_with(".macula-") && name.ends_with(".tmp")
}

/// Describes each file in `directory` that has no entry, or differs from its entry. Tests use this on the directories of nodes.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn deviations(directory: &Path) -> std::io::Result<Vec<String>> {
    let mut deviations = Vec::new();
    for found in std::fs::read_dir(directory)? {
        let found = found?;
        let name = found.file_name().to_string_lossy().into_owned();
        let Some(entry) = Entry::of(&name) else {
            deviations.extend((!is_transient(Path::new(&name))).then(|| format!("{name} is not declared")));
            continue;
        };
        let may_exist = match name.rsplit('.').next() {
            Some("copy") => entry.protection == Protection::Mirrored,
            Some("journal") => !matches!(entry.protection, Protection::Replaced | Protection::Disposable),
            _ => true,
        };
        if !may_exist {
            deviations.push(format!("{name} does not suit the protection {:?}", entry.protection));
        }
        if entry.is_private && crate::sys::is_shared(&found.path()).unwrap_or(false) {
            deviations.push(format!("other users have access to {name}"));
        }
    }
    Ok(deviations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_belongs_to_the_entry_with_the_longest_name() {
        let entry = |found| Entry::of(found).map(|entry| entry.name);
        assert!(ENTRIES.iter().all(|it| entry(it.name) == Some(it.name)));
        assert_eq!(entry("users.made.new"), Some("users.made"));
        assert_eq!(entry("groups.redb.damaged-2"), Some("groups.redb"));
        assert_eq!([entry("links.toml"), entry("users.txt"), entry("ports")], [None; 3]);
    }

    #[test]
    fn names_that_users_choose_are_not_mistaken_for_temporary_files() {
        for path in ["lock", "state.redb.reserve", "groups.redb.stamp.new", "mesh/.macula-01.tmp"] {
            assert!(is_transient(Path::new(path)), "{path}");
        }
        for path in ["links/lock", "links/a.redb.new", "state.blobs/com.tmp", "users.new", "state.redb"] {
            assert!(!is_transient(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn undeclared_files_and_copies_deviate() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["port", "port.copy", "notes"] {
            crate::create(&directory.path().join(name), b"").unwrap();
        }
        let mut found = deviations(directory.path()).unwrap();
        found.sort();
        assert_eq!(found, ["notes is not declared", "port.copy does not suit the protection Replaced"]);
    }
}
