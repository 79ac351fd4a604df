//! Handlers that deploy and inspect WebAssembly plugins through the node's [`PluginHost`].

mod conditions;
mod trace;

use std::sync::Arc;

use axum::extract::Request as HttpRequest;
use axum::http::Method;
use data_encoding::BASE64;
use macula::plugin::{LogLine, MODULE_BYTES_MAX, PluginError, PluginHost, PluginInfo};
use macula::{Node, NodeId};
use schemars::JsonSchema;
use serde::Deserialize;

use self::conditions::OnlineNodes;
pub(crate) use self::trace::{Traced, for_trace};
use crate::answer::{Document, json};
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::input::{Body, Path, Query};
use crate::request::Request;

/// Maximum size of a deployment request: the largest module in base64, and 1 MiB for its options.
pub(crate) const DEPLOYMENT_BYTES_MAX: usize = MODULE_BYTES_MAX.div_ceil(3) * 4 + (1 << 20);

const LIST_HINT: &str = "`macula_ctl plugin list` shows the plugins and the nodes that run them";

/// Returns whether `request` is routed to [`deploy`].
pub(crate) fn is_deployment(request: &HttpRequest) -> bool {
    request.method() == Method::PUT && request.uri().path().starts_with("/v1/plugins/")
}

pub(crate) async fn list(request: Request) -> Document<Vec<api::Plugin>> {
    let mut plugins = all(&request.node).await?;
    if request.caller.check_secrets().is_err() {
        plugins.iter_mut().for_each(hide_settings);
    }
    json(plugins)
}

pub(crate) async fn get(request: Request, Path(name): Path<String>) -> Document<api::Plugin> {
    let found = all(&request.node).await?.into_iter().find(|plugin| plugin.info.name == name);
    let missing = || Failure::not_found(format!("there is no plugin `{name}`")).hint(Some(LIST_HINT));
    let mut plugin = found.ok_or_else(missing)?;
    if request.caller.check_secrets().is_err() {
        hide_settings(&mut plugin);
    }
    json(plugin)
}

pub(crate) async fn deploy(
    request: Request,
    Path(name): Path<String>,
    Body(params): Body<api::DeployPlugin>,
) -> Document<api::Plugin> {
    let module = BASE64.decode(params.module.as_bytes()).map_err(|error| {
        Failure::invalid(format!("`module` is not base64: {error}"))
            .hint(Some("encode the module with padding and without line breaks, as `base64 -w0` does"))
    })?;
    let info = host(&request.node)?.deploy(&name, module.into(), params.spec).await.map_err(failure)?;
    json(to_api(&request.node, info))
}

pub(crate) async fn rollback(request: Request, Path(name): Path<String>) -> Document<api::Plugin> {
    let info = host(&request.node)?.rollback(&name).await.map_err(failure)?;
    json(to_api(&request.node, info))
}

pub(crate) async fn remove(request: Request, Path(name): Path<String>) -> Document<api::PluginRemoved> {
    host(&request.node)?.remove(&name).await.map_err(failure)?;
    json(api::PluginRemoved { name })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct PluginLogsQuery {
    /// Id of the node whose log to read. Defaults to this node.
    node: Option<String>,
}

pub(crate) async fn logs(
    request: Request,
    Path(name): Path<String>,
    Query(PluginLogsQuery { node }): Query<PluginLogsQuery>,
) -> Document<Vec<LogLine>> {
    let node = node.map(|id| id.parse::<NodeId>()).transpose().map_err(Failure::invalid)?;
    let other_node = node.filter(|id| *id != request.node.node_id());
    json(host(&request.node)?.logs(&name, other_node).await.map_err(failure)?)
}

/// Returns the plugins for the live view. Viewers and operators share its rows, so settings are hidden.
pub(crate) async fn for_live_view(node: &Node) -> Result<Vec<api::Plugin>, Failure> {
    let mut plugins = all(node).await?;
    plugins.iter_mut().for_each(hide_settings);
    Ok(plugins)
}

/// Returns the deployed plugins with their settings. A node without a host knows none.
async fn all(node: &Node) -> Result<Vec<api::Plugin>, Failure> {
    let Some(host) = node.operator().plugins() else { return Ok(Vec::new()) };
    let infos = host.list().await.map_err(failure)?;
    if infos.is_empty() {
        return Ok(Vec::new());
    }
    let online = OnlineNodes::of(node);
    Ok(infos.into_iter().map(|info| online.add_conditions(info)).collect())
}

fn to_api(node: &Node, info: PluginInfo) -> api::Plugin {
    OnlineNodes::of(node).add_conditions(info)
}

fn hide_settings(plugin: &mut api::Plugin) {
    for value in plugin.info.spec.settings.values_mut() {
        *value = api::HIDDEN_SETTING.into();
    }
}

fn host(node: &Node) -> Result<&Arc<dyn PluginHost>, Failure> {
    node.operator().plugins().ok_or_else(|| {
        Failure::invalid("this node's program does not support plugins")
            .hint(Some("use a node of `macula_ctl start`, or call `macula_plugin::open` in the program"))
    })
}

fn failure(error: PluginError) -> Failure {
    let (code, hint) = match &error {
        PluginError::Invalid(_) => (ErrorCode::Invalid, None),
        PluginError::NotFound(_) => (ErrorCode::NotFound, Some(LIST_HINT)),
        PluginError::Forbidden(_) => {
            (ErrorCode::Forbidden, Some("`macula_ctl cert show` shows this node's roles"))
        }
        PluginError::Unavailable(_) => (
            ErrorCode::Unreachable,
            Some("check `macula_ctl members` and `macula_ctl health`, then try again"),
        ),
        _ => (ErrorCode::Internal, None),
    };
    Failure::new(code, error).hint(hint)
}
