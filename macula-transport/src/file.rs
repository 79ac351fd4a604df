//! Safe writing of small files, from [`macula_files`].

pub use macula_files::{
    JournaledFile, adopt, create, create_adopted, create_private, create_private_file, digest, is_pipe,
    load_or_quarantine, lock_directory, replace, replace_own, replace_unsynced, sync_all, sync_data, upgrade,
};
