//! Finds the Raft group that a command refers to.

use macula::Error;
use macula::coordination::CoordinationError;
use macula_console::api::Group;

use super::names::{self, short};
use crate::cli::RealmArg;
use crate::client::Client;
use crate::error::CliError;
use crate::output;

/// Returns the node's group in the selected realm, which defaults to its first realm.
pub(super) async fn group_in(client: &Client, scope: &RealmArg) -> Result<Option<Group>, CliError> {
    let groups: Vec<Group> = client.get("/v1/groups").await?;
    let found =
        groups.into_iter().find(|group| scope.realm.as_ref().is_none_or(|realm| group.realm == *realm));
    match scope.realm.as_ref().filter(|_| found.is_none()) {
        Some(realm) => Err(CliError::usage(
            format!("this node is not in realm `{realm}`"),
            "`macula_ctl raft status` lists its realms",
        )),
        None => Ok(found),
    }
}

/// Builds the error that the node would return, so that an impossible request fails before the confirmation
/// prompt.
pub(super) fn refused(cause: impl Into<CoordinationError>) -> CliError {
    CliError::Node(Error::Coordination(cause.into()).into())
}

/// Warns if the realm has a second group, since the two grant locks and store logs independently.
pub(super) async fn warn_of_other_group(client: &Client, scope: &RealmArg) -> Result<(), CliError> {
    let foreign = group_in(client, scope).await?.and_then(|group| group.foreign);
    if let Some(foreign) = foreign.filter(|foreign| foreign.kinship == "stranger") {
        names::note(&foreign.node, names::all(client).await.get(&foreign.node).map(String::as_str));
        output::say(&format!(
            "warning: the realm has a second group, at {}, with its own elections, locks and logs: see \
             `macula_ctl raft status`",
            short(&foreign.node)
        ));
    }
    Ok(())
}
