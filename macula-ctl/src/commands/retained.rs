//! `publish --retain` and `retained`.

use hyper::Method;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::{Spelling, canonical};
use macula_console::api::{
    ClearRetained, MatchingCleared, Publish, Retained, RetainedCleared, RetainedFound, RetainedValue, Sent,
};
use serde_json::Value;

use super::groups::confirm;
use super::messages::{in_a_line, query, spelling_for};
use super::names::{self, short};
use crate::cli;
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Format, Pages, Row};
use crate::spelling::spelled;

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
            true => "cleared: the retained value was removed",
            false => "that topic has no retained value",
        };
        return output::done(&answer, done);
    }
    let spelling = spelling_for(client, &args.pattern).await;
    let progress = super::progress("looking up retained values");
    let found = look_up(client, &canonical(&args.pattern), &realm, spelling).await?;
    names::refresh(client).await;
    progress.finish_and_clear();
    let failed = if found.deferred.is_empty() {
        match output::format() {
            Format::Json => output::one(&found, String::new)?,
            Format::Table | Format::Ndjson => output::rows(&found.values)?,
        }
        found.failed
    } else {
        print_with_deferred(client, found, &realm, spelling).await?
    };
    if failed > 0 {
        client.warn_incomplete().await;
    }
    Ok(())
}

/// Returns the values that match a canonical `pattern`. `realm` is a query parameter, or empty.
async fn look_up(
    client: &Client,
    pattern: &str,
    realm: &str,
    spelling: Spelling,
) -> Result<RetainedFound, CliError> {
    let path = format!("/v1/retained?pattern={}{realm}&defer=true", query(pattern));
    let mut found: RetainedFound = client.get(&path).await?;
    for value in &mut found.values {
        value.topic = spelled(&spelling.apply(&value.topic));
    }
    Ok(found)
}

/// Prints the loaded values, then fetches and prints the others one by one. Returns the number of failed lookups.
async fn print_with_deferred(
    client: &Client,
    found: RetainedFound,
    realm: &str,
    spelling: Spelling,
) -> Result<usize, CliError> {
    let RetainedFound { values, deferred, mut failed } = found;
    let is_document = output::format() == Format::Json;
    if is_document {
        output::print(r#"{"values":"#)?;
    }
    let mut pages = Pages::default();
    pages.add(&values)?;
    for topic in &deferred {
        let one = look_up(client, topic, realm, spelling).await?;
        failed += one.failed;
        pages.add(&one.values)?;
    }
    pages.end()?;
    if is_document {
        output::print(&format!(r#","failed":{failed}}}"#))?;
    }
    Ok(failed)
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
        client.warn_incomplete().await;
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
