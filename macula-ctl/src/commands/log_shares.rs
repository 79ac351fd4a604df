//! `log list`, `share`, `sites` and `delete-site`: the age of a log's entries, and the sites' shares.

use hyper::Method;
use macula::pubsub::UnixMillis;
use macula_console::api::{Log, LogUsage, Site, SiteShare, format_time};
use serde::Serialize;
use serde_json::json;

use super::groups::confirm;
use crate::cli::{Named, RealmArg};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, count, size};

#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    log: Log,
    oldest_ms: Option<u64>,
    /// `None` if the node runs an earlier release.
    holds: Option<String>,
}

async fn usage(client: &Client, named: &Named) -> Result<LogUsage, CliError> {
    client.get(&format!("/v1/logs/usage?{}", named.query())).await
}

pub(super) async fn list(client: &Client, scope: &RealmArg, logs: Vec<Log>) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for log in logs {
        let named = Named { name: log.log.clone(), scope: RealmArg { realm: scope.realm.clone() } };
        let usage = usage(client, &named).await.ok();
        rows.push(Listed {
            log,
            oldest_ms: usage.as_ref().and_then(|it| it.oldest_ms),
            holds: usage.map(|it| it.holds),
        });
    }
    output::rows(&rows)
}

pub(super) async fn share(client: &Client, named: &Named, yes: bool) -> Result<(), CliError> {
    let name = &named.name;
    if !usage(client, named).await?.per_site && !yes {
        confirm(
            "this is permanent, and the servers can no longer go back to release 0.4.0. Continue? [yes/no]",
        )?;
    }
    client
        .send::<()>(Method::POST, "/v1/logs/share", &json!({ "log": name, "realm": named.scope.realm }))
        .await?;
    output::done(&json!({ "shared": name }), &format!("log {name} is shared by site"))
}

async fn shared_usage(client: &Client, named: &Named) -> Result<LogUsage, CliError> {
    let name = &named.name;
    Some(usage(client, named).await?).filter(|usage| usage.per_site).ok_or_else(|| {
        CliError::usage(
            format!("log {name} is not shared by site"),
            format!("run `macula_ctl log share {name}` first"),
        )
    })
}

pub(super) async fn sites(client: &Client, named: &Named) -> Result<(), CliError> {
    output::rows(&shared_usage(client, named).await?.sites)
}

pub(super) async fn delete_site(
    client: &Client,
    named: &Named,
    site: &str,
    yes: bool,
) -> Result<(), CliError> {
    let name = &named.name;
    let before = shared_usage(client, named).await?;
    if !yes {
        confirm(&format!(
            "this deletes the entries of site {site} from log {name}, for all nodes. Continue? [yes/no]"
        ))?;
    }
    let body = json!({ "log": name, "realm": named.scope.realm, "site": site });
    client.send::<()>(Method::POST, "/v1/logs/sites/delete", &body).await?;
    // The site may have had other names.
    let after = usage(client, named).await?;
    let is_gone = |old: &&SiteShare| old.site == site || after.sites.iter().all(|left| left.site != old.site);
    let deleted: u64 = before.sites.iter().filter(is_gone).map(|old| old.entries).sum();
    if deleted == 0 {
        let hint = Some(format!("`macula_ctl log sites {name}` lists those that have any"));
        return Err(CliError::Local {
            kind: Kind::NotFound,
            message: format!("log {name} has no entries of site {site}"),
            hint,
        });
    }
    let listed: Vec<Site> = client.get("/v1/sites?cached=true").await.unwrap_or_default();
    if after
        .sites
        .iter()
        .any(|left| !left.site.is_empty() && listed.iter().all(|it| it.scope.as_ref() != Some(&left.site)))
    {
        output::say(&format!(
            "note: a retired site's earlier names are deleted separately; see `macula_ctl log sites {name}`"
        ));
    }
    output::done(&json!({ "deleted": deleted }), &format!("deleted {}", count(deleted, "entry")))
}

impl Row for Listed {
    fn cells(&self) -> Vec<Cell> {
        let mut cells = self.log.cells();
        cells.push(("holds", self.holds.clone().unwrap_or_default()));
        cells
    }
}

impl Row for SiteShare {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("site", if self.site.is_empty() { "(none)".into() } else { self.site.clone() }),
            ("entries", self.entries.to_string()),
            ("size", size(self.bytes)),
            ("oldest", format_time(UnixMillis(self.oldest_ms))),
            ("share", if self.is_full { "full" } else { "" }.into()),
        ]
    }
}
