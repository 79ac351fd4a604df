//! Handlers that show the authorization policy and explain its decisions.

use macula::authorization::{Permission, Policy, Principal};
use macula::pubsub::spelling::{Spelling, canonical};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api;
use crate::failure::Failure;
use crate::input::Query;
use crate::request::Request;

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
