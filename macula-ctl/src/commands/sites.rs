//! `sites`: lists and retires the enrolled nodes.

mod complete;
mod export;
mod filter;
mod overview;
mod recipient;
mod rename;
mod run;
mod ssh;
mod status;

use std::collections::BTreeMap;

use hyper::Method;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula_console::api::{ConfigEntry, RetireSite, SettingsState, Site, SiteRetired};

pub(crate) use self::complete::complete;
pub(super) use self::recipient::describe_recipient;
pub(crate) use self::ssh::ssh;
pub(crate) use self::status::status;
use super::messages::query;
use super::{ids, names};
use crate::cli::{SiteFilter, SitesArgs, SitesCommand};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row, count, seconds_since, size, span};
use crate::sys;

/// Maximum number of sites that one note names.
const NAMED_MAX: usize = 5;

/// Age from which a site's answer is shown with its age.
const FRESH_SECS: u64 = 15;

pub(crate) async fn sites(client: &Client, args: SitesArgs) -> Result<(), CliError> {
    match args.command {
        Some(_) if args.filter != SiteFilter::default() => Err(CliError::usage(
            "options before the subcommand select no sites for it",
            "put them after it, as in `macula_ctl sites run --tag zone=north health`",
        )),
        Some(SitesCommand::List { cached, filter }) => list(client, &filter, cached || args.cached).await,
        Some(SitesCommand::Run(args)) => run::run(client, &args).await,
        Some(SitesCommand::Export(args)) => export::export(client, &args).await,
        Some(SitesCommand::Rename { old, new }) => rename::rename(client, &old, new).await,
        Some(SitesCommand::Retire { name, yes }) => retire(client, &name, yes).await,
        None => list(client, &args.filter, args.cached).await,
    }
}

async fn list(client: &Client, filter: &SiteFilter, cached: bool) -> Result<(), CliError> {
    let mut sites = filter::all(client, cached).await?;
    sites.iter().for_each(|site| names::note(&site.id, site.label()));
    sites.retain(|site| filter.matches(site));
    if !output::is_human_readable() || sites.is_empty() {
        return output::rows(&sites);
    }
    // Problems come last, where they remain visible after a long table.
    macula_proto::sort::by_key(&mut sites, |site| (site.state != "alive", filter::has_problem(site)));
    match sys::terminal::size().filter(|(width, _)| *width > 1) {
        Some((width, _)) => output::fitted(&overview::rows(&sites, width))?,
        None => output::rows(&sites)?,
    }
    notes(&sites).iter().for_each(|note| output::say(note));
    Ok(())
}

/// Returns the number of sites in each state, and one line for each reason why sites have not answered.
fn notes(sites: &[Site]) -> Vec<String> {
    let mut states = BTreeMap::<&str, usize>::new();
    let mut errors = BTreeMap::<&str, Vec<String>>::new();
    for site in sites {
        if !site.is_server {
            *states.entry(&site.state).or_default() += 1;
        }
        if let Some(error) = &site.error {
            errors.entry(error).or_default().push(names::name_or_prefix(&site.id));
        }
    }
    let states: Vec<_> = states.iter().map(|(state, number)| format!("{number} {state}")).collect();
    let servers = sites.iter().filter(|site| site.is_server).count();
    let mut summary = count(sites.len() - servers, "site");
    if !states.is_empty() {
        summary = format!("{summary}: {}", states.join(", "));
    }
    if servers > 0 {
        summary = format!("{summary}; {}", count(servers, "server"));
    }
    let unanswered = errors
        .into_iter()
        .map(|(error, sites)| format!("no status from {}: {error}", first_of(&sites, NAMED_MAX)));
    let mut notes: Vec<_> = [summary].into_iter().chain(unanswered).collect();
    notes.extend(settings_problems(sites));
    notes.extend(own_keys(sites));
    notes.extend(sites.iter().filter_map(rename::advice).take(NAMED_MAX));
    for (site, clone) in
        sites.iter().flat_map(|site| site.clones.iter().map(move |it| (site, it))).take(NAMED_MAX)
    {
        let name = site.label().unwrap_or(&site.id);
        notes.push(format!(
            "{name} has a clone, which is refused: {}. Run `macula_ctl fleet reset` there, or `macula_ctl fleet adopt {name}` \
             here if it replaces the original",
            clone.description
        ));
    }
    notes
}

pub(super) fn first_of(names: &[String], named_max: usize) -> String {
    let (named, others) = names.split_at(names.len().min(named_max));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    format!("{}{more}", named.join(", "))
}

/// Describes the keys that sites have from their own configuration files, and not from the fleet file.
pub(super) fn own_keys(sites: &[Site]) -> Vec<String> {
    let mut places = BTreeMap::<&str, Vec<String>>::new();
    for site in sites {
        for (key, place) in &site.own_keys {
            places.entry(key).or_default().push(format!("{} ({place})", site.label().unwrap_or(&site.id)));
        }
    }
    let describe = |(key, places): (&str, Vec<String>)| {
        format!("`{key}` is not in the fleet file, but in force at {}", first_of(&places, NAMED_MAX))
    };
    let mut notes = Vec::from_iter(places.into_iter().map(describe));
    let advice = "give such a key a value in the fleet file, or remove it at the board and restart that";
    notes.extend((!notes.is_empty()).then(|| advice.to_owned()));
    notes
}

/// Describes the first sites that have a problem with their part of the fleet file.
pub(super) fn settings_problems(sites: &[Site]) -> Vec<String> {
    let describe = |site: &Site| {
        let name = site.label().unwrap_or(&site.id);
        let problem = site.settings_problem.as_ref()?;
        Some(match site.settings? {
            SettingsState::Pending => format!("{name} waits for its settings: {problem}"),
            state => format!("{name} has {} its settings: {problem}", settings_word(state)),
        })
    };
    sites.iter().filter_map(describe).take(NAMED_MAX).collect()
}

pub(super) const fn settings_word(state: SettingsState) -> &'static str {
    match state {
        SettingsState::Current => "current",
        SettingsState::Refused => "refused",
        SettingsState::RolledBack => "rolled back",
        _ => "pending",
    }
}

impl Row for Site {
    fn cells(&self) -> Vec<Cell> {
        let or_dash = |text: Option<String>| text.filter(|it| !it.is_empty()).unwrap_or_else(|| "-".into());
        let this_node = if self.is_self { " (this node)" } else { "" };
        let via = self.via.as_deref().map(|relay| format!("via:{}", names::name_or_prefix(relay)));
        vec![
            ("name", or_dash(names::with_chosen(self.scope.as_deref(), self.name.as_deref()))),
            ("id", format!("{}{this_node}", names::id_prefix(&self.id))),
            ("state", self.state.clone()),
            ("last seen", last_seen(self)),
            ("version", or_dash(self.version.clone())),
            ("address", or_dash(self.address.clone())),
            ("path", or_dash(via.or_else(|| self.path.clone()))),
            ("health", if self.clones.is_empty() { or_dash(health(self)) } else { "has a clone".into() }),
            ("backlog here", or_dash((!self.is_self).then(|| self.backlog.messages.to_string()))),
            ("backlog there", or_dash(self.outbox.map(|outbox| outbox.messages.to_string()))),
            ("in sessions", or_dash(self.session_messages.map(|messages| messages.to_string()))),
            ("failing plugins", or_dash(Some(self.failing_plugins.join(",")))),
            ("free disk", or_dash(self.disk_free_bytes.map(size))),
            ("free memory", or_dash(self.memory_free_bytes.map(size))),
            (
                "last message",
                or_dash(self.last_message_ms.map(|at| format!("{} ago", span(seconds_since(at))))),
            ),
            ("settings", or_dash(settings(self))),
        ]
    }
}

/// Returns the topic under which the node knows all scopes.
pub(super) async fn prefix(client: &Client) -> Result<String, CliError> {
    let prefix: ConfigEntry = client.get("/v1/config/scope.prefix").await?;
    Ok(prefix.value.as_str().unwrap_or_default().to_owned())
}

fn settings(site: &Site) -> Option<String> {
    let state = settings_word(site.settings?);
    Some(match site.own_keys.len() {
        0 => state.into(),
        own => format!("{state} + {}", count(own, "own key")),
    })
}

fn last_seen(site: &Site) -> String {
    match site.last_seen_ms.map(|at_ms| span(seconds_since(at_ms))) {
        _ if site.state == "alive" => "now".into(),
        Some(age) if site.last_seen_is_approximate => format!("within {age}"),
        Some(age) => format!("{age} ago"),
        None => "unknown".into(),
    }
}

/// Describes a site's last answer, as in `degraded: disk (3h 2m ago)`.
fn health(site: &Site) -> Option<String> {
    let mut text = site.health.clone()?;
    if !site.failed_checks.is_empty() {
        text = format!("{text}: {}", site.failed_checks.join(","));
    }
    let is_current = |age: &u64| *age < FRESH_SECS && site.state == "alive" && site.error.is_none();
    Some(match site.reported_ms.map(seconds_since).filter(|age| !is_current(age)) {
        Some(age) => format!("{text} ({} ago)", span(age)),
        None => text,
    })
}

async fn retire(client: &Client, site: &str, force: bool) -> Result<(), CliError> {
    if site.is_empty() {
        return Err(CliError::usage("the site's name is empty", "`macula_ctl sites` lists names and ids"));
    }
    let path = format!("/v1/sites/{}/retire", query(site));
    let retired: SiteRetired = client.send(Method::POST, &path, &RetireSite { force }).await?;
    // The node selects the site, so the target is known only now.
    ids::target_with(client, &retired.id, |known| ids::prefer(known, &retired.id, retired.name.as_deref()))
        .await?;
    names::note(&retired.id, retired.name.as_deref());
    output::done(&retired, &outcome(&retired).join("\n"))?;
    if !retired.everywhere {
        output::say(
            "warning: the other nodes keep their backlogs for it, because the policy does not give this node \
             `admin = \"operator\"`. Grant that, and retire the site again",
        );
    }
    if retired.holds_key {
        output::say(
            "note: it holds the authority's key and could readmit itself. If the machine may be in other hands, run \
             `macula_ctl cert rotate --at-once`",
        );
    }
    Ok(())
}

fn outcome(retired: &SiteRetired) -> Vec<String> {
    let mut lines = vec![format!("{} is retired, and its certificate is revoked", names::short(&retired.id))];
    for subscription in &retired.subscriptions {
        let messages = count(subscription.messages, "message");
        lines.push(match subscription.name.as_str() {
            GATEWAY_SUBSCRIPTION => format!("discarded {messages} for its MQTT clients"),
            name => format!("deleted its durable subscription `{name}`, with {messages}"),
        });
    }
    if retired.sessions > 0 {
        let messages = count(retired.session_messages, "queued message");
        lines.push(format!("ended {}, with {messages}", count(retired.sessions, "MQTT session")));
    }
    if lines.len() == 1 {
        lines.push("this node held no subscriptions or sessions for it".into());
    } else if retired.everywhere {
        lines.push(
            "the other nodes discard theirs too, and those that are offline do so when they return".into(),
        );
    }
    lines
}

#[cfg(test)]
#[path = "sites_test.rs"]
mod tests;
