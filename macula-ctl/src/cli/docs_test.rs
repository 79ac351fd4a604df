//! Checks README.md and the pages in `docs/` against the command-line definition.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};

use super::Cli;
use super::help::{EXIT_CODES, Topic, is_list_requested};

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Returns the inline code spans of a Markdown text.
fn code(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

#[test]
fn inline_commands_in_docs_parse() {
    let folders = ["docs/start", "docs/concepts", "docs/how-to", "docs/reference", "docs/internals"]
        .map(|folder| fs::read_dir(root().join(folder)).unwrap());
    let docs = folders.into_iter().flatten().map(|file| file.unwrap().path());
    let pages = docs.chain([root().join("README.md")]).filter(|page| page.extension() == Some("md".as_ref()));
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        let commands = text.lines().flat_map(code).filter(|code| code.starts_with("macula_ctl "));
        for command in commands {
            // Stop at shell redirections and pipes.
            let words = command.split_whitespace().take_while(|word| !matches!(*word, ">" | "<" | "|"));
            let words: Vec<String> = words.map(str::to_owned).collect();
            if Topic::requested_in(&words).is_some() || is_list_requested(&words) {
                continue;
            }
            let Err(error) = Cli::try_parse_from(words) else { continue };
            let is_part = matches!(
                error.kind(),
                ErrorKind::DisplayHelp
                    | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                    | ErrorKind::MissingRequiredArgument
                    | ErrorKind::MissingSubcommand
            );
            assert!(is_part, "{}: `{command}`: {error}", page.display());
        }
    }
}

#[test]
fn the_page_lists_all_commands_and_exit_codes() {
    let page = fs::read_to_string(root().join("docs/reference/commands.md")).unwrap();
    let rows: Vec<Vec<&str>> = page.lines().filter(|line| line.starts_with("| `")).map(code).collect();
    for command in Cli::command().get_subcommands() {
        let name = command.get_name();
        let parts: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
        if parts.is_empty() {
            assert!(
                rows.iter().any(|row| row.contains(&name)),
                "no row of docs/reference/commands.md has `{name}`"
            );
        }
        for part in parts {
            let whole = format!("{name} {part}");
            // A row may abbreviate subcommands: `log list`, `append`, `read`.
            let is_listed = |row: &Vec<&str>| row[0].starts_with(&format!("{name} ")) && row.contains(&part);
            let is_there = rows.iter().any(|row| row.contains(&whole.as_str()) || is_listed(row));
            assert!(is_there, "no row of docs/reference/commands.md has `{whole}`");
        }
    }
    let codes = EXIT_CODES.lines().skip(1).take_while(|line| !line.is_empty());
    for code in codes.filter_map(|line| line.split_whitespace().next()?.parse::<u8>().ok()) {
        assert!(
            page.contains(&format!("\n| {code} | ")),
            "docs/reference/commands.md lacks exit code {code}"
        );
    }
}

/// Collects the names of all events emitted by the source files under `directory`.
fn reported(directory: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            reported(&entry, names);
            continue;
        }
        let text = fs::read_to_string(&entry).unwrap_or_default();
        let text = text.split("#[cfg(test)]").next().unwrap_or_default();
        let reports = text.split("report!(").skip(1).chain(text.split("LayerEvent::new(").skip(1));
        let first_text = |report: &str| report.split('"').nth(1).map(str::to_owned);
        let is_name = |name: &String| name.chars().all(|c| c == '_' || c.is_ascii_lowercase());
        names.extend(reports.filter_map(first_text).filter(is_name));
    }
}

#[test]
fn the_page_on_monitoring_lists_all_events() {
    let page = fs::read_to_string(root().join("docs/reference/monitoring.md")).unwrap();
    let section = page.split("\n## Events\n").nth(1).unwrap().split("\n## ").next().unwrap();
    let listed: BTreeSet<_> = code(section).into_iter().filter(|name| name.contains('_')).collect();
    let mut names = BTreeSet::new();
    let layers = "transport dht pubsub rpc consensus state storage gateway-core gateway links plugin";
    for layer in layers.split(' ') {
        reported(&root().join(format!("macula-{layer}/src")), &mut names);
    }
    reported(&root().join("macula/src"), &mut names);
    let missing: Vec<_> = names.iter().filter(|name| !listed.contains(name.as_str())).collect();
    assert!(names.len() > 40 && missing.is_empty(), "docs/reference/monitoring.md lacks {missing:?}");
}
