//! `fleet`: sets up many sites from one image and one file.

mod apply;
mod image;
mod init;
mod join;
mod replace;

use hyper::Method;
use macula::data_dir::{BaseDirs, DataDir};
use macula_console::api::{ClonedBoard, Fleet, WaitingBoard};
use serde_json::{Value, json};

use super::mesh::{TargetNode, target_node};
use super::messages::query;
use super::names;
use crate::cli::{FleetCommand, Global, StoppedNodeArgs};
use crate::context;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, seconds_since, span};

const ROUTE: &str = "/v1/fleet";

pub(crate) async fn fleet(global: &Global, command: FleetCommand) -> Result<(), CliError> {
    let node = async || context::client(global.node.as_deref()).await;
    let decide = async |method, subject: &str, name: &str, outcome: &str| {
        node().await?.send::<()>(method, &format!("{ROUTE}/{subject}/{}", query(name)), &Value::Null).await?;
        output::done(&json!({ "name": name }), outcome)
    };
    match command {
        FleetCommand::Init(args) => init::init(&node().await?, &args).await,
        FleetCommand::Image(args) => print_file(&image::configuration(&node().await?, &args).await?),
        FleetCommand::Join(args) => join::join(global, &args).await,
        FleetCommand::Diff { file } => apply::diff(&node().await?, &file).await,
        FleetCommand::Apply(args) => apply::apply(&node().await?, &args).await,
        FleetCommand::Show => match node().await?.get(ROUTE).await? {
            Fleet { version: 0, .. } => Err(CliError::Local {
                kind: Kind::NotFound,
                message: "this node has no fleet file".into(),
                hint: Some("`macula_ctl fleet apply` gives a server one".into()),
            }),
            fleet => print_file(&fleet.text),
        },
        FleetCommand::Waiting => {
            output::rows(&node().await?.get::<Vec<WaitingBoard>>("/v1/fleet/boards").await?)
        }
        FleetCommand::Approve { board } => {
            decide(Method::PUT, "approvals", &board, "approved; the board asks again within two minutes")
                .await
        }
        FleetCommand::Replace { name, cancel: true, .. } => {
            decide(Method::DELETE, "replacements", &name, "the site keeps its board").await
        }
        FleetCommand::Replace { name, private, .. } => replace::replace(&node().await?, &name, private).await,
        FleetCommand::Adopt { name } => {
            let path = format!("/v1/sites/{}/adopt", query(&name));
            let board: ClonedBoard = node().await?.send(Method::POST, &path, &Value::Null).await?;
            let text = format!(
                "{} is now the site's board, and connects within a minute\n\
                 note: its sessions are as old as the copy of the card, and lack the commands that the original took since",
                board.description
            );
            output::done(&board, &text)
        }
        FleetCommand::Reset { yes, stopped } => reset(global, &stopped, yes).await,
    }
}

fn print_file(text: &str) -> Result<(), CliError> {
    output::one(&json!({ "text": text }), || text.trim_end().replace("\r\n", "\n"))
}

async fn reset(global: &Global, stopped: &StoppedNodeArgs, is_confirmed: bool) -> Result<(), CliError> {
    let TargetNode::Stopped(config) = target_node(global, stopped).await? else {
        return Err(CliError::usage("the node is running", "stop it, which also delivers its outbox"));
    };
    let unusable = |error: macula::data_dir::DataDirError| CliError::start(error.to_string(), None, false);
    let path = BaseDirs::from_environment().data_dir(&config).map_err(unusable)?;
    let shown = path.display().to_string();
    if !path.join("lock").exists() {
        return Err(CliError::usage(
            format!("no node has run in {shown}"),
            "pass the node's `--config` or `--data-dir`",
        ));
    }
    if macula::mesh::holds_key_in(&path) {
        return Err(CliError::usage(
            format!("{shown} has the mesh's key"),
            "run the command on a site's board",
        ));
    }
    if !is_confirmed {
        let message = format!("this deletes the key, the settings and all undelivered messages in {shown}");
        return Err(CliError::usage(message, "add `--yes` to do so"));
    }
    DataDir::open(&path).map_err(unusable)?.reset().map_err(CliError::io(&shown))?;
    let text = "the node is reset, but keeps its MQTT users; shut the machine down before the node starts again, and clone the card";
    output::done(&json!({ "data_dir": shown }), text)
}

impl Row for WaitingBoard {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("name", self.name.clone()),
            ("id", names::id_prefix(&self.id).to_string()),
            ("address", self.address.clone()),
            ("asked", format!("{} ago", span(seconds_since(self.asked_ms)))),
            (
                "needs",
                if self.is_name_taken { "another name, or `fleet replace`" } else { "`fleet approve`" }
                    .into(),
            ),
        ]
    }
}
