use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _};

use super::*;
use crate::cli::Cli;

#[test]
fn every_command_is_in_exactly_one_group() {
    let command = Cli::command();
    let mut defined: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
    let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    defined.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, defined);
}

#[test]
fn overview_fits_on_one_screen_and_names_existing_commands() {
    let mut definition = Cli::definition();
    let help = definition.render_long_help().to_string();
    assert!(help.lines().count() < 24 && help.lines().all(|line| line.len() < 80), "{help}");
    assert!(help.contains("state, lock, election, log\n"), "{help}");
    for (commands, _) in OVERVIEW.iter().flat_map(|(_, jobs)| *jobs) {
        for name in commands.trim_end_matches(" [SITE]").split(", ") {
            assert!(definition.find_subcommand(name).is_some() && help.contains(name), "{name}");
        }
    }
}

#[test]
fn full_list_has_all_commands_options_and_topics() {
    let help = command_list(&Cli::definition());
    let first_words: Vec<_> = help.lines().filter_map(|line| line.split_whitespace().next()).collect();
    let commands = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
    for name in commands.chain(TOPICS.iter().map(|topic| topic.name)) {
        assert!(first_words.contains(&name), "`{name}` is missing:\n{help}");
    }
    assert!(help.contains("Sites:\n  sites               List every"), "{help}");
    assert!(help.contains("--output") && !help.contains("SIGHUP"), "{help}");
}

#[test]
fn topics_are_found_and_do_not_clash_with_commands() {
    for topic in &TOPICS {
        let arguments = ["macula_ctl", "help", topic.name].map(String::from);
        let error = Cli::definition().try_get_matches_from(&arguments).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSubcommand, "{}", topic.name);
        assert_eq!(Topic::requested_in(&arguments).unwrap().text, topic.text);
    }
    assert!(Topic::requested_in(&["macula_ctl", "signals"].map(String::from)).is_none());
}

#[test]
fn unknown_help_topic_lists_the_topics() {
    for (line, is_listed) in [("help exit-code", true), ("help signal", true), ("signal", false)] {
        let arguments: Vec<_> = ["macula_ctl"].into_iter().chain(line.split(' ')).map(String::from).collect();
        let mut error = Cli::definition().try_get_matches_from(&arguments).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSubcommand, "{line}");
        suggest_topics(&mut error, &arguments);
        assert_eq!(error.to_string().contains("exit-codes, signals"), is_listed, "{error}");
    }
}

#[test]
fn at_option_parses_everywhere_but_is_shown_only_where_supported() {
    for line in ["--at h:1 members", "members --at h:1", "status --at h:1", "log list --at h:1"] {
        let words = ["macula_ctl"].into_iter().chain(line.split(' '));
        let matches = Cli::definition().try_get_matches_from(words).unwrap();
        assert_eq!(Cli::from_arg_matches(&matches).unwrap().global.at.as_deref(), Some("h:1"), "{line}");
    }
    for (name, is_offered) in [("members", true), ("providers", true), ("status", false), ("log", false)] {
        let mut definition = Cli::definition();
        definition.build();
        let help = definition.find_subcommand_mut(name).unwrap().render_help().to_string();
        assert_eq!(help.contains("--at"), is_offered, "{name}");
    }
}
