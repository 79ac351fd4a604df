//! Recognizes the configuration of Home Assistant's Mosquitto add-on.
//!
//! The add-on's plugin checks passwords against a generated file, and then against Home Assistant's accounts. It
//! treats every user as a superuser, so it restricts no topics.

use std::path::{Path, PathBuf};

use super::conf::Section;
use super::conversion::Conversion;

const PLUGIN: &str = "/usr/share/mosquitto/go-auth.so";

/// The prefix of the add-on's hashes. Their other fields are those of mosquitto's `$7$`.
const HASH_PREFIX: &str = "PBKDF2$sha512$";

/// Takes the add-on's plugin and returns its password file, if both exist.
pub(super) fn take_password_file(global: &mut Section, conversion: &mut Conversion) -> Option<PathBuf> {
    let find = |name: &str| global.0.iter().rfind(|directive| directive.name == name);
    let is_set = |name: &str, value: &str| find(name).is_some_and(|directive| directive.value == value);
    let is_add_on = global.0.iter().filter(|directive| directive.name == "auth_plugin").count() == 1
        && is_set("auth_plugin", PLUGIN)
        && is_set("auth_opt_backends", "files,http")
        && is_set("auth_opt_http_host", "127.0.0.1")
        && is_set("auth_opt_http_superuser_uri", "/superuser");
    // These options make the plugin enforce rules of its own.
    let has_rules = global.has(|name| name == "auth_opt_disable_superuser" || name.ends_with("_register"));
    if !is_add_on || has_rules {
        return None;
    }
    let setting = find("auth_opt_files_password_path")?;
    // The configuration has usually been copied out of the add-on's container.
    let copy = setting.file().with_file_name(Path::new(&setting.value).file_name()?);
    let Some(file) = Some(copy).filter(|copy| copy.is_file()).or_else(|| setting.path().ok()) else {
        conversion.note(
            setting,
            "the add-on's logins are in this file, which is missing. Copy it beside the configuration, and import \
             again",
        );
        return None;
    };
    let plugin = global.take("auth_plugin")?;
    let consequence = format!(
        "the add-on's own logins are converted, but not the accounts of Home Assistant. Add each account that a \
         device uses with `{}`",
        conversion.add_user_command()
    );
    conversion.note(&plugin, consequence);
    for unused in global.take_all(&["password_file", "allow_anonymous"]) {
        conversion.note(&unused, "only the add-on's logins are admitted");
    }
    global.0.retain(|directive| !directive.name.starts_with("auth_opt_"));
    Some(file)
}

/// Converts one of the add-on's hashes to the format of `mosquitto_passwd`.
pub(super) fn convert_hash(hash: &str) -> Option<String> {
    hash.strip_prefix(HASH_PREFIX).map(|fields| format!("$7${fields}"))
}
