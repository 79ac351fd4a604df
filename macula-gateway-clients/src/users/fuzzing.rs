//! Fuzz targets for the users file and its password hashes.

use super::file::Table;
use super::password::PasswordHash;
use crate::fuzzing::Decoders;

impl Decoders {
    /// Parses a users file, and checks that its users survive a round trip.
    pub fn users_file(text: &str) -> bool {
        let users = Table::read(text).users;
        let written: Vec<_> = users.iter().map(|(name, password)| format!("{name}:{password}")).collect();
        assert_eq!(Table::read(&written.join("\n")).users, users);
        !users.is_empty()
    }

    /// Parses a password hash, and checks that it survives a round trip.
    pub fn password_hash(text: &str) -> bool {
        let Ok(hash) = PasswordHash::read(text) else { return false };
        assert_eq!(PasswordHash::read(&hash.to_string()), Ok(hash));
        true
    }
}
