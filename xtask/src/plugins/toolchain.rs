//! A Rust toolchain that can build for WebAssembly.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::watch;
use crate::toolchain::Toolchain;
use crate::web;

pub(super) const WASM_TARGET: &str = "wasm32-unknown-unknown";

/// Version of the fallback toolchain. conda-forge has no WebAssembly library for later ones.
const CONDA_RUST_VERSION: &str = "1.96.0";

pub(super) struct WasmToolchain {
    toolchain: Toolchain,
    target_dir: PathBuf,
}

impl WasmToolchain {
    pub(super) fn is_obtainable() -> bool {
        Toolchain::default().has_target(WASM_TARGET) || web::find("micromamba").is_some()
    }

    /// Returns the default toolchain if it has the target, and otherwise installs one in `work`.
    pub(super) fn obtain(work: &Path) -> Result<Self, String> {
        let default = Toolchain::default();
        let toolchain = if default.has_target(WASM_TARGET) { default } else { install(work)? };
        Ok(Self { toolchain, target_dir: work.join("cargo") })
    }

    /// Builds a cargo command that runs in `folder`.
    pub(super) fn cargo(&self, folder: &Path, arguments: &[&str]) -> Command {
        let mut command = self.toolchain.cargo(folder, arguments);
        command.env("CARGO_TARGET_DIR", &self.target_dir);
        command
    }

    /// Returns the directory of the modules that release builds produce.
    pub(super) fn modules(&self) -> PathBuf {
        self.target_dir.join(WASM_TARGET).join("release")
    }
}

fn install(work: &Path) -> Result<Toolchain, String> {
    let prefix = work.join(format!("rust-{CONDA_RUST_VERSION}"));
    let toolchain = Toolchain::at(prefix.join("bin"));
    if !toolchain.has_target(WASM_TARGET) {
        println!("installing Rust {CONDA_RUST_VERSION} for {WASM_TARGET} in {}", prefix.display());
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
        create.arg(format!("rust={CONDA_RUST_VERSION}"));
        create.arg(format!("rust-std-{WASM_TARGET}={CONDA_RUST_VERSION}"));
        watch(create, |_| ())?;
    }
    Ok(toolchain)
}
