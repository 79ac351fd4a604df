//! Reads and adapts the files of the gateway and the admin API during a restore.
//!
//! Files that are missing or damaged are skipped, because their owners report them when the node starts.

use std::path::{MAIN_SEPARATOR, Path};
use std::{fs, io};

use macula_config::decoded;
use macula_files::replace_own;
use serde_json::Value;

/// Returns the names in the users file of a data directory.
pub(crate) fn users(directory: &Path) -> Vec<String> {
    let text = read(&directory.join("users"));
    let entries = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    entries.filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect()
}

/// Returns the names of the access tokens in a data directory.
pub(crate) fn tokens(directory: &Path) -> Vec<String> {
    let tokens: Value = serde_json::from_str(&read(&directory.join("tokens.json"))).unwrap_or_default();
    let tokens = tokens.as_array().into_iter().flatten();
    tokens.filter_map(|token| Some(token["name"].as_str()?.to_owned())).collect()
}

pub(crate) fn has_fleet_file(directory: &Path) -> bool {
    directory.join("fleet.json").exists()
}

/// Makes the paths of links files into the `former` data directory relative, so that they refer to the new one.
pub(crate) fn move_link_paths(directory: &Path, former: &Path) -> io::Result<()> {
    let files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    // `gateway.links_file` may give it any name.
    let mut files = files.filter(|file| file.extension().is_some_and(|it| it == "toml"));
    files.try_for_each(|file| move_paths(&file, former))
}

fn move_paths(file: &Path, former: &Path) -> io::Result<()> {
    let text = read(file);
    let prefix = format!("{}{MAIN_SEPARATOR}", former.display());
    let basic = format!("\"{}", prefix.replace('\\', r"\\"));
    let literal = format!("'{prefix}");
    let move_path = |line: &str| match line.contains("_file") {
        true => line.replace(&basic, "\"./").replace(&literal, "'./"),
        false => line.to_owned(),
    };
    let moved: String = text.split_inclusive('\n').map(move_path).collect();
    if moved == text { Ok(()) } else { replace_own(file, moved.as_bytes()) }
}

fn read(file: &Path) -> String {
    decoded(&fs::read(file).unwrap_or_default()).unwrap_or_default().into_owned()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_paths_into_the_former_directory_move() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("links.toml");
        let rest = "key_file = '/data2/key'\r\nsend = ['/data/#']\r\n";
        fs::write(&file, format!("\u{feff}[a]\r\npassword_file = \"/data/pw\"\r\n{rest}")).unwrap();
        move_link_paths(directory.path(), Path::new("/data")).unwrap();
        assert_eq!(read(&file), format!("[a]\r\npassword_file = \"./pw\"\r\n{rest}"));
    }
}
