//! Checks that the command lines of earlier releases still parse.
//!
//! `tests/released/commands-COMMIT.txt` lists a release's commands, options and positional arguments:
//!
//! ```text
//! log retain                     a command
//! log retain --entries=VALUE     an option with a value; flags have no `=`
//! log retain -o=json             an accepted value
//! log retain 1                   a positional argument; `?` marks it optional, `...` repeatable
//! ```

use std::collections::BTreeSet;

use clap::{Arg, ArgAction, Command};

use super::Cli;

const RELEASES: [&str; 6] = [
    include_str!("../../tests/released/commands-fb0b506.txt"),
    include_str!("../../tests/released/commands-09837065.txt"),
    include_str!("../../tests/released/commands-5d18abd9.txt"),
    include_str!("../../tests/released/commands-b024921c.txt"),
    include_str!("../../tests/released/commands-91fb3ceb.txt"),
    include_str!("../../tests/released/commands-0ac59d83.txt"),
];

/// Collects every spelling of the arguments and subcommands that `command` accepts.
fn collect_syntax(path: &str, command: &Command, lines: &mut BTreeSet<String>) {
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
    for (at, positional) in command.get_positionals().enumerate() {
        let line = format!("{path} {}", at + 1);
        let several = positional.get_num_args().is_some_and(|count| count.max_values() > 1);
        lines.insert(line.clone());
        if !positional.is_required_set() {
            lines.insert(format!("{line}?"));
        }
        if several || matches!(positional.get_action(), ArgAction::Append) {
            lines.insert(format!("{line}..."));
        }
    }
    for sub in command.get_subcommands() {
        for name in std::iter::once(sub.get_name()).chain(sub.get_all_aliases()) {
            collect_syntax(format!("{path} {name}").trim(), sub, lines);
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
    collect_syntax("", &command, &mut lines);
    lines.iter().map(|line| line.trim_start().to_owned()).collect()
}

#[test]
fn released_syntax_is_still_accepted() {
    let present = present();
    let missing: Vec<_> =
        RELEASES.into_iter().flat_map(str::lines).filter(|line| !present.contains(*line)).collect();
    assert!(missing.is_empty(), "released syntax is no longer accepted:\n{}", missing.join("\n"));
}

#[test]
fn released_commands_have_no_new_required_arguments() {
    let mut command = Cli::definition();
    command.build();
    let mut required_args = Vec::new();
    required("", &command, &mut required_args);
    for release in RELEASES {
        let released: BTreeSet<_> = release.lines().collect();
        let is_new = |(path, what): &&(String, String)| {
            released.contains(path.as_str())
                && (!released.contains(what.as_str()) || released.contains(format!("{what}?").as_str()))
        };
        let new: Vec<_> = required_args.iter().filter(is_new).map(|(_, what)| what.as_str()).collect();
        assert!(new.is_empty(), "arguments became required since the release:\n{}", new.join("\n"));
    }
}

/// Collects the required arguments of `command` and its subcommands.
fn required(path: &str, command: &Command, required_args: &mut Vec<(String, String)>) {
    let positionals = command.get_positionals().enumerate();
    let positionals = positionals.filter(|(_, positional)| positional.is_required_set());
    required_args.extend(positionals.map(|(at, _)| (path.to_owned(), format!("{path} {}", at + 1))));
    let options = command.get_opts().filter(|option| option.is_required_set());
    let named = |option: &Arg| option.get_long().map(|name| format!("{path} --{name}=VALUE"));
    required_args.extend(options.filter_map(named).map(|what| (path.to_owned(), what)));
    for sub in command.get_subcommands() {
        required(format!("{path} {}", sub.get_name()).trim(), sub, required_args);
    }
}
