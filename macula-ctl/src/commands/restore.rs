//! `restore`, which verifies a backup and makes it a new data directory, and `resume`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::Method;
use macula::backup::{BackupError, BackupReader, ExternalFile, Manifest, RestoreOptions, Restored};
use macula::config::{Config, Origin};
use macula::data_dir::{BaseDirs, DataDirError};
use macula::tasks::spawn_blocking;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::mesh::stopped_config;
use super::names::short;
use crate::cli::{self, Global, StoppedNodeArgs};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, count, size};
use crate::{context, service, signals};

/// Time that an interrupted restore gets to remove its files. Otherwise the next restore or start does.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn restore(global: &Global, args: cli::Restore) -> Result<(), CliError> {
    let interrupted = signals::stop_signal();
    let cancelled = CancellationToken::new();
    let (input, name) = open(&args.file)?;
    let input = Cancellable { input, cancelled: cancelled.clone() };
    let node = global.node.clone();
    let mut work = spawn_blocking(move || {
        let reader = BackupReader::open(input).map_err(|error| explain(error, &name))?;
        if args.check { check(reader, &name) } else { install(reader, &name, node, &args) }
    });
    tokio::select! {
        outcome = &mut work => outcome.map_err(CliError::broken)?,
        signal = interrupted => {
            cancelled.cancel();
            match timeout(CLEANUP_TIMEOUT, work).await {
                Ok(Ok(Ok(()))) => Ok(()),
                _ => Err(CliError::interrupted("the restore was interrupted".into(), signal?.as_raw_value())),
            }
        }
    }
}

pub(crate) async fn resume(client: &Client, trust_clock: bool) -> Result<(), CliError> {
    let path = if trust_clock { "/v1/resume?trust_clock=true" } else { "/v1/resume" };
    let was_waiting: bool = client.send(Method::POST, path, &Value::Null).await?;
    let text =
        if was_waiting { "the node no longer waits for other members" } else { "the node was not waiting" };
    output::done(&json!({ "resumed": was_waiting }), text)
}

/// Opens the backup, and returns it with its name.
fn open(file: &Path) -> Result<(Box<dyn Read + Send>, String), CliError> {
    if file != Path::new("-") {
        let name = file.display().to_string();
        return Ok((Box::new(File::open(file).map_err(CliError::io(&name))?), name));
    }
    if io::stdin().is_terminal() {
        return Err(CliError::usage("stdin is a terminal", "pipe a backup into the command, or name a file"));
    }
    Ok((Box::new(io::stdin()), "stdin".into()))
}

fn check(reader: BackupReader<'_>, name: &str) -> Result<(), CliError> {
    let progress = super::progress("verifying the backup");
    let manifest = reader.verify().map_err(|error| explain(error, name))?;
    progress.finish_and_clear();
    output::one(&json!({ "file": name, "backup": manifest }), || {
        let mut facts = vec![
            ("backup", "intact".into()),
            ("node", format!("{} ({})", manifest.node_name, short(&manifest.node_id))),
            ("taken", format!("{}, by Macula {}", taken(&manifest), manifest.version)),
            ("content", format!("{}, {}", count(manifest.files, "file"), size(manifest.bytes))),
        ];
        let key = if manifest.has_authority_key { "with" } else { "without" };
        facts.extend(manifest.mesh.iter().map(|mesh| ("mesh", format!("{mesh}, {key} the authority's key"))));
        facts.extend(external_files(&manifest, |_| true).map(|file| ("not included", file)));
        output::facts(&facts)
    })
}

fn install(
    reader: BackupReader<'_>,
    name: &str,
    node: Option<String>,
    args: &cli::Restore,
) -> Result<(), CliError> {
    let config = target(node, &args.target, reader.manifest())?;
    let directory =
        BaseDirs::from_environment().data_dir(&config).map_err(|error| explain(error.into(), name))?;
    let mut options = RestoreOptions::default();
    options.keeps_tickets = args.keep_tickets;
    options.resumes_alone = args.alone;
    let progress = super::progress("restoring the backup");
    let restored = reader.restore(&directory, options).map_err(|error| explain(error, name))?;
    progress.finish_and_clear();

    let Restored { manifest, withdrawn_tickets, .. } = restored;
    let mut text = format!(
        "restored node `{}` ({}) as of {} into {}",
        manifest.node_name,
        short(&manifest.node_id),
        taken(&manifest),
        directory.display()
    );
    if withdrawn_tickets > 0 {
        let tickets = count(withdrawn_tickets, "open ticket");
        text += &format!("\n  withdrew {tickets}, since the backup cannot tell what was used later");
    }
    for file in external_files(&manifest, |file| !file.path.exists()) {
        text += &format!("\n  not in the backup, and missing on this machine: {file}");
    }
    let start = match args.target.config.as_deref().is_some_and(service::uses) {
        true => "`sudo systemctl start macula`".into(),
        false => format!("`{}` with your usual options", start_command(&config, &args.target, &manifest)),
    };
    text += &format!("\n  next: make sure that the original node stays off, then {start}");
    if !args.alone {
        text += "\n  links, bridges, locks and logs wait until it has heard from the other members; if there are none, run \
                 `macula_ctl resume` once it is up";
    }
    let document = json!({
        "node": config.node.name,
        "data_dir": directory.display().to_string(),
        "withdrawn_tickets": withdrawn_tickets,
        "backup": manifest,
    });
    output::done(&document, &text)
}

/// Returns the configuration of the node to restore. It has the backup's name unless something else names it.
fn target(node: Option<String>, args: &StoppedNodeArgs, manifest: &Manifest) -> Result<Config, CliError> {
    let config = stopped_config(node, args)?;
    let is_named =
        args.config.is_some() || config.entry("node.name").is_ok_and(|it| it.origin != Origin::Default);
    if is_named { Ok(config) } else { stopped_config(Some(manifest.node_name.clone()), args) }
}

fn start_command(config: &Config, args: &StoppedNodeArgs, manifest: &Manifest) -> String {
    let option =
        |name: &str, path: &Option<PathBuf>| path.as_ref().map(|it| format!(" --{name} {}", it.display()));
    let name = &config.node.name;
    let is_implied = name == context::DEFAULT_NAME || args.config.is_some() && *name == manifest.node_name;
    let options = [
        option("config", &args.config),
        (!is_implied).then(|| format!(" --name {name}")),
        option("data-dir", &args.data_dir),
    ];
    options.into_iter().flatten().fold("macula_ctl start".into(), |command, option| command + &option)
}

fn taken(manifest: &Manifest) -> String {
    format!("{} {}", output::date(manifest.created_ms), output::time_of_day(manifest.created_ms))
}

/// Describes the selected files that a backup does not contain.
pub(super) fn external_files(
    manifest: &Manifest,
    is_selected: impl Fn(&ExternalFile) -> bool,
) -> impl Iterator<Item = String> {
    let selected = manifest.external_files.iter().filter(move |file| is_selected(file));
    selected.map(|file| format!("{} ({})", file.path.display(), file.setting))
}

/// Converts an error about the backup `name`.
pub(super) fn explain(error: BackupError, name: &str) -> CliError {
    let unusable = |hint: &str| CliError::usage(format!("{name}: {error}"), hint);
    let occupied = |hint: &str| CliError::start(error.to_string(), Some(hint.into()), true);
    match &error {
        BackupError::Foreign(_) => unusable("pass a file that `macula_ctl backup` has written"),
        BackupError::Truncated(_) | BackupError::Damaged(_) => {
            unusable("copy the file again in binary mode, or use another backup")
        }
        BackupError::Newer(_) => unusable("use the `macula_ctl` of that release or a later one"),
        BackupError::HoldsNode(_) => occupied(
            "stop that node and move its directory away, or choose another with --node or --data-dir",
        ),
        BackupError::NotEmpty(_) | BackupError::DataDir(DataDirError::InUse { .. }) => {
            occupied("choose another directory with --data-dir")
        }
        BackupError::Stream(_) => CliError::new(Kind::Other, format!("{name}: {error}")),
        _ => CliError::new(Kind::Other, error.to_string()),
    }
}

/// A reader that fails once the command is interrupted.
struct Cancellable {
    input: Box<dyn Read + Send>,
    cancelled: CancellationToken,
}

impl Read for Cancellable {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.cancelled.is_cancelled() {
            Err(io::Error::other("interrupted"))
        } else {
            self.input.read(buffer)
        }
    }
}
