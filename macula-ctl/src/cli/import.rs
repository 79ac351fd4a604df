//! Arguments of `import`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::values::path;

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Convert a mosquitto configuration, and print the command that starts its replacement
    ///
    /// Converts listeners, TLS, passwords, the ACL file, limits and bridges, and lists every directive that it
    /// cannot convert. The node never grants more than mosquitto did, and only invited nodes can join its
    /// mesh. Mosquitto's files are not changed.
    Mosquitto(ImportMosquitto),
}

#[derive(Debug, Args)]
pub(crate) struct ImportMosquitto {
    /// Mosquitto's main configuration file
    #[arg(value_parser = path, default_value = crate::sys::file::MOSQUITTO_CONF)]
    pub(crate) file: PathBuf,
    /// Directory for the generated files; created if missing
    #[arg(long, value_name = "DIR", value_parser = path, default_value = "macula")]
    pub(crate) to: PathBuf,
    /// Replace existing files without asking
    #[arg(long)]
    pub(crate) force: bool,
    /// Look for the paths under FROM in the directory TO, for files that were copied out of a container;
    /// repeatable
    #[arg(long, value_name = "FROM=TO", value_parser = path_mapping)]
    pub(crate) map_path: Vec<PathMapping>,
    /// Also copy the retained messages from the running broker
    #[arg(long)]
    pub(crate) retained: bool,
    /// Address of the broker for `--retained` [default: its first MQTT listener without TLS]
    #[arg(long, value_name = "HOST:PORT", requires = "retained")]
    pub(crate) broker: Option<String>,
    /// User at the broker for `--retained`. The password is prompted for, or read from stdin
    #[arg(long, value_name = "NAME", requires = "retained")]
    pub(crate) user: Option<String>,
    /// First level of further retained topics that start with `$`, which wildcards do not match; repeatable
    #[arg(long, value_name = "$LEVEL", value_parser = dollar_level, requires = "retained")]
    pub(crate) retained_prefix: Vec<String>,
}

/// A directory as mosquitto names it, and its location on this machine.
#[derive(Clone, Debug)]
pub(crate) struct PathMapping {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
}

fn path_mapping(text: &str) -> Result<PathMapping, String> {
    match text.split_once('=') {
        Some((from, to)) if !from.is_empty() && !to.is_empty() => {
            Ok(PathMapping { from: from.into(), to: path(to)? })
        }
        _ => Err("expected two paths, such as `/ssl=./ssl`".into()),
    }
}

fn dollar_level(text: &str) -> Result<String, String> {
    let level = text.trim_end_matches('#').trim_end_matches('/');
    if !level.starts_with('$') || level.contains(['/', '+', '#']) {
        return Err("expected one topic level that starts with `$`, in single quotes, such as '$aws'".into());
    }
    Ok(level.into())
}
