//! The configuration file that all boards share.

use hyper::Method;
use macula::config::fleet::portable_line;
use macula_console::api::{ConfigState, Fleet, FleetInvite, IssuedTicket, Status};
use serde_json::Value;

use super::{ROUTE, apply};
use crate::cli::FleetImage;
use crate::client::Client;
use crate::error::CliError;
use crate::output;

/// The data directory that the Debian package configures.
const PACKAGE_DATA_DIR: &str = "/var/lib/macula/node";

const HEADER: &str = "# The configuration of every board, such as /etc/macula/macula.toml. Its ticket is a secret.\n\
                      # The server's fleet file overrides these values once the board has enrolled.\n\
                      # A line that begins with `#!` and a release takes effect from that release on.\n\n";

/// Creates a ticket, and returns a file with it and with the settings for all sites.
pub(super) async fn configuration(client: &Client, args: &FleetImage) -> Result<String, CliError> {
    let fleet: Fleet = client.get(ROUTE).await?;
    let mut settings = apply::parse("the applied file", &fleet.text)?.values_for("").settings;
    if fleet.version == 0 {
        output::say(
            "warning: this node has no fleet file, so a board exports nothing until it gets one. Run `macula_ctl fleet \
             apply`, and then `macula_ctl fleet image > site.toml`",
        );
    }
    let status: Status = client.get("/v1/status").await?;
    let data_dir = client.get::<ConfigState>("/v1/config/node.data_dir").await?.entry.value;
    if data_dir == PACKAGE_DATA_DIR {
        settings.insert("node.data_dir".into(), data_dir.to_string());
    }
    let mut invite = FleetInvite::default();
    invite.expires_ms = u64::try_from(args.expires.as_millis()).unwrap_or(u64::MAX);
    invite.needs_approval = args.approval;
    invite.survives_restore = args.survive_restore;
    let ticket: IssuedTicket = client.send(Method::POST, "/v1/fleet/tickets", &invite).await?;
    if ticket.private && ticket.hosts.is_empty() {
        output::say(
            "warning: the ticket has only private addresses. For sites on other networks, run `macula_ctl fleet init \
             --advertise HOST`, and then `macula_ctl fleet image > site.toml`",
        );
    }
    let fixed: [(&str, Value); 9] = [
        ("admin.remote", "change".into()),
        ("bootstrap.enrol_in_background", true.into()),
        ("bootstrap.ticket", ticket.new.ticket.into()),
        ("fleet.report", true.into()),
        ("node.realms", status.realms.into()),
        ("scope.enabled", true.into()),
        ("scope.name_from", args.name_from.as_str().into()),
        ("security.policy_from_mesh", true.into()),
        ("supervision.partial_start", true.into()),
    ];
    for (key, value) in fixed {
        settings.entry(key.into()).or_insert(value.to_string());
    }
    let mut text = HEADER.to_owned();
    for (key, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
        text += &portable_line(key, value);
    }
    Ok(text)
}
