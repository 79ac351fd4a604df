//! Converts a password file to a users file.

use std::collections::BTreeMap;

use super::access::Passwords;
use super::add_on;
use super::conf::{content_lines, read_text};
use super::conversion::{Conversion, Note, USERS_FILE};
use crate::error::CliError;

/// The gateway's name for clients without a user name.
pub(super) const ANONYMOUS: &str = "anonymous";

/// Prefixes of the hashes that `mosquitto_passwd` writes.
const HASH_PREFIXES: [&str; 3] = ["$6$", "$7$", "$argon2id$"];

/// Generates the users file, and returns the names in it.
pub(super) fn convert(
    passwords: Option<&Passwords>,
    conversion: &mut Conversion,
) -> Result<Vec<String>, CliError> {
    // Without a users file, the gateway ignores the credentials of anonymous clients, as mosquitto does.
    let Some(passwords) = passwords else { return Ok(Vec::new()) };
    let users = read(passwords, conversion)?;
    let lines: Vec<String> = users.iter().map(|(name, hash)| format!("{name}:{hash}\n")).collect();
    let path = conversion.add_file(USERS_FILE, lines.concat(), true);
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
fn read(passwords: &Passwords, conversion: &mut Conversion) -> Result<BTreeMap<String, String>, CliError> {
    let Some(file) = passwords.file() else { return Ok(BTreeMap::new()) };
    let text = read_text(file)?;
    let add_user = conversion.add_user_command();
    let convert_hash = |hash: &str| match passwords {
        Passwords::AddOn(_) => add_on::convert_hash(hash),
        _ => HASH_PREFIXES.iter().any(|prefix| hash.starts_with(*prefix)).then(|| hash.to_owned()),
    };
    let mut note = |line: usize, consequence: String| {
        let file = file.display().to_string();
        conversion.notes.push(Note { file, line, directive: "user".into(), consequence });
    };
    let mut entries: BTreeMap<&str, Vec<(usize, &str)>> = BTreeMap::new();
    for (line, entry) in content_lines(file, &text)? {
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
        } else if let Some(hash) = convert_hash(hash) {
            users.insert(name.to_owned(), hash);
            continue;
        } else {
            "its password is not hashed in a known format"
        };
        note(line, format!("`{name}` cannot sign in, because {reason}. `{add_user}` adds a user"));
    }
    Ok(users)
}
