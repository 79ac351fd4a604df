//! Arguments of `trace`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::RealmArg;
use super::values::{canonical_topic, duration, pair, procedure, text};

#[derive(Debug, Subcommand)]
pub(crate) enum TraceCommand {
    /// Publish a message and report which subscribers received it, and why others did not. Exits with 4 if
    /// there are no subscribers
    Publish(TracePublish),
    /// Make a call and report which provider answered, or why none did
    Call(TraceCall),
}

#[derive(Debug, Args)]
pub(crate) struct TracePublish {
    /// Topic to publish to
    #[arg(value_parser = canonical_topic)]
    pub(crate) topic: String,
    /// Message as JSON or plain text; `-` reads it from stdin
    #[arg(default_value = "", value_parser = text)]
    pub(crate) message: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Add a header; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) header: Vec<(String, String)>,
    /// Report who would receive the message without publishing it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Maximum time to wait for delivery, e.g. 500ms or 1m
    #[arg(long, value_parser = duration, value_name = "TIME", default_value = "2s")]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct TraceCall {
    /// Procedure to call
    #[arg(value_parser = procedure)]
    pub(crate) procedure: String,
    /// Arguments as JSON or plain text; `-` reads them from stdin
    #[arg(default_value = "null", value_parser = text)]
    pub(crate) arguments: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Add a header; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) header: Vec<(String, String)>,
    /// Report which provider would answer without making the call
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Call timeout, e.g. 500ms or 1m
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// Call a specific node, given by id, unique id prefix or name
    #[arg(long, value_name = "ID")]
    pub(crate) to: Option<String>,
}
