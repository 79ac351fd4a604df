//! `status SITE`: shows a site's status, or the last that is known of it.

use super::filter;
use crate::client::Client;
use crate::commands::{ids, inspect};
use crate::error::CliError;
use crate::output::{self, Row as _};

pub(crate) async fn status(client: &Client, name: &str) -> Result<(), CliError> {
    let selected = ids::resolve(client, name).await?;
    let listed = filter::all(client, true).await?.into_iter().find(|site| site.id == selected.id);
    if listed.as_ref().is_some_and(|site| site.is_self) {
        return inspect::status(client).await;
    }
    let outcome = inspect::status(&client.clone().at_site(selected)).await;
    if let Some(site) = listed.filter(|_| outcome.is_err() && output::is_human_readable()) {
        let mut facts = site.cells();
        facts.retain(|(_, text)| text != "-");
        output::one(&site, || output::facts(&facts))?;
    }
    outcome
}
