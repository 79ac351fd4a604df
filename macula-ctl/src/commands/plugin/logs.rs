//! `plugin logs`.

use macula::plugin::{LogLevel, LogLine};
use macula_console::api::ErrorCode;

use super::route;
use crate::client::Client;
use crate::commands::ids;
use crate::error::CliError;
use crate::output::{self, Format};

pub(super) async fn logs(client: &Client, name: &str, from: Option<&str>) -> Result<(), CliError> {
    let mut path = format!("{}/logs", route(name));
    if let Some(node) = from {
        path += &format!("?node={}", ids::resolve(client, node).await?.id);
    }
    let lines: Vec<LogLine> = match client.get(&path).await {
        Err(CliError::Node(mut error)) if error.code == ErrorCode::NotFound && from.is_none() => {
            error.hint = Some(
                "`--from NODE` reads the log on another node; `macula_ctl plugin list` shows the plugins"
                    .into(),
            );
            return Err(CliError::Node(error));
        }
        lines => lines?,
    };
    if output::format() == Format::Json {
        return output::one(&lines, String::new);
    }
    if lines.is_empty() {
        output::say("the log is empty");
    }
    for line in &lines {
        output::next(line, || {
            let date = output::date(line.time_ms);
            let time = output::time_of_day(line.time_ms);
            format!("{date} {time}  {:7}  {}", level_name(line.level), line.text)
        })?;
    }
    Ok(())
}

pub(super) const fn level_name(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warning => "warning",
        LogLevel::Error => "error",
    }
}
