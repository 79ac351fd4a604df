//! Parser for `mosquitto.conf` and the files that it includes.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use macula::config::decoded;

use super::directives::{self, Scope};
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
}

impl MosquittoConfig {
    /// Reads the main configuration file and the files in its `include_dir` directories.
    pub(super) fn read(file: &Path) -> Result<Self, CliError> {
        let mut config = Self::default();
        config.read_file(file, file.parent().unwrap_or(file), true)?;
        Ok(config)
    }

    fn read_file(&mut self, file: &Path, base: &Path, is_main: bool) -> Result<(), CliError> {
        // A listener or bridge does not extend into an included file, and continues after it.
        let mut listener = None;
        let mut bridge = None;
        for directive in read_directives(file, base)? {
            let scope = directives::scope(&directive.name);
            match &*directive.name {
                "include_dir" if is_main => {
                    for included in included_files(&directive)? {
                        self.read_file(&included, base, false)?;
                    }
                }
                "per_listener_settings" => {
                    self.is_per_listener = directive.flag()?;
                    if self.is_per_listener && self.global.has(directives::is_security) {
                        return Err(directive.invalid("must precede all security settings"));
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
                    None => return Err(directive.invalid("must follow a `connection` line")),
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
    files.retain(|file| file.extension().is_some_and(|extension| extension == "conf"));
    files.sort_by_cached_key(|file| {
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
    let bytes = fs::read(file).map_err(unreadable(file))?;
    Ok(decoded(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)).into_owned())
}

fn unreadable(path: &Path) -> impl FnOnce(std::io::Error) -> CliError {
    move |cause| {
        let hint = "check the path, or run the import as a user that can read it, for example with sudo";
        CliError::usage(format!("cannot read {}: {cause}", path.display()), hint)
    }
}

/// Reads the `NAME VALUE` lines of a configuration or ACL file. `base` is the main file's directory.
pub(super) fn read_directives(file: &Path, base: &Path) -> Result<Vec<Directive>, CliError> {
    let source = Rc::new(Source { file: file.into(), base: base.into() });
    let text = read_text(file)?;
    let directives = content_lines(file, &text)?.into_iter().map(|(line, text)| {
        let (name, value) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        Directive { source: source.clone(), line, name: name.into(), value: value.trim_ascii().into() }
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

    /// Removes the directives with this name, and returns the last one, which overrides the others.
    pub(super) fn take(&mut self, name: &str) -> Option<Directive> {
        self.take_all(&[name]).pop()
    }

    /// Like [`take`](Self::take), for a boolean.
    pub(super) fn take_flag(&mut self, name: &str) -> Result<Option<bool>, CliError> {
        self.take(name).as_ref().map(Directive::flag).transpose()
    }

    /// Like [`take`](Self::take), for the path of an existing file or directory.
    pub(super) fn take_path(&mut self, name: &str) -> Result<Option<PathBuf>, CliError> {
        self.take(name).as_ref().map(Directive::path).transpose()
    }
}

/// One line of a configuration or ACL file.
#[derive(Clone, Debug)]
pub(super) struct Directive {
    source: Rc<Source>,
    pub(super) line: usize,
    pub(super) name: String,
    /// The rest of the line, which may contain spaces and `#`.
    pub(super) value: String,
}

#[derive(Debug)]
struct Source {
    file: PathBuf,
    /// The directory of the main configuration file.
    base: PathBuf,
}

impl Directive {
    pub(super) fn file(&self) -> &Path {
        &self.source.file
    }

    /// Returns the words of the value, up to a comment.
    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        self.value.split_ascii_whitespace().take_while(|word| !word.starts_with('#'))
    }

    /// Returns the first word of the value, or an empty string.
    pub(super) fn word(&self) -> &str {
        self.words().next().unwrap_or_default()
    }

    pub(super) fn flag(&self) -> Result<bool, CliError> {
        match self.word() {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(self.invalid("must be `true` or `false`")),
        }
    }

    /// Parses a limit. Returns `None` for zero and negative numbers, which mean that there is none.
    pub(super) fn limit(&self) -> Result<Option<u64>, CliError> {
        let number: i64 = self.word().parse().map_err(|_| self.invalid("must be a whole number"))?;
        Ok(u64::try_from(number).ok().filter(|number| *number > 0))
    }

    /// Finds the file or directory that the value names, and returns its absolute path.
    ///
    /// A relative path may also start at the main file's directory. Paths in the Docker image's `/mosquitto`
    /// are also looked up around that directory, which is mounted at `/mosquitto/config`.
    pub(super) fn path(&self) -> Result<PathBuf, CliError> {
        if self.value.is_empty() {
            return Err(self.invalid("needs a path"));
        }
        let written = Path::new(&self.value);
        let base = &self.source.base;
        let on_host = match (written.strip_prefix("/mosquitto/config"), written.strip_prefix("/mosquitto")) {
            (Ok(rest), _) => base.join(rest),
            (_, Ok(rest)) => base.parent().unwrap_or(base).join(rest),
            _ => base.join(written),
        };
        // Symbolic links stay unresolved, because certbot renews a certificate by changing them.
        let found = if written.exists() { written } else { on_host.as_path() };
        fs::metadata(found).and_then(|_| std::path::absolute(found)).map_err(|cause| {
            let hint =
                "correct the path, or run the import as a user that can read it, for example with sudo";
            CliError::usage(self.located(format!("names {}: {cause}", self.value)), hint)
        })
    }

    /// Returns the error for a line that mosquitto would reject too.
    pub(super) fn invalid(&self, rule: impl Display) -> CliError {
        CliError::usage(self.located(rule), "correct that line and import again")
    }

    fn located(&self, message: impl Display) -> String {
        format!("{}:{}: `{}` {message}", self.file().display(), self.line, self.name)
    }
}
