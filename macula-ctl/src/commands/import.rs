//! `import mosquitto`: sets up a node that replaces a mosquitto broker.
//!
//! The node never grants more than the broker did. A restriction without an equivalent closes the listener,
//! user or rule that it belongs to, and is reported.

mod access;
mod acl;
mod add_on;
mod authorities;
mod bridges;
mod certificate;
mod conf;
mod conversion;
mod directive;
mod directives;
mod limits;
mod listeners;
mod mappings;
mod passwords;
mod path_lookup;
mod plugins;
mod retained;
#[cfg(test)]
#[cfg(unix)]
mod tests;
mod transaction;

use std::fmt::Display;
use std::fs;
use std::io::{self, IsTerminal as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf, absolute};

use macula::config::{ConfigErrors, RawConfig};
use macula::data_dir::file::adopt;
use macula::mesh::MeshError;
use macula::{Node, NodeId, StartError};
use serde::Serialize;

use self::conf::MosquittoConfig;
use self::conversion::{Conversion, GeneratedFile, Note, Table};
use self::retained::Snapshot;
use self::transaction::Transaction;
use super::start::misconfigured;
use crate::cli::{ImportCommand, ImportMosquitto, PathMapping};
use crate::error::{CliError, Kind};
use crate::sys::file::{share_with_group_of, shell_word};
use crate::{output, service, stderr};

/// Name of the closed mesh that the new node founds.
const MESH_NAME: &str = "home";

/// The result of an import.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    files: Vec<String>,
    data_dir: String,
    not_converted: Vec<Note>,
    /// Number of retained messages that were copied, if that was requested.
    retained: Option<usize>,
    warnings: Vec<String>,
    /// The shell command that starts the node.
    start: String,
}

pub(crate) async fn import(command: ImportCommand) -> Result<(), CliError> {
    let ImportCommand::Mosquitto(args) = command;
    let report = mosquitto(&args).await?;
    output::one(&report, || report.text())
}

/// The parts of a broker's configuration that need attention in a fleet.
pub(super) struct Extras {
    pub(super) has_rules: bool,
    pub(super) has_bridges: bool,
    pub(super) omits_listeners: bool,
}

/// Converts a configuration without writing anything.
pub(super) fn preview(args: &ImportMosquitto) -> Result<Extras, CliError> {
    let source = absolute(&args.file).map_err(CliError::io(args.file.display()))?;
    let (conversion, _) = convert(&source, &args.to, &args.map_path)?;
    Ok(Extras {
        has_rules: conversion.policy_file.is_some(),
        has_bridges: !conversion.bridges.is_empty(),
        omits_listeners: conversion.omits_listeners,
    })
}

pub(super) async fn mosquitto(args: &ImportMosquitto) -> Result<Report, CliError> {
    let source = absolute(&args.file).map_err(CliError::io(args.file.display()))?;
    let directory = absolute(&args.to).map_err(CliError::io(args.to.display()))?;
    let config_file = directory.join("macula.toml");
    let data_dir = configured_data_dir(&config_file).unwrap_or_else(|| directory.join("data"));
    // A service may be unable to write beside its configuration.
    let users_directory = data_dir_of(RawConfig::new().file(&config_file))
        .filter(|own| *own == data_dir && !own.starts_with(&directory));
    let empty = Conversion { directory: directory.clone(), users_directory, ..Conversion::default() };
    let (mut conversion, plain_listener) = convert_into(empty, &source, &args.map_path)?;
    let generated = conversion.files.iter().map(|file| file.path.as_path());
    let paths: Vec<&Path> = [config_file.as_path()].into_iter().chain(generated).collect();
    if !args.force {
        confirm_overwrite(&paths)?;
    }
    let files = paths.iter().map(|path| path.display().to_string()).collect();
    let snapshot = if args.retained {
        Some(Snapshot::take(args, plain_listener, &conversion.dollar_levels).await?)
    } else {
        None
    };

    let mut transaction = Transaction::default();
    transaction.create_directory(&directory)?;
    transaction.create_directory(&data_dir)?;
    for file in &conversion.files {
        transaction.write(file)?;
    }
    bridges::remove_invalid(&mut conversion, &mut transaction)?;
    conversion.notes.sort();
    let node = start_private_node(&config_file, &config_text(&conversion, &data_dir, None)).await?;
    // The configuration is written last, so that an interrupted import cannot start a node in an open mesh.
    let content = config_text(&conversion, &data_dir, Some(node.node_id()));
    let written = transaction.write(&GeneratedFile { path: config_file.clone(), content, is_secret: false });
    let mut warnings = Vec::new();
    let retained = match snapshot {
        Some(snapshot) if written.is_ok() => Some(snapshot.store(&node, &mut warnings).await),
        _ => None,
    };
    node.shutdown().await;
    adopt_contents(&data_dir);
    written?;
    for path in conversion.files.iter().map(|file| &file.path).chain([&config_file]).filter(|it| it.exists())
    {
        share_with_group_of(&data_dir, path).map_err(CliError::io(path.display()))?;
    }
    transaction.commit();

    Ok(Report {
        files,
        data_dir: data_dir.display().to_string(),
        not_converted: conversion.notes,
        retained,
        warnings,
        start: match service::uses(&config_file) {
            true => "sudo systemctl disable --now mosquitto && sudo systemctl start macula".into(),
            false => format!("macula_ctl start --config {}", shell_word(&config_file.to_string_lossy())),
        },
    })
}

/// Gives the files that root has created in a service's data directory to the owner of that directory.
fn adopt_contents(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        adopt(&entry.path());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            adopt_contents(&entry.path());
        }
    }
}

/// Converts a configuration without writing anything. Also returns the broker's plain MQTT listener.
fn convert(
    source: &Path,
    directory: &Path,
    paths: &[PathMapping],
) -> Result<(Conversion, Option<SocketAddr>), CliError> {
    convert_into(Conversion { directory: directory.into(), ..Conversion::default() }, source, paths)
}

fn convert_into(
    mut conversion: Conversion,
    source: &Path,
    paths: &[PathMapping],
) -> Result<(Conversion, Option<SocketAddr>), CliError> {
    let mut config = MosquittoConfig::read(source, paths)?;
    let listeners = listeners::convert(&mut config, &mut conversion)?;
    let users = passwords::convert(listeners.access.passwords.as_ref(), &mut conversion)?;
    bridges::convert(config.bridges, &config.global, &mut conversion);
    acl::convert(&listeners.access, &users, &mut conversion)?;
    limits::convert(&mut config.global, &mut conversion);
    conversion.note_rest(&config.global);
    conversion.notes.sort();
    conversion.notes.dedup();
    Ok((conversion, listeners.plain_address))
}

/// Returns the data directory from the environment or from the configuration that will be replaced.
fn configured_data_dir(config_file: &Path) -> Option<PathBuf> {
    data_dir_of(RawConfig::new().env()).or_else(|| data_dir_of(RawConfig::new().file(config_file)))
}

fn data_dir_of(sources: RawConfig) -> Option<PathBuf> {
    absolute(sources.build().ok()?.node.data_dir.as_ref()?).ok()
}

fn config_text(conversion: &Conversion, data_dir: &Path, id: Option<NodeId>) -> String {
    let mut node = Table::default();
    node.set_path("data_dir", Some(data_dir));
    let mut text = format!("[node]\n{node}");
    if let Some(id) = id {
        text += "# Prevents a start without the data directory, whose keys close the mesh.\n";
        text += &format!("id = \"{id}\"\n");
    }
    if conversion.policy_file.is_some() {
        let mut security = Table::default();
        security.set_path("policy_file", conversion.policy_file.as_deref());
        text += &format!("\n[security]\n{security}");
    }
    text += "\n[state]\n# Spares an SD card. A power cut can lose the retained messages of the last 15 s.\n";
    text += "defer_retained_sync = true\n";
    format!("{text}\n[pubsub]\n{}\n[gateway]\n{}", conversion.pubsub, conversion.gateway)
}

/// Asks before any of the files is replaced. Fails if the user declines or cannot be asked.
fn confirm_overwrite(paths: &[&Path]) -> Result<(), CliError> {
    let existing = paths.iter().filter(|path| path.symlink_metadata().is_ok());
    let existing = existing.map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
    if existing.is_empty() {
        return Ok(());
    }
    if io::stdin().is_terminal() {
        output::say(&format!("Replace {existing}? [y/N]"));
        stderr::flush();
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(CliError::io("stdin"))?;
        if matches!(&*answer.trim().to_lowercase(), "y" | "yes") {
            return Ok(());
        }
    }
    Err(CliError::Local {
        kind: Kind::InUse,
        message: format!("nothing was written, because the import would replace {existing}"),
        hint: Some("`--force` replaces files, and `--to DIR` selects another directory".into()),
    })
}

/// Validates the configuration, closes the mesh, and starts the node on loopback without its gateway.
///
/// In an open mesh, any node could join and read all messages without a password.
async fn start_private_node(config_file: &Path, text: &str) -> Result<Node, CliError> {
    let sources = || RawConfig::new().text(config_file, text).set("node.address", "127.0.0.1:0");
    let errors = sources().check().errors;
    if !errors.is_empty() {
        return Err(invalid_result(ConfigErrors(errors)));
    }
    let config = sources().build().map_err(|errors| misconfigured(&errors))?;
    let failed = |error: StartError| {
        let hint = error.is_in_use().then(|| match service::uses(config_file) {
            true => "run `sudo systemctl stop macula`, and import again".to_owned(),
            false => "stop that node and import again".to_owned(),
        });
        CliError::start(format!("cannot prepare the data directory: {error}"), hint, error.is_in_use())
    };
    match macula::mesh::create(&config, MESH_NAME, &[]) {
        Ok(_) | Err(StartError::Mesh(MeshError::Member(_))) => {}
        Err(error) => return Err(failed(error)),
    }
    let node = Node::start(config).await.map_err(failed)?;
    if !node.operator().mesh().info().is_some_and(|mesh| mesh.is_closed) {
        node.shutdown().await;
        return Err(CliError::usage(
            "the data directory belongs to an open mesh, whose nodes need no password",
            "run `macula_ctl mesh close` on that node, or select another directory with `--to DIR`",
        ));
    }
    Ok(node)
}

fn invalid_result(errors: impl Display) -> CliError {
    let message = format!("nothing was written, because the result is invalid:\n{errors}");
    CliError::usage(message, "correct the corresponding mosquitto setting and import again")
}

impl Report {
    fn text(&self) -> String {
        format!("{}\n\nstop mosquitto, then start the node:\n  {}", self.summary(), self.start)
    }

    pub(super) fn summary(&self) -> String {
        let mut lines: Vec<String> = self.files.iter().map(|file| format!("wrote {file}")).collect();
        lines.push(format!("the node's keys and data are in {}", self.data_dir));
        lines.extend(
            self.retained.map(|copied| format!("copied {}", output::count(copied, "retained message"))),
        );
        lines.push(
            "retained messages are synced to the disk every 15 s; remove `state.defer_retained_sync` to sync each \
             before its acknowledgement"
                .into(),
        );
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {}", output::one_line(warning))));
        if !self.not_converted.is_empty() {
            lines.push("\nnot converted, or only in part:".into());
            lines.extend(self.not_converted.iter().map(|note| format!("  {note}")));
        }
        lines.join("\n")
    }
}
