//! `fleet replace`: marks a site's board for replacement, and reports the messages in its sessions.

use hyper::Method;
use macula_console::api::SessionHandover;
use serde_json::{Value, json};

use crate::client::Client;
use crate::commands::messages::query;
use crate::error::CliError;
use crate::output::{self, count};

const UNKNOWN: &str = "warning: the server has not confirmed that it has the commands that wait in the sessions; check its release";

pub(super) async fn replace(client: &Client, name: &str, includes_private: bool) -> Result<(), CliError> {
    let route = format!("/v1/fleet/replacements/{}", query(name));
    client.send::<()>(Method::PUT, &route, &Value::Null).await?;
    let collecting = format!("{route}/sessions?private={includes_private}");
    let sessions = match client.send::<SessionHandover>(Method::POST, &collecting, &Value::Null).await {
        Ok(sessions) => Some(sessions),
        Err(error) if includes_private => return Err(error),
        // The server may run an older release.
        Err(_) => None,
    };
    let outcome = format!(
        "the next board that enrols here with this name takes over the site, and the old one is then retired\n\
         readings that the old board has not delivered by then are lost\n{}",
        sessions.map_or_else(|| UNKNOWN.to_owned(), describe)
    );
    output::done(&json!({ "name": name, "sessions": sessions }), &outcome)
}

fn describe(sessions: SessionHandover) -> String {
    let SessionHandover { is_listed, is_online, stored_messages, missing_messages, private_messages, .. } =
        sessions;
    let remedy = match is_online {
        true => "repeat this command to see its progress, and check its release and its `admin.remote`",
        false => "if the old board still works, switch it on and repeat this command",
    };
    if !is_listed {
        return format!(
            "warning: any commands that wait in its sessions have not been handed over: {remedy}"
        );
    }
    let mut lines =
        vec![format!("the server has {} from its sessions", count(stored_messages, "waiting message"))];
    if private_messages > 0 {
        let messages = count(private_messages, "waiting message");
        lines.push(format!(
            "warning: only the old board has {messages} on unexported topics: add `--private` to pass them on"
        ));
    }
    if missing_messages > private_messages {
        let messages = count(missing_messages - private_messages, "waiting message");
        lines.push(format!("warning: only the old board has {messages}: {remedy}"));
    }
    lines.join("\n")
}
