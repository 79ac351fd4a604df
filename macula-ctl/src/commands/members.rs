//! `members`: lists and watches the members of the mesh.

use std::collections::BTreeMap;
use std::pin::pin;

use macula_console::api::{Member, MemberEvent, MemberLine, Named, WithPath};

use super::{names, paths};
use crate::cli;
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row, span};
use crate::signals;

pub(crate) async fn members(client: &Client, args: &cli::Members) -> Result<(), CliError> {
    match args {
        cli::Members { watch: true, .. } => watch(client).await,
        cli::Members { all: true, .. } => rows(client, "/v1/members?all=true").await,
        _ => rows(client, "/v1/members").await,
    }
}

async fn rows(client: &Client, path: &str) -> Result<(), CliError> {
    let members: Vec<WithPath<Named<Member>>> = client.get(path).await?;
    let members: Vec<_> =
        members.into_iter().map(|member| WithPath { row: names::read(member.row), ..member }).collect();
    names::refresh(client).await;
    let knows_paths = members.iter().any(|member| member.network.reachability.is_some());
    if !knows_paths && output::is_human_readable() {
        return output::rows(&members.into_iter().map(|member| member.row).collect::<Vec<_>>());
    }
    output::rows(&members)?;
    paths::explain(members.iter().map(|member| (&member.row.row.id, &member.network)));
    Ok(())
}

async fn watch(client: &Client) -> Result<(), CliError> {
    let mut events = client.lines("/v1/members/events").await?;
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    let mut begun = false;
    loop {
        let seen = tokio::select! {
            seen = events.next::<Named<MemberLine>>() => seen?.ok_or_else(CliError::stopped)?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        };
        match &seen.row.event {
            _ if !output::is_human_readable() => output::line(&seen)?,
            MemberEvent::Members { members } => {
                names::refresh(client).await;
                let named = |member: &Member| Named { row: member.clone(), name: names::of(&member.id) };
                output::rows(&members.iter().map(named).collect::<Vec<_>>())?;
            }
            MemberEvent::Lagged { lost } => {
                let lost = output::count(*lost, "change");
                output::say(&format!(
                    "missed {lost} because this command reads too slowly. The current members are:"
                ));
            }
            event => {
                names::refresh(client).await;
                let at = output::time_of_day(seen.row.at_ms);
                output::print(&output::one_line(&format!("{at}  {}", line(event, seen.name.as_deref()))))?;
            }
        }
        if !begun {
            output::say("watching the members; press Ctrl-C to stop");
            begun = true;
        }
    }
}

/// Formats a membership change as one line.
fn line(event: &MemberEvent, name: Option<&str>) -> String {
    let (what, member) = match event {
        MemberEvent::Joined(member) => ("joined", member),
        MemberEvent::Suspected(member) => ("suspected", member),
        MemberEvent::Refuted(member) => ("refuted", member),
        MemberEvent::Confirmed(member) => ("confirmed dead", member),
        MemberEvent::Left(member) => ("left", member),
        MemberEvent::Updated(member) => ("updated", member),
        MemberEvent::Members { .. } | MemberEvent::Lagged { .. } => return String::new(),
    };
    let address = member.addrs.first().map_or("-", String::as_str);
    let id = format!("{}{}", names::short_or(&member.id, name), this_node(member));
    format!("{what:<14}  {id}  {address}  {}", listed(&member.tags)).trim_end().to_owned()
}

fn this_node(member: &Member) -> &'static str {
    if member.is_self { " (this node)" } else { "" }
}

/// Formats a member's state and certificate status, e.g. `dead, revoked`.
fn state(member: &Member) -> String {
    match member.certificate.as_deref() {
        Some("missing") => format!("{}, no certificate", member.state),
        Some(certificate) => format!("{}, {certificate}", member.state),
        None => member.state.clone(),
    }
}

/// Formats tags as a comma-separated list.
pub(super) fn listed(tags: &BTreeMap<String, String>) -> String {
    let tags: Vec<_> = tags.iter().map(|(name, value)| format!("{name}={value}")).collect();
    tags.join(",")
}

impl Row for WithPath<Named<Member>> {
    fn cells(&self) -> Vec<Cell> {
        let is_present = matches!(&*self.row.row.state, "alive" | "suspect");
        let network = self.network.reachability.as_deref().unwrap_or(if is_present { "older" } else { "-" });
        let mut cells = self.row.cells();
        cells.extend([
            ("network", network.into()),
            paths::path_cell(&self.network),
            paths::rtt_cell(&self.network),
        ]);
        cells
    }
}

impl Row for Named<Member> {
    fn cells(&self) -> Vec<Cell> {
        let member = &self.row;
        vec![
            ("id", format!("{}{}", names::id_prefix(&member.id), this_node(member))),
            (
                "name",
                names::with_chosen(names::of(&member.id).as_deref(), self.name.as_deref())
                    .unwrap_or_default(),
            ),
            ("address", member.addrs.first().cloned().unwrap_or_default()),
            ("state", state(member)),
            ("incarnation", member.incarnation.to_string()),
            ("since", span(member.since_s)),
            ("tags", listed(&member.tags)),
        ]
    }
}
