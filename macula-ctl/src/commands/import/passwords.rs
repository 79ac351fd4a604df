//! Converts a password file to a users file.

use std::collections::BTreeMap;
use std::path::Path;

use super::conf::{content_lines, read_text};
use super::conversion::{Conversion, Note};
use super::listeners::Access;
use crate::error::CliError;

/// The gateway's name for clients without a user name.
pub(super) const ANONYMOUS: &str = "anonymous";

/// Prefixes of the hashes that `mosquitto_passwd` writes.
const HASH_PREFIXES: [&str; 3] = ["$6$", "$7$", "$argon2id$"];

/// Generates the users file, and returns the names in it.
pub(super) fn convert(access: &Access, conversion: &mut Conversion) -> Result<Vec<String>, CliError> {
    let users = match &access.password_file {
        Some(file) => read(file, conversion)?,
        // Without a users file, the gateway ignores the credentials of anonymous clients, as mosquitto does.
        None if access.allows_anonymous => return Ok(Vec::new()),
        None => BTreeMap::new(),
    };
    let lines: Vec<String> = users.iter().map(|(name, hash)| format!("{name}:{hash}\n")).collect();
    let path = conversion.add_file("users", lines.concat(), true);
    conversion.gateway.set_path("users_file", Some(path.as_path()));
    Ok(users.into_keys().collect())
}

/// Returns whether the gateway accepts a user name.
pub(super) fn is_valid_name(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && !name.contains(char::is_control)
        && name.trim() == name
        && name != ANONYMOUS
}

/// Returns the hash of each usable entry by user name, and reports the other entries.
fn read(file: &Path, conversion: &mut Conversion) -> Result<BTreeMap<String, String>, CliError> {
    let text = read_text(file)?;
    let mut note = |line: usize, consequence: String| {
        let file = file.display().to_string();
        conversion.notes.push(Note { file, line, directive: "user".into(), consequence });
    };
    let mut entries: BTreeMap<&str, Vec<(usize, &str)>> = BTreeMap::new();
    for (line, entry) in content_lines(&text) {
        let mut fields = entry.split(':').map(str::trim_ascii);
        match (fields.next(), fields.next()) {
            (Some(name), Some(hash)) => entries.entry(name).or_default().push((line, hash)),
            _ => note(line, "the line has no `:`, so it is skipped".into()),
        }
    }
    let mut users = BTreeMap::new();
    for (name, hashes) in entries {
        let (line, hash) = hashes[0];
        let reason = if !is_valid_name(name) {
            "the name is reserved or invalid"
        } else if hashes.iter().any(|(_, other)| *other != hash) {
            "it is listed with several passwords"
        } else if !HASH_PREFIXES.iter().any(|prefix| hash.starts_with(*prefix)) {
            "its password is not hashed by `mosquitto_passwd`"
        } else {
            users.insert(name.to_owned(), hash.to_owned());
            continue;
        };
        note(line, format!("`{name}` cannot sign in, because {reason}. `macula_ctl user add` adds a user"));
    }
    Ok(users)
}
