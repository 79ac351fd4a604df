//! Rust toolchains that can build for another target.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, cargo_at, output};

#[derive(Default)]
pub(crate) struct Toolchain {
    /// Directory of `rustc` and `cargo`, or `None` for the toolchain that runs this task.
    programs: Option<PathBuf>,
    /// Whether the target's standard library has to be compiled from source.
    builds_std: bool,
}

impl Toolchain {
    /// Returns the toolchain whose `rustc` and `cargo` are in `programs`.
    pub(crate) fn at(programs: PathBuf) -> Self {
        Self { programs: Some(programs), builds_std: false }
    }

    /// Returns the first toolchain on the PATH that has `target`, or else the first that has rust-src.
    pub(crate) fn find(target: &str) -> Option<Self> {
        let path = env::var_os("PATH").unwrap_or_default();
        let all = || {
            let others = env::split_paths(&path).filter(|folder| folder.join("rustc").is_file());
            std::iter::once(Self::default()).chain(others.map(Self::at))
        };
        let from_source = || Some(Self { builds_std: true, ..all().find(Self::has_sources)? });
        all().find(|toolchain| toolchain.has_target(target)).or_else(from_source)
    }

    pub(crate) const fn is_default(&self) -> bool {
        self.programs.is_none()
    }

    /// Returns whether the standard library for `target` is installed.
    pub(crate) fn has_target(&self, target: &str) -> bool {
        self.print(&["target-libdir", "--target", target]).is_some_and(|folder| Path::new(&folder).is_dir())
    }

    /// Returns the directory in which gcc finds the toolchain's own copy of lld, if there is one.
    pub(crate) fn lld_folder(&self) -> Option<PathBuf> {
        let folder = Path::new(&self.print(&["target-libdir"])?).with_file_name("bin").join("gcc-ld");
        folder.is_dir().then_some(folder)
    }

    /// Builds a cargo command that runs in `folder`.
    pub(crate) fn cargo(&self, folder: &Path, arguments: &[&str]) -> Command {
        let mut command = match &self.programs {
            None => cargo(folder, arguments),
            Some(programs) => self.other_cargo(programs, folder, arguments),
        };
        if self.builds_std {
            command.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
            // Compile it like the distributed one. Otherwise an emulated debug build takes seconds to handle a message.
            for package in ["core", "alloc", "std", "compiler_builtins"] {
                for setting in ["opt-level=2", "debug-assertions=false", "overflow-checks=false"] {
                    command.arg("--config").arg(format!("profile.dev.package.{package}.{setting}"));
                }
            }
        }
        command
    }

    fn other_cargo(&self, programs: &Path, folder: &Path, arguments: &[&str]) -> Command {
        let program = programs.join("cargo");
        let mut command = cargo_at(program.as_os_str(), folder, arguments);
        let mut path = programs.as_os_str().to_owned();
        path.push(if cfg!(windows) { ";" } else { ":" });
        path.push(env::var_os("PATH").unwrap_or_default());
        command.env("CARGO", program).env("PATH", path);
        // Tests and build scripts are linked with the system's C compiler, as with the default toolchain.
        let linker = self.print(&["host-tuple"]).map(|host| target_variable(&host, "LINKER"));
        command.envs(linker.filter(|name| env::var_os(name).is_none()).map(|name| (name, "cc")));
        command
    }

    fn has_sources(&self) -> bool {
        let sources = |sysroot: String| Path::new(&sysroot).join("lib/rustlib/src/rust/library");
        self.print(&["sysroot"]).map(sources).is_some_and(|sources| sources.is_dir())
    }

    fn print(&self, arguments: &[&str]) -> Option<String> {
        let mut rustc = Command::new(self.programs.clone().unwrap_or_default().join("rustc"));
        rustc.arg("--print").args(arguments);
        Some(output(rustc).ok()?.trim().to_owned())
    }
}

/// Returns the name of the variable that sets cargo's `target.TRIPLE.KEY`.
pub(crate) fn target_variable(triple: &str, key: &str) -> String {
    format!("CARGO_TARGET_{triple}_{key}").to_uppercase().replace('-', "_")
}
