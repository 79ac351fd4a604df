//! File handling shared by the redb stores.

#[cfg(test)]
pub(crate) mod disk;
mod file;
mod reserve;

pub(crate) use self::file::{beside, sync_folder};
pub(crate) use self::reserve::{Ground, disk_of, ground_beside};
