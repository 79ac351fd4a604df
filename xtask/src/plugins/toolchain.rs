//! A Rust toolchain that can build for WebAssembly.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, cargo_at, output, watch};
use crate::web;

pub(super) const WASM_TARGET: &str = "wasm32-unknown-unknown";

/// Version of the fallback toolchain. conda-forge has no WebAssembly library for the workspace's version.
const CONDA_RUST_VERSION: &str = "1.94.0";

pub(super) struct Toolchain {
    /// The conda-forge toolchain, if the default one lacks the target.
    fallback: Option<Fallback>,
    target_dir: PathBuf,
}

struct Fallback {
    cargo: PathBuf,
    environment: [(String, OsString); 2],
}

impl Toolchain {
    pub(super) fn is_obtainable() -> bool {
        has_wasm_target(Path::new("rustc")) || web::find("micromamba").is_some()
    }

    /// Returns the default toolchain if it has the target, and otherwise installs one in `work`.
    pub(super) fn obtain(work: &Path) -> Result<Self, String> {
        let fallback = if has_wasm_target(Path::new("rustc")) { None } else { Some(install(work)?) };
        Ok(Self { fallback, target_dir: work.join("cargo") })
    }

    /// Builds a cargo command that runs in `folder`.
    pub(super) fn cargo(&self, folder: &Path, arguments: &[&str]) -> Command {
        let mut command = match &self.fallback {
            None => cargo(folder, arguments),
            Some(fallback) => {
                let mut command = cargo_at(fallback.cargo.as_os_str(), folder, arguments);
                command.env("CARGO", &fallback.cargo).envs(fallback.environment.clone());
                command
            }
        };
        command.env("CARGO_TARGET_DIR", &self.target_dir);
        command
    }

    /// Returns the directory of the modules that release builds produce.
    pub(super) fn modules(&self) -> PathBuf {
        self.target_dir.join(WASM_TARGET).join("release")
    }
}

fn install(work: &Path) -> Result<Fallback, String> {
    let prefix = work.join(format!("rust-{CONDA_RUST_VERSION}"));
    let programs = prefix.join("bin");
    let rustc = programs.join("rustc");
    if !has_wasm_target(&rustc) {
        println!("installing Rust {CONDA_RUST_VERSION} for {WASM_TARGET} in {}", prefix.display());
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
        create.arg(format!("rust={CONDA_RUST_VERSION}"));
        create.arg(format!("rust-std-{WASM_TARGET}={CONDA_RUST_VERSION}"));
        watch(create, |_| ())?;
    }
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([programs.clone()].into_iter().chain(env::split_paths(&inherited)));
    let path = path.map_err(|cause| format!("cannot add {} to the PATH: {cause}", programs.display()))?;
    // Tests and build scripts are linked with the system's C compiler, as with the default toolchain.
    let host = print(&rustc, &["host-tuple"])?;
    let linker = format!("CARGO_TARGET_{host}_LINKER").to_uppercase().replace('-', "_");
    Ok(Fallback {
        cargo: programs.join("cargo"),
        environment: [("PATH".into(), path), (linker, "cc".into())],
    })
}

fn has_wasm_target(rustc: &Path) -> bool {
    print(rustc, &["target-libdir", "--target", WASM_TARGET]).is_ok_and(|folder| Path::new(&folder).is_dir())
}

fn print(rustc: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(rustc);
    command.arg("--print").args(arguments);
    Ok(output(command)?.trim().to_owned())
}
