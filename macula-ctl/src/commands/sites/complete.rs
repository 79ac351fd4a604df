//! Offers the names of sites to a shell's completion script.

use std::time::Duration;

use macula_proto::erase::boxed;
use tokio::time::timeout;

use super::export::is_plain_name;
use super::filter;
use crate::cli::Cli;
use crate::cli::completion::UnfinishedSite;
use crate::error::CliError;
use crate::{context, output};

/// Maximum time for which an unresponsive node blocks the shell.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints each word that completes `line` with the name of a site. Contacts only the local node.
pub(crate) async fn complete(line: &[String]) -> Result<(), CliError> {
    let Some(UnfinishedSite { node, lead, start }) = UnfinishedSite::in_line(Cli::definition(), line) else {
        return Ok(());
    };
    let list = boxed(async { filter::all(&context::client(node.as_deref()).await?, true).await });
    for site in timeout(LIST_TIMEOUT, list).await.map_err(CliError::broken)?? {
        // Sites choose their names, and the shell inserts them without quotes.
        let chosen = site.name.as_deref().filter(|name| site.label() != Some(name));
        for name in
            site.label().into_iter().chain(chosen).filter(|it| it.starts_with(start) && is_plain_name(it))
        {
            output::print(&format!("{lead}{name}"))?;
        }
    }
    Ok(())
}
