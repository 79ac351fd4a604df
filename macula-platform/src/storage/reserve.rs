//! Disk space that a store reserves, so that it can still delete data when the disk is full.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};
use rustix::io::Errno;

use super::file;

/// Holds the room, beside the tables.
const RESERVE: &str = ".reserve";

/// To remove a large log, the tables have to note each of its pages: this part of their length is enough for it.
const PART_OF_TABLES: u64 = 512;

/// Where room is held.
pub(crate) trait Ground: std::fmt::Debug + Send + Sync + 'static {
    /// How much there should be, in bytes.
    fn wanted(&self) -> u64;
    /// How much there is.
    fn held(&self) -> u64;
    /// Holds so much; as much as before after an error.
    fn hold(&self, bytes: u64) -> io::Result<()>;
    /// What anybody may take of the disk, in bytes.
    fn free(&self) -> io::Result<u64>;
}

/// Room in a file beside these tables: for small tables so much, in bytes.
pub(crate) fn ground_beside(tables: &Path, least: u64) -> impl Ground + use<> {
    Beside { file: file::beside(tables, RESERVE), tables: tables.to_owned(), least }
}

pub(crate) fn disk_of(file: &Path) -> io::Result<StatVfs> {
    Ok(statvfs(file::folder(file))?)
}

/// Held by a file to which nothing is ever written.
#[derive(Debug)]
struct Beside {
    file: PathBuf,
    tables: PathBuf,
    least: u64,
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.len())
}

impl Ground for Beside {
    fn wanted(&self) -> u64 {
        self.least + length(&self.tables) / PART_OF_TABLES
    }

    fn held(&self) -> u64 {
        length(&self.file)
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        let held = self.held();
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&self.file)?;
        macula_transport::file::adopt(&self.file);
        if bytes <= held {
            return file.set_len(bytes);
        }
        match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            // This file system holds nothing for anybody.
            Err(Errno::OPNOTSUPP) => file.set_len(bytes),
            Err(cause) => {
                file.set_len(held)?;
                Err(cause.into())
            }
            Ok(()) => Ok(()),
        }
    }

    fn free(&self) -> io::Result<u64> {
        let disk = disk_of(&self.file)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}
