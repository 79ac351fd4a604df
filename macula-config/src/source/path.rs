//! Resolution of configured paths: home directory expansion, and paths relative to the configuration file.

use std::path::{Path, PathBuf, is_separator};

use crate::data_dir::BaseDirs;
use crate::error::Origin;

/// A resolved path, with a warning if it was ambiguous.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ResolvedPath {
    pub(crate) path: PathBuf,
    pub(crate) warning: Option<String>,
}

/// Expands a leading `~`, `$HOME` or `${HOME}`. A path that exists as written is returned unchanged.
///
/// ```
/// use macula_config::expanded;
///
/// assert_eq!(expanded("/srv/macula")?.to_str(), Some("/srv/macula"));
/// assert!(expanded("~alice/macula").is_err());
/// # Ok::<(), String>(())
/// ```
///
/// # Errors
/// Returns a message if the path uses `~name` or another variable, or if the home directory is unknown.
pub fn expanded(written: &str) -> Result<PathBuf, String> {
    let written = trimmed(written);
    if Path::new(written).exists() {
        return Ok(written.into());
    }
    expand_home(written, BaseDirs::from_environment().home.as_deref())
}

/// Resolves a path value. A relative path from a configuration file is taken from the current directory if it
/// exists there, and otherwise from the file's directory.
pub(crate) fn resolve(written: &str, origin: &Origin) -> Result<ResolvedPath, String> {
    let path = expanded(written)?;
    let directory = match origin {
        Origin::File { path: file, .. } if path.is_relative() => file.parent(),
        _ => None,
    };
    let beside = directory.map_or_else(|| path.clone(), |directory| directory.join(&path));
    if !path.exists() {
        return Ok(ResolvedPath { path: beside, warning: None });
    }
    let is_another = beside.exists() && beside.canonicalize().ok() != path.canonicalize().ok();
    let warning = is_another.then(|| {
        let path = path.display();
        let beside = beside.display();
        format!(
            "`{path}` is taken from the current directory, not {beside}: use an absolute path to choose one"
        )
    });
    Ok(ResolvedPath { path, warning })
}

/// Trims surrounding whitespace, unless a file with the untrimmed name exists.
fn trimmed(written: &str) -> &str {
    if Path::new(written).exists() { written } else { written.trim() }
}

fn expand_home(written: &str, home: Option<&Path>) -> Result<PathBuf, String> {
    let tail = ["~", "$HOME", "${HOME}"].iter().find_map(|word| written.strip_prefix(word));
    match tail.filter(|rest| rest.is_empty() || rest.starts_with(is_separator)) {
        Some(rest) => {
            let home = home.ok_or("$HOME is not an absolute path: write the full path")?;
            Ok(home
                .components()
                .chain(Path::new(rest.trim_start_matches(is_separator)).components())
                .collect())
        }
        // Reject syntax that shells, systemd or Windows would expand, such as `%h` or `%USERPROFILE%`.
        None if written.starts_with(['~', '$', '%']) || written.contains("/$") || written.contains("${") => {
            Err(format!(
                "cannot expand `{written}`, because only a leading `~/` or `$HOME/` is supported: write the full path"
            ))
        }
        None => Ok(written.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_leading_home_is_expanded() {
        let expand_home = |written| expand_home(written, Some(Path::new("/ada")));
        for (written, path) in [
            ("~", "/ada"),
            ("~/data", "/ada/data"),
            ("$HOME/data", "/ada/data"),
            ("${HOME}//data", "/ada/data"),
            ("a~/b", "a~/b"),
            ("/srv", "/srv"),
        ] {
            assert_eq!(expand_home(written), Ok(path.into()), "{written}");
        }
        for written in [
            "~bob/data",
            "$XDG_STATE_HOME/data",
            "$HOMER",
            "%USERPROFILE%/data",
            "%h/data",
            "/srv/$USER/data",
            "/srv/macula-${HOST}",
        ] {
            assert!(expand_home(written).unwrap_err().contains(written), "{written}");
        }
        assert!(super::expand_home("~/data", None).is_err());
    }

    #[test]
    fn relative_path_in_file_prefers_current_directory() {
        let temp = tempfile::tempdir().unwrap();
        let file = Arc::new(temp.path().join("node.toml"));
        let origin = Origin::File { path: file, line: 1 };
        let resolve = |written| resolve(written, &origin).unwrap();
        let beside = |name: &str| ResolvedPath { path: temp.path().join(name), warning: None };
        assert_eq!(
            resolve("node.key"),
            beside("node.key"),
            "a missing file resolves next to the configuration"
        );
        fs::write(temp.path().join("node.key"), "").unwrap();
        assert_eq!(resolve(" node.key\r"), beside("node.key"));
        // Tests run in the package's directory.
        assert_eq!(resolve("Cargo.toml"), ResolvedPath { path: "Cargo.toml".into(), warning: None });
        fs::write(temp.path().join("Cargo.toml"), "").unwrap();
        let both = resolve("Cargo.toml");
        assert_eq!(both.path, Path::new("Cargo.toml"));
        assert!(both.warning.unwrap().contains("current directory"));
    }

    #[test]
    fn relative_path_from_other_sources_is_unchanged() {
        for origin in [Origin::Program, Origin::Env("MACULA_QUIC_KEY_FILE".into())] {
            let found = resolve("no/such.key", &origin).unwrap();
            assert_eq!(found.path, Path::new("no/such.key"));
        }
    }
}
