//! `survey`: lists the subscriptions and procedures of all nodes.

use macula_console::api::{NodeEntry, SurveyEntry, SurveyedNode};
use serde::Serialize;

use super::names::{self, short};
use crate::cli::RealmArg;
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row, count};
use crate::spelling::spelled;

/// A subscription or procedure, with the node it belongs to.
#[derive(Serialize)]
struct Found {
    node: String,
    #[serde(flatten)]
    entry: SurveyEntry,
}

pub(crate) async fn survey(client: &Client, scope: &RealmArg) -> Result<(), CliError> {
    let path = format!("/v1/survey?{}", scope.query().trim_start_matches('&'));
    let nodes: Vec<SurveyedNode> = client.get(&path).await?;
    names::refresh(client).await;
    let silent = nodes.iter().filter(|node| node.silent.is_some()).count();
    let cut = nodes.iter().filter(|node| node.cut).count();
    let found = |node: SurveyedNode| {
        let id = node.node;
        node.entries.into_iter().map(move |entry| Found { node: id.clone(), entry })
    };
    let mut rows: Vec<Found> = nodes.into_iter().flat_map(found).collect();
    macula_proto::sort::by(&mut rows, |a, b| {
        (&a.entry.entry.name, &a.node).cmp(&(&b.entry.entry.name, &b.node))
    });
    output::rows(&rows)?;
    if silent > 0 {
        output::say(&format!("there may be more: {} did not respond", count(silent, "node")));
    }
    if cut > 0 {
        let many = count(cut, "node");
        output::say(&format!(
            "there may be more: {many} reported only the first 256; use `trace` to query one name"
        ));
    }
    Ok(())
}

impl Row for Found {
    fn cells(&self) -> Vec<Cell> {
        let SurveyEntry { entry, procedure, description, .. } = &self.entry;
        let NodeEntry { name, filter, group, waiting, lost } = entry;
        let about = [filter.as_ref(), group.as_ref(), Some(description).filter(|text| !text.is_empty())];
        vec![
            ("name", spelled(name)),
            ("kind", if *procedure { "procedure" } else { "subscription" }.to_owned()),
            ("node", short(&self.node)),
            ("waiting", waiting.to_string()),
            ("lost", lost.to_string()),
            ("about", about.into_iter().flatten().cloned().collect::<Vec<_>>().join(" · ")),
        ]
    }
}
