//! `cargo xtask dist`: all that a release consists of, for one kind of processor, in `target/artifacts/MACHINE`.
//!
//! ```text
//!   programs ──► macula_ctl, cargo-macula, man pages, completions ──► xtask/dist (Python): archives and packages
//!   crates   ──► what the package registry takes
//! ```

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, output, target, watch};
use crate::tidy::metadata::packages;
use crate::web;

/// Where the programs in Python are that pack a release and try it.
pub(crate) const FOLDER: &str = "xtask/dist";

const PROGRAMS: [&str; 2] = ["macula_ctl", "cargo-macula"];
const SHELLS: [&str; 3] = ["bash", "fish", "zsh"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Build with the profile `release`: a fraction of the time, for larger and slower programs
    #[arg(long)]
    quick: bool,
    /// The kind of processor. Another one than this machine's needs its Rust target, its gcc and qemu-user
    #[arg(long, default_value = ARCH, value_parser = ["x86_64", "aarch64"])]
    machine: String,
    /// Pack this static `macula_ctl`, and the `cargo-macula` beside it [default: build them]
    #[arg(long, value_name = "PATH", conflicts_with = "quick")]
    binary: Option<PathBuf>,
}

/// Where the release for a kind of processor is.
pub(crate) fn artifacts(root: &Path, machine: &str) -> PathBuf {
    target(root).join("artifacts").join(machine)
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    // The programs that are started here work in other folders.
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
    describe(&stage, machine)?;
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

/// Packs each crate that is for the package registry. Returns their names and files.
pub(crate) fn crates(root: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let published = packages(root)?.into_iter().filter(|known| known.is_published);
    let names: Vec<String> = published.map(|known| known.name).collect();
    // `cargo xtask installed` verifies them, in one build instead of one each.
    let mut package = cargo(root, &["package", "--locked", "--allow-dirty", "--no-verify"]);
    package.args(names.iter().flat_map(|name| ["--package", name]));
    watch(package, |_| ())?;
    let with_file = |name| {
        let file = format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION"));
        (name, target(root).join(file))
    };
    Ok(names.into_iter().map(with_file).collect())
}

/// In a static program, `getrandom` cannot look for the system call, and would need `/dev/random`.
const STATIC: &str = "-C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\"";

/// Builds programs that need no library of the system.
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

/// Fails before the long build if a tool is missing, and says how to get each.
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

/// Has the `macula_ctl` of a folder write its completions and man pages there.
fn describe(stage: &Path, machine: &str) -> Result<(), String> {
    let say = |arguments: &[&str]| {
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
        fs::write(completions.join(shell), say(&["completions", shell])?).map_err(failed(&completions))?;
    }
    say(&["man", "man"]).map(drop)
}

/// Makes a folder with nothing in it.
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
