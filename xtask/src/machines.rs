//! `cargo xtask machines`: follows the manual on Debian machines that run the package under systemd. The tests are
//! implemented in Python, in `xtask/dist/machines`.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::command::{target, watch};
use crate::dist;
use crate::machine::Machine;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only this story; may be repeated
    #[arg(long, value_parser = ["broker", "fleet", "brokers", "servers"])]
    only: Vec<String>,
    /// Debian package to install [default: that of `cargo xtask dist`]
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Make the package from this `macula_ctl`, which may be a debug build
    #[arg(long, value_name = "PATH", conflicts_with = "package")]
    binary: Option<PathBuf>,
    /// Directory for the machines' base system, which is built once [default: target/machines]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let whole = |path: PathBuf| absolute(&path).map_err(|cause| format!("{}: {cause}", path.display()));
    let (flag, source) = match (options.binary, options.package) {
        (Some(binary), _) => ("--binary", binary),
        (None, Some(package)) => ("--package", package),
        (None, None) => ("--package", dist::artifacts(root, Machine::host()?)),
    };
    let cache = options.cache.unwrap_or_else(|| target(root).join("machines"));
    let mut stories = Command::new("python3");
    stories.args(["-u", "-m", "machines", flag]).arg(whole(source)?).arg("--cache").arg(whole(cache)?);
    stories.args(&options.only).current_dir(root.join(dist::FOLDER));
    watch(stories, |_| ())
}
