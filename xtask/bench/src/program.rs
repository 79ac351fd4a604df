//! Builds Macula's side of `peers` and `costs` as a library user would: outside the workspace, with Cargo's default
//! release profile.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The package's directory, relative to the root of the repository.
const DIRECTORY: &str = "target/program";

const MANIFEST: &str = r#"[package]
name = "program"
edition = "2024"

[workspace]

[[bin]]
name = "program"
path = "main.rs"

[dependencies]
bytes = "1"
hdrhistogram = { version = "7", default-features = false }
macula = { path = "../../macula", default-features = false }
parking_lot = "0.12"
# Without `use-libc-auxv`, it looks for a vDSO that valgrind has removed.
rustix = { version = "1", features = ["time", "use-libc-auxv"] }
serde = { version = "1", features = ["derive"] }
serde_json = "1"
tokio = { version = "1", features = ["io-std", "io-util", "macros", "rt-multi-thread", "time"] }
"#;

/// It has the same two subcommands as this executable.
const MAIN: &str = r#"#![allow(dead_code)]
#[path = "../../xtask/bench/src/peers/node.rs"]
mod node;
#[path = "../../xtask/bench/src/protocol.rs"]
mod protocol;
#[path = "../../xtask/bench/src/costs/rounds.rs"]
mod rounds;
#[path = "../../xtask/bench/src/usage.rs"]
mod usage;
#[path = "../../xtask/bench/src/workload.rs"]
mod workload;

fn main() -> Result<(), String> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, assignment] if role == "peers-node" => node::run(assignment),
        [role, rounds] if role == "costs-rounds" => rounds::run(rounds),
        _ => Err("this program is started by `macula-bench`".into()),
    }
}
"#;

#[derive(clap::Args)]
pub(crate) struct Program {
    /// Executable that runs Macula, such as another build of macula-bench [default: built in target/program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

impl Program {
    /// Returns the executable, and builds it if necessary.
    pub(crate) fn path(&self) -> Result<PathBuf, String> {
        let built = self.program.clone().map_or_else(build, Ok);
        built.map_err(|cause| format!("cannot build `{DIRECTORY}` from the current directory: {cause}"))
    }
}

fn build() -> io::Result<PathBuf> {
    let lock = fs::read_to_string("Cargo.lock")?;
    let directory = Path::new(DIRECTORY);
    fs::create_dir_all(directory)?;
    for (name, content) in [("Cargo.toml", MANIFEST), ("Cargo.lock", &lock), ("main.rs", MAIN)] {
        // Rewriting an unchanged file would cause a rebuild.
        if fs::read_to_string(directory.join(name)).ok().as_deref() != Some(content) {
            fs::write(directory.join(name), content)?;
        }
    }
    let status = Command::new("cargo")
        .args(["build", "--release", "--target-dir", "target"])
        .current_dir(directory)
        .status()?;
    if !status.success() {
        return Err(io::Error::other("cargo has failed"));
    }
    Ok(directory.join("target/release/program"))
}
