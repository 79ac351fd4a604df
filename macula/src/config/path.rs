//! Which file a path means that people wrote: `~`, and paths beside the file that names them.

use std::path::{Path, PathBuf};

use super::error::Origin;
use crate::data_dir::Places;

/// Where a path leads, and what is odd about that.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) path: PathBuf,
    pub(super) warning: Option<String>,
}

/// Replaces `~`, `$HOME` and `${HOME}` at the beginning of a path, as shells do; one that is there as written stays.
///
/// ```
/// use macula::config::expanded;
///
/// assert_eq!(expanded("/srv/macula")?.to_str(), Some("/srv/macula"));
/// assert!(expanded("~nobody/macula").is_err());
/// # Ok::<(), String>(())
/// ```
///
/// # Errors
/// What cannot be replaced, as a sentence: `~name`, other variables, or a home that nobody knows.
pub fn expanded(written: &str) -> Result<PathBuf, String> {
    let written = trimmed(written);
    if Path::new(written).exists() {
        return Ok(written.into());
    }
    at_home(written, Places::from_environment().home.as_deref())
}

/// The file that a key's value means. A relative path in a file is one from the current directory where that finds something, and
/// otherwise beside the file.
pub(super) fn resolve(written: &str, origin: &Origin) -> Result<Found, String> {
    let path = expanded(written)?;
    let directory = match origin {
        Origin::File { path: file, .. } if path.is_relative() => file.parent(),
        _ => None,
    };
    let beside = directory.map_or_else(|| path.clone(), |directory| directory.join(&path));
    if !path.exists() {
        return Ok(Found { path: beside, warning: None });
    }
    let is_another = beside.exists() && beside.canonicalize().ok() != path.canonicalize().ok();
    let warning = is_another.then(|| {
        let path = path.display();
        let beside = beside.display();
        format!("`{path}` is taken from the current directory, not {beside}: write the whole path to choose")
    });
    Ok(Found { path, warning })
}

/// Blanks at the ends are meant only if such a file is there.
fn trimmed(written: &str) -> &str {
    if Path::new(written).exists() { written } else { written.trim() }
}

fn at_home(written: &str, home: Option<&Path>) -> Result<PathBuf, String> {
    let behind = ["~", "$HOME", "${HOME}"].iter().find_map(|word| written.strip_prefix(word));
    match behind.filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => {
            let home = home.ok_or("$HOME is no absolute path: write the whole path")?;
            Ok(home.components().chain(Path::new(rest.trim_start_matches('/')).components()).collect())
        }
        // Other shells, systemd and Windows replace more than that: `%h`, `%USERPROFILE%`.
        None if written.starts_with(['~', '$', '%']) || written.contains("/$") || written.contains("${") => {
            Err(format!(
                "of `{written}`, only `~/` and `$HOME/` at the beginning would be replaced: write the whole path"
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
    fn home_is_what_shells_replace() {
        let at_home = |written| at_home(written, Some(Path::new("/ada")));
        for (written, path) in [
            ("~", "/ada"),
            ("~/data", "/ada/data"),
            ("$HOME/data", "/ada/data"),
            ("${HOME}//data", "/ada/data"),
            ("a~/b", "a~/b"),
            ("/srv", "/srv"),
        ] {
            assert_eq!(at_home(written), Ok(path.into()), "{written}");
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
            assert!(at_home(written).unwrap_err().contains(written), "{written}");
        }
        assert!(super::at_home("~/data", None).is_err());
    }

    #[test]
    fn a_relative_path_is_beside_the_file_that_names_it_unless_it_is_here() {
        let place = tempfile::tempdir().unwrap();
        let file = Arc::new(place.path().join("node.toml"));
        let origin = Origin::File { path: file, line: 1 };
        let resolve = |written| resolve(written, &origin).unwrap();
        let beside = |name: &str| Found { path: place.path().join(name), warning: None };
        assert_eq!(resolve("node.key"), beside("node.key"), "to be made there");
        fs::write(place.path().join("node.key"), "").unwrap();
        assert_eq!(resolve(" node.key\r"), beside("node.key"));
        // Tests run in the package's directory.
        assert_eq!(resolve("Cargo.toml"), Found { path: "Cargo.toml".into(), warning: None });
        fs::write(place.path().join("Cargo.toml"), "").unwrap();
        let both = resolve("Cargo.toml");
        assert_eq!(both.path, Path::new("Cargo.toml"));
        assert!(both.warning.unwrap().contains("current directory"));
    }

    #[test]
    fn a_relative_path_of_anybody_else_is_one_from_here() {
        for origin in [Origin::Program, Origin::Env("MACULA_QUIC_KEY_FILE".into())] {
            let found = resolve("no/such.key", &origin).unwrap();
            assert_eq!(found.path, Path::new("no/such.key"));
        }
    }
}
