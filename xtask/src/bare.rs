//! `cargo xtask bare`: installs a release on a fresh Debian in each way that docs/INSTALL.md has, and starts a mesh there.
//! The trials are a program in Python, in `xtask/dist/bare`.

use std::env::consts::ARCH;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use crate::command::{target, watch};
use crate::dist;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only this trial; may be repeated
    #[arg(long, value_parser = ["deb", "archive", "pip", "npm", "npx", "upgrade", "image"])]
    only: Vec<String>,
    /// The folder with the release's files [default: where `cargo xtask dist` puts them]
    #[arg(long, value_name = "DIR")]
    release: Option<PathBuf>,
    /// Where Debian's packages come from [default: where this machine's apt has them from, or else debootstrap's choice]
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
    /// The version of Debian
    #[arg(long, default_value = "trixie")]
    suite: String,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let whole = |path: PathBuf| absolute(&path).map_err(|cause| format!("{}: {cause}", path.display()));
    let release = whole(options.release.unwrap_or_else(|| dist::artifacts(root, ARCH)))?;
    let mut trials = Command::new("python3");
    trials.args(["-u", "-m", "bare", "--suite", &options.suite, "--release"]).arg(release);
    trials.arg("--cache").arg(whole(target(root).join("bare"))?);
    trials.args(options.mirror.iter().flat_map(|mirror| ["--mirror", mirror]));
    trials.args(&options.only).current_dir(root.join(dist::FOLDER));
    watch(trials, |_| ())
}
