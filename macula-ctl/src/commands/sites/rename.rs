//! `sites rename`.

use hyper::Method;
use macula_console::api::{RenameSite, Site, SiteRenamed};

use crate::client::Client;
use crate::commands::messages::query;
use crate::error::CliError;
use crate::output;

pub(super) async fn rename(client: &Client, old: &str, new: String) -> Result<(), CliError> {
    if old.is_empty() {
        return Err(CliError::usage("the site's name is empty", "`macula_ctl sites` lists the names"));
    }
    let mut body = RenameSite::default();
    body.name = new;
    let renamed: SiteRenamed =
        client.send(Method::POST, &format!("/v1/sites/{}/rename", query(old)), &body).await?;
    let new = &renamed.name;
    if renamed.is_waiting {
        return output::done(
            &renamed,
            &format!("the waiting board gets the name {new} with its next request, within two minutes"),
        );
    }
    let when = if renamed.is_online { "now" } else { "when it is back online" };
    output::done(&renamed, &format!("{old} is now called {new}, and restarts {when} to take the name"))?;
    output::say(&format!(
        "note: change `{old}` to `{new}` in the topics that your programs use. The fleet file's sections for `{old}` still apply"
    ));
    Ok(())
}

/// Returns the command that corrects a site's name, if that needs it.
pub(super) fn advice(site: &Site) -> Option<String> {
    let name = site.scope.as_ref()?;
    if site.has_default_name {
        return Some(format!(
            "{name} has the default host name of its image: run `macula_ctl sites rename {name} NEW`"
        ));
    }
    // A site that was just renamed has yet to report its new health.
    let differs = site.former_scopes.is_empty() && site.failed_checks.iter().any(|check| check == "name");
    differs.then(|| {
        format!("{name} has another host name: see `macula_ctl --site {name} health`, or run `macula_ctl sites rename {name} NEW`")
    })
}
