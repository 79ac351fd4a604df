//! Parser for `mosquitto.conf` and the files that it includes.

use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use macula::config::decoded;

use super::directive::{Directive, LineError, Source};
use super::directives::{self, Scope};
use super::path_lookup::{PathLookup, is_windows_path};
use super::plugins::StockPlugins;
use crate::cli::PathMapping;
use crate::error::CliError;

/// A mosquitto configuration, with each directive in the section that it applies to.
#[derive(Debug, Default)]
pub(super) struct MosquittoConfig {
    pub(super) global: Section,
    /// The listener of `port` and `bind_address`, and of options that precede a file's first `listener`.
    pub(super) default_listener: Section,
    /// One section per `listener` directive, which is its first entry.
    pub(super) listeners: Vec<Section>,
    /// One section per `connection` directive, which is its first entry.
    pub(super) bridges: Vec<Section>,
    /// The value of `per_listener_settings`.
    pub(super) is_per_listener: bool,
    plugins: StockPlugins,
}

impl MosquittoConfig {
    /// Reads the main configuration file and the files in its `include_dir` directories.
    pub(super) fn read(file: &Path, mappings: &[PathMapping]) -> Result<Self, CliError> {
        let mut config = Self::default();
        let paths = PathLookup { base: file.parent().unwrap_or(file).into(), mappings: mappings.into() };
        config.read_file(file, &paths, true)?;
        Ok(config)
    }

    fn read_file(&mut self, file: &Path, paths: &PathLookup, is_main: bool) -> Result<(), CliError> {
        // A listener or bridge does not extend into an included file, and continues after it.
        let mut listener = None;
        let mut bridge = None;
        for directive in self.plugins.resolve(read_directives(file, paths)?)? {
            let scope = directives::scope(&directive.name);
            match &*directive.name {
                "include_dir" if is_main => {
                    for included in included_files(&directive)? {
                        self.read_file(&included, paths, false)?;
                    }
                }
                "per_listener_settings" => {
                    self.is_per_listener = directive.flag()?;
                    if self.is_per_listener && self.global.has(directives::is_security) {
                        return Err(directive.invalid("must precede all security settings").into());
                    }
                }
                "listener" => {
                    listener = Some(self.listeners.len());
                    self.listeners.push(Section(vec![directive]));
                }
                "connection" => {
                    bridge = Some(self.bridges.len());
                    self.bridges.push(Section(vec![directive]));
                }
                "port" | "bind_address" => self.default_listener.0.push(directive),
                _ if scope == Some(Scope::Bridge) => match bridge {
                    Some(at) => self.bridges[at].0.push(directive),
                    None => return Err(directive.invalid("must follow a `connection` line").into()),
                },
                _ if scope == Some(Scope::Listener)
                    || (scope == Some(Scope::Security) && self.is_per_listener) =>
                {
                    match listener {
                        Some(at) => self.listeners[at].0.push(directive),
                        None => self.default_listener.0.push(directive),
                    }
                }
                _ => self.global.0.push(directive),
            }
        }
        Ok(())
    }
}

/// Lists the `*.conf` files of an `include_dir` in mosquitto's order: `A.conf`, `a.conf`, `B.conf`.
fn included_files(directive: &Directive) -> Result<Vec<PathBuf>, CliError> {
    let mut files = list(&directive.path()?)?;
    // Mosquitto for Windows ignores the case of the extension.
    let ignores_case = cfg!(windows) || is_windows_path(&directive.value);
    files.retain(|file| {
        file.extension().is_some_and(|it| it == "conf" || ignores_case && it.eq_ignore_ascii_case("conf"))
    });
    macula_proto::sort::by_key(&mut files, |file| {
        let bytes = file.as_os_str().as_encoded_bytes().iter();
        bytes.map(|byte| (byte.to_ascii_uppercase(), *byte)).collect::<Vec<_>>()
    });
    Ok(files)
}

/// Returns the paths of a directory's entries.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let entries = fs::read_dir(directory).map_err(unreadable(directory))?;
    entries.map(|entry| entry.map(|entry| entry.path()).map_err(unreadable(directory))).collect()
}

/// Reads a text file. Invalid UTF-8 is replaced, because mosquitto tolerates it in comments.
pub(super) fn read_text(file: &Path) -> Result<String, CliError> {
    let bytes = crate::input::read_file(file).map_err(unreadable(file))?;
    Ok(decoded(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)).into_owned())
}

fn unreadable(path: &Path) -> impl FnOnce(std::io::Error) -> CliError {
    move |cause| {
        let hint =
            "check the path, or run the import as a user that can read it, with sudo or as administrator";
        CliError::usage(format!("cannot read {}: {cause}", path.display()), hint)
    }
}

/// Reads the `NAME VALUE` lines of a configuration or ACL file.
pub(super) fn read_directives(file: &Path, paths: &PathLookup) -> Result<Vec<Directive>, CliError> {
    let source = Rc::new(Source { file: file.into(), paths: paths.clone() });
    let text = read_text(file)?;
    let directives = content_lines(file, &text)?.into_iter().map(|(line, text)| {
        let (name, value) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        Directive {
            source: source.clone(),
            line,
            name: name.into(),
            value: value.trim_ascii().into(),
            plugin: None,
        }
    });
    Ok(directives.collect())
}

/// Returns the trimmed lines of `file` that are neither empty nor comments, with their numbers.
///
/// Fails on a CR within a line. Mosquitto does not end a line there, so reading the text after it as another line
/// could grant more than the broker did.
pub(super) fn content_lines<'a>(file: &Path, text: &'a str) -> Result<Vec<(usize, &'a str)>, CliError> {
    let mut lines = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start_matches('\u{feff}').trim_ascii();
        if line.contains('\r') {
            let message = format!(
                "{}:{number}: a carriage return (CR) without a line feed does not end a line in mosquitto",
                file.display()
            );
            return Err(CliError::usage(message, "save the file with LF or CRLF line ends and import again"));
        }
        if !line.is_empty() && !line.starts_with('#') {
            lines.push((number, line));
        }
    }
    Ok(lines)
}

/// The directives of one scope. Conversion removes them, so that the remaining ones can be reported.
#[derive(Debug, Default)]
pub(super) struct Section(pub(super) Vec<Directive>);

impl Section {
    /// Returns whether the name of any directive satisfies `is_wanted`.
    pub(super) fn has(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.0.iter().any(|directive| is_wanted(&directive.name))
    }

    /// Removes and returns the directives with one of these names.
    pub(super) fn take_all(&mut self, names: &[&str]) -> Vec<Directive> {
        self.0.extract_if(.., |directive| names.contains(&directive.name.as_str())).collect()
    }

    /// Removes and returns the directives that apply one of mosquitto's own plugins.
    pub(super) fn take_stock_plugins(&mut self) -> Vec<Directive> {
        self.0.extract_if(.., |directive| directive.plugin.is_some()).collect()
    }

    /// Removes the directives with this name, and returns the last one, which overrides the others.
    pub(super) fn take(&mut self, name: &str) -> Option<Directive> {
        self.take_all(&[name]).pop()
    }

    /// Like [`take`](Self::take), for a boolean.
    pub(super) fn take_flag(&mut self, name: &str) -> Result<Option<bool>, LineError> {
        self.take(name).as_ref().map(Directive::flag).transpose()
    }

    /// Like [`take`](Self::take), for the path of an existing file or directory.
    pub(super) fn take_path(&mut self, name: &str) -> Result<Option<PathBuf>, LineError> {
        self.take(name).as_ref().map(Directive::path).transpose()
    }
}

impl From<LineError> for CliError {
    fn from(error: LineError) -> Self {
        let LineError { directive, problem, hint } = error;
        let message =
            format!("{}:{}: `{}` {problem}", directive.file().display(), directive.line, directive.name);
        Self::usage(message, hint)
    }
}
