//! Handlers that show and deploy the authorization policy, and explain its decisions.

use std::time::Duration;

use macula::Node;
use macula::authorization::{DeployError, Permission, Policy, Principal};
use macula::plugin::PluginInfo;
use macula::pubsub::spelling::{Spelling, canonical};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::timeout;

use crate::answer::{Document, done, json};
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::fields::texts;
use crate::input::{Body, Query};
use crate::request::Request;

/// Maximum time that a preview waits for the list of plugins.
const PLUGINS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn status(request: Request) -> Document<api::PolicyStatus> {
    let status = request.node.operator().policy();
    let policy = status.policy.as_deref();
    json(api::PolicyStatus {
        file: policy.map(|policy| policy.path().display().to_string()),
        since_s: status.since.map(|since| since.as_secs()),
        rules: policy.map_or(0, Policy::len),
        warnings: policy.map(|policy| policy.warnings().to_vec()).unwrap_or_default(),
        trouble: status.trouble,
    })
}

pub(crate) async fn deployment(request: Request) -> Document<api::PolicyDeployment> {
    let operator = request.node.operator();
    let deployment =
        operator.policy_deployment().ok_or_else(|| Failure::not_found("no policy is deployed"))?;
    json(api::PolicyDeployment {
        version: deployment.version,
        signer: deployment.signer.to_string(),
        signer_revoked: operator.mesh().is_revoked(&deployment.signer),
        enforced_by: texts(&deployment.enforced_by),
        missing_at: texts(&deployment.missing_at),
        of_other_mesh: deployment.is_of_other_mesh,
        text: deployment.text,
    })
}

pub(crate) async fn deploy(request: Request, Body(params): Body<api::DeployPolicy>) -> Document<()> {
    let operator = request.node.operator();
    // The deployment itself reports an invalid policy.
    if !params.force
        && let Ok(policy) = Policy::parse("", &params.text)
    {
        let mut disruptions = operator.disruptions(&policy);
        disruptions.extend(operator.session_effects(&policy).await.disruption);
        if !disruptions.is_empty() {
            let why = format!("the policy would stop messages: {}", disruptions.join(";\n  "));
            return Err(
                Failure::invalid(why).hint(Some("add the missing rights, or deploy it with `--force`"))
            );
        }
    }
    operator.deploy_policy(&params.text, params.force).await.map_err(deploy_failure)?;
    request.shared.http_server.streams.recheck();
    done()
}

pub(crate) async fn preview(
    request: Request,
    Body(params): Body<api::PreviewPolicy>,
) -> Document<api::PolicyPreview> {
    let policy = Policy::parse("policy", &params.text).map_err(Failure::invalid)?;
    let plugins = deployed_plugins(&request.node).await;
    let operator = request.node.operator();
    let mut warnings = operator.policy_warnings(&policy, plugins.as_deref().unwrap_or_default());
    warnings.extend(plugins.err().map(|cause| format!("the effect on plugins is unknown: {cause}")));
    warnings.extend(request.shared.rollout.policy_warnings(&policy));
    let mut disruptions: Vec<String> =
        operator.disruptions(&policy).iter().map(|line| operator.with_names(line)).collect();
    let sessions = operator.session_effects(&policy).await;
    disruptions.extend(sessions.disruption);
    warnings.extend(sessions.warnings);
    json(api::PolicyPreview { disruptions, warnings })
}

async fn deployed_plugins(node: &Node) -> Result<Vec<PluginInfo>, String> {
    let host = node.operator().plugins().ok_or("this node's program does not support them")?;
    let listed = timeout(PLUGINS_TIMEOUT, host.list()).await.map_err(|_| "listing them has timed out")?;
    listed.map_err(|error| error.to_string())
}

pub(crate) async fn withdraw(request: Request) -> Document<()> {
    let operator = request.node.operator();
    operator.policy_deployment().ok_or_else(|| Failure::not_found("no policy is deployed"))?;
    operator.withdraw_policy().await.map_err(deploy_failure)?;
    request.shared.http_server.streams.recheck();
    done()
}

fn deploy_failure(error: DeployError) -> Failure {
    let (code, hint) = match error {
        DeployError::Forbidden(_) => {
            (ErrorCode::Forbidden, Some("deploy it from the node that created the mesh"))
        }
        DeployError::LocksOut => (
            ErrorCode::Invalid,
            Some("add that line to `[role.authority]` and `[role.operator]`, or deploy it with `--force`"),
        ),
        DeployError::Storage(_) => (ErrorCode::Internal, None),
        _ => (ErrorCode::Invalid, None),
    };
    Failure::new(code, error).hint(hint)
}

/// Query of `GET /v1/authz/explain`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ExplainQuery {
    /// `node:ID`, `user:NAME` or `role:NAME`.
    who: String,
    /// A policy key, such as `publish`.
    right: String,
    /// A name or pattern, or a level for the `admin` right.
    object: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// MQTT client identifier of a user, which replaces `{client}` in the policy.
    client: Option<String>,
}

pub(crate) async fn explain(
    request: Request,
    Query(params): Query<ExplainQuery>,
) -> Document<api::Explanation> {
    let mut who: Principal = params.who.parse().map_err(Failure::invalid)?;
    if let Some(id) = &params.client {
        who = who
            .with_client(id)
            .ok_or_else(|| Failure::invalid("only `user:NAME` has a client identifier"))?;
    }
    let wanted = Permission::new(&params.right, &params.object).map_err(Failure::invalid)?;
    let realm = request.realm(params.realm.as_deref())?;
    let mut explanation = api::Explanation::from(request.node.operator().explain(&who, &realm, &wanted));
    if request.node.operator().spelling() == Spelling::Canonical {
        // Placeholders and a leading `+` have no canonical spelling.
        let is_plain =
            |rule: &&mut api::PolicyRule| !rule.value.contains('{') && !rule.value.starts_with('+');
        for rule in explanation.rules.iter_mut().filter(is_plain) {
            rule.value = canonical(&rule.value).into_owned();
        }
    }
    json(explanation)
}
