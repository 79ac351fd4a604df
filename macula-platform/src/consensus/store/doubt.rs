//! Whether a store may be an old copy of itself: a backup, a golden image, a directory that was copied back.
//!
//! ```text
//!   made, or opened ──▶ the file's birth and stamp are noted in it ── opened: one is not what was noted ──▶ each group in it is doubted
//!                                                                                                           │ until it is forgotten,
//!                                                                                                           ▼ or trusted
//! ```
//!
//! A copy is a file of its own, which the file system says was made when it was copied; or the content of an older file, whose stamp tells
//! of it (`stamp.rs`). A file that is renamed or moved within its file system stays the same. Who cannot tell when a file was made doubts
//! nothing but stores that lack what their stamp tells of.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::{
    Database, Durability, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction,
};

use super::file::Home;
use super::journal::Start;
use super::stamp::{self, Known, Stamp, Stamper};
use super::tables::{Tables, failure, found, single};
use super::{GroupId, StoreError};

/// When the file was made, in nanoseconds since 1970.
const BIRTH: TableDefinition<'static, (), u64> = TableDefinition::new("birth");

/// Which [`Stamp`]s the file has: the three numbers of the one that was there before, and the opening and the journal of all later ones.
const STAMPS: TableDefinition<'static, (), [u64; 5]> = TableDefinition::new("stamps");

/// The groups that are doubted, and why.
const DOUBTS: TableDefinition<'static, u128, &'static str> = TableDefinition::new("doubts");

/// The groups of which a store may lack something that was acknowledged.
#[derive(Debug, Default)]
pub(super) struct Doubts(Mutex<BTreeMap<GroupId, Arc<str>>>);

impl Doubts {
    /// Of a store that was opened just now, and whose journal ends so; notes those that are new. Whoever writes to the store has to stamp it.
    #[allow(clippy::disallowed_methods, reason = "nothing is decided by it but what belongs together")]
    pub(super) fn find(tables: &Tables, home: &Home, end: Start) -> Result<(Self, Stamper), StoreError> {
        let database = tables.database()?;
        let noted = read(&database)?;
        let birth = birth(&home.file);
        let stamp = stamp::find(&home.path);
        // A store of the first release says nothing about its birth.
        let is_other_file = birth.is_some() && noted.birth.is_some() && birth != noted.birth;
        let is_behind = stamp.is_some_and(|stamp| !noted.stamps.covers(&stamp, end));
        let mut doubts = noted.doubts;
        if (is_other_file || is_behind) && !home.is_own {
            let copied = if is_other_file { "is a copy" } else { "was copied over newer files" };
            let path = home.path.display();
            let why: Arc<str> =
                format!("{path} {copied}, and may lack entries that this node acknowledged").into();
            doubts.extend(tables.groups()?.into_iter().map(|(group, _)| (group, why.clone())));
        }
        let before = stamp.map_or_else(Stamp::default, |found| found.stamp);
        let stamps = Known { before, opening: rand::random(), journal: end.journal };
        write(&database, |transaction| {
            let mut table = transaction.open_table(DOUBTS).map_err(failure)?;
            for (group, why) in &doubts {
                table.insert(group.0, &**why).map_err(failure)?;
            }
            transaction.open_table(STAMPS).map_err(failure)?.insert((), stamps.numbers()).map_err(failure)?;
            note(transaction, birth)
        })?;
        Ok((Self(Mutex::new(doubts)), Stamper::new(&home.path, stamps.opening)))
    }

    pub(super) fn of(&self, group: GroupId) -> Option<Arc<str>> {
        self.0.lock().get(&group).cloned()
    }

    /// Nothing is left of the group, or will be soon.
    pub(super) fn forget(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    pub(super) fn trust(&self, tables: &Tables, group: GroupId) -> Result<(), StoreError> {
        let database = tables.database()?;
        write(&database, |transaction| remove(transaction, group))?;
        self.forget(group);
        Ok(())
    }
}

/// Removes what is noted of a group.
pub(super) fn remove(transaction: &WriteTransaction, group: GroupId) -> Result<(), StoreError> {
    transaction.open_table(DOUBTS).map_err(failure)?.remove(group.0).map(drop).map_err(failure)
}

/// Notes in a file that this process has written when it was made: before it gets its name, or it would seem to be a copy after a crash.
pub(super) fn note_birth(file: &Path, database: &Database) -> Result<(), StoreError> {
    write(database, |transaction| note(transaction, birth(file)))
}

fn note(transaction: &WriteTransaction, birth: Option<u64>) -> Result<(), StoreError> {
    let Some(birth) = birth else { return Ok(()) };
    transaction.open_table(BIRTH).map_err(failure)?.insert((), birth).map(drop).map_err(failure)
}

fn birth(file: &Path) -> Option<u64> {
    stamp::birth(&fs::metadata(file).ok()?)
}

/// What a store says of itself.
struct Noted {
    birth: Option<u64>,
    stamps: Known,
    doubts: BTreeMap<GroupId, Arc<str>>,
}

fn read(database: &Database) -> Result<Noted, StoreError> {
    let transaction = database.begin_read().map_err(failure)?;
    let birth = single(&transaction, BIRTH)?;
    let stamps = single(&transaction, STAMPS)?.map(Known::of);
    let mut doubts = BTreeMap::new();
    if let Some(table) = found(transaction.open_table(DOUBTS))? {
        for row in table.iter().map_err(failure)? {
            let (group, why) = row.map_err(failure)?;
            doubts.insert(GroupId(group.value()), why.value().into());
        }
    }
    Ok(Noted { birth, stamps: stamps.unwrap_or_default(), doubts })
}

fn write(
    database: &Database,
    change: impl FnOnce(&WriteTransaction) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut transaction = database.begin_write().map_err(failure)?;
    transaction.set_durability(Durability::Immediate).map_err(failure)?;
    transaction.set_quick_repair(true);
    change(&transaction)?;
    transaction.commit().map_err(failure)
}
