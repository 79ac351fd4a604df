//! Reporting of command-line usage errors.

use clap::ValueEnum as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use macula::mesh::Ticket;

use super::help::{Topic, command_list, is_list_requested, suggest_topics};
use super::{tips, values};
use crate::error::CliError;
use crate::output::{self, Format};

/// Prints the requested help or a usage error, and exits. With `-o json`, the error is also printed as JSON.
pub(super) fn refuse(mut error: clap::Error, definition: &clap::Command) -> ! {
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        let Ok(typed) = values::text(value);
        error.insert(ContextKind::InvalidValue, ContextValue::String(typed));
    }
    if error.use_stderr() {
        let arguments: Vec<_> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
        // To clap, a help topic is an unknown subcommand.
        if error.kind() == ErrorKind::InvalidSubcommand {
            if is_list_requested(&arguments) {
                std::process::exit(output::print(command_list(definition).trim_end()).map_or(1, |()| 0));
            }
            if let Some(topic) = Topic::requested_in(&arguments) {
                std::process::exit(output::print(topic.text).map_or(1, |()| 0));
            }
            suggest_topics(&mut error, &arguments);
        }
        if error.kind() == ErrorKind::UnknownArgument
            && arguments.windows(2).any(|words| words == ["user", "add"])
        {
            hide_password(&mut error);
        }
        let tip = tips::add(&mut error, definition, &arguments);
        let rendered = error.to_string();
        // clap appends the usage summary after a blank line.
        let message =
            rendered.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().to_owned();
        let failure = CliError::usage(message, tip.as_deref().unwrap_or("see --help for usage"));
        output::set_format(format_in(&arguments));
        output::failed(&failure);
        if Ticket::redact(&rendered) != rendered {
            // Print the error here, because clap would not redact the ticket.
            output::say(rendered.trim_end());
            std::process::exit(error.exit_code());
        }
    }
    error.exit()
}

/// Hides the extra argument of `user add NAME PASSWORD`, which users of `mosquitto_passwd -b` are used to.
fn hide_password(error: &mut clap::Error) {
    if matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if !word.starts_with('-'))
    {
        error.insert(ContextKind::InvalidArg, ContextValue::String("[password]".into()));
        let advice = "type the password when asked, or pass it on standard input";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![advice.into()]));
    }
}

/// Extracts the output format from a command line that failed to parse.
fn format_in(arguments: &[String]) -> Format {
    let mut formats =
        arguments.iter().enumerate().rev().filter_map(|(at, argument)| match argument.as_str() {
            "-o" | "--output" => arguments.get(at + 1).map(String::as_str),
            other => other.strip_prefix("--output=").or_else(|| other.strip_prefix("-o")),
        });
    let known = formats.find_map(|format| Format::from_str(format.trim_start_matches('='), false).ok());
    known.unwrap_or(Format::Table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_extracted_from_an_invalid_command_line() {
        let format = |line: &str| format_in(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(format("x -o json status --no"), Format::Json);
        assert_eq!(format("x nothing -ondjson"), Format::Ndjson);
        assert_eq!(format("x --output=json"), Format::Json);
        assert_eq!(format("x status --once -o xml"), Format::Table);
    }
}
