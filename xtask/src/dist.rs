//! `cargo xtask dist`: builds all release artifacts for one CPU architecture in `target/artifacts/MACHINE`.
//!
//! ```text
//!   programs ──► macula_ctl, cargo-macula, man pages, completions ──► xtask/dist (Python): archives and packages
//!   crates   ──► `.crate` files for the registry
//! ```

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, output, target, watch};
use crate::tidy::metadata::packages;
use crate::web;

/// Directory of the Python tools that package and test a release.
pub(crate) const FOLDER: &str = "xtask/dist";

const PROGRAMS: [&str; 2] = ["macula_ctl", "cargo-macula"];
const SHELLS: [&str; 3] = ["bash", "fish", "zsh"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use the `release` profile, which builds much faster but produces larger and slower executables
    #[arg(long)]
    quick: bool,
    /// CPU architecture. Cross-compiling requires the matching Rust target, gcc and qemu-user
    #[arg(long, default_value = ARCH, value_parser = ["x86_64", "aarch64"])]
    machine: String,
    /// Package this static `macula_ctl` and the `cargo-macula` next to it [default: build them]
    #[arg(long, value_name = "PATH", conflicts_with = "quick")]
    binary: Option<PathBuf>,
}

/// Returns the output directory for an architecture.
pub(crate) fn artifacts(root: &Path, machine: &str) -> PathBuf {
    target(root).join("artifacts").join(machine)
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    // Child processes run in other working directories.
    let root = &std::path::absolute(root).map_err(failed(root))?;
    let machine = options.machine.as_str();
    web::need(if web::find("python3").is_none() { &["python3"] } else { &[] })?;
    let built = match options.binary {
        Some(binary) => [binary.clone(), binary.with_file_name(PROGRAMS[1])],
        None => programs(root, machine, if options.quick { "release" } else { "dist" })?,
    };
    let stage = emptied(target(root).join("artifacts/programs"))?;
    for (program, name) in built.iter().zip(PROGRAMS) {
        fs::copy(program, stage.join(name)).map_err(failed(program))?;
    }
    generate_docs(&stage, machine)?;
    let out = emptied(artifacts(root, machine))?;
    for (_, file) in crates(root)? {
        fs::copy(&file, out.join(file.file_name().unwrap_or_default())).map_err(failed(&file))?;
    }
    let mut pack = Command::new("python3");
    pack.args(["-m", "dist", "--machine", machine, "--out"]).args([&out, &stage]);
    pack.current_dir(root.join(FOLDER));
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
fn programs(root: &Path, machine: &str, profile: &str) -> Result<[PathBuf; 2], String> {
    let platform = format!("{machine}-unknown-linux-gnu");
    let mut build = cargo(root, &["build", "--locked", "--package", "macula-ctl", "--bins"]);
    build.args(["--profile", profile, "--target", &platform]);
    let variable = |name: &str| format!("CARGO_{name}").to_uppercase().replace('-', "_");
    build.env(variable(&format!("target_{platform}_rustflags")), STATIC);
    build.env(variable(&format!("profile_{profile}_strip")), "symbols");
    if machine != ARCH {
        let linker = format!("{machine}-linux-gnu-gcc");
        need_cross_tools(machine, &platform, &linker)?;
        build.env(variable(&format!("target_{platform}_linker")), linker);
    }
    watch(build, |_| ())?;
    Ok(PROGRAMS.map(|program| target(root).join(&platform).join(profile).join(program)))
}

/// Checks for the cross-compilation tools before the long build. The error lists the install commands.
fn need_cross_tools(machine: &str, platform: &str, linker: &str) -> Result<(), String> {
    let mut rustc = Command::new("rustc");
    rustc.args(["--print", "target-libdir", "--target", platform]);
    let has_target = Path::new(output(rustc)?.trim()).is_dir();
    let gcc = format!("gcc-{}-linux-gnu", machine.replace('_', "-"));
    let tools = [
        (has_target, format!("rustup target add {platform}")),
        (web::find(linker).is_some(), format!("apt install {gcc}")),
        (web::find(&emulator(machine)).is_some(), "apt install qemu-user".to_owned()),
    ];
    let fixes: Vec<_> =
        tools.into_iter().filter(|(has, _)| !has).map(|(_, fix)| format!("`{fix}`")).collect();
    if fixes.is_empty() {
        return Ok(());
    }
    Err(format!("this machine cannot build for {machine}: run {}", fixes.join(" and ")))
}

fn emulator(machine: &str) -> String {
    format!("qemu-{machine}")
}

/// Generates shell completions and man pages in `stage`, using the `macula_ctl` in that directory.
fn generate_docs(stage: &Path, machine: &str) -> Result<(), String> {
    let run_ctl = |arguments: &[&str]| {
        let mut command = Command::new(stage.join("macula_ctl"));
        if machine != ARCH {
            command = Command::new(emulator(machine));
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
