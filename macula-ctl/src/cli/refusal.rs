//! Command lines that are refused.

use clap::ValueEnum as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use macula::mesh::Ticket;

use super::{Format, values};
use crate::error::CliError;
use crate::output;

/// Says what is wrong with a command line, to programs as a document, and ends this one.
pub(super) fn refuse(mut error: clap::Error) -> ! {
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        let Ok(typed) = values::text(value);
        error.insert(ContextKind::InvalidValue, ContextValue::String(typed));
    }
    if error.use_stderr() {
        let arguments: Vec<_> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
        if error.kind() == ErrorKind::UnknownArgument
            && arguments.windows(2).any(|words| words == ["user", "add"])
        {
            hide_password(&mut error);
        }
        let said = error.to_string();
        // How the command is used stands behind an empty line.
        let message = said.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().to_owned();
        let failure = CliError::usage(message, "--help shows what the command takes");
        output::set_format(format_in(&arguments));
        output::failed(&failure);
        if Ticket::redact(&said) != said {
            // Unlike clap, this leaves the ticket out.
            output::say(said.trim_end());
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

/// The format that a command line asks for which cannot be read as a whole.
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
    fn the_format_is_found_in_a_line_that_is_wrong() {
        let format = |line: &str| format_in(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(format("x -o json status --no"), Format::Json);
        assert_eq!(format("x nothing -ondjson"), Format::Ndjson);
        assert_eq!(format("x --output=json"), Format::Json);
        assert_eq!(format("x status --once -o xml"), Format::Table);
    }
}
