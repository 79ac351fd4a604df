//! Recognizes the configuration of Home Assistant's Mosquitto add-on.
//!
//! The add-on's plugin checks passwords against a generated file, and then against Home Assistant's accounts. It
//! treats every user as a superuser, so it restricts no topics.

use std::path::{Path, PathBuf};

use super::conf::Section;
use super::conversion::Conversion;
use super::directive::Directive;
use super::directives::{is_plugin, plugin_option};

const PLUGIN: &str = "/usr/share/mosquitto/go-auth.so";

/// The prefix of the add-on's hashes. Their other fields are those of mosquitto's `$7$`.
const HASH_PREFIX: &str = "PBKDF2$sha512$";

/// Takes the add-on's plugin and returns its password file, if both exist.
pub(super) fn take_password_file(global: &mut Section, conversion: &mut Conversion) -> Option<PathBuf> {
    let find = |option: &str| global.0.iter().rfind(|line| plugin_option(&line.name) == Some(option));
    let is_set = |option: &str, value: &str| find(option).is_some_and(|line| line.value == value);
    let plugins: Vec<&Directive> = global.0.iter().filter(|line| is_plugin(&line.name)).collect();
    let is_add_on = matches!(plugins[..], [plugin] if plugin.value == PLUGIN)
        && is_set("backends", "files,http")
        && is_set("http_host", "127.0.0.1")
        && is_set("http_superuser_uri", "/superuser");
    // These options make the plugin enforce rules of its own.
    let has_rules = find("disable_superuser").is_some() || global.has(|name| name.ends_with("_register"));
    if !is_add_on || has_rules {
        return None;
    }
    let setting = find("files_password_path")?;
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
    let plugin = global.take_all(&["auth_plugin", "plugin", "global_plugin"]).pop()?;
    let consequence = format!(
        "the add-on's own logins are converted, but not the accounts of Home Assistant. Add each account that a \
         device uses with `{}`",
        conversion.add_user_command()
    );
    conversion.note(&plugin, consequence);
    for unused in global.take_all(&["password_file", "allow_anonymous"]) {
        conversion.note(&unused, "only the add-on's logins are admitted");
    }
    if let Some(acl_file) = global.0.iter().rfind(|line| line.name == "acl_file") {
        conversion
            .note(acl_file, "its rules apply to all users, so `homeassistant` and `addons` need some too");
    }
    global.0.retain(|line| plugin_option(&line.name).is_none());
    Some(file)
}

/// Converts one of the add-on's hashes to the format of `mosquitto_passwd`.
pub(super) fn convert_hash(hash: &str) -> Option<String> {
    hash.strip_prefix(HASH_PREFIX).map(|fields| format!("$7${fields}"))
}
