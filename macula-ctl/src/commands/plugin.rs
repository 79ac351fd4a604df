//! `plugin`: creates, tests, deploys and inspects WebAssembly plugins.

mod deploy;
mod list;
mod logs;
mod module_file;
mod new;
mod rollout;
mod test;

use std::path::{Path, PathBuf};

use hyper::Method;
use macula_console::api::PluginRemoved;
use serde_json::{Value, json};

pub(crate) use self::new::Language;
use super::messages::query;
use crate::cli::{Global, PluginCommand};
use crate::client::Client;
use crate::error::CliError;
use crate::{context, output};

pub(crate) async fn plugin(global: &Global, command: PluginCommand) -> Result<(), CliError> {
    let node = async || context::client(global.node.as_deref()).await;
    match command {
        PluginCommand::New { name, language, directory } => {
            create_project(&name, language, &directory.unwrap_or_else(|| PathBuf::from(&name)))
        }
        PluginCommand::Test(args) => test::test(&args),
        PluginCommand::Add(args) => deploy::add(&node().await?, args).await,
        PluginCommand::List { name: None } => list::all(&node().await?).await,
        PluginCommand::List { name: Some(name) } => list::one(&node().await?, &name).await,
        PluginCommand::Logs { name, from } => logs::logs(&node().await?, &name, from.as_deref()).await,
        PluginCommand::Rollback { name, reports } => {
            deploy::rollback(&node().await?, &name, reports.wait).await
        }
        PluginCommand::Remove { name } => remove(&node().await?, &name).await,
    }
}

fn create_project(name: &str, language: Language, directory: &Path) -> Result<(), CliError> {
    let files = new::create(name, language, directory)?;
    let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
    let text = format!(
        "created plugin {name} in {}; {} explains how to build, test and deploy it",
        directory.display(),
        directory.join("README.md").display()
    );
    output::done(&json!({ "name": name, "directory": directory.to_string_lossy(), "files": files }), &text)
}

async fn remove(client: &Client, name: &str) -> Result<(), CliError> {
    let removed: PluginRemoved = client.send(Method::DELETE, &route(name), &Value::Null).await?;
    output::done(&removed, &format!("plugin {name} removed"))
}

/// Returns the admin API's path for a plugin.
fn route(name: &str) -> String {
    format!("/v1/plugins/{}", query(name))
}
