//! `authz deploy`: sends a policy to the whole mesh, and reports which members enforce it.

use std::path::Path;
use std::time::Duration;

use hyper::Method;
use macula::authorization::{LOADER, Policy};
use macula::config::ConfigError;
use macula_console::api::{DeployPolicy, ErrorCode, PolicyDeployment, PolicyPreview, PreviewPolicy};
use tokio::time::{Instant, sleep};

use super::messages::text_of_stdin;
use super::names;
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, count, seconds_since, span};

pub(super) const ROUTE: &str = "/v1/authz/deployment";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of nodes that are named.
const NAMED_MAX: usize = 10;

pub(super) async fn deploy(
    client: &Client,
    file: &Path,
    force: bool,
    wait: Duration,
) -> Result<(), CliError> {
    let text = read_checked(file)?;
    let preview = match preview(client, &text).await {
        // An older node has no preview.
        Err(CliError::Node(error)) if error.code == ErrorCode::NotFound => PolicyPreview::default(),
        preview => preview?,
    };
    // Without `force`, the node refuses the disruptions and names them.
    for warning in preview.disruptions.iter().filter(|_| force).chain(&preview.warnings) {
        output::say(&format!("warning: {warning}"));
    }
    client.send::<()>(Method::PUT, ROUTE, &DeployPolicy { text, force }).await?;
    let begun = Instant::now();
    let mut deployment: PolicyDeployment = client.get(ROUTE).await?;
    while !deployment.missing_at.is_empty() && begun.elapsed() < wait {
        sleep(POLL_INTERVAL).await;
        deployment = client.get(ROUTE).await?;
    }
    let facts = describe(client, &deployment).await;
    output::one(&deployment, || output::facts(&facts))
}

/// Prints what the policy would stop, without deploying it.
pub(super) async fn dry_run(client: &Client, file: &Path) -> Result<(), CliError> {
    let preview = preview(client, &read_checked(file)?).await?;
    let disruptions = preview.disruptions.iter().map(|disruption| format!("needs `--force`: {disruption}"));
    let warnings = preview.warnings.iter().map(|warning| format!("warning: {warning}"));
    let lines: Vec<String> = disruptions.chain(warnings).collect();
    output::one(&preview, || match lines.is_empty() {
        true => "this node knows of nothing that the policy would stop".into(),
        false => lines.join("\n"),
    })
}

async fn preview(client: &Client, text: &str) -> Result<PolicyPreview, CliError> {
    let mut body = PreviewPolicy::default();
    body.text = text.to_owned();
    client.send(Method::POST, "/v1/authz/preview", &body).await
}

/// Returns the text of a valid policy, and prints its warnings. Messages name the user's file, which the node cannot.
pub(super) fn read_checked(file: &Path) -> Result<String, CliError> {
    let invalid = |why: String| CliError::usage(why, "`macula_ctl authz check FILE` validates a policy");
    let (name, text) = if file == Path::new("-") {
        (Path::new("stdin"), text_of_stdin()?)
    } else {
        let unreadable = |cause| ConfigError::Unreadable { path: file.into(), cause }.to_string();
        (file, (LOADER.read_text)(file).map_err(|cause| invalid(unreadable(cause)))?)
    };
    let policy = Policy::parse(name, &text).map_err(|errors| invalid(errors.to_string()))?;
    policy.warnings().iter().for_each(|warning| output::say(&format!("warning: {warning}")));
    Ok(text)
}

/// Returns the deployed policy, or `None` if there is none or the node is of an older release.
pub(super) async fn current(client: &Client) -> Result<Option<PolicyDeployment>, CliError> {
    match client.get(ROUTE).await {
        Err(CliError::Node(error)) if error.code == ErrorCode::NotFound => Ok(None),
        deployment => deployment.map(Some),
    }
}

pub(super) async fn describe(client: &Client, deployment: &PolicyDeployment) -> Vec<(&'static str, String)> {
    let PolicyDeployment { version, signer, signer_revoked, enforced_by, missing_at, .. } = deployment;
    if deployment.of_other_mesh {
        let age = span(seconds_since(*version));
        return vec![(
            "deployed",
            format!("{age} ago in a mesh that this node has left; this mesh has sent none"),
        )];
    }
    let names = names::all(client).await;
    let name = |id: &String| names.get(id).unwrap_or(id).clone();
    let revoked = if *signer_revoked { ", which is revoked: deploy it again for new nodes" } else { "" };
    let live = count(enforced_by.len() + missing_at.len(), "live member");
    let mut facts = vec![
        ("deployed", format!("{} ago by {}{revoked}", span(seconds_since(*version)), name(signer))),
        ("enforced by", format!("{} of {live}", enforced_by.len())),
    ];
    if !missing_at.is_empty() {
        let mut missing: Vec<_> = missing_at.iter().map(name).collect();
        missing.sort();
        let more = if missing.len() > NAMED_MAX { ", …" } else { "" };
        missing.truncate(NAMED_MAX);
        let remedy = "a node needs `security.policy_from_mesh`, and its `health` shows other causes";
        facts.push(("missing at", format!("{}{more}; {remedy}", missing.join(", "))));
    }
    facts
}
