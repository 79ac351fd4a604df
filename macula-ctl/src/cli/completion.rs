//! Finds out whether the word under the cursor is the name of a site.

use clap::{ArgMatches, Command};

/// Stands for the unfinished name while the line is parsed.
const CURSOR: char = '\0';

/// A command line that ends in the name of a site.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnfinishedSite<'a> {
    /// The node that the line or the environment selects.
    pub(crate) node: Option<String>,
    /// The part of the last word that precedes the name, such as `--site=` or `pi@`.
    pub(crate) lead: &'a str,
    /// The part of the name that has been typed.
    pub(crate) start: &'a str,
}

impl<'a> UnfinishedSite<'a> {
    /// Examines a command line whose last word, which may be empty, ends at the cursor.
    pub(crate) fn in_line(definition: Command, line: &'a [String]) -> Option<Self> {
        let (last, earlier) = line.split_last()?;
        let (lead, start) = last.split_at(last.rfind(['=', '@', ',']).map_or(0, |at| at + 1));
        if start.starts_with('-') {
            return None;
        }
        let mut words = earlier.to_vec();
        words.push(format!("{lead}{CURSOR}"));
        let mut definition = definition.ignore_errors(true);
        let matches = definition.try_get_matches_from_mut(&words[..]).ok()?;
        let node = matches.get_one::<String>("node").filter(|node| !node.is_empty()).cloned();
        is_cursor_in_site(&definition, &matches).then_some(Self { node, lead, start })
    }
}

/// Returns whether the cursor is in an argument whose value the help calls `SITE`.
fn is_cursor_in_site(command: &Command, matches: &ArgMatches) -> bool {
    for argument in command.get_arguments() {
        if argument.get_value_names().is_some_and(|names| names.iter().any(|name| name.contains("SITE")))
            && let Some(mut values) = matches.get_raw(argument.get_id().as_str())
            && let Some(value) = if argument.is_positional() { values.next() } else { values.next_back() }
            && value.to_string_lossy().ends_with(CURSOR)
        {
            return true;
        }
    }
    let Some((name, matches)) = matches.subcommand() else { return false };
    command.find_subcommand(name).is_some_and(|command| is_cursor_in_site(command, matches))
}

#[cfg(test)]
#[path = "completion_test.rs"]
mod tests;
