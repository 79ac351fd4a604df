//! Recognizes the plugins that come with mosquitto 2.1, which replace `password_file` and `acl_file`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::directive::{Directive, LineError, StockPlugin};
use super::directives::{is_plugin, plugin_option};

/// The stock plugins that `plugin_load` has named so far.
#[derive(Debug, Default)]
pub(super) struct StockPlugins(BTreeMap<String, StockPlugin>);

impl StockPlugins {
    /// Marks the lines of one file that apply a stock plugin, and removes the lines that only configure one.
    pub(super) fn resolve(&mut self, mut lines: Vec<Directive>) -> Result<Vec<Directive>, LineError> {
        let mut resolved = Vec::new();
        while !lines.is_empty() {
            let mut line = lines.remove(0);
            match &*line.name {
                "plugin_use" => line.plugin = self.0.get(line.word()).cloned(),
                "plugin_load" => {
                    if let Some((name, library)) = line.value.split_once([' ', '\t'])
                        && let Some(plugin) = recognize(library, &mut lines)?
                    {
                        self.0.insert(name.to_owned(), plugin);
                        continue;
                    }
                }
                name if is_plugin(name) => line.plugin = recognize(&line.value, &mut lines)?,
                _ => {}
            }
            resolved.push(line);
        }
        Ok(resolved)
    }
}

/// Identifies a plugin by its library, and takes its file from the `following` lines.
fn recognize(library: &str, following: &mut Vec<Directive>) -> Result<Option<StockPlugin>, LineError> {
    Ok(match Path::new(library.trim_ascii()).file_stem().and_then(|stem| stem.to_str()) {
        Some("mosquitto_password_file") => {
            take_file("password_file", following)?.map(StockPlugin::PasswordFile)
        }
        Some("mosquitto_acl_file") => take_file("acl_file", following)?.map(StockPlugin::AclFile),
        Some("mosquitto_persist_sqlite") => Some(StockPlugin::Persistence),
        _ => None,
    })
}

/// Removes an option from the lines before the next plugin, and returns the file that it names.
fn take_file(option: &str, lines: &mut Vec<Directive>) -> Result<Option<PathBuf>, LineError> {
    let next = lines.iter().position(|line| is_plugin(&line.name) || line.name == "plugin_load");
    let own = ..next.unwrap_or(lines.len());
    let last = lines.extract_if(own, |line| plugin_option(&line.name) == Some(option)).last();
    last.as_ref().map(Directive::path).transpose()
}
