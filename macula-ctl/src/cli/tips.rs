//! Points from the command lines that new users try to the ones that exist.

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

const ADD_SITE: &str = "`macula_ctl fleet image` prints the configuration for new boards, and `macula_ctl invite \
                        --scope NAME` admits a single site";

/// Commands that take no argument, and that operators run on one site.
const SITE_COMMANDS: [&str; 11] = [
    "health",
    "logs",
    "events",
    "top",
    "clients",
    "restart",
    "metrics",
    "outbox",
    "peers",
    "links",
    "subscriptions",
];

/// Adds a tip to the error for an unexpected word, and returns the tip.
pub(super) fn add(error: &mut clap::Error, definition: &Command, arguments: &[String]) -> Option<String> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    let ContextValue::String(word) = error.get(context)? else { return None };
    let position = arguments.iter().rposition(|argument| argument == word)?;
    let parsed = definition.clone().ignore_errors(true).try_get_matches_from(&arguments[..position]).ok()?;
    let command = match parsed.subcommand() {
        Some((_, inner)) if inner.subcommand().is_some() => return None,
        Some((name, _)) => name,
        None => "",
    };
    let tip = for_word(command, word)?;
    if command.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.clone().into()]));
    Some(tip)
}

/// Returns the tip for an unexpected `word` after `command`, which is empty for the first word.
fn for_word(command: &str, word: &str) -> Option<String> {
    let tip = match (command, word) {
        ("publish" | "subscribe", "-t" | "-m" | "--topic" | "--message") => {
            "the topic and the message need no option, as in `macula_ctl publish home/light on`"
        }
        ("log", "--since" | "--until" | "--csv") => {
            "`macula_ctl log history LOG` prints a log's messages by time"
        }
        _ if word.starts_with('-') => return None,
        ("", "devices" | "device") => {
            "`macula_ctl --site SITE clients` lists a site's devices, and \
             `macula_ctl --site SITE user add NAME` adds a login"
        }
        ("", "topics" | "values" | "get") => "`macula_ctl retained '#'` shows the latest values",
        ("", "readings") => "`macula_ctl history` prints the recorded readings",
        ("", "list" | "ls") | ("fleet", "list" | "ls" | "status") => "`macula_ctl sites` lists the sites",
        ("", "init" | "setup") => "`macula_ctl fleet init` sets up a server",
        ("", "version") => "`macula_ctl --version` prints the release",
        ("", "scp" | "rsync") => "`macula_ctl sites export ssh` prints a configuration for scp and rsync",
        ("sites" | "fleet", "add" | "create" | "new") => ADD_SITE,
        ("sites" | "fleet", "remove" | "delete" | "rm") => "`macula_ctl sites retire SITE` removes a site",
        ("sites", _) | ("", "ping") => "`macula_ctl status SITE` shows one site",
        ("clients", "add") => "`macula_ctl user add NAME` adds a login for a device",
        ("history", _) => {
            "give one site or pattern, as in `macula_ctl history 'sites/van/meter/#' --since yesterday --log readings`"
        }
        ("members" | "nodes" | "clients" | "peers" | "links" | "subscriptions" | "outbox", "list" | "ls") => {
            return Some(format!("`macula_ctl {command}` prints the list"));
        }
        _ if SITE_COMMANDS.contains(&command) => {
            return Some(format!(
                "to run it on a site, use `macula_ctl --site {} {command}`",
                word.escape_debug()
            ));
        }
        _ => return None,
    };
    Some(tip.into())
}

#[cfg(test)]
#[path = "tips_test.rs"]
mod tests;
