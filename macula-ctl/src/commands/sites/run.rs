//! `sites run`: runs a command on many sites, each in a process of its own.

use std::ffi::OsString;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser as _;
use indicatif::ProgressBar;
use macula::tasks::TaskSet;
use macula_console::api::Site;
use macula_proto::erase::boxed;
use serde::Serialize;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use super::filter;
use crate::cli::{Cli, SitesRun};
use crate::client::Client;
use crate::commands::names;
use crate::error::{CliError, Kind};
use crate::output::{self, Cell, Format, Row, count};
use crate::{signals, spelling};

/// The result of the command on one site.
#[derive(Serialize)]
struct SiteResult {
    id: String,
    name: Option<String>,
    scope: Option<String>,
    /// `ok`, `failed`, `skipped`, or `interrupted` while the command is running.
    result: &'static str,
    exit_code: Option<i32>,
    /// The command's JSON document, or its text for a table.
    output: Value,
    /// The command's warnings and errors, and in a table also its confirmations.
    messages: String,
}

pub(super) async fn run(client: &Client, args: &SitesRun) -> Result<(), CliError> {
    check_command(&args.command)?;
    let all = filter::all(client, !args.filter.problems).await?;
    let sites = args.filter.targets(&all)?;
    let input = match args.stdin {
        true => crate::input::read(io::stdin()).map_err(CliError::io("stdin"))?,
        false => Vec::new(),
    };
    let mut results: Vec<SiteResult> = sites.iter().map(|site| SiteResult::skipped(site)).collect();
    let progress = ProgressBar::new(sites.len() as u64);
    // After an interruption, the operator needs to know which sites have been changed.
    tokio::select! {
        outcome = run_all(client, args, input.into(), &mut results, &progress) => outcome?,
        outcome = signals::stop_requested() => outcome?,
    }
    progress.finish_and_clear();
    output::rows(&results)?;
    match results.iter().filter(|site| site.result != "ok").count() {
        0 => Ok(()),
        failed => {
            let message =
                format!("the command did not succeed on {failed} of {}", count(results.len(), "site"));
            Err(CliError::new(Kind::CheckFailed, message))
        }
    }
}

/// Reports a mistake in the command once, and before any site is changed.
fn check_command(words: &[OsString]) -> Result<(), CliError> {
    let hint = "the options of `sites run`, `--node` and `--output` precede the command";
    let parsed =
        Cli::try_parse_from([OsString::from("macula_ctl")].iter().chain(words)).map_err(|error| {
            let text = error.to_string();
            CliError::usage(text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default(), hint)
        })?;
    if parsed.global.output != Format::Table {
        return Err(CliError::usage("`--output` is misplaced", hint));
    }
    let names_site = parsed.global.site.is_some() || parsed.global.at.is_some();
    match parsed.command.site_option_conflict().or(names_site.then_some("it names a site itself")) {
        Some(why) => Err(CliError::new(Kind::Usage, format!("this command cannot run on many sites: {why}"))),
        None => Ok(()),
    }
}

async fn run_all(
    client: &Client,
    args: &SitesRun,
    input: Bytes,
    results: &mut [SiteResult],
    progress: &ProgressBar,
) -> Result<(), CliError> {
    let program = std::env::current_exe().map_err(CliError::io("the path of this program"))?;
    let format = if output::is_human_readable() { "table" } else { "json" };
    let mut must_stop = false;
    for batch in results.chunks_mut(args.batch.map_or(usize::MAX, usize::from)) {
        let mut waiting = 0..batch.len();
        let mut running = TaskSet::default();
        loop {
            while !must_stop
                && running.len() < args.parallel.into()
                && let Some(at) = waiting.next()
            {
                let mut command = Command::new(&program);
                command.arg("--node").arg(client.socket());
                command.args(["--site", &batch[at].id, "--output", format]).args(&args.command);
                command.envs(spelling::has_slashes().then_some(("MACULA_SLASHES", "1")));
                batch[at].result = "interrupted";
                let finished = execute(command, input.clone(), args.timeout);
                running.spawn(boxed(async move { (at, finished.await) }));
            }
            let Some(finished) = running.join_next().await else { break };
            let (at, outcome) = finished.map_err(CliError::broken)?;
            batch[at].finish(outcome);
            must_stop |= args.batch.is_some() && batch[at].result != "ok";
            progress.inc(1);
        }
    }
    Ok(())
}

async fn execute(mut command: Command, input: Bytes, limit: Duration) -> io::Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let mut pipe = child.stdin.take().expect("the input is piped");
    // The command need not read its input.
    let write = async move { drop(pipe.write_all(&input).await) };
    let finished = timeout(limit, async { tokio::join!(write, child.wait_with_output()).1 }).await;
    finished.unwrap_or_else(|_| Err(io::Error::other("timed out; the site may still carry out the command")))
}

impl SiteResult {
    fn skipped(site: &Site) -> Self {
        Self {
            id: site.id.clone(),
            name: site.name.clone(),
            scope: site.scope.clone(),
            result: "skipped",
            exit_code: None,
            output: Value::Null,
            messages: String::new(),
        }
    }

    fn finish(&mut self, outcome: io::Result<Output>) {
        self.result =
            if outcome.as_ref().is_ok_and(|output| output.status.success()) { "ok" } else { "failed" };
        match outcome {
            Ok(Output { status, stdout, stderr }) => {
                let document = serde_json::from_slice(&stdout).ok().filter(|_| !output::is_human_readable());
                self.exit_code = status.code();
                self.output = document.unwrap_or_else(|| String::from_utf8_lossy(&stdout).trim_end().into());
                // The row already names the site.
                let stderr = String::from_utf8_lossy(&stderr);
                self.messages =
                    Vec::from_iter(stderr.lines().filter(|line| !line.starts_with("target site: ")))
                        .join("\n");
            }
            Err(error) => self.messages = error.to_string(),
        }
    }
}

impl Row for SiteResult {
    fn cells(&self) -> Vec<Cell> {
        let text = format!("{}\n{}", self.output.as_str().unwrap_or_default(), self.messages);
        vec![
            ("site", names::with_chosen(self.scope.as_deref(), self.name.as_deref()).unwrap_or_default()),
            ("id", names::id_prefix(&self.id)),
            ("result", self.result.into()),
            ("output", text.trim().into()),
        ]
    }
}
