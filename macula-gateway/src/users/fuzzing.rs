//! The decoder of the file of users, as fuzzing calls it.

use super::file::Table;
use crate::fuzzing::Decoders;

impl Decoders {
    /// The users of a file are the same after they are written and read again.
    pub fn users_file(text: &str) -> bool {
        let users = Table::read(text).users;
        let written: Vec<_> = users.iter().map(|(name, password)| format!("{name}:{password}")).collect();
        assert_eq!(Table::read(&written.join("\n")).users, users);
        !users.is_empty()
    }
}
