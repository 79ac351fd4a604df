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
    #[arg(value_parser = path, default_value = "/etc/mosquitto/mosquitto.conf")]
    pub(crate) file: PathBuf,
    /// Directory for the generated files; created if missing
    #[arg(long, value_name = "DIR", value_parser = path, default_value = "macula")]
    pub(crate) to: PathBuf,
    /// Replace existing files without asking
    #[arg(long)]
    pub(crate) force: bool,
    /// Also copy the retained messages from the running broker
    #[arg(long)]
    pub(crate) retained: bool,
    /// Address of the broker for `--retained` [default: its first MQTT listener without TLS]
    #[arg(long, value_name = "HOST:PORT", requires = "retained")]
    pub(crate) broker: Option<String>,
    /// User at the broker for `--retained`. The password is prompted for, or read from stdin
    #[arg(long, value_name = "NAME", requires = "retained")]
    pub(crate) user: Option<String>,
}
