//! Fuzz target for the users file.

use super::file::Table;
use crate::fuzzing::Decoders;

impl Decoders {
    /// Parses a users file, and checks that its users survive a round trip.
    pub fn users_file(text: &str) -> bool {
        let users = Table::read(text).users;
        let written: Vec<_> = users.iter().map(|(name, password)| format!("{name}:{password}")).collect();
        assert_eq!(Table::read(&written.join("\n")).users, users);
        !users.is_empty()
    }
}
