//! The spelling of topics in the output, and warnings about the spelling of patterns.

use std::io::{IsTerminal as _, stdout};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula::pubsub::spelling::{canonical, to_mqtt};
use macula_console::api::latest::LogEntry;
use macula_proto::Misspelling;

use crate::cli::{Cli, Command, LogArgs, LogCommand};
use crate::output;

static HAS_SLASHES: AtomicBool = AtomicBool::new(false);

/// Selects the spelling for this command line, and warns about its patterns.
pub(crate) fn init(cli: &Cli) {
    let mut is_typed_with_slashes = false;
    for pattern in cli.command.patterns() {
        is_typed_with_slashes |= pattern.contains('/');
        if let Some(warning) = warning(pattern) {
            output::say(&warning);
        }
    }
    let prefers_slashes = match &cli.command {
        Command::History(args) => !args.options.csv && (is_typed_with_slashes || !args.subject.contains('.')),
        Command::Log(LogArgs { command: Some(LogCommand::History(args)), .. }) if args.options.csv => false,
        _ => is_typed_with_slashes,
    };
    // Scripts parse the dots, so only the option changes their input.
    let is_for_person = output::is_human_readable() && stdout().is_terminal();
    HAS_SLASHES.store(cli.global.slashes || prefers_slashes && is_for_person, Relaxed);
}

/// Returns whether the output has the MQTT spelling.
pub(crate) fn has_slashes() -> bool {
    HAS_SLASHES.load(Relaxed)
}

/// Converts a topic, pattern or procedure, as a node reports it, to the selected spelling.
pub(crate) fn spelled(name: &str) -> String {
    if has_slashes() { with_slashes(name) } else { name.to_owned() }
}

/// Converts the topic of a captured message to the selected spelling.
pub(crate) fn apply_to_entry(entry: &mut LogEntry) {
    if let Some(message) = &mut entry.message {
        message.topic = spelled(&message.topic);
    }
}

/// Returns the MQTT spelling, unless a command would take that for another name.
fn with_slashes(name: &str) -> String {
    let escaped = canonical(name);
    let mqtt = to_mqtt(&escaped);
    if canonical(&mqtt) == escaped { mqtt } else { name.to_owned() }
}

fn warning(pattern: &str) -> Option<String> {
    let is_mqtt = pattern.contains('/');
    let misspelling =
        if is_mqtt { Misspelling::in_mqtt_filter(pattern) } else { Misspelling::in_rule(pattern) };
    if let Some(misspelling) = misspelling {
        return Some(format!("warning: `{pattern}` probably matches nothing, because {misspelling}"));
    }
    // A level such as `shop.berlin` may be intended.
    let is_dotted = |level: &&str| level.contains('.') && Misspelling::in_mqtt_filter(level).is_some();
    let level = pattern.split('/').find(is_dotted).filter(|_| is_mqtt)?;
    Some(format!("note: `{level}` is one level, because dots separate nothing in a pattern with slashes"))
}

#[cfg(test)]
#[path = "spelling_test.rs"]
mod tests;
