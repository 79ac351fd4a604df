//! `authz`: inspects the access policy of a node or a file, and deploys one.

use std::path::Path;

use hyper::Method;
use macula::Realm;
use macula::authorization::{Permission, Policy, Principal};
use macula::config::ConfigErrors;
use macula_console::api;
use macula_console::selection::{Candidate, Candidates, select};
use macula_proto::sort::CollectTree as _;
use serde::Serialize;

use super::messages::{query, text_of_stdin};
use super::{ids, policy_deployment, validate};
use crate::cli::{AuthzCommand, Explain, Global};
use crate::client::Client;
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, count, span};

const MANUAL: &str = "docs/reference/policy.md shows how to write a policy";

pub(crate) async fn authz(command: AuthzCommand, global: &Global) -> Result<(), CliError> {
    let node = async || context::client(global.node.as_deref()).await;
    match command {
        AuthzCommand::Check { file } => {
            let (errors, warnings) = match read(&file)? {
                Ok(policy) => (Vec::new(), policy.warnings().to_vec()),
                Err(ConfigErrors(errors)) => (errors, Vec::new()),
            };
            validate::report(&errors, warnings, Some(file.as_path()), "policy", MANUAL)
        }
        AuthzCommand::Explain(args) => {
            let explained = match &args.policy {
                Some(file) => by_file(&args, file)?,
                None => by_node(&args, &node().await?).await?,
            };
            print_result(&explained)
        }
        AuthzCommand::Show => show(&node().await?).await,
        AuthzCommand::Deploy { file, dry_run: true, .. } => {
            policy_deployment::dry_run(&node().await?, &file).await
        }
        AuthzCommand::Deploy { file, force, wait, .. } => {
            policy_deployment::deploy(&node().await?, &file, force, wait).await
        }
        AuthzCommand::Withdraw => {
            node().await?.send::<()>(Method::DELETE, policy_deployment::ROUTE, &()).await?;
            output::done(
                &(),
                "the policy is withdrawn: each node enforces its own file, or allows everything",
            )
        }
    }
}

/// JSON output of `authz show`.
#[derive(Serialize)]
struct Policies {
    #[serde(flatten)]
    active: api::PolicyStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    deployment: Option<api::PolicyDeployment>,
}

async fn show(client: &Client) -> Result<(), CliError> {
    let active = client.get("/v1/authz").await?;
    let deployment = policy_deployment::current(client).await?;
    let progress = match &deployment {
        Some(deployment) => policy_deployment::describe(client, deployment).await,
        None => Vec::new(),
    };
    let policies = Policies { active, deployment };
    output::one(&policies, || shown(&policies.active, progress))
}

fn read(file: &Path) -> Result<Result<Policy, ConfigErrors>, CliError> {
    if file == Path::new("-") {
        return Ok(Policy::parse("stdin", &text_of_stdin()?));
    }
    Ok(Policy::read(file))
}

/// Evaluates the request against a policy file, without any roles from certificates.
fn by_file(args: &Explain, file: &Path) -> Result<api::Explanation, CliError> {
    let wrong = |error: String| CliError::usage(error, MANUAL);
    let policy = read(file)?.map_err(|errors| wrong(errors.to_string()))?;
    let wanted = Permission::new(&args.right, &args.object).map_err(|error| wrong(error.to_string()))?;
    let realm = args.scope.realm.as_deref().map(str::parse::<Realm>).transpose();
    let realm = realm.map_err(|error| wrong(error.to_string()))?.unwrap_or_default();
    let mut who = named_in(&policy, &args.who)?;
    if let Some(id) = &args.client {
        who = who.with_client(id).ok_or_else(|| wrong("only `user:NAME` has a client identifier".into()))?;
    }
    Ok(policy.explain(&who, &[], &realm, &wanted).into())
}

/// Parses a principal, resolving a unique node id prefix against the nodes in the policy.
fn named_in(policy: &Policy, who: &str) -> Result<Principal, CliError> {
    let node = who.trim_start_matches("node:");
    let ids = policy.principals().filter_map(|one| match one {
        Principal::Node(id) => Some(id.to_string()),
        _ => None,
    });
    let candidates: Candidates = ids.map(|id| (id, Candidate::default())).collect_tree();
    let node = select(node, &candidates).map_or_else(|_| node.to_owned(), |selected| selected.id);
    who.parse().or_else(|_| format!("node:{node}").parse()).map_err(
        |error: macula::authorization::PrincipalError| {
            CliError::usage(
                error.to_string(),
                "omit `--policy` to let a running node resolve names and other ids",
            )
        },
    )
}

async fn by_node(args: &Explain, client: &Client) -> Result<api::Explanation, CliError> {
    let who = match args.who.split_once(':') {
        Some(("user" | "role", _)) => args.who.clone(),
        _ => format!("node:{}", ids::resolve(client, args.who.trim_start_matches("node:")).await?.id),
    };
    let params = format!("who={}&right={}&object={}", query(&who), query(&args.right), query(&args.object));
    let client_id = args.client.as_deref().map(|id| format!("&client={}", query(id))).unwrap_or_default();
    client.get(&format!("/v1/authz/explain?{params}{client_id}{}", args.scope.query())).await
}

fn print_result(explained: &api::Explanation) -> Result<(), CliError> {
    if explained.allowed {
        return output::one(explained, || format!("allowed: {}", explained.reason));
    }
    if !output::is_human_readable() {
        output::one(explained, String::new)?;
    }
    Err(CliError::new(Kind::Forbidden, format!("forbidden: {}", explained.reason)))
}

fn shown(status: &api::PolicyStatus, deployment: Vec<(&str, String)>) -> String {
    let Some(file) = &status.file else {
        return format!("there is no policy, so everything is allowed\n{}", output::facts(&deployment))
            .trim_end()
            .into();
    };
    let mut facts = vec![
        ("policy", file.clone()),
        ("in force for", span(status.since_s.unwrap_or_default())),
        ("rules", status.rules.to_string()),
    ];
    if !status.warnings.is_empty() {
        let warnings = count(status.warnings.len(), "warning");
        let file = if Path::new(file).is_absolute() { file } else { "FILE" };
        facts.push(("warnings", format!("`macula_ctl authz check {file}` shows {warnings}")));
    }
    if let Some(trouble) = &status.trouble {
        let cause = if deployment.is_empty() { "the current file is invalid: " } else { "" };
        facts.push(("not in force", format!("{cause}{trouble}")));
    }
    facts.extend(deployment);
    output::facts(&facts)
}
