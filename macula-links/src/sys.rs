//! The limits of file names, which differ between operating systems. A link's checkpoint is named after the link.

/// Returns the reason why `name` cannot have a file of its own beside those of the `others`.
pub(crate) fn name_conflict<'a>(name: &str, others: impl Iterator<Item = &'a str>) -> Option<String> {
    let on_windows = cfg!(windows).then(|| windows_conflict(name)).flatten();
    on_windows
        .or_else(|| cfg!(any(windows, target_os = "macos")).then(|| case_conflict(name, others)).flatten())
}

fn case_conflict<'a>(name: &str, mut others: impl Iterator<Item = &'a str>) -> Option<String> {
    let other = others.find(|other| *other != name && other.to_lowercase() == name.to_lowercase())?;
    Some(format!("this system cannot tell the name from `{other}`, which differs only in case"))
}

fn windows_conflict(name: &str) -> Option<String> {
    let stem = name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_port =
        |kind| stem.strip_prefix(kind).is_some_and(|number| matches!(number.as_bytes(), [b'0'..=b'9']));
    let is_device = ["con", "prn", "aux", "nul"].contains(&&*stem) || is_port("com") || is_port("lpt");
    let is_invalid =
        name.contains(['<', '>', ':', '"', '/', '\\', '|', '?', '*']) || name.ends_with(['.', ' ']);
    (is_device || is_invalid).then(|| "Windows does not allow this name for a file: choose another".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_cannot_have_their_own_file_are_found() {
        assert!(case_conflict("Garden", ["house", "garden"].into_iter()).is_some());
        assert!(case_conflict("Garden", ["house", "Garden"].into_iter()).is_none());
        for (name, conflicts) in
            [("garden", false), ("common", false), ("COM1", true), ("aux.2", true), ("a:b", true)]
        {
            assert_eq!(windows_conflict(name).is_some(), conflicts, "{name}");
        }
    }
}
