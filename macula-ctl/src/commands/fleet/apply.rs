//! `fleet diff` and `fleet apply`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use hyper::Method;
use macula::Config;
use macula::authorization::Policy;
use macula::config::fleet::{self, FleetFile, SiteValues, UserEntry};
use macula_console::api::{Fleet, SettingsState, Site, Status};
use macula_gateway::UsersFile;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::ROUTE;
use crate::cli::{FleetApply, RealmArg};
use crate::client::Client;
use crate::commands::policy_deployment;
use crate::commands::queues::all_captures;
use crate::commands::sites::{first_of, own_keys, prefix, settings_problems, settings_word};
use crate::error::{CliError, Kind};
use crate::output::{self, count};

pub(super) const SITES_ROUTE: &str = "/v1/sites?cached=true";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of sites that are named for one change.
const NAMED_MAX: usize = 8;

/// A file that is ready to be applied, with the one that it replaces.
pub(super) struct Update {
    fleet: Fleet,
    old: FleetFile,
    new: FleetFile,
}

pub(super) async fn diff(client: &Client, file: &Path) -> Result<(), CliError> {
    let update = Update::read(client, file).await?;
    let changes = update.changes(&client.get::<Vec<Site>>(SITES_ROUTE).await?);
    if changes
        .keys()
        .any(|change| change.starts_with("+ forward.services") || change.starts_with("~ forward.services"))
    {
        output::say(
            "note: a site refuses a service that it does not have yet, unless it has `forward.remote_additions`",
        );
    }
    output::one(&json!({ "changes": changes }), || describe(&changes))
}

pub(super) async fn apply(client: &Client, args: &FleetApply) -> Result<(), CliError> {
    let mut update = Update::read(client, &args.file).await?;
    let changes = update.changes(&client.get::<Vec<Site>>(SITES_ROUTE).await?);
    update.fleet.batch = args.batch.map_or(0, u64::from);
    update.fleet.attempt += u64::from(args.retry);
    update.send(client).await?;
    if output::is_human_readable() {
        output::say(&describe(&changes));
    }

    let deadline = Instant::now() + args.wait;
    let mut sites: Vec<Site> = client.get(SITES_ROUTE).await?;
    // A site leaves the mesh for a moment when it restarts.
    let awaited: Vec<String> =
        sites.iter().filter(|site| site.state == "alive").map(|site| site.id.clone()).collect();
    let progress = crate::commands::progress("waiting for the sites");
    loop {
        sleep(POLL_INTERVAL).await;
        sites = client.get(SITES_ROUTE).await?;
        let is_pending =
            |site: &Site| site.settings == Some(SettingsState::Pending) && awaited.contains(&site.id);
        let has_stopped = args.batch.is_some() && !settings_problems(&sites).is_empty();
        if has_stopped || !sites.iter().any(is_pending) || Instant::now() >= deadline {
            progress.finish_and_clear();
            return report(&sites);
        }
    }
}

fn report(sites: &[Site]) -> Result<(), CliError> {
    let mut states = BTreeMap::<&str, usize>::new();
    for state in sites.iter().filter_map(|site| site.scope.as_ref().and(site.settings)) {
        *states.entry(settings_word(state)).or_default() += 1;
    }
    let counts: String = states.iter().map(|(state, number)| format!(", {number} {state}")).collect();
    let summary = format!("applied to {}{counts}", count(states.values().sum::<usize>(), "site"));
    own_keys(sites).iter().for_each(|note| output::say(&format!("note: {note}")));
    match &*settings_problems(sites) {
        [] => output::done(
            &json!({ "current": states.get("current").unwrap_or(&0), "pending": states.get("pending").unwrap_or(&0) }),
            &summary,
        ),
        problems => Err(CliError::new(Kind::CheckFailed, format!("{summary}\n{}", problems.join("\n")))),
    }
}

impl Update {
    /// Reads and checks a file, and hashes its passwords.
    pub(super) async fn read(client: &Client, path: &Path) -> Result<Self, CliError> {
        let name = path.display().to_string();
        let text = fleet::read(path).map_err(|error| invalid(&error))?;
        // A mistake is reported even if the node is not a server.
        let written = parse(&name, &text)?;
        let mut fleet: Fleet = client.get(ROUTE).await?;
        let old = parse("the applied file", &fleet.text)?;
        let hash = |user: &UserEntry, known: &[String]| {
            UsersFile::hash_all(&user.name, &user.passwords, known).map_err(|error| error.to_string())
        };
        let text = old.prepare_successor(&name, &text, &hash).map_err(|errors| invalid(&errors))?;
        let new = parse(&name, &text)?;
        let mut warnings = written.warnings();
        warnings.extend(policy_warnings(client, &written).await?);
        let own_prefix = prefix(client).await?;
        if written.has_key("scope.prefix") || own_prefix != Config::default().scope.prefix {
            // An unavailable group must not stop a change.
            let captures = all_captures(client, &RealmArg { realm: None }).await.unwrap_or_default();
            let patterns = Vec::from_iter(captures.into_iter().map(|capture| capture.pattern));
            warnings.extend(written.server_warnings(&own_prefix, &patterns));
        }
        for warning in warnings {
            output::say(&format!("warning: {warning}"));
        }
        remaining_keys(&old, &new).iter().for_each(|note| output::say(note));
        fleet.text = text;
        fleet.version = 0;
        Ok(Self { fleet, old, new })
    }

    pub(super) async fn send(&self, client: &Client) -> Result<(), CliError> {
        client.send(Method::PUT, ROUTE, &self.fleet).await
    }

    /// Returns each change with its sites. Those that have yet to enrol appear as the file names them.
    fn changes(&self, sites: &[Site]) -> BTreeMap<String, Vec<String>> {
        let mut names: Vec<String> =
            sites.iter().filter_map(|site| Some(site.scope.as_ref()?.to_lowercase())).collect();
        let mut by_scope = BTreeMap::new();
        let mut by_former_scope = BTreeMap::new();
        for site in sites.iter().rev() {
            by_scope.extend(site.scope.iter().map(|name| (name.to_lowercase(), site)));
            by_former_scope.extend(site.former_scopes.iter().map(|name| (name.to_lowercase(), site)));
        }
        let renamed_from = |name: &str| by_former_scope.get(name);
        for name in self.new.site_names() {
            if let Some(current) = renamed_from(name).and_then(|site| site.scope.as_ref()) {
                output::say(&format!("note: `{name}` selects the site that is now called `{current}`"));
            } else if !name.ends_with('*') && !by_scope.contains_key(name) {
                output::say(&format!("note: no site is called `{name}` yet"));
            }
        }
        names.extend([&self.old, &self.new].into_iter().flat_map(FleetFile::site_names).map(String::from));
        names.retain(|name| renamed_from(name).is_none());
        names.sort();
        names.dedup();
        let mut changes = BTreeMap::<String, Vec<String>>::new();
        for name in names {
            let site = by_scope.get(&name);
            let mut all = vec![name.clone()];
            all.extend(site.iter().flat_map(|site| site.former_scopes.iter().cloned()));
            for change in differences(&self.old.values_for_names(&all), &self.new.values_for_names(&all)) {
                changes.entry(change).or_default().push(name.clone());
            }
        }
        changes
    }
}

async fn policy_warnings(client: &Client, file: &FleetFile) -> Result<Vec<String>, CliError> {
    let deployed = policy_deployment::current(client).await?;
    let Some(policy) = deployed.and_then(|it| Policy::parse("the policy", &it.text).ok()) else {
        return Ok(Vec::new());
    };
    let status: Status = client.get("/v1/status").await?;
    let realm = status.realms.first().and_then(|name| name.parse().ok()).unwrap_or_default();
    Ok(file.policy_warnings(&policy, &realm))
}

/// Returns a note for each key that leaves `[all]`, since `site.toml` has a copy of that section.
fn remaining_keys(old: &FleetFile, new: &FleetFile) -> Vec<String> {
    let kept = new.values_for("").settings;
    let defaults = Config::default();
    let mut notes = Vec::new();
    for key in old.values_for("").settings.into_keys().filter(|key| !kept.contains_key(key)) {
        let default = defaults.get(&key).map(|value| value.to_string()).unwrap_or_default();
        let remedy = match &*default {
            "" => "remove it there".into(),
            _ => format!("to end it at all sites, write `{key} = {default}` instead"),
        };
        notes.push(format!(
            "note: `{key}` stays in force at each board whose own macula.toml has it from site.toml; {remedy}"
        ));
    }
    notes
}

fn differences(old: &SiteValues, new: &SiteValues) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, value) in &new.settings {
        match old.settings.get(key) {
            None => lines.push(format!("+ {key} = {value}")),
            Some(before) if before != value => lines.push(format!("~ {key} = {value}, was {before}")),
            Some(_) => {}
        }
    }
    for (user, hashes) in &new.users {
        match old.users.get(user) {
            None => lines.push(format!("+ user {user}")),
            Some(before) if before != hashes => lines.push(format!("~ password of {user}")),
            Some(_) => {}
        }
    }
    for (old, new, kind) in [(&old.settings, &new.settings, ""), (&old.users, &new.users, "user ")] {
        lines
            .extend(old.keys().filter(|name| !new.contains_key(*name)).map(|name| format!("- {kind}{name}")));
    }
    lines
}

fn describe(changes: &BTreeMap<String, Vec<String>>) -> String {
    let lines = Vec::from_iter(
        changes.iter().map(|(change, sites)| format!("{change}\n    at {}", first_of(sites, NAMED_MAX))),
    );
    if lines.is_empty() { "no changes".into() } else { lines.join("\n") }
}

pub(super) fn parse(name: &str, text: &str) -> Result<FleetFile, CliError> {
    FleetFile::parse(name, text).map_err(|errors| invalid(&errors))
}

fn invalid(error: &dyn ToString) -> CliError {
    CliError::usage(
        error.to_string(),
        "nothing was changed; docs/reference/provisioning.md describes the file",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_leaves_the_section_for_all_sites_comes_with_a_remedy() {
        let file = |text| FleetFile::parse("f", text).unwrap();
        let old = file(
            "[all]\nforward.services = ['ssh=127.0.0.1:22']\nnode.metered = true\n[site.a]\nrouting.k = 4",
        );
        let notes = remaining_keys(&old, &file("[all]\nnode.metered = false"));
        assert!(notes.len() == 1 && notes[0].contains("`forward.services = []`"), "{notes:?}");
    }
}
