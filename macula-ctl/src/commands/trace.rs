//! `trace`: explains why a message or call does not arrive.

use std::collections::BTreeSet;

use hyper::Method;
use macula_console::api::{
    Call, ErrorInfo, NodeEntry, NodePath, Publish, TraceCall, TraceCause, TraceEntry, TraceNode,
    TraceOutcome, TracePublish, TraceStep, TraceWithPaths, TracedPlugin,
};
use macula_proto::sort::CollectTree as _;
use serde::Serialize;

use super::messages::{input, millis, shown};
use super::{ids, names, paths};
use crate::cli::{self, TraceCommand};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Row, micros};
use crate::spelling::spelled;

pub(crate) async fn trace(client: &Client, command: TraceCommand) -> Result<(), CliError> {
    let progress = super::progress("tracing");
    let trace: TraceWithPaths = match command {
        TraceCommand::Publish(args) => {
            client.send(Method::POST, "/v1/trace/publish", &message(&args)?).await?
        }
        TraceCommand::Call(args) => {
            client.send(Method::POST, "/v1/trace/call", &call(client, &args).await?).await?
        }
    };
    progress.finish_and_clear();
    names::refresh(client).await;
    print_result(trace)
}

fn message(args: &cli::TracePublish) -> Result<TracePublish, CliError> {
    let message = Publish {
        topic: args.topic.clone(),
        realm: args.scope.realm.clone(),
        payload: input(&args.message)?,
        headers: args.header.iter().cloned().collect_tree(),
        wait_ms: None,
        for_ms: None,
    };
    Ok(TracePublish { message, dry_run: args.dry_run, within_ms: Some(millis(args.timeout)) })
}

async fn call(client: &Client, args: &cli::TraceCall) -> Result<TraceCall, CliError> {
    let to = match &args.to {
        Some(to) if args.dry_run => Some(ids::resolve(client, to).await?.id),
        Some(to) => Some(ids::resolve(client, to).await?.id),
        None => None,
    };
    let call = Call {
        procedure: args.procedure.clone(),
        realm: args.scope.realm.clone(),
        payload: input(&args.arguments)?,
        timeout_ms: args.timeout.map(millis),
        idempotent: false,
        exact: false,
        to,
        leader_of: None,
        strategy: None,
        fresh: false,
        headers: args.header.iter().cloned().collect_tree(),
        parts: false,
    };
    Ok(TraceCall { call, dry_run: args.dry_run })
}

fn print_result(result: TraceWithPaths) -> Result<(), CliError> {
    if output::is_human_readable() {
        explain(&result)?;
    } else {
        output::one(&result, String::new)?;
    }
    let trace = result.trace;
    if trace.outcome == TraceOutcome::Arrived {
        return Ok(());
    }
    let hint = trace.reasons.first().map(|reason| reason.mend.clone());
    if let Some(error) = trace.error {
        return Err(CliError::Node(ErrorInfo { hint: hint.or(error.hint), ..error }));
    }
    let kind = match trace.reasons.first().map(|reason| reason.cause) {
        Some(TraceCause::Right) => Kind::Forbidden,
        _ if trace.outcome == TraceOutcome::Nobody => Kind::NotFound,
        _ => Kind::Unreachable,
    };
    Err(CliError::Local { kind, message: trace.summary, hint })
}

/// Prints the matching subscriptions or providers, the steps of the trace, and the reasons for a failure.
fn explain(result: &TraceWithPaths) -> Result<(), CliError> {
    let trace = &result.trace;
    let unknown = NodePath::default();
    let mut found = Vec::new();
    for node in &trace.nodes {
        let path = result.paths.get(&node.id).unwrap_or(&unknown);
        found.extend(node.entries.iter().map(|entry| Found { node, entry, path }));
    }
    if !found.is_empty() {
        output::rows(&found)?;
        paths::explain(&result.paths);
        output::print("")?;
    }
    if let Some(plugins) = result.plugins.as_deref().filter(|plugins| !plugins.is_empty()) {
        explain_plugins(plugins)?;
    }
    if !trace.steps.is_empty() {
        output::rows(&trace.steps)?;
    }
    for (number, reason) in trace.reasons.iter().enumerate() {
        output::print(&output::escape_controls(&format!("\nwhy: {}", reason.text)))?;
        // The fix for the first reason is printed as the hint of the error.
        if number > 0 {
            output::print(&output::escape_controls(&format!("  try: {}", reason.mend)))?;
        }
    }
    if let Some(reply) = &trace.reply {
        output::print(&output::escape_controls(&format!("\n{}", shown(&reply.payload))))?;
    }
    if trace.outcome == TraceOutcome::Arrived {
        output::say(&trace.summary);
    }
    Ok(())
}

fn explain_plugins(plugins: &[TracedPlugin]) -> Result<(), CliError> {
    output::rows(plugins)?;
    let mut printed = BTreeSet::new();
    for plugin in plugins {
        let lines = plugin.problems.iter().map(|problem| format!("plugin {}: {problem}", plugin.name));
        // A plugin that both receives and validates the topic has two entries with the same failures.
        for line in lines.filter(|line| printed.insert(line.clone())) {
            output::print(&output::one_line(&line))?;
        }
    }
    output::print("")
}

impl Row for TracedPlugin {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("plugin", self.name.clone()),
            ("input", format!("{} {}", self.option, spelled(&self.pattern))),
            ("nodes", self.status.clone()),
        ]
    }
}

/// A subscription or procedure, with the node it belongs to.
#[derive(Serialize)]
struct Found<'a> {
    node: &'a TraceNode,
    entry: &'a TraceEntry,
    path: &'a NodePath,
}

impl Row for Found<'_> {
    fn cells(&self) -> Vec<Cell> {
        let Found { node, entry: TraceEntry { entry, realm, cause }, path } = self;
        let NodeEntry { name, filter, waiting, lost, .. } = entry;
        let gets = match cause {
            None => "yes",
            Some(TraceCause::Name) => "no, another name",
            Some(TraceCause::Realm) => "no, another realm",
            Some(TraceCause::Filter) => "no, filtered",
            Some(TraceCause::Right) => "no, forbidden",
            Some(TraceCause::Full) => "queue is full",
            Some(_) => "no",
        };
        vec![
            ("node", names::short(&node.id)),
            ("has", spelled(name)),
            ("realm", realm.clone()),
            ("filter", filter.clone().unwrap_or_default()),
            ("waiting", waiting.to_string()),
            ("lost", lost.to_string()),
            ("gets it", gets.into()),
            paths::path_cell(path),
            paths::rtt_cell(path),
        ]
    }
}

impl Row for TraceStep {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("at", micros(self.at_us)),
            ("took", micros(self.took_us)),
            ("node", self.node.as_deref().map_or_else(|| "here".into(), names::short)),
            ("step", self.what.clone()),
            ("what came of it", self.text.clone()),
        ]
    }
}
