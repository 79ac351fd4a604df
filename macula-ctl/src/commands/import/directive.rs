//! One line of a mosquitto configuration.

use std::fmt::Display;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::path_lookup::PathLookup;

/// One line of a configuration or ACL file.
#[derive(Clone, Debug)]
pub(super) struct Directive {
    pub(super) source: Rc<Source>,
    pub(super) line: usize,
    pub(super) name: String,
    /// The rest of the line, which may contain spaces and `#`.
    pub(super) value: String,
    /// The plugin that the line applies, if it is one of mosquitto's own.
    pub(super) plugin: Option<StockPlugin>,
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

    pub(super) fn flag(&self) -> Result<bool, LineError> {
        match self.word() {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(self.invalid("must be `true` or `false`")),
        }
    }

    /// Parses a limit. Returns `None` for zero and negative numbers, which mean that there is none.
    pub(super) fn limit(&self) -> Result<Option<u64>, LineError> {
        // Mosquitto 2.0 ignores the text after a number, as in `60s`.
        let digits = self.word().trim_end_matches(|c: char| !c.is_ascii_digit());
        let number: i64 = digits.parse().map_err(|_| self.invalid("must be a whole number"))?;
        Ok(u64::try_from(number).ok().filter(|number| *number > 0))
    }

    /// Finds the file or directory that the value names, and returns its absolute path.
    pub(super) fn path(&self) -> Result<PathBuf, LineError> {
        if self.value.is_empty() {
            return Err(self.invalid("needs a path"));
        }
        let found = self.source.paths.locate(Path::new(&self.value));
        // Symbolic links stay unresolved, because certbot renews a certificate by changing them.
        fs::metadata(&found).and_then(|_| std::path::absolute(&found)).map_err(|cause| LineError {
            hint: match cause.kind() {
                ErrorKind::NotFound => "correct the path, or give its location with `--map-path FROM=TO`",
                _ => "run the import as a user that can read it, with sudo or as administrator",
            },
            ..self.invalid(format!("names {}: {cause}", found.display()))
        })
    }

    /// Returns the error for a line that breaks `rule`.
    pub(super) fn invalid(&self, rule: impl Display) -> LineError {
        LineError {
            directive: Box::new(self.clone()),
            problem: rule.to_string(),
            hint: "correct that line and import again",
        }
    }
}

/// The reason why a line cannot be converted. It becomes a note, unless all other lines depend on this one.
#[derive(Debug)]
pub(super) struct LineError {
    pub(super) directive: Box<Directive>,
    /// The end of a sentence that starts with the directive's name.
    pub(super) problem: String,
    pub(super) hint: &'static str,
}

#[derive(Debug)]
pub(super) struct Source {
    pub(super) file: PathBuf,
    pub(super) paths: PathLookup,
}

/// A plugin whose effect on access is known.
#[derive(Clone, Debug)]
pub(super) enum StockPlugin {
    PasswordFile(PathBuf),
    AclFile(PathBuf),
    Persistence,
}
