//! `publish --retain` and `retained`.

use hyper::Method;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::{Spelling, canonical};
use macula_console::api::{
    ClearRetained, MatchingCleared, Publish, Retained, RetainedCleared, RetainedFound, RetainedValue, Sent,
};
use serde_json::Value;

use super::groups::confirm;
use super::messages::{in_a_line, query};
use super::names::{self, short};
use crate::cli::{self, Format};
use crate::client::{Client, INCOMPLETE_WARNING};
use crate::error::CliError;
use crate::output::{self, Cell, Row};

pub(crate) async fn publish(client: &Client, message: &Publish) -> Result<(), CliError> {
    let sent: Sent<Retained> = client.send(Method::POST, "/v1/publish-retained", message).await?;
    if !output::is_human_readable() {
        return output::one(&sent, String::new);
    }
    let Retained { published, holders } = sent.published;
    super::messages::report(&published, &sent.silent);
    output::say(&format!("retained on {} for later subscribers", output::count(holders, "node")));
    Ok(())
}

pub(crate) async fn retained(client: &Client, args: &cli::Retained) -> Result<(), CliError> {
    let realm = args.scope.query();
    if args.clear && has_wildcards(&args.pattern) {
        return clear_matching(client, args).await;
    }
    if args.clear {
        let path = format!("/v1/retained?topic={}{realm}", query(&canonical(&args.pattern)));
        let answer: RetainedCleared = client.send(Method::DELETE, &path, &Value::Null).await?;
        let done = match answer.cleared {
            true => "cleared: that topic has no retained value",
            false => "that topic has no retained value",
        };
        return output::done(&answer, done);
    }
    let path = format!("/v1/retained?pattern={}{realm}", query(&canonical(&args.pattern)));
    let progress = super::progress("looking up retained values");
    let mut found: RetainedFound = client.get(&path).await?;
    let spelling = Spelling::for_pattern(&args.pattern);
    for value in &mut found.values {
        value.topic = spelling.apply(&value.topic).into_owned();
    }
    names::refresh(client).await;
    progress.finish_and_clear();
    match output::format() {
        Format::Json => output::one(&found, String::new)?,
        Format::Table | Format::Ndjson => output::rows(&found.values)?,
    }
    if found.failed > 0 {
        output::say(INCOMPLETE_WARNING);
    }
    Ok(())
}

fn has_wildcards(pattern: &str) -> bool {
    canonical(pattern).parse::<Pattern>().is_ok_and(|pattern| !pattern.is_exact())
}

/// Clears all values that match a pattern, after a confirmation prompt unless `--yes` is given.
async fn clear_matching(client: &Client, args: &cli::Retained) -> Result<(), CliError> {
    const ROUTE: &str = "/v1/retained/clear";
    let mut params =
        ClearRetained { pattern: args.pattern.clone(), realm: args.scope.realm.clone(), dry_run: !args.yes };
    let mut summary: MatchingCleared = client.send(Method::POST, ROUTE, &params).await?;
    if params.dry_run && summary.matched > 0 {
        let more = if summary.matched > summary.examples.len() { ", …" } else { "" };
        confirm(&format!(
            "this clears {} on all nodes: {}{more}. Continue? [yes/no]",
            output::count(summary.matched, "retained value"),
            output::one_line(&summary.examples.join(", "))
        ))?;
        params.dry_run = false;
        summary = client.send(Method::POST, ROUTE, &params).await?;
    }
    output::done(&summary, &format!("{} cleared", output::count(summary.cleared, "retained value")))?;
    if summary.failed > 0 {
        output::say(INCOMPLETE_WARNING);
    }
    Ok(())
}

impl Row for RetainedValue {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("topic", self.topic.clone()),
            ("publisher", short(&self.publisher)),
            ("value", in_a_line(&self.payload)),
        ]
    }
}
