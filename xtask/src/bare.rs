//! `cargo xtask bare`: tests each installation method of docs/how-to/install.md on a fresh Debian system by starting
//! a mesh. The tests are implemented in Python, in `xtask/dist/bare`.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::command::{target, watch};
use crate::dist;
use crate::machine::Machine;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Test only this installation method; may be repeated
    #[arg(long, value_parser = ["deb", "archive", "pip", "npm", "npx", "upgrade", "image"])]
    only: Vec<String>,
    /// Directory with the release artifacts [default: the output of `cargo xtask dist`]
    #[arg(long, value_name = "DIR")]
    release: Option<PathBuf>,
    /// Debian mirror [default: the mirror of the local apt, or else debootstrap's default]
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
    /// Debian release
    #[arg(long, default_value = "trixie")]
    suite: String,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let whole = |path: PathBuf| absolute(&path).map_err(|cause| format!("{}: {cause}", path.display()));
    let host = Machine::host()?;
    let release = whole(options.release.unwrap_or_else(|| dist::artifacts(root, host)))?;
    let mut trials = Command::new("python3");
    trials.args(["-u", "-m", "bare", "--suite", &options.suite, "--release"]).arg(release);
    trials.arg("--cache").arg(whole(target(root).join("bare"))?);
    trials.args(options.mirror.iter().flat_map(|mirror| ["--mirror", mirror]));
    trials.args(&options.only).current_dir(root.join(dist::FOLDER));
    watch(trials, |_| ())
}
