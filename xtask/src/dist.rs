//! `cargo xtask dist`: builds all release artifacts for one CPU architecture in `target/artifacts/MACHINE`.
//!
//! ```text
//!   programs ──► macula_ctl, cargo-macula, man pages, completions ──► xtask/dist (Python): archives and packages
//!   crates   ──► `.crate` files for the registry
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, output, target, watch};
use crate::machine::Machine;
use crate::tidy::metadata::packages;
use crate::web;

/// Directory of the Python tools that package and test a release.
pub(crate) const FOLDER: &str = "xtask/dist";

const PROGRAMS: [&str; 2] = ["macula_ctl", "cargo-macula"];
const SHELLS: [&str; 3] = ["bash", "fish", "zsh"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use the `release` profile, which builds faster but produces larger executables
    #[arg(long)]
    quick: bool,
    /// `x86_64`, `aarch64`, `armv7`, or their Rust target triple. Cross-compiling requires the Rust target, its gcc
    /// and qemu-user [default: this machine]
    #[arg(long, visible_alias = "machine", value_parser = Machine::parse)]
    target: Option<Machine>,
    /// Package this static `macula_ctl` and the `cargo-macula` next to it [default: build them]
    #[arg(long, value_name = "PATH", conflicts_with = "quick")]
    binary: Option<PathBuf>,
    /// Write only the file system of the container image, as a tar archive. The Dockerfile uses this
    #[arg(long, value_name = "FILE")]
    image_layer: Option<PathBuf>,
}

/// Returns the output directory for an architecture.
pub(crate) fn artifacts(root: &Path, machine: Machine) -> PathBuf {
    target(root).join("artifacts").join(machine.name)
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    // Child processes run in other working directories.
    let root = &std::path::absolute(root).map_err(failed(root))?;
    let machine = options.target.map_or_else(Machine::host, Ok)?;
    web::need(if web::find("python3").is_none() { &["python3"] } else { &[] })?;
    // Look for qemu before the long build. It runs the program that generates the man pages.
    let needs_emulator = !machine.is_host() && options.image_layer.is_none();
    let emulator = needs_emulator.then(|| machine.emulator()).transpose()?;
    let built = match options.binary {
        Some(binary) => [binary.clone(), binary.with_file_name(PROGRAMS[1])],
        None => programs(root, machine, if options.quick { "release" } else { "dist" })?,
    };
    let stage = emptied(target(root).join("artifacts/programs"))?;
    for (program, name) in built.iter().zip(PROGRAMS) {
        fs::copy(program, stage.join(name)).map_err(failed(program))?;
    }
    let mut pack = Command::new("python3");
    pack.args(["-m", "dist", "--machine", machine.name]).arg(&stage).current_dir(root.join(FOLDER));
    if let Some(layer) = &options.image_layer {
        pack.arg("--image-layer").arg(std::path::absolute(layer).map_err(failed(layer))?);
        return watch(pack, |_| ());
    }
    generate_docs(&stage, emulator.as_deref())?;
    let out = emptied(artifacts(root, machine))?;
    for (_, file) in crates(root)? {
        fs::copy(&file, out.join(file.file_name().unwrap_or_default())).map_err(failed(&file))?;
    }
    pack.arg("--out").arg(&out);
    watch(pack, |_| ())?;
    println!("{}", out.display());
    Ok(())
}

/// Packages every published crate, and returns the crate names with their `.crate` files.
pub(crate) fn crates(root: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let published = packages(root)?.into_iter().filter(|known| known.is_published);
    let names: Vec<String> = published.map(|known| known.name).collect();
    // `cargo xtask installed` verifies all crates in a single build.
    let mut package = cargo(root, &["package", "--locked", "--allow-dirty", "--no-verify"]);
    package.args(names.iter().flat_map(|name| ["--package", name]));
    watch(package, |_| ())?;
    let with_file = |name| {
        let file = format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION"));
        (name, target(root).join(file))
    };
    Ok(names.into_iter().map(with_file).collect())
}

/// In a static executable, `getrandom` cannot detect the system call and would fall back to `/dev/random`.
const STATIC: &str = "-C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\"";

/// Builds the statically linked executables.
fn programs(root: &Path, machine: Machine, profile: &str) -> Result<[PathBuf; 2], String> {
    let (mut build, folder) = machine.compiler()?.build(root, profile, STATIC);
    build.env(format!("CARGO_PROFILE_{}_STRIP", profile.to_uppercase()), "symbols");
    watch(build, |_| ())?;
    Ok(PROGRAMS.map(|program| folder.join(program)))
}

/// Generates shell completions and man pages in `stage`, using the `macula_ctl` in that directory.
fn generate_docs(stage: &Path, emulator: Option<&Path>) -> Result<(), String> {
    let run_ctl = |arguments: &[&str]| {
        let mut command = Command::new(stage.join("macula_ctl"));
        if let Some(emulator) = emulator {
            command = Command::new(emulator);
            command.arg("macula_ctl");
        }
        command.args(arguments).current_dir(stage);
        output(command)
    };
    let completions = emptied(stage.join("completions"))?;
    for shell in SHELLS {
        fs::write(completions.join(shell), run_ctl(&["completions", shell])?)
            .map_err(failed(&completions))?;
    }
    run_ctl(&["man", "man"]).map(drop)
}

/// Creates `folder`, deleting any previous contents.
fn emptied(folder: PathBuf) -> Result<PathBuf, String> {
    if folder.exists() {
        fs::remove_dir_all(&folder).map_err(failed(&folder))?;
    }
    fs::create_dir_all(&folder).map_err(failed(&folder))?;
    Ok(folder)
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |cause| format!("{}: {cause}", path.display())
}
