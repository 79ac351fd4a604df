//! What a released command line may say is still understood.
//!
//! `tests/released/commands-COMMIT.txt` lists all commands of a release, with their options and positional arguments:
//!
//! ```text
//! log retain                     a command
//! log retain --entries=VALUE     an option that takes a value; without `=`, none
//! log retain -o=json             a value that it takes
//! log retain 1                   a place; with `?`, it may stay empty; with `...`, it takes several values
//! ```

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command};

use super::Cli;

const RELEASES: [&str; 2] = [
    include_str!("../../tests/released/commands-fb0b506.txt"),
    include_str!("../../tests/released/commands-09837065.txt"),
];

/// All that a command understands, in every spelling.
fn understood(path: &str, command: &Command, lines: &mut BTreeSet<String>) {
    lines.insert(path.to_owned());
    for option in command.get_arguments().filter(|arg| !arg.is_positional()) {
        for name in spellings(option) {
            let line = format!("{path} {name}");
            if !takes_value(option) {
                lines.insert(line);
                continue;
            }
            lines.insert(format!("{line}=VALUE"));
            for value in option.get_possible_values() {
                lines.extend(value.get_name_and_aliases().map(|value| format!("{line}={value}")));
            }
        }
    }
    for (at, place) in command.get_positionals().enumerate() {
        let line = format!("{path} {}", at + 1);
        let several = place.get_num_args().is_some_and(|count| count.max_values() > 1);
        lines.insert(line.clone());
        if !place.is_required_set() {
            lines.insert(format!("{line}?"));
        }
        if several || matches!(place.get_action(), ArgAction::Append) {
            lines.insert(format!("{line}..."));
        }
    }
    for sub in command.get_subcommands() {
        for name in std::iter::once(sub.get_name()).chain(sub.get_all_aliases()) {
            understood(format!("{path} {name}").trim(), sub, lines);
        }
    }
}

fn spellings(option: &Arg) -> Vec<String> {
    let long = option.get_long_and_visible_aliases().into_iter().flatten();
    let hidden = option.get_aliases().into_iter().flatten();
    let short = option.get_short_and_visible_aliases().into_iter().flatten();
    let long = long.chain(hidden).map(|name| format!("--{name}"));
    long.chain(short.map(|name| format!("-{name}"))).collect()
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values()
}

fn present() -> BTreeSet<String> {
    let mut command = Cli::definition();
    command.build();
    let mut lines = BTreeSet::new();
    understood("", &command, &mut lines);
    lines.iter().map(|line| line.trim_start().to_owned()).collect()
}

#[test]
fn every_released_command_option_and_place_is_understood() {
    let present = present();
    let missing: Vec<_> =
        RELEASES.into_iter().flat_map(str::lines).filter(|line| !present.contains(*line)).collect();
    assert!(missing.is_empty(), "scripts that say this would fail:\n{}", missing.join("\n"));
}

#[test]
fn a_released_command_asks_for_nothing_more_than_it_did() {
    let mut command = Cli::definition();
    command.build();
    let mut asked = Vec::new();
    required("", &command, &mut asked);
    for release in RELEASES {
        let released: BTreeSet<_> = release.lines().collect();
        let is_new = |(path, what): &&(String, String)| {
            released.contains(path.as_str())
                && (!released.contains(what.as_str()) || released.contains(format!("{what}?").as_str()))
        };
        let new: Vec<_> = asked.iter().filter(is_new).map(|(_, what)| what.as_str()).collect();
        assert!(new.is_empty(), "scripts that leave this out would fail:\n{}", new.join("\n"));
    }
}

/// What each command cannot do without.
fn required(path: &str, command: &Command, asked: &mut Vec<(String, String)>) {
    let places = command.get_positionals().enumerate();
    let places = places.filter(|(_, place)| place.is_required_set());
    asked.extend(places.map(|(at, _)| (path.to_owned(), format!("{path} {}", at + 1))));
    let options = command.get_opts().filter(|option| option.is_required_set());
    let named = |option: &Arg| option.get_long().map(|name| format!("{path} --{name}=VALUE"));
    asked.extend(options.filter_map(named).map(|what| (path.to_owned(), what)));
    for sub in command.get_subcommands() {
        required(format!("{path} {}", sub.get_name()).trim(), sub, asked);
    }
}
